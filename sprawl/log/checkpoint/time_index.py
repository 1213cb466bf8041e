"""The pages of the time index, as records of ``$sys.subscriptions``."""

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec import DecodeError, msgpack

from sprawl.log.checkpoint.kinds import kind_code
from sprawl.log.checkpoint.records import slot_state_prefix
from sprawl.log.store.state_store import StateStore

UNKNOWN: Final = 2**63 - 1
"""The bound of offsets that are not indexed."""
NO_TIMESTAMP: Final = -1
"""The bound of a span whose records have no timestamps."""
EMPTY: Final = -2
"""The bound of a span without records."""
ROOT_LEVEL: Final = 2

_KIND: Final = kind_code("TIME_INDEX")
_PAGE_KEY: Final = struct.Struct(">cQHBQ")
_PAGE_SPANS: Final = 128
# A split leaves room, so that a further span does not get a page of its own.
_PAGE_SPANS_MAX: Final = 160
_decode_numbers: Final = msgpack.Decoder(list[int | None]).decode

PartitionId = tuple[int, int]
"""A topic id and a partition number."""


class Span(NamedTuple):
    """The offsets ``[start, end)``, and an upper bound of their records' timestamps."""

    start: int
    end: int
    bound_ms: int


ROOT: Final = Span(0, 2**63 - 1, UNKNOWN)


def clip(spans: Iterable[Span], start: int, end: int) -> list[Span]:
    """Return the parts of ``spans`` that are in ``[start, end)``."""
    return [
        span
        if start <= span.start and span.end <= end
        else Span(max(start, span.start), min(end, span.end), span.bound_ms)
        for span in spans
        if start < end and span.start < end and start < span.end
    ]


def summarize(spans: Sequence[Span]) -> Span:
    """Return the span that covers adjacent ones."""
    return Span(spans[0].start, spans[-1].end, max(span.bound_ms for span in spans))


def split_page(level: int, spans: list[Span]) -> list[list[Span]]:
    """Divide adjacent spans into the pages of a level."""
    if level == ROOT_LEVEL or len(spans) <= _PAGE_SPANS_MAX:
        return [spans]
    return [spans[at : at + _PAGE_SPANS] for at in range(0, len(spans), _PAGE_SPANS)]


def page_key(partition: PartitionId, level: int, end: int) -> bytes:
    """Return the key, without the slot prefix, of the page that ends at the offset ``end``."""
    return _PAGE_KEY.pack(_KIND, *partition, level, end)


def encode_page(spans: Sequence[Span]) -> bytes:
    """Encode adjacent spans."""
    numbers: list[int | None] = [spans[0].start]
    previous_ms = 0
    for start, end, bound_ms in spans:
        if bound_ms == UNKNOWN:
            numbers += end - start, None
        else:
            numbers += end - start, bound_ms - previous_ms
            previous_ms = bound_ms
    return msgpack.encode(numbers)


def decode_page(value: bytes, parent: Span) -> list[Span]:
    """Return the spans into which a page divides ``parent``.

    A page may be absent, or older or newer than its parent. Offsets that it lacks get the parent's
    bound.
    """
    try:
        numbers = iter(_decode_numbers(value))
    except DecodeError:
        return [parent]
    first = start = next(numbers, 0) or 0
    spans, bound_ms = [], 0
    for width, delta_ms in zip(numbers, numbers, strict=False):
        if width is None or width <= 0:
            return [parent]
        bound_ms += delta_ms or 0
        spans.append(Span(start, start + width, parent.bound_ms if delta_ms is None else bound_ms))
        start += width
    if start != parent.end:
        return [parent]
    if first == parent.start:
        return spans
    return clip([Span(0, first, parent.bound_ms), *spans], parent.start, parent.end)


def build_pages(partition: PartitionId, spans: Sequence[Span]) -> Iterator[tuple[bytes, bytes]]:
    """Yield the keys and values of a new index of adjacent spans from offset 0."""
    children = [*spans, ROOT._replace(start=spans[-1].end)]
    for level in range(ROOT_LEVEL + 1):
        if len(children) > 1:
            pages = split_page(level, children)
            for page in pages:
                yield page_key(partition, level, page[-1].end), encode_page(page)
            children = list(map(summarize, pages))


def find_obsolete_pages(
    store: StateStore, slots: range, start_of: Callable[[int, PartitionId], int]
) -> dict[int, list[bytes]]:
    """Return the keys of the checkpointed pages below ``start_of(slot, partition)``, by slot.

    Visits only those pages, and one more for each partition and level. Blocks.
    """
    obsolete: dict[int, list[bytes]] = {}
    for slot in slots:
        prefix, key = slot_state_prefix(slot), _KIND
        with store.view() as view:
            while name := view.key_ge(prefix + key + b"\0", prefix + _KIND):
                key = name[len(prefix) :]
                if len(key) != _PAGE_KEY.size:
                    continue
                _, topic_id, number, level, end = _PAGE_KEY.unpack(key)
                if end <= start_of(slot, (topic_id, number)):
                    obsolete.setdefault(slot, []).append(key)
                else:
                    key = max(key, page_key((topic_id, number), level, ROOT.end))
    return obsolete
