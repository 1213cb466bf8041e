"""Record client observations as JSON lines for ``checker``.

Clients write each event before their next step. Times are monotonic nanoseconds on one machine.
Each line is written atomically before ``write`` returns, even with several writing processes. An
outcome is ``ok`` for a success response, ``fail`` if the response guarantees that nothing was
stored, and ``unknown`` otherwise.

Operation fields, omitted if unknown or not applicable: t_inv, t_ret, proc, op, topic, partition,
slot, producer, seq, msg_id, hash, level, reached, outcome, offset, epoch, node, status, ttl_s, key,
seen, gaps, group, generation, assignment, final, tries, duplicate, up_to_date, ranges, runs,
subscription, lease_s, results.

``op`` is pub, poll, commit, committed, seek, sub, admin, audit or epochs; give, ack or settled for
subscriptions; and object or table for admin clients (see ``Administered`` and ``Table``).

``ranges`` lists the offsets that an audit found at ``t_inv`` and ``level``. ``runs`` lists
``[first, end, epoch]``, the epochs of ``slot`` under which offsets were stored. ``results`` lists
``[offset, "ok" | "stale" | "unknown"]`` per ack. ``seen`` lists ``[offset, msg_id, hash,
attempt]``, and ``gaps`` lists ``[first, end, reason]``.

``assignment`` counts reader restarts. ``final`` marks the final read, and ``up_to_date`` a read
that reached the end of the partition. ``tries`` counts publish attempts, and ``duplicate`` marks a
receipt for an earlier attempt.

Fault fields: t, fault, target, phase. ``phase`` is start, done (the fault has taken effect and any
killed process has exited) or stop.
"""

import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Literal, Self

import msgspec
import orjson
import xxhash

Event = dict[str, Any]
Outcome = Literal["ok", "fail", "unknown"]
Level = Literal["memory", "disk", "quorum", "quorum-disk", "cloud"]
Seen = tuple[int, str, str, int]
"""Offset, message id, hash and attempt of a message that was read."""
Content = tuple[int, int]
"""A topic's ``ttl_s`` and ``dedup_window_s``, or a group's metadata and generation."""

# Statuses that guarantee nothing was stored. A 409 covers only its own request.
REFUSED: Final = frozenset(
    {400, 401, 403, 404, 405, 408, 409, 410, 411, 412, 413, 415, 416, 422, 429, 431, 501, 503, 507}
)


def now() -> int:
    """Nanoseconds of the monotonic clock."""
    return time.monotonic_ns()


def content_hash(value: bytes) -> str:
    """Return the hexadecimal XXH3-64 hash that represents a value in a history."""
    return xxhash.xxh3_64_hexdigest(value)


def outcome_of(status: int | None) -> str:
    """Map a publish status to an outcome. None means no response."""
    if status in (200, 201):
        return "ok"
    return "fail" if status in REFUSED else "unknown"


class History:
    """Appends events to a file; use it as a context manager."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._handle = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)

    def write(self, event: Event) -> None:
        """Append one event without buffering."""
        self.write_all([event])

    def write_all(self, events: Iterable[Event]) -> None:
        """Append the events of one response without buffering."""
        lines = b"".join(orjson.dumps(e, option=orjson.OPT_APPEND_NEWLINE) for e in events)
        assert os.write(self._handle, lines) == len(lines), "the history's disk is full"

    def fault(self, fault: str, target: str, phase: str) -> None:
        """Record that a fault started (``start``), took effect (``done``) or ended (``stop``)."""
        self.write({"t": now(), "fault": fault, "target": target, "phase": phase})

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._handle >= 0:
            os.close(self._handle)
            self._handle = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


class Publish(msgspec.Struct, gc=False):
    """One publish attempt. -1 and the empty string mean unknown."""

    msg_id: str
    t_inv: int
    t_ret: int
    topic: str
    partition: int
    outcome: Outcome
    hash: str
    offset: int = -1
    producer: str = ""
    seq: int = -1
    level: Level = "memory"
    reached: Level | Literal[""] = ""
    epoch: int = -1
    ttl_s: int = 0
    slot: int = -1
    node: str = ""
    key: str = ""
    tries: int = 1
    duplicate: bool = False


class Poll(msgspec.Struct, gc=False):
    """One read."""

    t_inv: int
    t_ret: int
    topic: str
    partition: int
    proc: str = ""
    group: str | None = None
    assignment: int = 0
    start: int | None = msgspec.field(default=None, name="from")
    seen: list[Seen] = msgspec.field(default_factory=list)
    gaps: list[tuple[int, int, str]] = msgspec.field(default_factory=list)
    final: bool = False
    up_to_date: bool = False


class Give(Poll, kw_only=True):
    """Messages delivered to a consumer, each leased for ``lease_s``."""

    subscription: str
    lease_s: float


class Ack(msgspec.Struct):
    """A consumer's acks. ``stale`` had no effect; ``unknown`` got no response."""

    t_inv: int
    t_ret: int
    topic: str
    partition: int
    subscription: str
    results: list[tuple[int, Literal["ok", "stale", "unknown"]]]


