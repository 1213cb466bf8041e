"""Kafka listeners and clients.

``nodes`` starts nodes for exact requests, which ``wire`` sends. ``deployment`` starts nodes with
confluent-kafka clients. ``brokers`` administers either Sprawl or Apache Kafka, which ``apache`` runs.
"""
