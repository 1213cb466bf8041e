"""Reads of partitions that other nodes lead.

One node serves a read, and treats the partitions that it does not store as one more storage tier.
Cursors hold only offsets, so any node can continue any read. ``watermarks`` gets the offsets from
the leaders and watches them, ``pages`` fetches the messages, and ``local`` serves both to peers.

Only a partition's replicas know its transactions. A leader therefore reports its last stable offset
as the readable end, and replaces the markers and aborted batches of a page with placeholders. A
follower responds in its place if there is no direct link to the leader.
"""
