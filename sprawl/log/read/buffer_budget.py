"""Size the buffers of disk reads for the memory of the host or container."""

from sprawl.limits import (
    KAFKA_READ_AHEAD_BYTES_MAX,
    KAFKA_READ_AHEAD_BYTES_MIN,
    KAFKA_READ_AHEAD_MEMORY_SHARE,
)
from sprawl.metrics.capacity import Capacity


def read_ahead_bytes_max() -> int:
    """Return how many bytes the node may prefetch for all Kafka consumers together."""
    share = Capacity().memory_bytes() // KAFKA_READ_AHEAD_MEMORY_SHARE
    return min(max(share, KAFKA_READ_AHEAD_BYTES_MIN), KAFKA_READ_AHEAD_BYTES_MAX)
