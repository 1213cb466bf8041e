"""The I/O of replication: peer links, Raft proposals, the disk and timers.

Start with ``replication``, which drives the ``Replicator``. ``admission`` adds storage nodes,
``catch_up`` reads old entries for followers, ``snapshots`` transfers whole slots, and
``log_repair`` recovers a corrupt log from peers.
"""
