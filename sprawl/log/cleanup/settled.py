"""Find the settled records of a window, which lie above their partitions' log start offsets.

These functions block, and raise LogDamaged. See docs/design/storage.md.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from sprawl._native import Engine, TtlIndex, remove_offsets
from sprawl.common.native_types import ResizedBatch
from sprawl.log.index.windows import Window, Windows
from sprawl.log.store.payloads import PayloadStore


class WindowUsage(NamedTuple):
    """The size of a window's batches. The rest of ``stored_bytes`` is obsolete for other reasons.

    ``estimated_bytes`` is the part of ``live_bytes`` that assumes a batch's records to be equally large.
    """

    live_bytes: int = 0
    settled_bytes: int = 0
    stored_bytes: int = 0
    estimated_bytes: int = 0

    def plus(self, other: WindowUsage) -> WindowUsage:
        """Return the sum of both."""
        return WindowUsage(*map(sum, zip(self, other, strict=True)))


class SettledBatch(NamedTuple):
    """A batch, the offsets to remove from it, and its estimated size without them."""

    lsn: int
    size: ResizedBatch
    offsets: list[tuple[int, int]]


def measure_usage(engine: Engine, values: Iterable[bytes], ttls: TtlIndex) -> WindowUsage:
    """Estimate the usage of a window from the partition values of its index."""
    usage = WindowUsage()
    for value in values:
        usage = usage.plus(WindowUsage(*engine.settled.measure(value, ttls)))
    return usage


def find_settled_batches(
    windows: Windows, engine: Engine, window: Window, *, only_evicted: bool = True
) -> list[SettledBatch]:
    """List a window's batches that have settled records. Only evicted ones can be changed."""
    if not engine.settled.version():
        return []
    ttls = windows.ttls(window)
    return [
        SettledBatch(
            window.first_lsn + lsn,
            ResizedBatch(topic_id, partition, base, records, length, length - gain),
            offsets,
        )
        for value in windows.partition_values(window)
        for (topic_id, partition, base, records, lsn, length), gain, offsets in (
            engine.settled.batches(value, ttls, only_evicted)
        )
    ]


def shorten_batches(
    payloads: PayloadStore, batches: Iterable[SettledBatch]
) -> Iterator[tuple[int, bytes, ResizedBatch]]:
    """Yield the position, new bytes and sizes of each batch that shrinks.

    A batch without a live record is not read.
    """
    for lsn, size, offsets in batches:
        data = remove_offsets(payloads.read(lsn, size.length), offsets) if size.new_length else b""
        if data is not None:
            yield lsn, data, size._replace(new_length=len(data))
