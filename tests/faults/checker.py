"""Check a history against the documented guarantees, partition by partition.

Takes records from ``history`` and returns a ``Report``. Missing evidence never passes: a partition
with acknowledged messages and no complete final read is a violation. Time and memory are linear in
the events, apart from sorting nearly sorted data. Per-message work is inlined so that a million
publishes with two readers take seconds.

Modelled on Jepsen's set, queue and kafka checkers.
"""

import gc
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import accumulate, chain, pairwise
from operator import attrgetter, ge
from typing import Any, Final

from tests.faults.administration import check_objects, check_tables
from tests.faults.deliveries import Death, Deliveries, check_deliveries
from tests.faults.history import (
    Ack,
    Administered,
    Audit,
    Epochs,
    Give,
    Happened,
    Move,
    Poll,
    Publish,
    Record,
    Seen,
    Settled,
    Table,
)

SECOND: Final = 1_000_000_000
# Grace periods for delivery after the TTL and for a leader to learn of its successor.
LATE_S: Final = 1
STALE_S: Final = 2
EXAMPLES_MAX: Final = 5
# Name of the stat for the most epochs under which any one slot acknowledged publishes.
EPOCHS: Final = "epochs of a slot"
WARNINGS: Final = frozenset({"late-delivery"})
# Durability levels by strength. An ack must reach at least the requested level.
STRENGTH: Final = {"memory": 0, "disk": 1, "quorum": 1, "quorum-disk": 2, "cloud": 3}
# Faults that kill a process, and the durability levels at which they may lose data.
_CRASHES: Final = frozenset(
    {"Kill9", "PowerCut", "SyscallKill", "SyscallError", "Restart", "BitFlip", "Truncate"}
)
_ALLOWED_GAPS: Final = frozenset({"retention", "expired", "deleted", "compacted"})


@dataclass(frozen=True, slots=True)
class Finding:
    """One violation of a guarantee."""

    check: str
    where: str
    text: str

    @property
    def is_fatal(self) -> bool:
        return self.check not in WARNINGS


@dataclass(slots=True)
class Report:
    """Check results. ``counts`` covers all violations; ``findings`` has the first few per check."""

    findings: list[Finding] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    figures: Counter[str] = field(default_factory=Counter)
    longest_gap_s: float = 0
    slowest_recovery_s: float = 0

    @property
    def is_good(self) -> bool:
        """True when nothing fatal was found."""
        return not self.counts.keys() - WARNINGS

    def add(self, check: str, where: str, text: str) -> None:
        self.counts[check] += 1
        if self.counts[check] <= EXAMPLES_MAX:
            self.findings.append(Finding(check, where, text))

    def lines(self) -> list[str]:
        """Format the report, ending with the overall result."""
        found = [f"{f.check}: {f.where}: {f.text}" for f in self.findings]
        more = [
            f"{check}: {count} in all"
            for check, count in self.counts.items()
            if count > EXAMPLES_MAX
        ]
        figures = [f"{name}: {count}" for name, count in sorted(self.figures.items())]
        figures.append(f"longest gap between successes: {self.longest_gap_s:.3f} s")
        figures.append(f"slowest recovery from a fault: {self.slowest_recovery_s:.3f} s")
        fatal = sum(n for check, n in self.counts.items() if check not in WARNINGS)
        verdict = "good" if self.is_good else f"broken: {fatal} findings"
        return [*found, *more, *figures, verdict]


@dataclass(slots=True)
class _Partition:
    """One partition's records in file order."""

    publishes: list[Publish] = field(default_factory=list)
    polls: list[Poll] = field(default_factory=list)
    moves: list[Move] = field(default_factory=list)
    audits: list[Audit] = field(default_factory=list)
    epochs: Epochs | None = None
    deliveries: dict[str, Deliveries] = field(default_factory=lambda: defaultdict(Deliveries))


