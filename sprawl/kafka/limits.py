"""Limits of the Kafka listener."""

from typing import Final

# Array items, such as topics and partitions, in one Kafka request; more close the connection.
KAFKA_REQUEST_ITEMS_MAX: Final = 16_384
# Time without a request after which a Kafka connection is closed.
KAFKA_IDLE_TIMEOUT_S: Final = 600
# Time without progress after which a Kafka connection with unread responses is closed.
KAFKA_WRITE_STALL_TIMEOUT_S: Final = 60
