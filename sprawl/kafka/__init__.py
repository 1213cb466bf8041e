"""The Kafka listener. A node imports it only if ``-kafkaPort`` is set. See docs/design/kafka.md."""
