"""Export and install snapshots of single slots, for replicas."""
