"""Prune old batches that enough other nodes retain, and fetch them from peers on demand."""
