"""Copy topics from a Kafka-compatible cluster with their offsets.

This package runs in ``sprawlctl mirror``, never in a node. Start with ``copier``.

Every pass compares all topics, groups and ACLs in both clusters, so a wiped or restored target is
filled again. A Kafka broker responds from its own copy of the metadata, which can be stale, so the
response of a single broker changes neither an ACL nor a config. See
docs/design/kafka.md#mirror-topics for the other invariants.
"""