class Settled(msgspec.Struct):
    """Subscription progress: everything below ``offset`` is settled."""

    t_inv: int
    topic: str
    partition: int
    subscription: str
    offset: int


class Move(msgspec.Struct):
    """A group's offset commit, reset (``seek``) or lookup (``committed``)."""

    op: Literal["commit", "committed", "seek"]
    t_inv: int
    t_ret: int
    topic: str
    partition: int
    offset: int
    group: str | None = None
    outcome: Outcome = "ok"


class Audit(msgspec.Struct):
    """The offsets found in the files."""

    t_inv: int
    topic: str
    partition: int
    level: Level
    ranges: list[tuple[int, int]]


class Epochs(msgspec.Struct):
    """The epochs under which offsets were stored, as ascending ``(first, end, epoch)``."""

    topic: str
    partition: int
    slot: int
    runs: list[tuple[int, int, int]]


class Administered(msgspec.Struct):
    """A topic or group request. A put sets ``member`` to ``value``; ``observed`` is the response."""

    t_inv: int
    t_ret: int
    kind: Literal["topic", "group"]
    name: str
    verb: Literal["put", "delete", "get"]
    outcome: Outcome
    member: int = 0
    value: int = 0
    was_there: bool = False
    observed: Content | None = None
    final: bool = False
    node: str = ""

    @property
    def is_answered(self) -> bool:
        return self.outcome == "ok"


class Table(msgspec.Struct):
    """A node's slot table at ``epoch``, as ``(slot, epoch, leader)`` for selected slots."""

    epoch: int
    slots: list[tuple[int, int, str | None]]
    node: str = ""


class Happened(msgspec.Struct):
    """A fault event."""

    t: int
    fault: str
    target: str
    phase: Literal["start", "done", "stop"]


class Other(msgspec.Struct):
    """An operation that the checker ignores."""

    op: str


Record = (
    Publish | Poll | Ack | Settled | Move | Audit | Epochs | Administered | Table | Happened | Other
)
_KINDS: Final[dict[str, type[Record]]] = {
    "pub": Publish,
    "poll": Poll,
    "give": Give,
    "ack": Ack,
    "settled": Settled,
    "commit": Move,
    "committed": Move,
    "seek": Move,
    "audit": Audit,
    "epochs": Epochs,
    "object": Administered,
    "table": Table,
}
# Fast path for the most common lines. Quotes inside strings are escaped, so these patterns match
# only the field itself.
_PUBLISH_MARK: Final = b'"op":"pub"'
_POLL_MARK: Final = b'"op":"poll"'


def record_of(event: Event) -> Record:
    """Convert an event to a typed record. Raise ValueError if it is invalid."""
    if "fault" in event:
        return msgspec.convert(event, Happened)
    if "op" not in event:
        raise ValueError("neither an operation nor a fault")
    return msgspec.convert(event, _KINDS.get(event["op"], Other))


def read_records(path: Path) -> Iterator[Record]:
    """Read typed records. Raise ValueError with the line number for an invalid event."""
    publish = msgspec.json.Decoder(Publish).decode
    poll = msgspec.json.Decoder(Poll).decode
    with path.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                if _PUBLISH_MARK in line:
                    yield publish(line)
                elif _POLL_MARK in line:
                    yield poll(line)
                else:
                    yield record_of(_event_of(line))
            except ValueError as error:
                raise ValueError(f"{path}:{number}: {error}") from error


def _event_of(line: bytes) -> Event:
    event = orjson.loads(line)
    if not isinstance(event, dict) or not ("op" in event or "fault" in event):
        raise ValueError("neither an operation nor a fault")
    return event


def read_events(path: Path) -> Iterator[Event]:
    """Read raw events. Raise ValueError with the line number for an invalid event."""
    with path.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            try:
                yield _event_of(line)
            except ValueError as error:
                raise ValueError(f"{path}:{number}: {error}") from error


def write_events(path: Path, events: Iterable[Event]) -> None:
    """Write existing events to a new file."""
    with path.open("wb") as lines:
        lines.writelines(orjson.dumps(e, option=orjson.OPT_APPEND_NEWLINE) for e in events)
