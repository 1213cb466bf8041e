"""Read and refill the batches that a 0.1.0 cluster at feature level 7 pruned from its nodes.

Start with ``pruned_log``, which implements ``sprawl.log.pruning.Pruning``. ``state`` tracks the
pruned windows, ``remote_fetch`` exchanges batches with peers, and ``refill`` stores them again.

A slot snapshot cannot replace this code. It needs one replica with the slot's whole history, but
after a change of members or zones every replica may have pruned a different part, and only their
union is complete. Installing a snapshot also drops the local copy first, which may be the last one
of some batches. Finally, a peer may still be refilling from this node.

A backup also fetches corrupt batches through ``remote_fetch``, even in a cluster that never pruned.
"""
