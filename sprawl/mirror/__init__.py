"""Copy topics from a Kafka-compatible cluster with their offsets. See docs/design/mirror-copier.md.

This package runs in ``sprawlctl mirror``, never in a node. Start with ``copier``.
"""
