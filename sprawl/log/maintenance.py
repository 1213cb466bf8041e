"""What becomes of the log on disk as time passes: low offsets, dropped windows, the bound.

In: an engine that knows low offsets, the windows, the committer. Out: states that outlive a crash,
windows that are gone, and who is refused. Invariants: a window is cut away only after what must
outlive it is synced; what is dropped for want of room is of topics that discard the oldest, and
counted; nothing here blocks the loop. ``step`` is called once a second, and when the log comes to
``look_lsn``. Source: docs/design/disk.md.
"""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, Protocol, TypeVar

from sprawl._native import Lifespans
from sprawl.errors import LogDamaged, Unavailable
from sprawl.limits import (
    CLEAN_VALUES_MAX,
    DISK_AHEAD_PERCENT,
    DISK_CLEAN_PERCENT,
    DISK_DROP_PERCENT,
    DISK_REFUSE_PERCENT,
    DISK_WARN_PERCENT,
    LOWS_TAKEN_MAX,
    MAP_GROW_PERCENT,
    RETIRE_PARTITIONS_MAX,
    RETIRE_RANGES_MAX,
    SENT_SHARE,
)
from sprawl.log.checkpoint import (
    cleaned_state,
    forgotten_states,
    known_states,
    low_states,
    states_of_topic,
    states_of_window,
)
from sprawl.log.cleaning import Engine as Cleaning_
from sprawl.log.cleaning import Sparse, SparseWindows, plan_cleaning
from sprawl.log.committer import Committer
from sprawl.log.pool import Run
from sprawl.log.publisher_ids import excess_sent, sent_states
from sprawl.log.recovery import FLAWED_STATE, log_end
from sprawl.log.retention import Cleaner, ColdSpan, Overdue, Stored, look
from sprawl.log.retention import Engine as Knowing
from sprawl.log.store import LogStore
from sprawl.log.times import Lapse, time_state
from sprawl.log.windows import IndexDamaged, Window, Windows
from sprawl.model import ALL_SLOTS, Slots

_log: Final = logging.getLogger("sprawl.log")
T = TypeVar("T")
# Seconds between two looks whether the log is still lent.
_LENT_S: Final = 0.5

Lost = Callable[[Window], Sequence[ColdSpan]]
"""What no tier has once a window goes that others moved, and nobody can read."""

Count = Callable[[bytes, Lifespans, int, int], int | None]
"""Takes batches of an index value that goes out of the figures, from an index on: a step of them.

Lifetimes are those of the window, then comes the time of the oldest that stays. Gives where the next
step begins, None when all are done.
"""


