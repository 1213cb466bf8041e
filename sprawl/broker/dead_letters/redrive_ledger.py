"""A subscription's latest task, and the dead letters that its tasks have handled. No I/O."""

import hashlib
import re
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from sprawl.broker.dead_letters.offset_set import OffsetSet
from sprawl.client.dead_letter_filter import Selection

Action = Literal["redrive", "purge"]
State = Literal["running", "done", "cancelled", "failed"]

LATE_ACK: Final = "late_ack"
"""The outcome of a dead letter whose message was acknowledged after its last lease had expired."""

# Ranges per outcome and partition. Beyond that, the outcomes in between become unknown.
_OUTCOME_RANGES_MAX: Final = 1_024
_HASH: Final = re.compile(r"sha256:[0-9a-f]{64}")


class TaskSpec(Struct, frozen=True):
    """The request that started a task. ``rate`` is in messages per second."""

    action: Action
    filter: Selection = Selection()
    limit: int | None = None
    rate: float | None = None

    def hashed(self) -> TaskSpec:
        """Return a copy that has hashes in place of the ids, the key and the headers."""
        ids, key, headers = self.filter.ids, self.filter.key, self.filter.headers
        selection = replace(
            self.filter,
            ids=None if ids is None else frozenset(map(_hash_once, ids)),
            key=None if key is None else _hash_once(key),
            headers={_hash_once(name): _hash_once(value) for name, value in headers.items()},
        )
        return replace(self, filter=selection)


def _hash_once(text: str) -> str:
    return text if _HASH.fullmatch(text) else f"sha256:{hashlib.sha256(text.encode()).hexdigest()}"


class ScanRange(Struct, array_like=True):
    """The offsets that a task scans in one partition. ``next`` moves from ``start`` to ``end``."""

    partition: int
    start: int
    next: int
    end: int


class TopicScan(Struct):
    """The offsets that a task scans in one dead-letter topic."""

    topic: str
    topic_id: str
    spans: list[ScanRange]


class Task(TopicScan):
    """One pass over the messages that the dead-letter topics had when the task started.

    The inherited fields describe the current topic. ``former`` topics are scanned before it.
    ``skipped_count`` counts the dead letters from topics that the subscription no longer reads.
    """

    id: str
    spec: TaskSpec
    started_ns: int
    former: list[TopicScan] = []
    state: State = "running"
    messages: int = 0
    finished_ns: int | None = None
    error: str | None = None
    skipped_count: int = 0

    @property
    def scans(self) -> list[TopicScan]:
        """All topics, in the order in which they are scanned."""
        return [*self.former, self]

    def next_span(self) -> tuple[TopicScan, ScanRange] | None:
        """Return the partition to scan next, or None if the task has nothing left to do."""
        if self.messages == self.spec.limit:
            return None
        spans = ((scan, span) for scan in self.scans for span in scan.spans)
        return next(((scan, span) for scan, span in spans if span.next < span.end), None)


class HandledOffsets(Struct, array_like=True):
    """The offsets of a partition that no task needs to read again, and the purged ones among them.

    Both sets also absorb removed offsets and other subscriptions' messages, so that ranges merge.
    """

    handled: OffsetSet
    purged: OffsetSet

    def add(self, action: Action, start: int, end: int) -> None:
        """Mark the offsets in ``[start, end)``."""
        self.handled.add(start, end)
        if action == "purge":
            self.purged.add(start, end)

    def pack(self, start: int, end: int) -> None:
        """Store the fragmented marks from ``start`` up to ``end`` as bitmaps."""
        self.handled.pack(start, end)
        self.purged.pack(start, end)


class Ledger(Struct):
    """The state of a checkpoint. It accounts for the redriven copies below ``copies_end``.

    ``outcomes`` has the dead letters whose removed copies were not acknowledged, and those that a
    late ack has withdrawn, by partition and by the name of the outcome.
    """

    job: Task | None = None
    """The latest task. Checkpoints store it under this name."""
    partitions: dict[str, HandledOffsets] = {}
    copies_end: int = 0
    outcomes: dict[str, dict[str, OffsetSet]] = {}

    @property
    def running(self) -> Task | None:
        """The task that is in progress, if any."""
        return self.job if self.job is not None and self.job.state == "running" else None

    @property
    def ranges_count(self) -> int:
        """The number of offset ranges that a checkpoint has to store."""
        marks = self.partitions.values()
        return sum(len(one.handled.bounds) + len(one.purged.bounds) for one in marks) // 2

    def marks(self, topic_id: str, partition: int) -> HandledOffsets:
        """Return the marks of a dead-letter partition, creating them if needed."""
        empty = HandledOffsets(OffsetSet(), OffsetSet())
        return self.partitions.setdefault(f"{topic_id}-{partition}", empty)

    def handled_offsets(self, topic_id: str, partition: int) -> OffsetSet:
        """Return the offsets of a dead-letter partition that need no more work."""
        marks = self.partitions.get(f"{topic_id}-{partition}")
        return OffsetSet() if marks is None else marks.handled

    def action_taken_on(self, letter_id: str) -> Action | None:
        """Return what was done with one of the subscription's dead letters, if anything."""
        partition, _, offset = letter_id.rpartition("-")
        marks = self.partitions.get(partition)
        if marks is None or int(offset) not in marks.handled:
            return None
        return "purge" if int(offset) in marks.purged else "redrive"

    def record_outcome(self, letter_id: str, outcome: str) -> None:
        """Remember that a dead letter's copy was cancelled, replaced, skipped or dropped."""
        partition, _, offset = letter_id.rpartition("-")
        by_outcome = self.outcomes.setdefault(partition, {})
        offsets = by_outcome.setdefault(outcome, OffsetSet())
        offsets.add(int(offset), int(offset) + 1)
        if len(offsets.bounds) > 2 * _OUTCOME_RANGES_MAX:
            del by_outcome[outcome]
            bounds = [*offsets.bounds, *by_outcome.get("unknown", OffsetSet()).bounds]
            by_outcome["unknown"] = OffsetSet([min(bounds), max(bounds)])

    def outcome_of(self, letter_id: str) -> str:
        """Return how the removed copy of a dead letter was settled, which may be ``unknown``."""
        partition, _, offset = letter_id.rpartition("-")
        found = [name for name, it in self.outcomes.get(partition, {}).items() if int(offset) in it]
        return min(found, key="unknown".__eq__, default="acknowledged")

    def withdraw(self, letter_id: str) -> None:
        """Mark a dead letter as purged, because its message was acknowledged late."""
        topic_id, partition, offset = letter_id.split("-")
        self.marks(topic_id, int(partition)).add("purge", int(offset), int(offset) + 1)
        self.record_outcome(letter_id, LATE_ACK)

    def replay(self, letter_id: str) -> None:
        """Account for a dead letter that was copied after the last checkpoint."""
        topic_id, partition, offset = letter_id.split("-")
        self.marks(topic_id, int(partition)).add("redrive", int(offset), int(offset) + 1)
        if (task := self.running) is not None:
            task.messages += 1
