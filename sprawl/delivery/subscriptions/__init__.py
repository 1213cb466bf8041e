"""The subscriptions that are loaded on this node.

Start with ``manager``, which creates, changes and deletes them, and ``live``, which serves the
consumers of one. ``loader`` and ``table`` track which are loaded. ``acks`` and ``progress_writer``
settle messages, and ``remote_shards`` reaches the partitions that other nodes lead. ``delegations``
and ``delegate`` let those nodes serve pulls and acks without the owner.
"""
