"""Why a subscription makes no progress or loses messages, and which workers it has.

Start with ``rules``, which decides without I/O. ``service`` collects its input on the subscription's
owner, and lists the warnings of a cluster. ``group_rules`` has the rules for consumer groups.
"""
