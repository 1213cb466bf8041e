"""The subscriptions that are loaded on this node.

Start with ``manager``, which creates, changes and deletes them, and ``live``, which connects one to
its native consumer queue. ``loader`` and ``table`` track which are loaded. ``remote_shards`` reaches
the partitions that other nodes lead. ``delegations`` and ``delegate`` let those nodes serve pulls and
acks without the owner.
"""
