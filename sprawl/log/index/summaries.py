"""Build and decode the summary of a group of windows, which stands in for their indexes.

A summary is derived data: a missing or corrupt one is built again.

Recovery loads a summary's totals instead of the indexes, unless a log start offset falls inside the
group or too many of its batches have TTLs. Lookups use its directory to skip the windows that lack
their partition or slot.
"""

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import DecodeError, Struct, msgpack

from sprawl._native import SummaryBuilder
from sprawl.errors import LogDamaged
from sprawl.log.index.windows import IndexCorrupted, Window, verify_index
from sprawl.log.store.index_store import IndexStore, window_key
from sprawl.log.store.state_store import StateStore


class Totals(Struct, frozen=True, array_like=True):
    """The offsets, sizes and sequences of a group, in the encodings of ``SummaryBuilder``."""

    runs: bytes
    ttls: bytes
    sequences: bytes


class Summary(Struct, frozen=True, array_like=True):
    """The stored summary. ``totals`` is None if too many batches have TTLs or gaps between them."""

    headers: list[bytes]
    directory: bytes
    topics: list[tuple[bytes, bytes]]
    totals: Totals | None


_decoder: Final = msgpack.Decoder(Summary)


def add_window(builder: SummaryBuilder, store: IndexStore, window: Window) -> bytes:
    """Verify and add a window's index, and return its header. Blocks; raises IndexCorrupted."""
    index = list(store.items(window_key(window.first_lsn)))
    if fault := verify_index(index)[1]:
        raise IndexCorrupted(window, fault)
    builder.add_window(index)
    return index[0][1]


def finish_summary(builder: SummaryBuilder, headers: Iterable[bytes]) -> Summary:
    """Return the summary of the added windows."""
    totals = builder.totals()
    return Summary(list(headers), builder.directory(), builder.topics(), totals and Totals(*totals))


def load_summary(store: StateStore, keys: Sequence[bytes]) -> Summary:
    """Read the summary whose parts have ``keys``. Raises LogDamaged."""
    try:
        return _decoder.decode(b"".join(store.get(key) or b"" for key in keys))
    except DecodeError as error:
        raise LogDamaged(f"an index summary cannot be decoded: {error}") from error
