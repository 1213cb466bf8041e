"""Split a page of messages at its gaps (ranges of lost offsets).

Every message falls either before or after the split. A cursor moves past a gap only when that gap
is reported to the application.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from sprawl.client.backend import cursor_decode, cursor_encode, topic_id_text
from sprawl.client.message import Gap, Message

Places = Mapping[tuple[str, int], int]
"""Offsets by topic id and partition."""


class Parted(NamedTuple):
    """A page of messages, truncated at the first range of lost offsets in each partition.

    ``cursor`` resumes before the gaps, and ``cursor_behind`` resumes after those in ``lost``.
    """

    messages: list[Message]
    cursor: str
    cursor_behind: str
    lost: list[Gap]


def gaps_of(header: str) -> list[Gap]:
    """Parse a ``Sprawl-Gap`` header. Raise ``ValueError`` if it is malformed."""
    gaps = []
    for text in header.split(", "):
        partition, offsets, reason = text.split(";")
        first, end = offsets.split("-")
        gaps.append(Gap(int(partition), int(first), int(end), reason))
    return gaps


def parted(messages: list[Message], gaps: list[Gap], cursor: str, begun: str) -> Parted:
    """Truncate a page at the first gap (range of lost offsets) of each partition.

    The page was read from cursor ``begun`` (empty if unknown) to ``cursor``. Gaps do not name their
    topic, so in a pattern read a gap truncates every topic it could belong to.
    """
    starts, ends = places_of(begun), places_of(cursor)
    owned = [
        (place, gap)
        for gap in gaps
        for place, end in ends.items()
        if place[1] == gap.partition and starts.get(place, 0) <= gap.from_ < end
    ]
    stops: dict[tuple[str, int], int] = {}
    for place, gap in owned:
        stops[place] = min(gap.from_, stops.get(place, gap.from_))
    before: list[Message] = []
    after: list[Message] = []
    for message in messages:
        stop = stops.get((message.topic_id, message.partition))
        (before if stop is None or message.offset < stop else after).append(message)
    resume_offsets = first_offsets(after)
    passed = {
        gap: None for place, gap in owned if gap.from_ < resume_offsets.get(place, ends[place])
    }
    return Parted(before, moved(cursor, stops), moved(cursor, resume_offsets), list(passed))


def places_of(cursor: str) -> dict[tuple[str, int], int]:
    """Return the next offset of each partition in ``cursor``, which may be empty."""
    entries = cursor_decode(cursor) if cursor else []
    return {(topic_id_text(topic_id), number): next_ for topic_id, number, _, next_ in entries}


def first_offsets(messages: Iterable[Message]) -> dict[tuple[str, int], int]:
    """Return the offset of the first message in each partition."""
    first: dict[tuple[str, int], int] = {}
    for message in messages:
        first.setdefault((message.topic_id, message.partition), message.offset)
    return first


def moved(cursor: str, offsets: Places) -> str:
    """Return ``cursor`` with the given partitions moved to ``offsets``."""
    return cursor_encode(
        [
            (topic_id, number, epoch, offsets.get((topic_id_text(topic_id), number), next_))
            for topic_id, number, epoch, next_ in cursor_decode(cursor)
        ]
    )
