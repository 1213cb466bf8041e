"""List-based reference model of the memory tier (``memory_ring.rs``) and its index."""

from dataclasses import dataclass, field


@dataclass
class PlainBatch:
    """A batch of ``count`` records and ``size`` bytes, starting at offset ``base``."""

    partition: str
    base: int
    count: int
    size: int
    append_ns: int


@dataclass
class PlainChunk:
    """Batches in arrival order; ``capacity`` in bytes."""

    capacity: int
    batches: list[PlainBatch] = field(default_factory=list)

    @property
    def room(self) -> int:
        """Bytes still free."""
        return self.capacity - sum(batch.size for batch in self.batches)


class PlainRing:
    """Stores up to ``bytes_max`` bytes in chunks, evicting the oldest batch first."""

    def __init__(self, bytes_max: int, chunk_bytes: int) -> None:
        self.bytes_max = bytes_max
        self.chunk_bytes = chunk_bytes
        self.chunks = [PlainChunk(chunk_bytes)]
        self.ends: dict[str, int] = {}
        self.start_offsets: dict[str, int] = {}

    @property
    def allocated(self) -> int:
        """Bytes of all chunks."""
        return sum(chunk.capacity for chunk in self.chunks)

    def append(
        self, partition: str, count: int, size: int, append_ns: int
    ) -> tuple[int, list[PlainBatch]]:
        """Append a batch and return its base offset and the evicted batches."""
        dropped = self._let_go(size)
        if size > self.chunks[-1].room:
            capacity = max(size, self.chunk_bytes)
            while self.allocated + capacity > self.bytes_max and len(self.chunks) > 1:
                dropped += self.chunks.pop(0).batches
            self.chunks.append(PlainChunk(capacity))
        base = self.ends.get(partition, 0)
        self.chunks[-1].batches.append(PlainBatch(partition, base, count, size, append_ns))
        self.ends[partition] = base + count
        for batch in dropped:
            self.start_offsets[batch.partition] = batch.base + batch.count
        return base, dropped

    def _let_go(self, size: int) -> list[PlainBatch]:
        """Evict about ``size`` bytes if another chunk would exceed the limit."""
        dropped: list[PlainBatch] = []
        while (
            sum(batch.size for batch in dropped) < size
            and self.allocated + self.chunk_bytes > self.bytes_max
            and len(self.chunks) > 1
        ):
            oldest = self.chunks[0].batches
            if oldest:
                dropped.append(oldest.pop(0))
            if not oldest:
                del self.chunks[0]
        return dropped

    def batches(self, partition: str) -> list[PlainBatch]:
        """Return a partition's retained batches, oldest first."""
        return [b for chunk in self.chunks for b in chunk.batches if b.partition == partition]

    def find(self, partition: str, offset: int) -> PlainBatch | None:
        """The batch that holds ``offset``."""
        held = self.batches(partition)
        return next((b for b in held if b.base <= offset < b.base + b.count), None)

    def first_since(self, partition: str, append_ns: int) -> int:
        """Return the first offset appended at or after ``append_ns``, or the log end."""
        held = self.batches(partition)
        since = (b.base for b in held if b.append_ns >= append_ns)
        return next(since, self.ends.get(partition, 0))

    def start_offset(self, partition: str) -> int:
        """First offset that may still be read."""
        return self.start_offsets.get(partition, 0)
