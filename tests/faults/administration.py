"""Check the recorded admin operations on topics, groups and the slot table.

Changes to a topic or group, with their responses, are linearizable, as is the final read after all
faults have healed. A leader serves other reads, and a delete's 404, without a quorum. These may be
stale or show a change that never commits, but never one that was rejected or not requested.

All nodes follow one sequence of slot tables, in which no epoch decreases or has two leaders.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Final

from tests.faults.history import Administered, Content, Table
from tests.faults.linearizable import unexplained

# Default `ttl_s` and `dedup_window_s` of a topic.
_DEFAULTS: Final = (0, 600)
CHANGES: Final = "changes of topics and groups"


def check_objects(
    records: Iterable[Administered], figures: Counter[str]
) -> Iterator[tuple[str, str, str]]:
    """Report (check, object, description) for each violation on a topic or group."""
    objects: dict[str, list[Administered]] = defaultdict(list)
    for record in records:
        if record.outcome != "fail":
            objects[f"{record.kind} {record.name}"].append(record)
    for where, operations in objects.items():
        changes = [op for op in operations if _is_change(op)]
        finals = [op for op in operations if op.final]
        figures[CHANGES] += sum(op.is_answered for op in changes)
        figures["changes without an answer"] += sum(not op.is_answered for op in changes)
        if not finals:
            yield "no-final-read", where, f"{len(changes)} changes"
        if stuck := unexplained(changes + finals, None, _step):
            yield "not-linearizable", where, f"none of these can be next: {stuck}"
        for read in operations:
            if read.verb == "get" and read.observed is not None and not _was_put(read, changes):
                yield "phantom", where, f"read a value that was never written: {read}"


def check_tables(tables: Iterable[Table]) -> Iterator[tuple[str, str, str]]:
    """Report violations among the slot tables returned by any node at any time."""
    leaders: dict[tuple[int, int], str] = {}
    ordered = sorted(tables, key=lambda table: table.epoch)
    for table in ordered:
        for slot, epoch, leader in table.slots:
            if leader is not None and leaders.setdefault((slot, epoch), leader) != leader:
                yield "two-leaders", f"slot {slot}", f"{epoch}: {leaders[slot, epoch]} and {leader}"
    for before, after in pairwise(ordered):
        falls = any(new[1] < old[1] for old, new in zip(before.slots, after.slots, strict=True))
        if falls or (before.epoch == after.epoch and before.slots != after.slots):
            yield "forked-table", f"table {after.epoch}", f"{after} after {before}"


def _is_change(op: Administered) -> bool:
    return op.verb == "put" or (op.verb == "delete" and (op.was_there or not op.is_answered))


def _step(state: Content | None, op: Administered) -> list[Content | None]:
    """Return the object's next state, or nothing if the response contradicts the model."""
    after = {"put": _put(state, op), "delete": None, "get": state}[op.verb]
    is_so = (op.was_there, op.observed) == (state is not None, after)
    return [after] if is_so or not op.is_answered else []


def _put(state: Content | None, op: Administered) -> Content:
    """Apply a put. A group is replaced and its generation rises; a topic keeps omitted fields."""
    if op.kind == "group":
        return op.value, 1 if state is None else state[1] + 1
    first, second = state or _DEFAULTS
    return (first, op.value) if op.member else (op.value, second)


def _was_put(read: Administered, changes: Iterable[Administered]) -> bool:
    put = {(op.member, op.value) for op in changes if op.verb == "put" and op.t_inv <= read.t_ret}
    observed = list(enumerate(read.observed or ()))
    if read.kind == "group":
        return observed[0] in put
    return put.union(enumerate(_DEFAULTS)).issuperset(observed)
