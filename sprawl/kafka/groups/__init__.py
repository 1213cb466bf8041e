"""Kafka's consumer groups.

``classic_group`` and ``consumer_group`` are the state machines of the two rebalance protocols.
``coordinator`` adds timers and storage, and the ``*_api`` modules handle requests.
``commit_fast_path`` handles the usual OffsetCommit. Offsets are stored by
``sprawl.delivery.groups.offsets`` and shared with HTTP.
"""
