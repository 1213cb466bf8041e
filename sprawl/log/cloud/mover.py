"""Which windows go to the cloud tier, in which steps, and what is cleared away there.

In: events (a window was sealed, a step is done or failed, time) with the node's time in nanoseconds.
Out: effects that a host performs, one at a time; it reports each back before the next is given.
Invariants: a window is dropped only after every object of its build was read back and found equal
and its manifest records are durable, or when it was covered before; nothing is remembered that a
crash could lose: the same window is simply moved again. Of several nodes that hold the log each moves the
slots that it leads, oldest window first, and all drop what is covered; the home alone removes, first of all
what earlier ones left. No I/O, no clock. Source: docs/design/cloud.md.
"""

import sys
from collections.abc import Iterable, Iterator
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import UTC, datetime

from msgspec import Struct

from sprawl.clock import SECOND_NS
from sprawl.limits import (
    CLOUD_DIFFERS_MAX,
    CLOUD_PASSING_AGAIN_S,
    CLOUD_PASSING_S,
    CLOUD_RETRY_S_MAX,
    CLOUD_RETRY_S_MIN,
    JANITOR_INTERVAL_S,
    JANITOR_LATE_S,
    JANITOR_OBJECT_AGE_S,
    UPLOAD_AGE_S,
    UPLOADS_INTERVAL_S,
)
from sprawl.log.cloud.layout import object_day, object_name
from sprawl.log.cloud.objects import ObjectInfo, Upload


class LocalWindow(Struct, frozen=True):
    """A sealed window of the local log, ``[first_lsn, end_lsn)``; times of its batches.

    ``cleaned_bytes`` of its positions hold nothing any more.
    """

    first_lsn: int
    end_lsn: int
    oldest_ns: int
    newest_ns: int
    cleaned_bytes: int = 0

    @property
    def used_bytes(self) -> int:
        """Bytes of the log that it still has."""
        return self.end_lsn - self.first_lsn - self.cleaned_bytes


class BuiltObject(Struct, frozen=True):
    """An object of a build: its key below the cluster's prefix, its bytes and their SHA-256."""

    key: str
    size_bytes: int
    sha256: bytes


# --- Effects: the host performs one and reports it back with Built, Listed, UploadsListed, Done or Failed. ---


class Build(Struct, frozen=True):
    """Build the segments of a window and keep their bytes until it is dropped or built again."""

    window: LocalWindow


class Put(Struct, frozen=True):
    """Store an object of the build; what lies there under its key is overwritten."""

    window: LocalWindow
    built: BuiltObject


class Check(Struct, frozen=True):
    """Read an object back whole and compare it; ``Differs`` if it is not there or not equal."""

    window: LocalWindow
    built: BuiltObject


class Record(Struct, frozen=True):
    """Append the window's manifest records unless the log has them; done when they are durable."""

    window: LocalWindow


class Drop(Struct, frozen=True):
    """Let the window go from the local log."""

    window: LocalWindow


class List(Struct, frozen=True):
    """List all objects below the cluster's prefix."""


class ListUploads(Struct, frozen=True):
    """List the multipart uploads below the cluster's prefix that have not ended."""


class Delete(Struct, frozen=True):
    """Move objects to the trash; abort multipart uploads."""

    keys: tuple[str, ...]
    uploads: tuple[Upload, ...]


Effect = Build | Put | Check | Record | Drop | List | ListUploads | Delete

# --- Events. ---


class Sealed(Struct, frozen=True):
    """A window is sealed and durable; at start: each one there is, oldest first.

    ``is_covered``: the log holds the window's manifest records already.
    """

    window: LocalWindow
    is_covered: bool = False


class Asked(Struct, frozen=True):
    """What lies below a log position is to move now, whatever its age."""

    end_lsn: int


class Covered(Struct, frozen=True):
    """The cloud has all of the windows below a log position."""

    end_lsn: int


class Released(Struct, frozen=True):
    """Windows below a log position may go once they are covered; before the first one all may."""

    end_lsn: int


class Leads(Struct, frozen=True):
    """This node is the home from now on, in the place of another or once more."""


class Follows(Struct, frozen=True):
    """Another node is the home, or nobody is: what is under way is left."""


class Assigned(Struct, frozen=True):
    """This node moves slots that it did not, or for another home: it looks at all windows again.

    Not while a step is under way that was taken.
    """


class Littered(Struct, frozen=True):
    """The home has removed what another node was putting: more of it may still arrive."""


class Gone(Struct, frozen=True):
    """Retention let all windows below a log position go."""

    end_lsn: int


class Built(Struct, frozen=True):
    """``Build`` is done: the objects of the window, each segment before its manifest."""

    objects: tuple[BuiltObject, ...]


