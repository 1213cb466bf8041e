"""The status, promotion and group offsets of mirror topics. See docs/design/kafka.md."""
