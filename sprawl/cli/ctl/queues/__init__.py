"""The commands for topics and queues: ``topic``, ``subscription``, ``group`` and ``dlq``."""