@dataclass(frozen=True, slots=True)
class Listed:
    """``List`` is done: objects of aborted uploads and released segments, and the names that manifest records name.

    ``is_final``: no other of these objects will ever be named, or put again.
    """

    objects: tuple[ObjectInfo, ...]
    named: frozenset[str]
    is_final: bool = False


class UploadsListed(Struct, frozen=True):
    """``ListUploads`` is done."""

    uploads: tuple[Upload, ...]


class Done(Struct, frozen=True):
    """The effect under way is done."""


class PartDone(Struct, frozen=True):
    """``Record`` is done for the slots of this node; ``Covered`` tells when the cloud has the others, too."""


class Differs(Struct, frozen=True):
    """What ``Check`` read is not what was put."""


class Failed(Struct, frozen=True):
    """The effect under way failed; whether it took place is not known."""

    reason: str
    is_void: bool = False
    """What was built is not there any more: the window is built again."""
    is_passing: bool = False
    """As when a slot or the home changes: it is soon tried again, and an error only when it stays so."""


class Tick(Struct, frozen=True):
    """Time has passed; at the latest due at ``Mover.wakes_ns``."""


_Report = Built | Listed | UploadsListed | Done | PartDone | Differs | Failed
_Duty = Leads | Follows | Assigned | Littered
Event = Sealed | Asked | Covered | Released | Gone | Tick | _Duty | _Report


