"""Create, configure, look up, delete and purge topics.

Start with ``admin``, which changes a topic on its leader; ``config`` has the rules for settings.
``lookup`` reads the local metadata, and ``stats`` adds the current offsets from other leaders.
"""
