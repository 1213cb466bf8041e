"""Reads of partitions that other nodes lead. See ``docs/design/reads.md``."""
