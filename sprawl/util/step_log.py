"""The steps, signals and output of one job, as a sequence of entries. No I/O or clock.

The test harness of tasks imports this module. The node compiles it into ``sprawl._hot.step_table``, so it
must also be valid Cython.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import json
from msgspec.structs import replace

from sprawl.errors import Conflict, NotFound, TooLarge
from sprawl.limits import JOB_OUTPUTS_MAX, JOB_SIGNALS_MAX, JOB_STEPS_BYTES_MAX, JOB_STEPS_MAX
from sprawl.util.step_entries import Entry, Kind, Wait

# The kinds that share a limit, and its number of entries.
_GROUPS: Final[dict[Kind, tuple[str, int]]] = {
    "step": ("steps", JOB_STEPS_MAX),
    "cursor": ("steps", JOB_STEPS_MAX),
    "wait": ("steps", JOB_STEPS_MAX),
    "signal": ("signals", JOB_SIGNALS_MAX),
    "output": ("outputs", JOB_OUTPUTS_MAX),
    "discard": ("outputs", JOB_OUTPUTS_MAX),
    "received": ("ends", JOB_STEPS_MAX),
    "elapsed": ("ends", JOB_STEPS_MAX),
}
# The task libraries' signals from children, whose names end like the id of their job batch.
_CHILD_SIGNAL_PREFIXES: Final = ("sprawl.result.", "sprawl.resume.")


def entry_bytes(entry: Entry) -> int:
    """Return the size that counts towards the job's limits."""
    return len(entry.name) + len(entry.value) + len(entry.reference)