@dataclass(slots=True)
class _Input:
    """A history grouped for checking. ``answered`` is ordered by response time."""

    partitions: dict[tuple[str, int], _Partition] = field(
        default_factory=lambda: defaultdict(_Partition)
    )
    answered: list[Publish] = field(default_factory=list)
    faults: list[Happened] = field(default_factory=list)
    administered: list[Administered] = field(default_factory=list)
    tables: list[Table] = field(default_factory=list)
    nodes: set[str] = field(default_factory=set)

    @property
    def deaths(self) -> list[Death]:
        """Return every kill and partition. Their failovers can lose the newest leases and acks."""
        crashes = [
            fault
            for fault in self.faults
            if fault.fault in _CRASHES or fault.fault.startswith("Partition")
        ]
        begins = [fault.t for fault in crashes if fault.phase == "start"]
        ends = [fault.t for fault in crashes if fault.phase == "done"]
        return [(max((t for t in begins if t <= end), default=end), end) for end in ends]

    def partition_of(self, msg_id: str) -> tuple[str, int] | None:
        """The partition that a message was published to."""
        return next(
            (
                partition
                for partition, found in self.partitions.items()
                if any(publish.msg_id == msg_id for publish in found.publishes)
            ),
            None,
        )


def check(records: Iterable[Record], *, allows_corruption: bool = False) -> Report:
    """Check a history. With ``allows_corruption``, losses reported as corruption gaps are allowed."""
    # The garbage collector would repeatedly scan millions of small objects that have no cycles.
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        return _check(records, allows_corruption)
    finally:
        if was_collecting:
            gc.enable()


def _check(records: Iterable[Record], allows_corruption: bool) -> Report:
    report = Report()
    history = _sort_out(records, report)
    # A process can still acknowledge between the start of a kill and its exit.
    crashes = [f.t for f in history.faults if f.fault in _CRASHES and f.phase == "done"]
    last_crash = max(crashes, default=-1)
    reasons = _ALLOWED_GAPS | ({"damaged"} if allows_corruption else set())
    for (topic, number), partition in history.partitions.items():
        one = _Check(f"{topic}/{number}", partition, history, report, last_crash, reasons)
        one.run((topic, number))
    _check_epochs(history.answered, report)
    objects = check_objects(history.administered, report.figures)
    for finding in chain(objects, check_tables(history.tables)):
        report.add(*finding)
    _measure(history, report)
    return report


def _sort_out(records: Iterable[Record], report: Report) -> _Input:
    history = _Input()
    partitions, outcomes = history.partitions, dict.fromkeys(("ok", "fail", "unknown"), 0)
    # Store each message once, however many readers see it.
    entries: dict[Seen, Seen] = {}
    for record in records:
        kind = type(record)
        if kind is Publish:
            partitions[record.topic, record.partition].publishes.append(record)
            outcome = record.outcome
            outcomes[outcome] += 1
            if not record.reached:
                record.reached = record.level
            if outcome == "ok":
                history.answered.append(record)
                if record.tries > 1:
                    report.figures["acknowledged when sent again"] += 1
                    report.figures["of these stored before"] += record.duplicate
            history.nodes.add(record.node)
        elif kind is Poll:
            record.seen = [entries.setdefault(entry, entry) for entry in record.seen]
            partitions[record.topic, record.partition].polls.append(record)
        elif kind is Give:
            of = partitions[record.topic, record.partition].deliveries[record.subscription]
            of.gives.append(record)
        elif kind is Ack:
            of = partitions[record.topic, record.partition].deliveries[record.subscription]
            of.acks.append(record)
        elif kind is Settled:
            of = partitions[record.topic, record.partition].deliveries[record.subscription]
            of.settled.append(record)
        elif kind is Move:
            partitions[record.topic, record.partition].moves.append(record)
        elif kind is Audit:
            partitions[record.topic, record.partition].audits.append(record)
        elif kind is Epochs:
            partitions[record.topic, record.partition].epochs = record
        elif kind is Administered:
            history.administered.append(record)
        elif kind is Table:
            history.tables.append(record)
        elif kind is Happened:
            history.faults.append(record)
    history.nodes.discard("")
    history.answered.sort(key=attrgetter("t_ret"))
    report.figures.update({f"publishes {name}": n for name, n in outcomes.items() if n})
    return history


