"""Clustering: membership, gossip, Raft, peer links, replication and request forwarding.

Gossip is only a hint; Raft makes every decision. Peers authenticate before their messages are
processed, and no message format can execute code. This package sits above the log and below
delivery and the broker.

| Modules | Subject |
|---|---|
| ``gossip``, ``control``, ``membership`` | Failure detection; Raft; joining and removing nodes |
| ``links``, ``forward``, ``reads`` | Peer connections; proxied requests; remote partitions |
| ``replication``, ``balance`` | Log shipping and elections; leader moves by load |
| ``placement``, ``surplus`` | Assigning replicas; dropping slots that have moved away |
| ``slot_index``, ``load_gossip`` | The slot table by node; spreading load reports |
| ``load``, ``rates``, ``diagnosis`` | Node status; message rates; the cluster's problems |
| ``alone``, ``first_epoch`` | Marking a sole member; the epoch after a restore |
"""