class Mover:
    """The plan of one node's moves: give it events, perform what ``take`` gives.

    One that does not lead from the beginning on waits for ``Leads``, or for ``Assigned``.
    """

    def __init__(self, *, age_s: int, local_bytes_max: int, leads: bool = True) -> None:
        self._leads = leads
        self._has_cleared = True
        """Whether what other leaders left in the bucket is gone."""
        self._age_ns = age_s * SECOND_NS
        self._local_bytes_max = local_bytes_max
        self._windows: list[LocalWindow] = []
        self._is_assigned = False
        self._covered_lsn = 0
        self._moved_lsn = 0
        """Below this the cloud has what this node is to move."""
        self._counts = True
        """Whether the build under way has all the slots that this node is to move."""
        self._released_lsn = sys.maxsize
        self._asked_lsn = 0
        self._steps: list[Effect] = []
        """What is left to do, next first; empty: nothing is being moved."""
        self._under_way: Effect | None = None
        self._given = False
        self._retry_ns = 0
        self._failures = 0
        self._passing_ns: int | None = None
        """Since when steps fail for reasons that pass."""
        self._differs = 0
        self._janitor_ns: int | None = None
        self._late_ns = 0
        self._uploads_ns = 0
        self._error: str | None = None

    @property
    def error(self) -> str | None:
        """Why the last step failed; None while the tier works."""
        return self._error

    @property
    def covered_lsn(self) -> int:
        """The cloud has all of the windows below this log position."""
        return self._covered_lsn

    @property
    def has_cleared(self) -> bool:
        """Whether this node is the home, and what other homes left in the bucket is gone."""
        return self._leads and self._has_cleared

    @property
    def is_uploading(self) -> bool:
        """Whether something was built that is still to be put or recorded."""
        return bool(self._steps) and isinstance(self._steps[-1], Record)

    @property
    def droppable(self) -> LocalWindow | None:
        """The oldest window, if it may go."""
        until_lsn = min(self._covered_lsn, self._released_lsn)
        return self._windows[0] if self._windows and self._windows[0].end_lsn <= until_lsn else None

    @property
    def lag_windows(self) -> int:
        """Sealed windows that are still local."""
        return len(self._windows)

    def wakes_ns(self, now_ns: int) -> int:
        """When a ``Tick`` is due at the latest if nothing else happens."""
        if self._under_way is not None:
            return now_ns + CLOUD_RETRY_S_MAX * SECOND_NS
        wakes = [self._retry_ns] if self._steps else []
        if (waiting := self._waiting()) and not self._steps:
            due_ns = (
                now_ns if self._is_due(waiting, now_ns) else waiting[0].newest_ns + self._age_ns
            )
            wakes.append(max(self._retry_ns, due_ns))
        if self._leads:
            if not self._has_cleared:
                wakes.append(self._retry_ns)
            if self._janitor_ns is not None:
                wakes.append(max(self._retry_ns, min(self._janitor_ns, self._uploads_ns)))
        return min(wakes, default=now_ns + CLOUD_RETRY_S_MAX * SECOND_NS)

    def receive(self, event: Event, now_ns: int) -> None:
        """Takes an event; ``take`` then gives what follows from it."""
        if self._janitor_ns is None:
            self._janitor_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            self._uploads_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS
        match event:
            case Sealed():
                self._windows.append(event.window)
                if event.is_covered:
                    self._covered_lsn = max(self._covered_lsn, event.window.end_lsn)
            case Asked():
                self._asked_lsn = max(self._asked_lsn, event.end_lsn)
            case Covered():
                self._covered_lsn = max(self._covered_lsn, event.end_lsn)
            case Released():
                self._released_lsn = event.end_lsn
            case Leads() | Follows():
                self._turn(now_ns, leads=isinstance(event, Leads))
            case Assigned():
                self._assign()
            case Littered():
                self._late_ns = now_ns + JANITOR_LATE_S * SECOND_NS
                self._janitor_ns = min(self._janitor_ns, self._late_ns)
            case Gone():
                self._forget(event.end_lsn)
            case Tick():
                pass
            case _:
                self._report(event, now_ns)
        self._advance(now_ns)

    def retry_now(self) -> None:
        """Forget the last error and its backoff, because the cause has been removed."""
        self._error, self._passing_ns = None, None
        self._retry_ns = self._failures = 0

    def take(self) -> Effect | None:
        """The effect to perform now; None while one is under way or nothing is due."""
        if self._given:
            return None
        self._given = self._under_way is not None
        return self._under_way

    def _turn(self, now_ns: int, *, leads: bool) -> None:
        # A step that was taken is reported first; what would follow it is left.
        del self._steps[:]
        if not self._given:
            self._under_way = None
        self._leads, self._has_cleared = leads, not leads
        self._retry_ns = self._failures = 0
        # Whoever led before may have been about to put something.
        self._janitor_ns = now_ns + (JANITOR_LATE_S if leads else JANITOR_INTERVAL_S) * SECOND_NS
        self._uploads_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS

    def _assign(self) -> None:
        assert not self._given, "slots change between two steps"
        # A cover never passes over what an older window has of its slot.
        if self._steps and isinstance(self._steps[0], Build):
            self._steps, self._under_way = [], None
        self._is_assigned, self._counts = True, False
        self._moved_lsn = self._retry_ns = self._failures = 0

    def _forget(self, end_lsn: int) -> None:
        self._windows = [window for window in self._windows if window.end_lsn > end_lsn]
        # A step under way is reported first; what would follow it is left.
        if self._steps and self._moving(self._steps[0], end_lsn):
            del self._steps[:]

    @staticmethod
    def _moving(step: Effect, end_lsn: int) -> bool:
        return not isinstance(step, List | ListUploads | Delete) and step.window.end_lsn <= end_lsn

    def _report(self, event: _Report, now_ns: int) -> None:
        effect = self._under_way
        assert effect is not None, f"{event} of no effect"
        assert self._given, f"{event} of an effect that was not taken"
        self._under_way, self._given = None, False
        is_left = not self._steps or self._steps[0] is not effect
        match event:
            case Failed():
                self._failed(effect, event, now_ns, is_left=is_left)
                return
            case Differs():
                assert isinstance(effect, Check)
                self._differs += 1
                if not is_left:
                    self._steps.insert(0, Put(effect.window, effect.built))
                if self._differs >= CLOUD_DIFFERS_MAX:
                    self._differs = 0
                    self._fail(f"{effect.built.key} reads back different from what was put", now_ns)
                return
        self._failures, self._error, self._passing_ns = 0, None, None
        if isinstance(effect, Check):
            self._differs = 0
        if isinstance(effect, Drop):
            self._forget(effect.window.end_lsn)
        if is_left or not self._steps:
            return
        del self._steps[0]
        if isinstance(event, Built):
            assert isinstance(effect, Build)
            self._steps, self._counts = _after_build(effect.window, event.objects), True
        elif isinstance(event, Listed):
            self._steps = self._clearing(event, now_ns)
            self._has_cleared = self._has_cleared or not self._steps
        elif isinstance(effect, Delete) and effect.keys:
            self._has_cleared = True
        elif isinstance(event, UploadsListed):
            limit_ns = now_ns - UPLOAD_AGE_S * SECOND_NS
            left = tuple(upload for upload in event.uploads if upload.begun_ns < limit_ns)
            self._steps = [Delete((), left)] if left else []
        elif isinstance(effect, Record) and not isinstance(event, PartDone):
            self._covered_lsn = max(self._covered_lsn, effect.window.end_lsn)
        elif isinstance(effect, Record) and self._counts:
            self._moved_lsn = effect.window.end_lsn

    def _failed(self, effect: Effect, event: Failed, now_ns: int, *, is_left: bool) -> None:
        if event.is_passing and self._passing_ns is None:
            self._passing_ns = now_ns
        if event.is_passing and now_ns - (self._passing_ns or 0) < CLOUD_PASSING_S * SECOND_NS:
            self._retry_ns = now_ns + round(CLOUD_PASSING_AGAIN_S * SECOND_NS)
        elif self._leads or not is_left:
            self._fail(event.reason, now_ns)
        # A move that goes on failing may lack the room that unfinished uploads take. Not one of which a part may
        # be recorded: the rest of it, built again, would be in the bucket twice.
        is_late = self._leads and now_ns >= self._uploads_ns and not isinstance(effect, Record)
        if isinstance(effect, List | ListUploads | Delete) or is_late or event.is_void:
            del self._steps[:]
        if isinstance(effect, List | Delete):
            # What nobody names may be messages that are there twice: not only in an hour.
            soon_ns = now_ns + JANITOR_LATE_S * SECOND_NS
            self._janitor_ns = min(self._janitor_ns or soon_ns, soon_ns)

    def _fail(self, reason: str, now_ns: int) -> None:
        self._error = reason
        wait_s = min(CLOUD_RETRY_S_MIN << min(self._failures, 16), CLOUD_RETRY_S_MAX)
        self._failures += 1
        self._retry_ns = now_ns + wait_s * SECOND_NS

    def _advance(self, now_ns: int) -> None:
        if self._under_way is not None or now_ns < self._retry_ns:
            return
        if not self._steps:
            self._steps = self._next_steps(now_ns)
        if self._steps:
            self._under_way = self._steps[0]

    def _next_steps(self, now_ns: int) -> list[Effect]:
        if self._leads and self._janitor_ns is not None and now_ns >= self._uploads_ns:
            # One request, and no move need wait for it: it comes first, however much there is to move.
            self._uploads_ns = now_ns + UPLOADS_INTERVAL_S * SECOND_NS
            return [ListUploads()]
        if (oldest := self.droppable) is not None:
            return [Drop(oldest)]
        if not self._has_cleared:
            return [List()]
        if (waiting := self._waiting()) and self._is_due(waiting, now_ns):
            return [Build(waiting[0])]
        if not self._leads:
            # What failed was moved by another node since.
            self._error, self._passing_ns = None, None
        elif self._janitor_ns is not None and now_ns >= self._janitor_ns:
            self._janitor_ns = now_ns + JANITOR_INTERVAL_S * SECOND_NS
            if self._late_ns > now_ns:
                self._janitor_ns = min(self._janitor_ns, self._late_ns)
            return [List()]
        return []

    def _waiting(self) -> list[LocalWindow]:
        """The windows of which the cloud may lack something that this node is to move."""
        if not (self._leads or self._is_assigned):
            return []
        done_lsn = max(self._covered_lsn, self._moved_lsn)
        return [window for window in self._windows if window.end_lsn > done_lsn]

    def _is_due(self, waiting: list[LocalWindow], now_ns: int) -> bool:
        """Whether the first of them is."""
        return (
            waiting[0].newest_ns + self._age_ns <= now_ns
            or waiting[0].end_lsn <= self._asked_lsn
            or sum(window.used_bytes for window in waiting) > self._local_bytes_max
        )

    def _clearing(self, listed: Listed, now_ns: int) -> list[Effect]:
        oldest_ns = min((window.oldest_ns for window in self._windows), default=now_ns)
        if listed.is_final:
            keys = tuple(info.key for _, info in _nameless(listed.objects, listed.named))
        else:
            keys = orphans(listed.objects, listed.named, oldest_ns=oldest_ns, now_ns=now_ns)
        return [Delete(keys, ())] if keys else []


