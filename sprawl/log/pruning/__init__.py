"""Read and refill the batches that a cluster at feature level 7 pruned from this node."""