class StepLog:
    """The current entries of a job. Each method that adds entries also lists them in ``unwritten``.

    Attributes:
        entries: By sequence number, in order. Replaced cursors and discarded output are removed.
        last_sequence: The number of the newest entry, or 0.
        size_bytes: The size of all names and values.
        attempt_id: Identifies the attempt that has sent the last request.
        request_number: The highest number that this attempt has given to a request.
        pending_wait: The wait for which the job was last suspended, until that has ended.
    """

    def __init__(self) -> None:
        self.entries: Final[dict[int, Entry]] = {}
        self.unwritten: Final[list[Entry]] = []
        self.attempt_id = ""
        self.request_number = self.last_sequence = self.size_bytes = 0
        self.pending_wait: Entry | None = None
        self.last_progress: Entry | None = None
        """The newest step, cursor or ended wait."""
        self._named: Final[dict[tuple[Kind, str], Entry]] = {}
        self._signal_ids: Final[set[str]] = set()
        self._job_batch_suffixes: Final[set[str]] = set()
        self._unreceived: Final[dict[str, deque[Entry]]] = {}
        # The output that a retry would write again, by the name of its step or "".
        self._open_outputs: Final[dict[str, list[int]]] = {}
        # The number and the size of each group's entries.
        self._totals: Final[dict[str, tuple[int, int]]] = {}

    @property
    def has_open_output(self) -> bool:
        """Whether a new attempt would discard some output."""
        return bool(self._open_outputs)

    def after(self, sequence: int) -> list[Entry]:
        """Return the entries with a higher sequence number, in order."""
        found = []
        for entry in reversed(self.entries.values()):
            if entry.sequence <= sequence:
                break
            found.append(entry)
        return found[::-1]

    def apply(self, entry: Entry) -> None:
        """Add an entry that is already stored, or has passed all checks."""
        kind, name = entry.kind, entry.name
        self.entries[entry.sequence], self.last_sequence = entry, entry.sequence
        self._count(entry, 1)
        if kind == "output":
            self._open_outputs.setdefault(name, []).append(entry.sequence)
        elif kind == "discard":
            for sequence in json.decode(entry.value):
                self._remove(sequence)
            self._open_outputs.clear()
        elif kind == "signal":
            self._signal_ids.add(entry.reference)
            self._unreceived.setdefault(name, deque()).append(entry)
        else:
            self._apply_named(entry)

    def _apply_named(self, entry: Entry) -> None:
        kind, name = entry.kind, entry.name
        if (replaced := self._named.get((kind, name))) is not None:
            self._remove(replaced.sequence)
        self._named[kind, name] = entry
        # A replay skips the code before this entry, or suppresses its output.
        self._open_outputs.pop("", None)
        self._open_outputs.pop(entry.reference if kind == "cursor" else name, None)
        if kind == "wait":
            self.pending_wait = entry if entry.value else self.pending_wait
            return
        self.last_progress = entry
        if kind == "step" and entry.reference:
            self._job_batch_suffixes.add(entry.reference.rpartition(".")[2])
        if kind == "received":
            self._unreceived[entry.reference].popleft()
        if kind in {"received", "elapsed"} and self.pending_wait is self._named["wait", name]:
            self.pending_wait = None

    def begin_attempt(self, attempt_id: str, now_ms: int) -> None:
        """Discard the output that a new attempt will write again."""
        self.attempt_id, self.request_number = attempt_id, 0
        if discarded := sorted(one for some in self._open_outputs.values() for one in some):
            self._add(Entry("discard", "", now_ms, json.encode(discarded)))

    def write(self, entries: Sequence[Entry], request_number: int) -> list[Entry]:
        """Add all of a request's steps, cursors and output, or raise TooLarge and add none.

        A step that is already stored keeps its value, and is returned. A repeated request adds nothing.
        """
        named: dict[str, Entry] = {}
        existing, added = [], []
        is_repeat = 0 < request_number <= self.request_number
        for entry in entries:
            if entry.kind != "step":
                added.append(entry)
            elif (stored := self._named.get(("step", entry.name))) is not None:
                existing.append(stored)
            elif named.setdefault(entry.name, entry) is entry:
                added.append(entry)
        if not is_repeat:
            self._check_limits(added)
            self.request_number = max(request_number, self.request_number)
            for entry in added:
                self._add(entry)
        return existing

    def wait(self, wait: Wait, context: Entry) -> Entry:
        """Return the entry that has ended a wait, or else the ``wait`` entry of the suspension.

        ``context`` has the time and the attempt, and its value is the ack id.
        """
        name, now_ms = wait.name, context.at_ms
        if ended := self._named.get(("received", name)) or self._named.get(("elapsed", name)):
            return ended
        if (begun := self._named.get(("wait", name))) is None:
            until_ms = 0 if wait.timeout_s is None else now_ms + round(wait.timeout_s * 1000)
            begun = replace(context, name=name, reference=wait.signal, until_ms=until_ms)
            self._check_limits([begun])
        elif begun.reference != wait.signal:
            raise Conflict(
                f"the wait {name!r} was begun for the signal {begun.reference!r}, not for "
                f"{wait.signal!r}; give the new wait another name",
                code="step_conflict",
            )
        signals = self._unreceived.get(wait.signal)
        is_ended = bool(signals) or 0 < begun.until_ms <= now_ms
        if not (is_ended and begun.sequence):
            begun = self._add(replace(begun, value=b"" if is_ended else context.value))
        if signals:
            # The value stays in the signal's entry.
            received = replace(context, kind="received", name=name, reference=wait.signal)
            return self._add(replace(received, value=b"%d" % signals[0].sequence))
        return (
            self._add(replace(context, kind="elapsed", name=name, value=b"")) if is_ended else begun
        )

    def add_signal(self, signal: Entry) -> bool:
        """Add a signal, whose ``reference`` is its id. Return False if that id is known."""
        if self.has_signal(signal.reference):
            return False
        # Any publisher can make a worker send these, and could use up another job's limit.
        name, suffix = signal.name, signal.name.rpartition(".")[2]
        if name.startswith(_CHILD_SIGNAL_PREFIXES) and suffix not in self._job_batch_suffixes:
            detail = f"the signal {name!r} is reserved for a job batch that the job does not have"
            raise NotFound(detail, code="job_batch_not_found")
        self._check_limits([signal])
        self._add(signal)
        return True

    def has_signal(self, signal_id: str) -> bool:
        """Return whether a signal with this id is stored. An empty id never repeats."""
        return bool(signal_id) and signal_id in self._signal_ids

    def wait_to_end(self) -> Entry | None:
        """Return the pending wait if its signal has arrived."""
        wait = self.pending_wait
        return wait if wait is not None and self._unreceived.get(wait.reference) else None

    def with_value(self, entry: Entry) -> Entry:
        """Return an entry as a caller sees it: an ended wait has its signal's value."""
        if entry.kind == "received":
            return replace(entry, value=self.entries[int(entry.value)].value)
        return replace(entry, value=b"") if entry.kind == "wait" else entry

    def steps_with_children(self) -> list[Entry]:
        """Return the steps that name a job batch."""
        return [one for one in self._named.values() if one.kind == "step" and one.reference]

    def _add(self, entry: Entry) -> Entry:
        entry = replace(entry, sequence=self.last_sequence + 1)
        self.apply(entry)
        self.unwritten.append(entry)
        return entry

    def _remove(self, sequence: int) -> None:
        if (entry := self.entries.pop(sequence, None)) is not None:
            self._count(entry, -1)

    def _count(self, entry: Entry, sign: int) -> None:
        group, change = _GROUPS[entry.kind][0], sign * entry_bytes(entry)
        count, size = self._totals.get(group, (0, 0))
        self._totals[group] = count + sign, size + change
        self.size_bytes += change

    def _check_limits(self, added: Iterable[Entry]) -> None:
        totals: dict[str, tuple[int, int]] = {}
        for entry in added:
            group, count_max = _GROUPS[entry.kind]
            count, size = totals.get(group) or self._totals.get(group, (0, 0))
            count, size = count + 1, size + entry_bytes(entry)
            if entry.kind == "cursor" and (old := self._named.get(("cursor", entry.name))):
                count, size = count - 1, size - entry_bytes(old)
            if count > count_max:
                raise TooLarge(f"the job has reached its limit of {count_max} {group}")
            if size > JOB_STEPS_BYTES_MAX:
                raise TooLarge(
                    f"the job's {group} would have {size} bytes, and the limit is "
                    f"{JOB_STEPS_BYTES_MAX}; store large values elsewhere"
                )
            totals[group] = count, size