@dataclass(slots=True)
class _Check:
    """Runs all checks for one partition in dependency order."""

    where: str
    partition: _Partition
    history: _Input
    report: Report
    last_crash: int
    gap_reasons: frozenset[str] | set[str]
    by_id: dict[str, Publish] = field(default_factory=dict)
    at: dict[int, Publish] = field(default_factory=dict)
    offset_of: dict[str, int] = field(default_factory=dict)
    levels: Counter[str] = field(default_factory=Counter)
    final: set[int] = field(default_factory=set)
    gaps: list[tuple[int, int]] = field(default_factory=list)
    lost_tails: list[tuple[int, int]] = field(default_factory=list)
    t_final: int = -1
    # The message read at an offset before ``t_known``.
    known: dict[int, Seen] = field(default_factory=dict)
    t_known: int = -1

    def run(self, partition: tuple[str, int]) -> None:
        self.by_id = {publish.msg_id: publish for publish in self.partition.publishes}
        self._receipts()
        gives = (of.gives for of in self.partition.deliveries.values())
        for poll in chain(self.partition.polls, *gives):
            self._poll(poll, partition)
        self._final_read()
        self._order()
        self._readers()
        self._commits()
        self._deliveries()
        self._audits()
        self._epochs()

    def _say(self, check: str, text: str) -> None:
        self.report.add(check, self.where, text)

    def _receipts(self) -> None:
        at, offset_of = self.at, self.offset_of
        for publish in self.partition.publishes:
            if publish.outcome != "ok":
                continue
            offset, msg_id = publish.offset, publish.msg_id
            if offset < 0:
                self._say("inconsistent-offset", f"{msg_id} acknowledged without an offset")
                continue
            self.levels[publish.reached] += 1
            if offset in at or msg_id in offset_of:
                self._place(offset, publish)
            else:
                at[offset] = publish
                offset_of[msg_id] = offset
            if (
                publish.reached != publish.level
                and STRENGTH[publish.reached] < STRENGTH[publish.level]
            ):
                self._say(
                    "overstated",
                    f"{msg_id} asked for {publish.level} and was acknowledged at {publish.reached}",
                )

    def _place(self, offset: int, publish: Publish) -> None:
        """Check that offsets and messages map one to one."""
        msg_id = publish.msg_id
        there = self.at.setdefault(offset, publish).msg_id
        if there != msg_id:
            self._say("inconsistent-offset", f"offset {offset}: {there} and {msg_id}")
        if self.offset_of.setdefault(msg_id, offset) != offset:
            self._say("duplicate-log", f"{msg_id} at {self.offset_of[msg_id]} and {offset}")

    def _poll(self, poll: Poll, partition: tuple[str, int]) -> None:
        by_id, at, offset_of = self.by_id, self.at, self.offset_of
        seen, known, t_ret = poll.seen, self.known, poll.t_ret
        if t_ret >= self.t_known:
            # Skip observations identical to ones already validated.
            seen = [entry for entry in seen if known.get(entry[0]) != entry]
        for entry in seen:
            offset, msg_id, content, attempt = entry
            publish = at.get(offset)
            if (
                publish is not None
                and publish.msg_id == msg_id
                and publish.hash == content
                and publish.outcome == "ok"
                and publish.offset == offset
                and publish.t_inv <= t_ret
                and attempt == 1
                and not publish.ttl_s
            ):
                # Fast path: nearly every message matches its ack exactly.
                known[offset] = entry
                continue
            publish = by_id.get(msg_id)
            if publish is None:
                origin = self.history.partition_of(msg_id)
                why = "never published" if origin is None else f"published to {origin}"
                self._say("phantom", f"offset {offset}: {msg_id} was {why} and not to {partition}")
                continue
            if publish.outcome == "fail":
                self._say("phantom", f"offset {offset}: {msg_id} was refused")
            if publish.t_inv > t_ret:
                self._say("phantom", f"offset {offset}: {msg_id} was read before it was published")
            if publish.hash != content:
                self._say("wrong-bytes", f"offset {offset}: {msg_id} {content} for {publish.hash}")
            if at.get(offset) is not publish or offset_of.get(msg_id) != offset:
                self._place(offset, publish)
            if attempt > 1:
                self.report.figures["redeliveries"] += 1
            if publish.ttl_s:
                if self._is_late(publish, poll):
                    self._say("late-delivery", f"{msg_id} after its {publish.ttl_s} s")
            elif attempt == 1:
                known[offset] = entry
        self.t_known = max(self.t_known, t_ret)
        self.report.figures["messages read"] += len(poll.seen)
        for first, end, reason in poll.gaps:
            self.report.figures[f"gaps {reason}"] += 1
            if reason in self.gap_reasons:
                self.gaps.append((first, end))
            elif reason == "lost_tail":
                self.lost_tails.append((first, end))
        if poll.final:
            self.final.update([entry[0] for entry in poll.seen])
            self.t_final = max(self.t_final, t_ret)

    @staticmethod
    def _is_late(publish: Publish, poll: Poll) -> bool:
        """Check lateness against the ack time. Without an ack, the append time is unbounded."""
        if publish.outcome != "ok":
            return False
        end = publish.t_ret + (publish.ttl_s + LATE_S) * SECOND
        return poll.t_inv > end

    def _final_read(self) -> None:
        acked_count = sum(self.levels.values())
        if not acked_count:
            return
        if not any(poll.final and poll.up_to_date for poll in self.partition.polls):
            self._say("no-final-read", f"{acked_count} acknowledged, the final read is not whole")
            return
        for level, count in self.levels.items():
            self.report.figures[f"acknowledged at {level}"] += count
        highest = max(self.final, default=-1)
        for offset in sorted(self.at.keys() - self.final):
            publish = self.at[offset]
            if publish.outcome == "ok":
                self._missing(publish, is_middle=offset < highest)

    def _missing(self, publish: Publish, *, is_middle: bool) -> None:
        if publish.ttl_s:
            if self.t_final < publish.t_inv + publish.ttl_s * SECOND:
                self._say("early-expiry", f"{publish.msg_id} before its {publish.ttl_s} s")
                return
            self.report.figures["expired"] += 1
            return
        if any(first <= publish.offset < end for first, end in self.gaps):
            self.report.figures["removed, named by a gap"] += 1
            return
        if publish.reached == "memory" and publish.t_inv <= self.last_crash:
            if any(first <= publish.offset < end for first, end in self.lost_tails):
                self.report.figures["lost at memory, allowed"] += 1
            else:
                self._say("lost-unnamed", f"{publish.msg_id} {publish.offset}, in no gap")
            return
        check = "lost-middle" if is_middle else "lost-write"
        self._say(check, f"{publish.msg_id} acknowledged at {publish.reached}, {publish.offset}")

    def _order(self) -> None:
        """Check that each message follows all messages acknowledged before it was sent."""
        if self._is_ordered():
            return
        offset_of = self.offset_of
        sent = [publish for publish in self.partition.publishes if publish.msg_id in offset_of]
        answered = [publish for publish in sent if publish.outcome == "ok" and publish.offset >= 0]
        sent.sort(key=attrgetter("t_inv"))
        answered.sort(key=attrgetter("t_ret"))
        highest, highest_id = -1, ""
        of_producer: dict[str, Publish] = {}
        is_strict = len(self.history.nodes) < 2
        later = iter(answered)
        before = next(later, None)
        for publish in sent:
            t_inv = publish.t_inv
            while before is not None and before.t_ret < t_inv:
                if before.offset > highest:
                    highest, highest_id = before.offset, before.msg_id
                known = of_producer.get(before.producer)
                if known is None or before.offset > known.offset:
                    of_producer[before.producer] = before
                before = next(later, None)
            offset = publish.offset if publish.offset >= 0 else offset_of[publish.msg_id]
            if offset >= highest:
                # This implies per-producer order.
                continue
            if is_strict or publish.reached.startswith("quorum"):
                self._say(
                    "realtime-order", f"{publish.msg_id} {offset} after {highest_id} {highest}"
                )
            last = of_producer.get(publish.producer)
            if last is not None and offset < last.offset and last.seq < publish.seq:
                self._say(
                    "reorder", f"{publish.msg_id} {offset}, sequence {publish.seq} of one producer"
                )

    def _is_ordered(self) -> bool:
        """Return True if no message was sent after one with a higher offset was acknowledged."""
        if len(self.at) != len(self.offset_of):
            return False
        downwards = [self.at[offset] for offset in sorted(self.at, reverse=True)]
        responses = accumulate(map(attrgetter("t_ret"), downwards), min)
        return all(map(ge, responses, map(attrgetter("t_inv"), downwards), strict=False))

    def _readers(self) -> None:
        """Check that every reader advances monotonically and skips no stored message."""
        positions: dict[tuple[Any, ...], int] = {}
        readable = sorted(self.final)
        rank = {offset: place for place, offset in enumerate(readable)}
        for poll in self.partition.polls:
            if poll.final:
                continue
            reader = (poll.proc, poll.group, poll.assignment)
            last = positions.get(reader)
            if last is None and poll.start is not None:
                last = poll.start - 1
            for _, end, reason in poll.gaps:
                # A crash can undo the last second of retention, so the final read may start lower.
                if reason == "retention" and not poll.seen:
                    last = max(end - 1, last or 0)
            for offset, _, _, attempt in poll.seen:
                if attempt > 1:
                    continue
                if last is not None:
                    if offset <= last:
                        self._say("nonmonotonic-poll", f"{reader} {offset} after {last}")
                        continue
                    here = rank.get(offset)
                    if here is None:
                        here = bisect_left(readable, offset)
                    if here > 0 and readable[here - 1] > last:
                        missed = readable[here - 1]
                        self._say("skipped-poll", f"{reader} {last} to {offset} over {missed}")
                last = offset
            if last is not None:
                positions[reader] = last

    def _commits(self) -> None:
        if not self.partition.moves:
            return
        delivered: dict[str, int] = defaultdict(lambda: -1)
        committed: dict[str, int] = {}
        ordered = sorted(
            chain(self.partition.polls, self.partition.moves),
            # A commit may cover anything read before it was sent, and counts once it is
            # acknowledged.
            key=lambda e: (e.t_ret, False) if isinstance(e, Poll) else (e.t_inv, True),
        )
        for event in ordered:
            group = event.group
            if group is None:
                continue
            if isinstance(event, Poll):
                delivered[group] = max([delivered[group], *(entry[0] for entry in event.seen)])
            elif event.outcome != "ok":
                continue
            elif event.op == "committed":
                if event.offset < committed.get(group, event.offset):
                    self._say("commit-lost", f"{group} {event.offset}, was {committed[group]}")
            elif event.op == "seek":
                committed.pop(group, None)
                delivered[group] = max(delivered[group], event.offset - 1)
            else:
                self.report.figures["commits"] += 1
                offset = event.offset
                if offset > delivered[group] + 1:
                    self._say("committed-ahead", f"{group} {offset}, delivered {delivered[group]}")
                if offset < committed.get(group, offset):
                    self._say("commit-back", f"{group} {offset} after {committed[group]}")
                committed[group] = offset

    def _deliveries(self) -> None:
        """Check each subscription's deliveries against the final log, ignoring expiring messages."""
        for name, of in self.partition.deliveries.items():
            stored = ((offset, self.at[offset]) for offset in sorted(self.final & self.at.keys()))
            lasting = ((offset, publish) for offset, publish in stored if not publish.ttl_s)
            deaths, figures = self.history.deaths, self.report.figures
            for check, text in check_deliveries(of, lasting, deaths, figures):
                self._say(check, f"{name}: {text}")

    def _audits(self) -> None:
        """Check that the files hold everything acknowledged before the audit."""
        for audit in self.partition.audits:
            ranges = sorted(audit.ranges)
            begins = [first for first, _ in ranges]
            for publish in self.partition.publishes:
                if publish.outcome != "ok" or publish.t_ret > audit.t_inv:
                    continue
                if STRENGTH[publish.reached] < STRENGTH[audit.level] or publish.ttl_s:
                    continue
                at = bisect_right(begins, publish.offset) - 1
                if at < 0 or publish.offset >= ranges[at][1]:
                    self._say("overstated", f"{publish.msg_id} {publish.reached}, not in the files")

    def _epochs(self) -> None:
        """Attach the slot and stored epoch to each acknowledged publish. Receipts carry no epoch."""
        if (epochs := self.partition.epochs) is None:
            return
        begins = [first for first, _, _ in epochs.runs]
        for publish in self.partition.publishes:
            if publish.outcome != "ok":
                continue
            offset = publish.offset
            at = bisect_right(begins, offset) - 1
            if at >= 0 and offset < epochs.runs[at][1]:
                publish.slot, publish.epoch = epochs.slot, epochs.runs[at][2]
            elif offset in self.final and not any(a <= offset < b for a, b in self.gaps):
                self._say("no-epoch", f"{publish.msg_id} {offset} is stored without an epoch")


