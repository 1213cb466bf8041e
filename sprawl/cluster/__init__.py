"""Clustering: membership, gossip, Raft, peer links, replication and request forwarding.

Gossip is only a hint; Raft makes every decision. Peers authenticate before their messages are
processed, and no message format can execute code. This package sits above the log and below
delivery and the broker.
"""
