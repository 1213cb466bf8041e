"""Consumer groups, which HTTP and Kafka clients share.

Start with ``table``. This package stores groups. ``sprawl.broker.groups`` commits and reports
their offsets, and ``sprawl.kafka.groups`` rebalances them.
"""
