"""Slot snapshots for replicas, and copies of a whole log for backups."""
