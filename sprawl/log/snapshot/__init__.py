"""Snapshot transfer: copy a whole log from one node to another."""