def _after_build(window: LocalWindow, objects: tuple[BuiltObject, ...]) -> list[Effect]:
    steps: list[Effect] = []
    for built in objects:
        steps += [Put(window, built), Check(window, built)]
    return [*steps, Record(window)]


def _nameless(
    objects: Iterable[ObjectInfo], named: AbstractSet[str]
) -> Iterator[tuple[str, ObjectInfo]]:
    """Objects that look like ours and have no name in the log, each with its day."""
    for stored in objects:
        if (name := object_name(stored.key)) and name not in named:
            yield object_day(stored.key), stored


def orphans(
    objects: Iterable[ObjectInfo], named: AbstractSet[str], *, oldest_ns: int, now_ns: int
) -> tuple[str, ...]:
    """Keys of segments and manifest copies that no manifest record names and none ever will.

    ``named`` are the names (``{cover}-{part}``, and each ``{cover}``) in the log; ``oldest_ns`` is the append time of the
    oldest record that is still local and not covered. An object of that day or a later one may be
    put again at any time, so a late delete could meet it: it stays. Keys of another form are not
    ours and stay, too.
    """
    first_day = datetime.fromtimestamp(oldest_ns // SECOND_NS, UTC).date().isoformat()
    limit_ns = now_ns - JANITOR_OBJECT_AGE_S * SECOND_NS
    return tuple(
        stored.key
        for day, stored in _nameless(objects, named)
        if day < first_day and stored.modified_ns < limit_ns
    )
