"""Track which messages of a topic were acknowledged and which were read."""

from array import array
from bisect import bisect_left

from bench.peers.measure import Invalid
from bench.sustained import payload


class Ledger:
    """Numbers one topic's messages from 0, in the order in which they are sent."""

    def __init__(self, topic: str, size: int) -> None:
        self.topic = topic
        self._size = size
        self.sent_s = array("d")
        self._acknowledged = bytearray()
        #: One byte per message, set once the topic's consumer has received it.
        self.delivered = bytearray()

    def allocate(self, count: int, now_s: float) -> tuple[range, list[bytes]]:
        """Return the numbers and payloads of the next ``count`` messages."""
        numbers = range(len(self.sent_s), len(self.sent_s) + count)
        self.sent_s.extend([now_s] * count)
        self._acknowledged.extend(bytes(count))
        self.delivered.extend(bytes(count))
        return numbers, [payload.encode(number, self._size) for number in numbers]

    def acknowledge(self, numbers: range) -> None:
        self._acknowledged[numbers.start : numbers.stop] = b"\1" * len(numbers)

    def number_of(self, data: bytes) -> int:
        """Return a payload's message number. Raise ``Invalid`` if it is corrupt or was not sent."""
        number = payload.decode(data, self._size)
        if number is None or number >= len(self.sent_s):
            raise Invalid(f"topic {self.topic} returned a corrupt payload: {data[:16].hex()}")
        return number

    @property
    def acknowledged_count(self) -> int:
        return self._acknowledged.count(1)

    def count_missing(self, found: bytearray, since_s: float = 0) -> int:
        """Count the acknowledged messages that were sent after ``since_s`` and not ``found``."""
        first = bisect_left(self.sent_s, since_s)
        return (
            int.from_bytes(self._acknowledged[first:]) & ~int.from_bytes(found[first:])
        ).bit_count()
