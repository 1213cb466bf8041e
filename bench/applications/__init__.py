"""Workloads of many small Kafka applications, through confluent-kafka. ``bench.sustained`` runs them."""
