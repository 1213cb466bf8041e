"""Consumer groups, which HTTP and Kafka clients share.

Start with ``offsets``.
"""