def _check_epochs(answered: list[Publish], report: Report) -> None:
    """Check, per slot, that no leader acknowledges a publish after its successor has done so.

    Only publishes first sent after the successor's ack count. This excludes delayed responses and
    duplicate receipts, which carry the epoch of an earlier attempt.
    """
    if max(map(attrgetter("epoch"), answered), default=-1) < 0:
        return
    slots: dict[Any, list[Publish]] = defaultdict(list)
    for publish in answered:
        if publish.epoch >= 0:
            slot = publish.slot if publish.slot >= 0 else (publish.topic, publish.partition)
            slots[slot].append(publish)
    for slot, publishes in slots.items():
        count = len(set(map(attrgetter("epoch"), publishes)))
        report.figures[EPOCHS] = max(report.figures[EPOCHS], count)
        if count > 1:
            _check_slot(f"slot {slot}", publishes, report)


def _check_slot(where: str, answered: list[Publish], report: Report) -> None:
    at, highest, since = 0, -1, 0
    for publish in sorted(answered, key=attrgetter("t_inv")):
        while at < len(answered) and answered[at].t_ret < publish.t_inv:
            if answered[at].epoch > highest:
                highest, since = answered[at].epoch, answered[at].t_ret
            at += 1
        is_quorum = publish.reached.startswith("quorum")
        if publish.epoch < highest and (is_quorum or publish.t_inv > since + STALE_S * SECOND):
            report.add("stale-epoch", where, f"{publish.msg_id} {publish.epoch} after {highest}")


def _measure(history: _Input, report: Report) -> None:
    answered = history.answered
    ends = [publish.t_ret for publish in answered]
    gaps = (after - before for before, after in pairwise(ends))
    report.longest_gap_s = max(gaps, default=0) / SECOND
    begins = [f.t for f in history.faults if f.phase == "start"]
    report.figures["faults"] = len(begins)
    for begin in begins:
        # Recovery ends with the first ack for a request sent after the fault.
        after = (answered[at] for at in range(bisect_left(ends, begin), len(ends)))
        recovered = next((p.t_ret for p in after if p.t_inv > begin), begin)
        report.slowest_recovery_s = max(report.slowest_recovery_s, (recovered - begin) / SECOND)
