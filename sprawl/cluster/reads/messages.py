"""The MessagePack bodies on the ``READS`` channel.

A response lists one result per requested partition, which is None if the node cannot serve it.
"""

from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct

from sprawl.errors import LinkBroken
from sprawl.limits import OFFSET_MAX, PARTITIONS_MAX, SLOTS_COUNT

TARGETS_MAX: Final = 4_096
"""The most partitions in one request."""

WATCH_LEASE_S: Final = 4.0
"""How long a leader reports changes after the last request to watch a partition."""

WATCH_LEASE_S_MAX: Final = 60.0
"""The longest lease that a node with many watches may request instead."""

STALE: Final = "is_stale"
"""The key that marks the counts of a replica which is not known to be current."""

_Offset = Annotated[int, Meta(ge=0, le=OFFSET_MAX)]
_Time = Annotated[int, Meta(ge=-OFFSET_MAX, le=OFFSET_MAX)]

Key = tuple[Annotated[int, Meta(ge=0)], Annotated[int, Meta(ge=0, lt=PARTITIONS_MAX)]]
"""A topic id and a partition number."""


class Offsets(NamedTuple):
    """A partition's offsets. ``native/core/src/log/remote_reads.rs`` describes the fields."""

    epoch: Annotated[int, Meta(ge=0, lt=1 << 32)]
    low: _Offset
    earliest: _Offset
    last_stable: _Offset
    end: _Offset
    restored_end: _Offset
    newest_ns: _Time
    started_ns: _Time


class Target(Struct, frozen=True, array_like=True):
    """A partition, with a time to look up (``at_ns``) or ``records`` to read from ``offset``."""

    key: Key
    slot: Annotated[int, Meta(ge=0, lt=SLOTS_COUNT)] = 0
    at_ns: _Time = 0
    offset: _Offset = 0
    records: _Offset = 0


_Targets = Annotated[list[Target], Meta(max_length=TARGETS_MAX)]


class Read(Struct, frozen=True, array_like=True, tag=1):
    """Requests a ``Result`` per target. With ``watch``, lists of ``Change`` follow."""

    targets: _Targets
    watch: bool = False
    lease_s: Annotated[float, Meta(ge=0, le=WATCH_LEASE_S_MAX)] = WATCH_LEASE_S


class Describe(Struct, frozen=True, array_like=True, tag=2):
    """Requests each target's counts and usage. An empty map stands for an unknown partition.

    With ``marks_stale``, counts that may lack committed messages have the entry ``STALE``.
    """

    targets: _Targets
    with_ttls: bool = False
    marks_stale: bool = False


class Search(Struct, frozen=True, array_like=True, tag=3):
    """Requests the newest message with an idempotency key, outside the ``excluded`` topics.

    ``patterns`` limits the topics, and adds a scan of the cloud tier. ``lists_matches`` requests the
    ids of all matches. A peer below feature level 10 ignores both.
    """

    idempotency_key: str
    excluded: frozenset[str]
    patterns: tuple[str, ...] | None = None
    lists_matches: bool = False


class CountCommitted(Struct, frozen=True, array_like=True, tag=4):
    """Requests the number of stable offsets from each target's ``offset`` that are not hidden.

    It is sent only for partitions with transactions, so every peer knows it.
    """

    targets: _Targets


class Result(Struct, frozen=True, array_like=True):
    """A partition's offsets, and the offset at the requested time or the requested page.

    A page has log entries, an end offset and corrupt ranges. It is omitted if the response is full
    or the offset is no longer retained.
    """

    offsets: Offsets
    at_time: _Offset = 0
    page: tuple[bytes, _Offset, list[tuple[_Offset, _Offset]]] | None = None


class Change(Struct, frozen=True, array_like=True):
    """The new offsets of a watched partition."""

    key: Key
    offsets: Offsets


_Request = Read | Describe | Search | CountCommitted
REQUEST: Final[msgspec.msgpack.Decoder[_Request]] = msgspec.msgpack.Decoder(_Request)
COUNTS: Final = msgspec.msgpack.Decoder(list[_Offset | None])
RESULTS: Final = msgspec.msgpack.Decoder(list[Result | None])
DESCRIPTIONS: Final = msgspec.msgpack.Decoder(list[dict[str, object] | None])
CHANGES: Final = msgspec.msgpack.Decoder(list[Change])

encode: Final = msgspec.msgpack.encode


def decode[T](decoder: msgspec.msgpack.Decoder[T], body: bytes) -> T:
    """Decode a peer's message. Raises LinkBroken if it is malformed."""
    try:
        return decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LinkBroken(f"invalid message on the reads channel: {error}") from error
