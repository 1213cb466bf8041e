"""Records with chosen timestamps, and the results that a scan of them gives."""

from tests.support.kafka.extended_records import raw_batch

DAY_MS = 86_400_000
MAX_TIMESTAMP = -3


def stamped(timestamps, size=1, **options):
    return raw_batch([(None, bytes(size), [])] * len(timestamps), timestamps, **options)


def scan(stored, wanted, start=0):
    """Return the offset and timestamp that Kafka finds in a list of timestamps by offset."""
    wanted = max([0, *stored[start:]]) if wanted == MAX_TIMESTAMP else wanted
    return next(((at, ms) for at, ms in enumerate(stored[start:], start) if ms >= wanted), (-1, -1))


def found(wire, topic, wanted):
    result = wire.offset(topic, wanted, 10)
    assert not result.error_code
    return result.offset, result.timestamp
