"""Workloads of many small Kafka applications, through real clients. ``bench.sustained`` runs them."""