class Engine(Knowing, Cleaning_, Protocol):
    """What keeping needs of the engine."""

    def take_lows(self, count_max: int) -> Sequence[tuple[int, int, int]]:
        """Low offsets that rose since they were last taken."""

    def take_forgotten(self) -> Sequence[int]:
        """Ids of topics that were forgotten since the last call."""

    def lapses(self) -> Sequence[Lapse]:
        """The spans of node time that removal does not count, oldest first."""

    def remembered_since(self, now_ns: int) -> int:
        """What was appended before this time need not be known when it comes again."""

    def expire(self) -> bool:
        """Counts out what is over, a bounded part; True: not all yet, and retention takes nothing."""

    def overdue(self, count_max: int) -> Sequence[Overdue]:
        """Partitions of which retention no longer covers the oldest on disk."""

    def retire(
        self, place: tuple[int, int], batches: Sequence[Stored], lifespans: Lifespans
    ) -> bool:
        """Raises a low offset over what lies on disk alone; True when the next batches may go, too."""

    def discard_value(
        self, value: bytes, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """Raises low offsets over all batches of an index value, for want of room."""

    def cold_value(
        self, value: bytes, lifespans: Lifespans, oldest_ns: int, start: int
    ) -> int | None:
        """Counts all batches of an index value in the cloud from now on."""

    def retire_cold(self, spans: Sequence[ColdSpan]) -> bool:
        """The same over what lies in the cloud alone."""

    def pass_over_cold(self, spans: Sequence[ColdSpan]) -> None:
        """Raises low offsets over what lies in the cloud alone."""

    def is_known(self, topic_id: int) -> bool:
        """Whether a topic is not forgotten."""

    def set_room(self, new_lsn: int, old_lsn: int) -> None:
        """From which log positions on the bound refuses topics that discard new messages, and all."""

    def head_lsn(self) -> int:
        """Where the log ends."""

    def age_out(self, before_ns: int, end_lsn: int) -> bool:
        """Lets go of chunks in which everything was appended before a time; True: not all yet."""


class Refilled(Protocol):
    """Who has shed batches back that a cleaning needs; ``sprawl.log.pruning.pruner.Shedding``."""

    def whole(self, window: Window, slots: Slots) -> contextlib.AbstractAsyncContextManager[None]:
        """Inside of it a window has all that is needed of some slots. Raises Unavailable, LogDamaged."""

    def forget(self, window: Window) -> None:
        """A window that was whole has been cleaned."""


class Keeping:
    """Retention, cleaning and the bound of one log."""

    def __init__(
        self,
        store: LogStore,
        windows: Windows,
        engine: Engine,
        committer: Committer,
        *,
        run: Run,
        seal: Callable[[], None],
        mend: Callable[[Window], Awaitable[None]],
        now_ns: Callable[[], int],
        is_lent: Callable[[], bool],
        keeps_damaged: Callable[[], bool],
        refilled: Callable[[], Refilled],
        bytes_max: int,
        cold_ranges: Callable[[int, int, int], Sequence[ColdSpan]] | None,
    ) -> None:
        self.dropped_windows = 0
        self.cleaned_windows = 0
        self.is_out_of_room = False
        """Whether all topics are refused for want of room in the file system. A bound that was set is that of other nodes, too."""
        self._store = store
        # As people know it.
        self._tier = "memory" if store.is_volatile else "disk"
        self._windows = windows
        self._engine = engine
        self._committer = committer
        self._run = run
        self._seal = seal
        self._mend = mend
        self._now_ns = now_ns
        # Whether another node copies the log: then it stays as it is.
        self._is_lent = is_lent
        self._refilled = refilled
        self._bytes_max = bytes_max
        self._cold_ranges = cold_ranges
        self._cleaner = Cleaner(store, windows, engine, now_ns, keeps_damaged)
        self._sparse = SparseWindows(store, windows, engine)
        self._is_stepping = asyncio.Lock()
        self._forgotten: list[int] = []
        # Where the log ended when all of it was last looked at for what can be cleaned.
        self._looked_lsn: int | None = None
        # What was last said of the bound.
        self._said = "ok"
        # What its file system had room for, by the last look.
        self._room_bytes = 1
        # How much was used when the log on disk ended where, by the same.
        self.used_bytes, self._stored_lsn = self._measure()
        self._room(*self._shares())

    @property
    def bytes_max(self) -> int:
        """The bound: the one that was set, else what the file system has room for."""
        return self._bytes_max or self._room_bytes

    async def step(self, *, looks_at_all: bool = False) -> int:
        """One round; gives how many windows it dropped.

        Unless it ``looks_at_all``, some windows are looked at for what can be cleaned, others the next time.
        """
        async with self._is_stepping:
            dropped = self.dropped_windows
            await self.write_lows()
            await self._forget()
            await self._forget_known()
            await self._retire()
            async with self._mending():
                while not self._stays() and (window := await self._unneeded()) is not None:
                    if self._cleaner.has_passed_damage:
                        await self.put_states({FLAWED_STATE: b"1"})
                    await self._drop(window, self._engine.discard_value)
            async with self._mending():
                await self._clean(looks_at_all=looks_at_all)
            await self._hold_bound()
            return self.dropped_windows - dropped

    def _stays(self) -> bool:
        """Whether windows stay as they are: another node copies them, and there is room."""
        return self._is_lent() and self.state == "ok"

    @contextlib.asynccontextmanager
    async def _mending(self) -> AsyncIterator[None]:
        """What meets a damaged index ends here, and goes on in the next round: it is built again."""
        try:
            yield
        except IndexDamaged as error:
            await self._mend(error.window)

    async def _unneeded(self) -> Window | None:
        """The oldest window when nothing in it is needed; its block stays as it is meanwhile."""
        async with self._windows.rewriting:
            return await self._run(self._cleaner.can_drop)

    async def hand_over(self, window: Window, lost: Lost | None = None) -> None:
        """Lets the oldest window go to the cloud, which has it; nothing when it is gone already.

        What is ``lost`` by that the low offsets pass.

        While another node copies the log it waits, as long as there is room. Raises IndexDamaged when it
        stays for now; its index was built again then.
        """
        while self._stays():
            _log.debug("a window waits: another node copies the log")
            await asyncio.sleep(_LENT_S)
        async with self._is_stepping:
            # Its block may have been built again meanwhile: then it is another value.
            for oldest in self._windows.all[:1]:
                if oldest.first_lsn == window.first_lsn:
                    try:
                        await self._run(partial(self._windows.require_whole, oldest))
                    except IndexDamaged:
                        await self._mend(oldest)
                        raise
                    await self._keep_sent(oldest)
                    await self._drop(oldest, self._engine.cold_value, lost)

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Puts named states, deletes others; synced on return."""
        done = asyncio.get_running_loop().create_future()
        self._committer.submit(
            (), lambda: _resolve(done, None), state=states, state_deletes=deletes
        )
        await done

    async def write_lows(self) -> None:
        """Makes durable what was given up: low offsets, and the time by which topics are forgotten.

        By that time a start forgets them again: else one could be restored without what was removed.
        """
        if forgotten := self._engine.take_forgotten():
            self._forgotten += forgotten
            await self.put_states(time_state(self._now_ns(), self._engine.lapses()))
        while lows := self._engine.take_lows(LOWS_TAKEN_MAX):
            if states := low_states(lows):
                await self.put_states(states)

    async def _forget(self) -> None:
        forgotten, self._forgotten = self._forgotten, []
        for topic_id in forgotten:
            names = await self._run(lambda: states_of_topic(self._store, topic_id))  # noqa: B023
            await self.put_states({}, names)

    async def _forget_known(self) -> None:
        """Removes what was known of publishes in windows that are gone, once it need not be."""
        names = await self._run(partial(forgotten_states, self._store, self._remembered_since()))
        if names:
            await self.put_states({}, names)

    async def _known(self, window: Window) -> Sequence[Mapping[bytes, bytes]]:
        """States for what tells the publishes of a window when they come again, if that may still count."""
        if window.newest_ns < self._remembered_since():
            return ()
        return await self._run(lambda: list(known_states(self._store, window)))

    async def _keep_sent(self, window: Window) -> None:
        """Puts what tells where messages of a window are by their publishers' ids."""
        for states in await self._run(lambda: list(sent_states(self._store, window))):
            await self.put_states(states)
        # Nothing that moves would make room for them.
        bytes_max = self.bytes_max // SENT_SHARE
        if names := await self._run(lambda: excess_sent(self._store, bytes_max)):
            await self.put_states({}, names)

    def _remembered_since(self) -> int:
        return self._engine.remembered_since(self._now_ns())

    async def _retire(self) -> None:
        # Where much ends every second, some of it is over and still counts as often as not.
        is_late = True
        while is_late:
            is_late = self._engine.expire()
            await asyncio.sleep(0)
        for due in self._engine.overdue(RETIRE_PARTITIONS_MAX):
            if due[-1] and self._cold_ranges is not None:
                await self._retire_cold(self._cold_ranges, due)
            else:
                async with self._mending():
                    await self._retire_stored(due)
        await self.write_lows()

    async def _retire_cold(
        self, find: Callable[[int, int, int], Sequence[ColdSpan]], due: Overdue
    ) -> None:
        low = due[1]
        while spans := await self._run(partial(find, *due[0], low)):
            if not self._engine.retire_cold(spans):
                return
            _, _, _, _, last, *_ = spans[-1]
            low = last + 1
        if low < due[-1]:
            # The leader removed the rest from the cloud while a window here still had it: no tier has it now.
            self._engine.pass_over_cold([(*due[0], 0, low, due[-1] - 1, 0, 0, 0, 0, 0)])

    async def _retire_stored(self, due: Overdue) -> None:
        low = due[1]
        while found := await self._run(partial(look, self._windows, due, low)):
            batches, lifespans = found
            if not self._engine.retire(due[0], batches, lifespans):
                return
            low = batches[-1][0] + batches[-1][1]

    async def _drop(self, window: Window, count: Count, lost: Lost | None = None) -> None:
        """Drops the oldest window, while nobody builds its block again."""
        async with self._windows.rewriting:
            oldest = self._windows.all[0]
            assert oldest.first_lsn == window.first_lsn, f"{window} is not the oldest"
            await self._cut_away(oldest, count, lost)

    async def _cut_away(self, window: Window, count: Count, lost: Lost | None) -> None:
        """Cuts the oldest window away once what must outlive it is on disk.

        Its index values were found whole. While they are counted it stays on disk as it is.
        """
        later = self._windows.all[1:]
        # A window that was cleaned may hold nothing.
        oldest_ns = next((w.oldest_ns for w in later if w.batches), window.newest_ns)
        lifespans = await self._run(lambda: self._windows.lifespans(window))
        for value in await self._run(lambda: self._cleaner.values(window)):
            start: int | None = 0
            while start is not None:
                start = count(value, lifespans, oldest_ns, start)
                # Publishes go on between two steps.
                await asyncio.sleep(0)
        if lost is not None:
            # Before the window goes: a low offset may be all that tells where a partition ends.
            spans = await self._run(partial(lost, window))
            for at in range(0, len(spans), RETIRE_RANGES_MAX):
                self._engine.pass_over_cold(spans[at : at + RETIRE_RANGES_MAX])
                await asyncio.sleep(0)
        await self.write_lows()
        parts = await self._run(
            lambda: list(states_of_window(self._store, window, self._engine.is_known))
        )
        for states in (*await self._known(window), *parts):
            await self.put_states(states)
        if window.cleaned_bytes:
            await self.put_states({}, list(cleaned_state(window.first_lsn, 0)))
        self._windows.drop_oldest()
        done = asyncio.get_running_loop().create_future()
        self._committer.drop_window(window.first_lsn, window.end_lsn, lambda: _resolve(done, None))
        await done
        self.dropped_windows += 1
        _log.debug("window dropped", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})

    async def _clean(self, *, looks_at_all: bool) -> None:
        """Cleans windows of which little is needed; with a cloud tier they are about to go there."""
        if self._cold_ranges is not None:
            return
        if looks_at_all:
            self._sparse.begin()
            self._looked_lsn = self._end_lsn()
        find = partial(self._sparse.find, sys.maxsize if looks_at_all else CLEAN_VALUES_MAX)
        while (sparse := await self._run(find)) is not None:
            try:
                # Its next block is built from the bytes of what stays.
                async with self._refilled().whole(sparse.window, ALL_SLOTS):
                    # What is below a low offset by now was not refilled.
                    sparse = await self._run(partial(self._sparse.again, sparse))
                    # That must stay there after a crash.
                    await self.write_lows()
                    if not await self._clean_unless_changed(sparse):
                        return
            except IndexDamaged:
                raise
            except (Unavailable, LogDamaged) as error:
                _log.debug("window %d is cleaned later: %s", sparse.window.first_lsn, error.detail)

    async def _clean_unless_changed(self, sparse: Sparse) -> bool:
        """False when no window can be cleaned now."""
        async with self._windows.rewriting:
            if self._stays():
                return False
            return sparse.window not in self._windows.all or await self._clean_window(sparse)

    async def _clean_window(self, sparse: Sparse) -> bool:
        """False when there is no room for it now."""
        window = sparse.window
        try:
            cleaning, cleaned = await self._run(partial(plan_cleaning, self._store, sparse))
        except LogDamaged as error:
            # What is damaged may be read in part, and says so; it is not touched.
            _log.warning("window %d stays: %s", window.first_lsn, error.detail)
            self._sparse.refuse(window)
            return True
        cleaning = replace(cleaning, known=await self._known(window))
        done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._committer.clean_window(cleaning, partial(_resolve, done))
        if not await done:
            # The next commit tells everybody, if it finds none either.
            _log.debug("window not cleaned: no room", extra={"lsn": window.first_lsn})
            # Some of its values may be others: what was read of it before says nothing now.
            self._windows.replace(window, replace(window))
            return False
        self._windows.replace(window, cleaned)
        self._refilled().forget(cleaned)
        self.cleaned_windows += 1
        _log.debug("window cleaned", extra={"lsn": window.first_lsn, "end_lsn": window.end_lsn})
        return True

    @property
    def state(self) -> str:
        """``ok``, ``warning`` or ``refusing``, as the log stands now."""
        head_lsn = self._engine.head_lsn()
        if head_lsn >= self._refuse_lsn:
            return "refusing"
        return "warning" if head_lsn >= self._lsn_at(DISK_WARN_PERCENT) else "ok"

    def short_bytes(self, ahead_bytes: float) -> int:
        """The room that is missing for so much more before the bound is warned of; below 0 where there is more.

        Of what is ahead a part of the bound counts at most.
        """
        ahead = min(int(ahead_bytes), self._bytes_max * DISK_AHEAD_PERCENT // 100)
        return self._engine.head_lsn() + ahead - self._lsn_at(DISK_WARN_PERCENT)

    async def _hold_bound(self) -> None:
        """Warns at 80 % of the bound; at 95 % drops what may go, and refuses what finds no room.

        Until the next look the engine itself refuses what comes to 95 %.
        """
        percent = await self._percent()
        if 100 * self.used_bytes >= MAP_GROW_PERCENT * self._store.map_bytes:
            done = asyncio.get_running_loop().create_future()
            self._committer.do(self._store.grow_map, lambda: _resolve(done, None))
            await done
        if percent >= DISK_CLEAN_PERCENT and self._has_grown():
            # Nothing is dropped or refused for want of room that cleaning gives.
            async with self._mending():
                await self._clean(looks_at_all=True)
            percent = await self._percent()
        can_discard = False
        while percent >= DISK_REFUSE_PERCENT and await self._discard():
            can_discard = True
            percent = await self._percent()
        refuse_lsn, drop_lsn = self._shares()
        is_refusing = percent >= DISK_REFUSE_PERCENT
        self.is_out_of_room = is_refusing and not can_discard and not self._bytes_max
        if is_refusing:
            self._room(0, drop_lsn if can_discard else 0)
            self._say("refusing", percent)
            return
        self._room(refuse_lsn, drop_lsn)
        self._say("warning" if percent >= DISK_WARN_PERCENT else "ok", percent)

    def _room(self, refuse_lsn: int, drop_lsn: int) -> None:
        """Tells the engine how far the log may grow, and notes where the next look is due."""
        self._refuse_lsn = refuse_lsn
        self._engine.set_room(refuse_lsn, drop_lsn)
        head_lsn = self._engine.head_lsn()
        marks = (*map(self._lsn_at, (DISK_WARN_PERCENT, DISK_CLEAN_PERCENT)), refuse_lsn)
        self.look_lsn = min((lsn for lsn in marks if lsn > head_lsn), default=sys.maxsize)

    def _shares(self) -> tuple[int, int]:
        """Where the log comes to the bound: for all topics, and for those that discard the oldest."""
        refuse_lsn = self._lsn_at(DISK_REFUSE_PERCENT)
        # What goes to the cloud is never dropped to make room.
        is_dropped = self._cold_ranges is None
        return refuse_lsn, self._lsn_at(DISK_DROP_PERCENT) if is_dropped else refuse_lsn

    def _lsn_at(self, percent: int) -> int:
        """Where the log ends when it has come to a share of the bound."""
        return max(0, self._stored_lsn + self.bytes_max * percent // 100 - self.used_bytes)

    def _measure(self) -> tuple[int, int]:
        # In this order: what is put meanwhile counts twice until the next look, not never.
        end_lsn = log_end(self._store, self._windows.all)
        self._room_bytes = max(1, self._store.room_bytes())
        return self._store.used_bytes(), end_lsn

    def _end_lsn(self) -> int:
        return self._windows.all[-1].end_lsn if self._windows.all else 0

    def _has_grown(self) -> bool:
        """Whether so much came since all was looked at that another look is worth its reads."""
        room = self.bytes_max * (100 - DISK_REFUSE_PERCENT) // 100
        return self._looked_lsn is None or self._end_lsn() - self._looked_lsn >= room

    async def age_out(self, before_ns: int) -> None:
        """Lets memory go of chunks in which everything was appended before a time."""
        end_lsn = self._engine.head_lsn()
        is_left = True
        while is_left:
            is_left = self._engine.age_out(before_ns, end_lsn)
            # Publishes go on between two steps.
            await asyncio.sleep(0)

    async def _discard(self) -> bool:
        """Drops the oldest window when its topics let the oldest go, and it goes nowhere else."""
        if self._cold_ranges is not None:
            return False
        # Only what memory has let go of can be dropped; where this seals one, the next round sees.
        self._seal()
        await self.age_out(self._now_ns())
        if not self._windows.all:
            return False
        window = self._windows.all[0]
        async with self._mending():
            if not await self._run(lambda: self._cleaner.may_discard(window)):
                return False
            # Memory alone is full as a rule.
            _log.log(
                logging.DEBUG if self._store.is_volatile else logging.WARNING,
                "the %s tier is full: the oldest %d messages are dropped",
                self._tier,
                window.records,
                extra={"lsn": window.first_lsn, "bytes": window.end_lsn - window.first_lsn},
            )
            await self._drop(window, self._engine.discard_value)
            return True
        return False

    async def _percent(self) -> float:
        """Used share of the bound, with what is yet to be written."""
        self.used_bytes, self._stored_lsn = await self._run(self._measure)
        coming_bytes = max(0, self._engine.head_lsn() - self._stored_lsn)
        return 100 * (self.used_bytes + coming_bytes) / self.bytes_max

    def _say(self, state: str, percent: float) -> None:
        if state == self._said:
            return
        was, self._said = self._said, state
        if state == "refusing":
            _log.error(
                "the %s tier is at %.0f %% of %d bytes: publishes are refused with 507, "
                "reads go on",
                self._tier,
                percent,
                self.bytes_max,
            )
        elif was == "refusing":
            _log.warning("the %s tier has room again: publishes go on", self._tier)
        elif state == "warning" and not self._store.is_volatile:
            _log.warning("the disk tier is at %.0f %% of %d bytes", percent, self.bytes_max)


def _resolve(done: "asyncio.Future[T]", result: T) -> None:
    if not done.done():
        done.set_result(result)
