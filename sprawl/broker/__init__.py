"""Broker operations, independent of the client protocol.

A protocol handler decodes a request, calls an operation here, and encodes the result or the
``SprawlError``.

- Topics: ``put_topic``, ``find_topic``, ``delete_topic``.
- Messages: ``publish``, ``find_message``, ``dead_letter``.
- Subscriptions: ``subscription_admin``, ``pull``, ``acks``, ``group_offsets``.
- Storage: ``tiers``, ``store_report``.

Publishing to and reading from a topic are implemented in Rust, behind ``engine.Engine``. HTTP
requests for these two operations never enter Python; see ``publish``.
"""
