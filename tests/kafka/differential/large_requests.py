"""Generate requests that are large enough to be streamed."""

from sprawl.limits import KAFKA_TURN_BYTES_MAX
from tests.kafka.differential import record_requests
from tests.support.kafka.wire import batch

_MISSING_PARTITION = 98


class _LargeBatch(bytes):
    """Keeps the report of a difference short."""

    def __repr__(self):
        return f"<batch of {len(self)} bytes>"


def produce(choose, version):
    request = record_requests.produce(choose, version)
    large = {
        "index": _MISSING_PARTITION,
        "records": _LargeBatch(batch(bytes(KAFKA_TURN_BYTES_MAX))),
    }
    partitions = choose.choice(request["topic_data"])["partition_data"]
    partitions.insert(choose.randint(0, len(partitions)), large)
    return request


GENERATORS = {produce: 2}
