"""The list of sealed windows, and the groups that let a search skip most of them.

The list changes on the event loop. It is replaced atomically, so pool threads read it
without a lock.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, NamedTuple

from sprawl._native import find_in_directory, windows_of_slots

DirectoryKey = tuple[int, int]
"""A topic id and a partition, or the result of ``slot_key``."""

_LSN_MAX: Final = 1 << 64
_FIRST_LSN: Final = attrgetter("first_lsn")
_END_LSN: Final = attrgetter("end_lsn")


def slot_key(slot: int) -> DirectoryKey:
    """Return the key under which a group lists a slot."""
    return 0, slot


@dataclass(frozen=True, slots=True, eq=False)
class Window:
    """A sealed, indexed log range ``[first_lsn, end_lsn)``.

    Windows compare by identity: if an object is still in ``Windows.all``, its index has not been
    replaced.
    """

    first_lsn: int
    end_lsn: int
    batches: int
    records: int
    oldest_ns: int
    newest_ns: int
    cleaned_bytes: int = 0
    """The number of bytes removed by cleaning."""
    has_keys: bool = False
    """Whether its index lists any idempotency keys."""


class WindowGroup:
    """Consecutive windows, their totals, and the directory of their summary."""

    def __init__(self, windows: Sequence[Window], directory: bytes) -> None:
        self.windows: Final = tuple(windows)
        self.directory: Final = directory
        self.first_lsn: Final = windows[0].first_lsn
        self.end_lsn: Final = windows[-1].end_lsn
        self.batches: Final = sum(one.batches for one in windows)
        self.cleaned_bytes: Final = sum(one.cleaned_bytes for one in windows)
        self.oldest_ns: Final = min((one.oldest_ns for one in windows if one.batches), default=0)
        self.newest_ns: Final = max((one.newest_ns for one in windows if one.batches), default=0)

    def select(self, bits: int) -> list[Window]:
        """Return the windows whose bits are set."""
        return [one for at, one in enumerate(self.windows) if bits >> at & 1] if bits else []


Part = Window | WindowGroup
"""A group, or a window that is in none."""


class _Lists(NamedTuple):
    windows: tuple[Window, ...]
    parts: tuple[Part, ...]


class WindowList:
    """The sealed ranges of the log, oldest first. Replacing or dropping a window ends its group."""

    def __init__(self, windows: Iterable[Window] = (), groups: Iterable[WindowGroup] = ()) -> None:
        windows = tuple(windows)
        group_of = {window: group for group in groups for window in group.windows}
        parts: dict[Part, None] = {group_of.get(one, one): None for one in windows}
        self._lists = _Lists(windows, tuple(parts))

    def __contains__(self, window: Window) -> bool:
        return self.containing(window.first_lsn) is window

    @property
    def all(self) -> tuple[Window, ...]:
        """The current windows, oldest first."""
        return self._lists.windows

    def containing(self, lsn: int) -> Window | None:
        """Return the window that covers a log position, or None."""
        windows = self._lists.windows
        at = bisect_right(windows, lsn, key=_END_LSN)
        return windows[at] if at < len(windows) and windows[at].first_lsn <= lsn else None

    def overlapping(self, lsn: int, end_lsn: int) -> tuple[Window, ...]:
        """Return the windows that cover any of the log positions ``[lsn, end_lsn)``."""
        windows = self._lists.windows
        start = bisect_right(windows, lsn, key=_END_LSN)
        return windows[start : bisect_left(windows, end_lsn, start, key=_FIRST_LSN)]

    def around(self, lsn: int, *, before: int, after: int) -> tuple[Window, ...]:
        """Return the window that covers a log position, and up to that many on each side."""
        windows = self._lists.windows
        at = bisect_right(windows, lsn, key=_END_LSN)
        return windows[max(at - before, 0) : at + 1 + after]

    def parts(self, lsn: int = 0, end_lsn: int = _LSN_MAX) -> Iterator[Part]:
        """Yield the windows that ``overlapping`` returns, with each whole group in their place."""
        parts = self._lists.parts
        for at in range(bisect_right(parts, lsn, key=_END_LSN), len(parts)):
            if (part := parts[at]).first_lsn >= end_lsn:
                return
            if isinstance(part, Window) or (lsn <= part.first_lsn and part.end_lsn <= end_lsn):
                yield part
            else:
                yield from (w for w in part.windows if lsn < w.end_lsn and w.first_lsn < end_lsn)

    # --- Searches ---

    def candidates(
        self, keys: Collection[DirectoryKey], lsn: int = 0, end_lsn: int = _LSN_MAX
    ) -> Iterator[Window]:
        """Yield the windows that overlap ``[lsn, end_lsn)`` and may have any of ``keys``."""
        parts = self._lists.parts
        for at in range(bisect_right(parts, lsn, key=_END_LSN), len(parts)):
            if (part := parts[at]).first_lsn >= end_lsn:
                return
            if isinstance(part, Window):
                yield part
                continue
            bits = 0
            for key in keys:
                bits |= find_in_directory(part.directory, *key)[1]
            if bits:
                found = part.select(bits)
                yield from (w for w in found if lsn < w.end_lsn and w.first_lsn < end_lsn)

    def candidates_of_slots(self, slots: Sequence[int], lsn: int = 0) -> Iterator[Window]:
        """Yield the windows that end after ``lsn`` and may have entries or topics of ``slots``."""
        for part in self.parts(lsn):
            if isinstance(part, Window):
                yield part
            else:
                yield from part.select(windows_of_slots(part.directory, slots))

    def seek(self, key: DirectoryKey, target: int, first_in: Callable[[Window], int | None]) -> int:
        """Return the log position from which to search for an offset or a slot sequence.

        ``first_in`` returns the first offset or sequence of ``key`` in a window, if it has any.
        """

        def first_in_part(part: Part) -> int | None:
            if isinstance(part, Window):
                return first_in(part)
            return find_in_directory(part.directory, *key)[0]

        found = _find_last_start(self._lists.parts, first_in_part, target)
        if isinstance(found, WindowGroup):
            windows = found.select(find_in_directory(found.directory, *key)[1])
            found = _find_last_start(windows, first_in, target) or found
        return 0 if found is None else found.first_lsn

    def ungrouped(self, count: int) -> Iterator[list[Window]]:
        """Yield runs of ``count`` windows without a group, and shorter ones between two groups."""
        run, follows_group = list[Window](), False
        for part in self._lists.parts:
            if isinstance(part, Window):
                run.append(part)
                if len(run) < count:
                    continue
            if len(run) == count or (run and follows_group):
                yield run
            run, follows_group = [], True

    # --- Changes ---

    def append(self, window: Window) -> None:
        """Add a window that starts where the last one ends."""
        windows, parts = self._lists
        self._lists = _Lists((*windows, window), (*parts, window))

    def replace(self, old: Window, new: Window) -> None:
        """Replace a window with another that covers the same positions."""
        assert (old.first_lsn, old.end_lsn) == (new.first_lsn, new.end_lsn), f"{old} and {new}"
        if old in self:
            self._splice(old, (new,))

    def drop_oldest(self) -> None:
        """Remove the oldest window from the list, but not from the store."""
        self._splice(self._lists.windows[0], ())

    def add_group(self, group: WindowGroup) -> None:
        """Group windows that are in the list and in no other group."""
        parts = self._lists.parts
        start = bisect_left(parts, group.first_lsn, key=_FIRST_LSN)
        end = start + len(group.windows)
        assert parts[start:end] == group.windows, f"windows from {group.first_lsn} have changed"
        self._lists = _Lists(self.all, (*parts[:start], group, *parts[end:]))

    def _splice(self, old: Window, new: tuple[Window, ...]) -> None:
        windows, parts = self._lists
        at = bisect_left(windows, old.first_lsn, key=_FIRST_LSN)
        windows = windows[:at] + new + windows[at + 1 :]
        at = bisect_right(parts, old.first_lsn, key=_END_LSN)
        before = self.overlapping(parts[at].first_lsn, old.first_lsn)
        after = self.overlapping(old.end_lsn, parts[at].end_lsn)
        self._lists = _Lists(windows, (*parts[:at], *before, *new, *after, *parts[at + 1 :]))


def _find_last_start[T](
    items: Sequence[T], first_in: Callable[[T], int | None], target: int
) -> T | None:
    """Binary-search for the last item that starts at or below ``target``, skipping empty ones."""
    low, high, best = 0, len(items) - 1, None
    while low <= high:
        middle = at = (low + high) // 2
        first = None
        while at >= low and first is None:
            first = first_in(items[at])
            at -= first is None
        if first is None:
            low = middle + 1
        elif first <= target:
            best, low = items[at], middle + 1
        else:
            high = at - 1
    return best
