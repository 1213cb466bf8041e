"""The disk tier of a running node: commits, windows, and reads of what memory let go.

In: an engine that says what is to be written, a listener that is told what was. Out: ``disk`` as a
promise, and pages for readers. Invariants: the store is written by the committer alone; windows are
sealed one at a time and in order; nothing here blocks the loop; a disk that fails ends the node
before another answer leaves. Source: docs/design/disk.md.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, Protocol, TypeVar

from sprawl._native import CommitSignal, Page, Slice, seal_window, slot_of
from sprawl.clock import SECOND_NS, Clock
from sprawl.errors import Conflict, DiskFailed, LogDamaged, SprawlError, StartError, Unavailable
from sprawl.limits import (
    COPY_ANSWER_S,
    DISK_READERS_COUNT,
    DISK_STUCK_S,
    LOWS_TAKEN_MAX,
    MEND_TIMEOUT_S,
    REPLICA_RUNS_BYTES,
    RETIRE_RANGES_MAX,
    STATES_PUT_MAX,
    TIME_NOTE_S,
    WINDOW_BYTES,
)
from sprawl.log.backup_source import BackupSource
from sprawl.log.catalogue import (
    CLUSTER_STATE,
    COLD_STATE,
    HISTORY_STATE,
    PLEDGE_STATE,
    Catalogue,
    ColdRange,
    Learned,
    cloud_is_off,
)
from sprawl.log.checkpoint import (
    Changes,
    cut_sequence,
    low_states,
    stale_progress,
    subscription_changes,
    subscription_records,
    subscriptions_known,
)
from sprawl.log.committer import Commit, Committer
from sprawl.log.corruption import Damages
from sprawl.log.journal import Engine as Committing
from sprawl.log.journal import Journal
from sprawl.log.maintenance import Engine as Keeping_
from sprawl.log.maintenance import Keeping, Lost
from sprawl.log.manifest_apply import learn
from sprawl.log.oldest import Engine as Showing
from sprawl.log.oldest import OldestTimes
from sprawl.log.pruning.pruner import Shedding
from sprawl.log.pruning.remote_fetch import Borrowing, Envelopes
from sprawl.log.pruning.remote_fetch import Engine as Borrowing_
from sprawl.log.pruning.state import Lacks
from sprawl.log.publisher_ids import find_sent
from sprawl.log.reads import ColdWant, Parts, Want, read_page, read_parts
from sprawl.log.recovery import (
    DAMAGED_STATE,
    DOUBTED_STATE,
    FLAWED_STATE,
    FORGOTTEN_STATE,
    LOST_REPLICA,
    SHARED_REPLICA,
    UNCLEAN_STATE,
    DamagedBytes,
    find_log,
    log_end,
    restore,
    restore_known,
)
from sprawl.log.recovery import Engine as Restoring
from sprawl.log.recovery import Found as FoundLog
from sprawl.log.retention import ColdSpan
from sprawl.log.scrub import Scrubber
from sprawl.log.snapshot.receive import (
    LogCopy,
    forget_damaged,
    has_damaged,
    keep_damaged,
    set_aside,
    take_copy,
)
from sprawl.log.snapshot.send import Lending
from sprawl.log.starts import Starts, start_state
from sprawl.log.stats import DiskFigures
from sprawl.log.store import FORMAT, FORMAT_IN_SLOTS, REPLICA_STATE, Item, LogStore, Shed, Stretch
from sprawl.log.streams import read_stream
from sprawl.log.times import Lapse, known_time, time_state
from sprawl.log.windows import Found, IndexDamaged, Window, Windows, window_of
from sprawl.log.write_ahead import WriteAhead, open_journal
from sprawl.model import Absence, slots_of, start_of

_log: Final = logging.getLogger("sprawl.log")
# A window is at most this part of the memory tier, so that memory can always let go of some.
_RING_SHARE: Final = 4
_SNAPSHOT: Final = 4
# Seconds between two tries to seal what other nodes have to commit first.
_SEAL_AGAIN_S: Final = 0.02
# After so long without anything that is committed, what is open is to come behind what a copy waits for; and so long it waits at all.
_CARRY_S: Final = 0.3
_COMMIT_S: Final = 2.0
# Seconds from a try to mend the index of an older window to the next look at it.
_MENDED_S: Final = 1.0
# Later than anything that is appended.
_FOR_EVER_NS: Final = (1 << 63) - 1

T = TypeVar("T")

Buffers = Sequence[bytes | memoryview | Slice]
"""Views of log bytes, in order."""


class Engine(Committing, Protocol):
    """What the disk tier needs of the engine; the compiled one is bound directly."""

    def take_commit(self, bytes_max: int) -> tuple[int, Buffers, int, int] | None:
        """First position, bytes, end position and mark of the next ticks, None when there are none."""

    def set_disk_full(self, is_full: bool) -> None:
        """Whether the disk takes nothing now."""

    def window(self, bytes_min: int) -> tuple[int, Buffers, int, bytes] | None:
        """First position, bytes and end position of the window to seal, None below ``bytes_min``.

        With them where batches with idempotency keys begin.
        """

    def window_sealed(self, end_lsn: int) -> None:
        """Memory may let go of what lies below ``end_lsn``."""

    def end_chunk(self) -> None:
        """What memory has so far need not wait there for what comes."""

    def tail_lsn(self) -> int:
        """Where memory begins: everything below has left it."""

    def head_lsn(self) -> int:
        """Where the log ends."""

    def topics_for_segment(
        self, ids: Sequence[int]
    ) -> Sequence[tuple[int, str | None, Sequence[tuple[int, int]]]]:
        """Id, name (None: forgotten) and lifetimes of topics."""

    def add_lapse(self, start_ns: int, end_ns: int) -> None:
        """Removal does not count this span of node time; the newest of all."""

    def lapses(self) -> Sequence[Lapse]:
        """The spans that removal does not count, oldest first."""

    def pass_over_cold(self, spans: Sequence[ColdSpan]) -> None:
        """Raises low offsets over what lies in the cloud alone."""

    def sweep(self, now_ns: int) -> bool:
        """Counts out what is over, and forgets deleted topics whose grace time is; True: not all yet."""


class KeptEngine(Engine, Keeping_, Showing, Borrowing_, Protocol):
    """An engine whose log is kept in order."""


class RestoredEngine(KeptEngine, Restoring, Protocol):
    """An engine that takes up a log and goes on with it."""


EngineT = TypeVar("EngineT", bound=RestoredEngine)


class Listener(Protocol):
    """What is told of progress."""

    def synced(self, end_lsn: int, mark: int) -> None:
        """Everything up to ``mark`` is on disk."""

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[[Want, Callable[[Page | None], None]], None],
    ) -> None:
        """Connects the tier."""


Built = tuple[Window, Sequence[Item], Sequence[Changes], Learned | None]
"""A window, the values of its block, and what it says of subscriptions and of the cloud."""

Read = Page | ColdWant | Parts | None
"""A page, where in the cloud it is, or its parts of which others have some; None: it cannot be read now."""

ReadCold = Callable[[ColdWant, Callable[[Page | None], None]], None]
"""Reads a page from the cloud and calls back in the loop; None when it failed."""


class MakeRoom(Protocol):
    """The cloud tier, where the disk tier needs room."""

    def __call__(self, *, ahead_bytes: int = 0) -> None:
        """Has the oldest window moved; with ``ahead_bytes`` all that have these: what comes will need them."""


class Source:
    """Commits of the engine, taken on the committer's thread."""

    def __init__(self, engine: Engine, ahead: WriteAhead) -> None:
        self._engine = engine
        self._ahead = ahead

    def take_commit(self, bytes_max: int) -> Commit | None:
        """The next whole ticks; None when there is nothing."""
        taken = self._engine.take_commit(bytes_max)
        if taken is None:
            return None
        return Commit(*taken)

    def follow(self, signal: CommitSignal, bytes_max: int, timeout_s: float) -> Commit | None:
        """Makes small commits durable itself; the one that is too large or has no room."""
        left = self._ahead.follow(self._engine, signal, bytes_max, timeout_s)
        return None if left is None else Commit(*left)


class DiskTier:
    """Made on the loop after recovery; started once the listener exists."""

    def __init__(
        self,
        store: LogStore,
        ahead: WriteAhead,
        windows: Windows,
        engine: KeptEngine,
        *,
        start: int,
        clock: Clock,
        now_ns: Callable[[], int],
        disk_bytes_max: int,
        memory_bytes_max: int,
        memory_age_s: float,
        seal_age_s: float,
        failed: Callable[[SprawlError], None],
        subscriptions: Mapping[bytes, bytes],
        lost: Sequence[DamagedBytes] = (),
        catalogue: Catalogue | None = None,
    ) -> None:
        self.store: Final = store
        replica = store.state_get(REPLICA_STATE)
        # Whether other nodes hold slots of this log, too.
        self.is_replica = replica is not None
        # Whether it was damaged, and is empty until it is a copy of another node's.
        self.is_lost = replica == LOST_REPLICA
        # Whether it is noted that others have all that was answered.
        self.is_shared = replica == SHARED_REPLICA
        # Whether it lacks what others counted on, since it was volatile.
        self.has_forgotten = store.state_get(FORGOTTEN_STATE) is not None
        # The same, or it was killed and may lack what it had not synced.
        self.is_doubted = self.has_forgotten or store.state_get(DOUBTED_STATE) is not None
        self.windows: Final = windows
        self.catalogue: Final = catalogue
        # What $sys.subscriptions held at the start, by key.
        self.subscriptions: Final = subscriptions
        self.is_full = False
        # When the disk last synced something, or had nothing to sync; when that was last looked at.
        self._well_s = self._asked_s = 0.0
        self._start = start
        self._engine = engine
        self._clock = clock
        self._now_ns = now_ns
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._window_bytes = min(WINDOW_BYTES, memory_bytes_max // _RING_SHARE)
        self._memory_age_s = memory_age_s
        self._seal_age_s = seal_age_s
        self._sealed_at_ns = self._noted_at_ns = clock.monotonic_ns()
        self._is_noting = False
        self._is_sealing = False
        self._listener: Listener | None = None
        self._on_durable_too: Callable[[], None] | None = None
        self._pool = ThreadPoolExecutor(DISK_READERS_COUNT, "sprawl-disk")
        self.committer: Final = Committer(
            store,
            ahead,
            Source(engine, ahead),
            clock=clock,
            on_durable=self._on_durable,
            on_full=self._on_full,
            on_failed=failed,
        )
        self._sealed_lsn = windows.all[-1].end_lsn if windows.all else store.cut_lsn()
        new_lending = partial(
            Lending,
            store,
            windows,
            run=self._run,
            seal=self.seal_until_now,
            time_state=self._time_state,
            clock=clock,
        )
        self.lending: Final = new_lending()
        self.keeping: Final = Keeping(
            store,
            windows,
            engine,
            self.committer,
            run=self._run,
            seal=self.seal_now,
            mend=self._mend,
            now_ns=now_ns,
            is_lent=self._is_being_copied,
            keeps_damaged=lambda: self.is_replica,
            refilled=lambda: self.shedding,
            bytes_max=disk_bytes_max,
            cold_ranges=None if catalogue is None else self._cold_spans,
        )
        self._oldest = OldestTimes(
            windows, engine, clock=clock, run=self._run, mend=self._mend, read=self._page
        )
        self.damages: Final = Damages(windows, engine.is_known)
        for found in lost:
            self.damages.note_lost(found.lsn, found.claim, found.why)
        self.lacks: Final = Lacks(store)
        self.scrubber: Final = Scrubber(
            store,
            windows,
            self.committer,
            run=self._run,
            damages=self.damages,
            has_shed=self.lacks.has_shed,
        )
        self.borrowing: Final = Borrowing(
            store,
            windows,
            engine,
            self.damages,
            look=self._look_mended,
            seal=self.seal_until_now,
            slot_of=self._slot,
            find_cold=None if catalogue is None else self._find_cold,
        )
        self.shedding: Final[Shedding] = Shedding(
            store,
            windows,
            self.lacks,
            self.committer,
            self.borrowing,
            self.keeping,
            look=self._look_mended,
            tail_lsn=engine.tail_lsn,
            is_lent=self._is_being_copied,
            now_ns=now_ns,
            age_s=memory_age_s,
        )
        self.backups: Final = BackupSource(
            store,
            engine,
            snapshots=new_lending(),
            pruned=self.lacks,
            peers=self.borrowing,
            run=self._run,
            now_ns=now_ns,
        )
        # Why the last read failed that needed other nodes.
        self._unread = ""
        self._sealed_event = asyncio.Event()
        self._read_cold: ReadCold | None = None
        self._make_room: MakeRoom | None = None
        self._ahead_bytes: Callable[[], float] = lambda: 0.0
        # A start took everything up from disk.
        self._durable_lsn = engine.head_lsn()
        self._durable: list[tuple[int, asyncio.Future[None]]] = []
        self._compaction: asyncio.Task[int] | None = None
        self._holding: asyncio.Task[None] | None = None
        self._learning: asyncio.Task[None] | None = None
        self._reading: set[asyncio.Task[Read]] = set()

    def start(self, listener: Listener) -> None:
        """Connects the listener and starts to commit."""
        self._listener = listener
        listener.use_disk(self.committer.wake, self.read)
        self.committer.start()

    def tell(self, changed: Callable[[], None]) -> None:
        """Calls ``changed`` whenever something was appended, and when something was synced."""
        assert self._listener is not None, "a node that serves is asked for copies"

        def wake() -> None:
            self.committer.wake()
            changed()

        self._listener.use_disk(wake, self.read)
        self._on_durable_too = changed

    async def become_replica(self) -> None:
        """Notes for good that other nodes hold slots of this log, too."""
        if not self.is_replica:
            # By this a start knows whether the others have a cloud tier.
            alone = (CLUSTER_STATE,) if self.catalogue is None else ()
            await self.put_states({REPLICA_STATE: b"1"}, alone)
            self.is_replica = True

    async def forget_history(self) -> None:
        """Of a log without a cloud tier: it gets a new history with one, and leaves the bucket that it had to others."""
        await self.put_states({}, (HISTORY_STATE,))

    async def note_slots(self, in_parts: bool = False) -> None:
        """Notes for good that subscriptions lie in their slots, or are in parts: an older version would pass over them."""
        number = FORMAT if in_parts else FORMAT_IN_SLOTS
        # A replica asks after each start.
        if raised := await self._run(partial(self.store.raised_format, number)):
            await self.put_states(raised)

    async def note_shared(self, *, is_shared: bool) -> None:
        """Notes whether other nodes have all that was answered: else a start never sets this log aside."""
        assert self.is_replica, "only a replica has others"
        assert not self.is_lost, "what is lost stays so until a copy is here"
        await self.put_states({REPLICA_STATE: SHARED_REPLICA if is_shared else b"1"})
        self.is_shared = is_shared

    async def note_recalled(self) -> None:
        """Notes that it has again what others counted on; all that was appended before is written then."""
        await self.put_states({}, (FORGOTTEN_STATE, DOUBTED_STATE))
        self.has_forgotten = self.is_doubted = False

    async def is_whole(self) -> bool:
        """Whether its envelopes alone tell all of it: nothing has gone, and no offsets were skipped."""
        if self.lacks or any(window.cleaned_bytes for window in self.windows.all):
            return False
        names = (DAMAGED_STATE, UNCLEAN_STATE)
        return await self._run(
            lambda: self.store.cut_lsn() == 0 and not any(map(self.store.state_get, names))
        )

    async def knows_damage(self) -> bool:
        """Whether it has met damage, since the start or before: then not all that it lacks was given up."""
        names = (DAMAGED_STATE, FLAWED_STATE)
        is_noted = await self._run(lambda: any(map(self.store.state_get, names)))
        return is_noted or self.damages.count > 0

    def new_copy(self, *, is_strict: bool) -> LogCopy:
        """Begins a log that is another node's, and takes the place of this one at the next start.

        With ``is_strict`` only when nothing in it is damaged.
        """
        return LogCopy(
            self.store.path.parent,
            self._start,
            self._clock,
            is_strict=is_strict,
            is_volatile=self.store.is_volatile,
        )

    async def read_stream(
        self, slot: int, first: int, end: int, bytes_max: int
    ) -> tuple[bytes, int] | None:
        """Envelopes of a slot by sequence, from others where they were shed; see ``sprawl.log.streams``."""
        look = partial(read_stream, self.store, self.windows, slot, first, end, bytes_max)
        found = await self._look_mended(look)
        return await self.borrowing.stream(slot, first, end) if isinstance(found, Shed) else found

    async def lend_stream(
        self, slot: int, first: int, end: int, *, is_behind: bool
    ) -> Envelopes | Absence:
        """The same for a leader that has shed them; where this log ``is_behind``, it has not got the first one yet.

        Raises Unavailable while they may be among what is not sealed.
        """
        if is_behind:
            return Absence.LACKING
        look = partial(read_stream, self.store, self.windows, slot, first, end, REPLICA_RUNS_BYTES)
        try:
            found = await self._look_mended(look)
            if found is None:
                if await self._run(partial(cut_sequence, self.store, slot)) >= first:
                    return Absence.GONE
                await self.seal_until_now()
                found = await self._look_mended(look)
        except LogDamaged:
            # The scrubber says so here; another node may have them.
            return Absence.LACKING
        return found if isinstance(found, tuple) else Absence.LACKING

    def whole(self, first_lsn: int, slots: Iterable[int]) -> AbstractAsyncContextManager[None]:
        """Inside of it the window that begins there has all that it had shed of some slots. Raises Unavailable."""
        found = [window for window in self.windows.all if window.first_lsn == first_lsn]
        return self.shedding.whole(found[0], slots_of(slots)) if found else nullcontext()

    async def envelope(self, topic_id: int, partition: int, offset: int) -> bytes:
        """The batch that begins at an offset; empty where it is not there any more, or damaged.

        Raises Unavailable while it may be among what is not sealed yet.
        """
        find = partial(self._envelope, topic_id, partition, offset)
        found = await self._look_mended(find)
        if found is None:
            await self.seal_until_now()
            found = await self._look_mended(find)
        return found or b""

    def _envelope(self, topic_id: int, partition: int, offset: int) -> bytes | None:
        """None where no window reaches to the offset."""
        batch = next(self.windows.batches(topic_id, partition, offset), None)
        if batch is None:
            return None
        (data,) = self.store.read_ranges([(batch.lsn, batch.length)])
        if batch.base != offset or not isinstance(data, bytes):
            return b""
        try:
            self._engine.last_expiry(data)
        except LogDamaged:
            return b""
        return data

    async def subscriptions_sealed(self, prefixes: Sequence[bytes] = (b"",)) -> dict[bytes, bytes]:
        """What ``$sys.subscriptions`` holds under keys that begin so, as far as windows have it."""
        return await self._run(partial(subscriptions_known, self.store, prefixes))

    async def stop(self) -> bool:
        """Commits what is there; False when something was left. Nothing is appended any more."""
        for task in (self._compaction, self._holding, self._learning):
            if task is not None:
                task.cancel()
        for reading in tuple(self._reading):
            reading.cancel()
        while lows := self._engine.take_lows(LOWS_TAKEN_MAX):
            self.committer.submit((), lambda: None, state=low_states(lows))
        is_drained = await self.committer.stop()
        if is_drained:
            is_drained = await self._loop.run_in_executor(self._pool, self._sign_clean)
        self._pool.shutdown(wait=True, cancel_futures=True)
        self.store.close()
        return is_drained

    def _is_being_copied(self) -> bool:
        return self.lending.is_lent or self.backups.is_active

    def _time_noted(self) -> None:
        self._is_noting = False

    def _time_state(self) -> dict[bytes, bytes]:
        return time_state(self._now_ns(), self._engine.lapses())

    def _sign_clean(self) -> bool:
        """Notes in the log that it ends in order; False when it cannot."""
        try:
            end_lsn = log_end(self.store, self.windows.all)
            self.store.state_put(start_state(self._start, end_lsn) | self._time_state())
        except SprawlError as error:
            _log.warning("the orderly end of the log is not noted: %s", error)
            return False
        return True

    async def tick(self) -> None:
        """Once a second: seals by age, lets memory go of what is old enough, notes the time."""
        if self._listener is None:
            return
        is_old = self._clock.monotonic_ns() - self._noted_at_ns >= TIME_NOTE_S * SECOND_NS
        # A disk may be full for days.
        if is_old and not self._is_noting:
            self._noted_at_ns, self._is_noting = self._clock.monotonic_ns(), True
            self.committer.submit((), self._time_noted, state=self._time_state())
        is_due = self._clock.monotonic_ns() - self._sealed_at_ns >= int(
            self._seal_age_s * SECOND_NS
        )
        if is_due and self._seal(1):
            # A chunk goes as a whole: were it to wait until it is full, few messages would keep old ones.
            self._engine.end_chunk()
        await self.keeping.age_out(self._now_ns() - int(self._memory_age_s * SECOND_NS))

    async def keep(self) -> None:
        """Once a second: retention, cleaning, the bound."""
        if self._listener is None:
            return
        await self.keeping.step()
        if self._make_room is None:
            return
        if self.keeping.state != "ok":
            # The oldest go to the cloud ahead of their age. Only what memory let go of can: while such a
            # window waits, sealing would only make many small ones, each a move of its own.
            if not self.windows.all or self.windows.all[0].end_lsn > self._engine.tail_lsn():
                self._seal(1)
                await self.keeping.age_out(_FOR_EVER_NS)
            self._make_room()
        elif (short_bytes := self.keeping.short_bytes(self._ahead_bytes())) >= 0:
            self._make_room(ahead_bytes=short_bytes + 1)

    def _look_at_bound(self) -> None:
        """Keeps the log now and not in a second; what fails does so again then."""
        if self._holding is None or self._holding.done():
            self._holding = self._loop.create_task(self.keep(), name="log.bound")
            self._holding.add_done_callback(_log_failure)

    async def find_oldest(self) -> None:
        """Once a second: looks up since when the oldest messages are there, where that is in doubt."""
        await self._oldest.look()

    async def scrub(self) -> None:
        """Verifies what lies on disk, round after round, until it is cancelled."""
        await self.scrubber.run()

    async def let_go(self) -> None:
        """Lets memory go of everything that it has now, and of the window that holds the last of it.

        While publishes go on that window ends inside the chunk that came next: a second round ends
        this chunk, too, and waits for the window that has the rest of it.
        """
        await self.keeping.age_out(_FOR_EVER_NS)
        for _ in range(2):
            # The chunk that was written to has ended below this.
            await self.durable(self._engine.head_lsn())
            await self._seal_all()
            await self.keeping.age_out(_FOR_EVER_NS)

    async def compact(self, timeout_s: float) -> bool:
        """Retention and cleaning now, at most ``timeout_s``; False when they still go on then.

        Raises Conflict while another call's go on.
        """
        if self._compaction is not None and not self._compaction.done():
            raise Conflict("compaction already in progress", code="operation_in_progress")
        task = self._compaction = self._loop.create_task(self._compact(), name="log.compact")
        await asyncio.wait({task}, timeout=timeout_s)
        if not task.done():
            task.add_done_callback(_log_failure)
            return False
        task.result()
        return True

    def figures(self) -> DiskFigures:
        """What the tier says of itself."""
        stats, windows = self.committer.stats, self.windows.all
        tail_lsn = self._engine.tail_lsn()
        left = [w for w in windows if w.first_lsn < tail_lsn and w.batches]
        return DiskFigures(
            path=str(self.store.path),
            state=self._state(),
            used_bytes=self.keeping.used_bytes,
            bytes_max=self.keeping.bytes_max,
            cleaned_bytes=sum(w.cleaned_bytes for w in windows if w.end_lsn <= tail_lsn),
            windows_count=len(windows),
            # Without a window the disk alone has nothing: all below memory is gone.
            first_lsn=windows[0].first_lsn if windows else tail_lsn,
            oldest_ns=left[0].oldest_ns if left else 0,
            newest_ns=left[-1].newest_ns if left else 0,
            oldest_reader_age_ns=self.store.oldest_reader_age_ns(),
            commits=stats.commits,
            commit_bytes=stats.log_bytes,
            commit_full=stats.full,
            commit_counts=tuple(stats.seconds_log2),
            commit_sum_ns=stats.sum_ns,
            scrubbed_bytes=self.scrubber.bytes,
            damaged=self.damages.listed,
            damaged_count=self.damages.count,
            rebuilt_count=self.scrubber.rebuilt_count,
            dropped_windows=self.keeping.dropped_windows,
            cleaned_windows=self.keeping.cleaned_windows,
            shed_bytes=self.lacks.shed_bytes,
            lacking_slots=self.shedding.lacking.bit_count(),
            borrowed_bytes=self.borrowing.borrowed_bytes,
        )

    def _state(self) -> str:
        if self.is_full:
            return "full"
        state = self.keeping.state
        return "damaged" if state == "ok" and self.damages.count else state

    def seal_now(self) -> None:
        """Seals what is on disk, however little it is."""
        self._seal(1)

    def seal_committed(self) -> None:
        """Seals a window once other nodes have committed enough for one: nothing more may be synced before it is sealed."""
        self._seal(self._window_bytes)

    def use_cloud(self, read_cold: ReadCold, make_room: MakeRoom) -> None:
        """Connects the cloud tier; ``make_room`` is called once a second near the bound."""
        self._read_cold = read_cold
        self._make_room = make_room

    def use_forecast(self, ahead_bytes: Callable[[], float]) -> None:
        """Connects what knows how much more than usual will come soon, for which a cloud tier makes room."""
        self._ahead_bytes = ahead_bytes

    def read(self, want: Want, done: Callable[[Page | None], None]) -> None:
        """Reads a page on a pool thread and calls ``done`` in the loop; None when it failed.

        A read that meets a damaged index waits until that is built again.
        """
        future = self._pool.submit(self._look_up, want, is_last=False)

        def finished(_: object) -> None:
            self._loop.call_soon_threadsafe(self._read, want, future, done)

        future.add_done_callback(finished)

    async def _page(self, want: Want) -> Page | None:
        """What ``read`` gives."""
        read: asyncio.Future[Page | None] = self._loop.create_future()
        self.read(want, lambda page: None if read.done() else read.set_result(page))
        return await read

    def _look_up(self, want: Want, *, is_last: bool) -> Read:
        find_cold = None if self.catalogue is None else self._find_cold
        return read_page(
            self.store, self.windows, want, find_cold, note=self.damages.note, is_last=is_last
        )

    async def durable(self, end_lsn: int) -> None:
        """Returns once the disk has everything below a position."""
        if end_lsn > self._durable_lsn:
            reached: asyncio.Future[None] = self._loop.create_future()
            self._durable.append((end_lsn, reached))
            await reached

    async def has_whole_index(self, window: Window) -> bool:
        """Whether the index of a window is whole; one that is not is built again."""
        try:
            await self._run(partial(self.windows.require_whole, window))
        except IndexDamaged:
            await self._mend(window)
            return False
        return True

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Puts named states, deletes others; synced on return."""
        await self.keeping.put_states(states, deletes)

    async def add_lapse(self, start_ns: int, end_ns: int) -> None:
        """Removal does not count this span of node time, which is about to be skipped; durable on return."""
        self._engine.add_lapse(start_ns, end_ns)
        await self.put_states(time_state(end_ns, self._engine.lapses()))

    async def write_lows(self) -> None:
        """Makes durable what was given up: low offsets, and that topics are forgotten."""
        await self.keeping.write_lows()

    async def hand_over(self, window: Window, lost: Lost | None = None) -> None:
        """Lets the oldest window go to the cloud, which has it; nothing when it is gone already."""
        await self.keeping.hand_over(window, lost)

    async def find_key(self, key: str, below_lsn: int) -> Found | None:
        """Records with an idempotency key in the next windows; see ``Windows.find_key``.

        Raises LogDamaged where an index is damaged and cannot be built again.
        """
        found = await self._look_mended(partial(self.windows.find_key, key, below_lsn))
        # Older ones lie in the cloud.
        return found or await self._run(partial(find_sent, self.store, key, below_lsn))

    async def _look_mended(self, look: Callable[[], T]) -> T:
        """What is found by an index, which is built again where it is damaged."""
        try:
            return await self._run(look)
        except IndexDamaged as error:
            await self._mend(error.window)
            return await self._run(look)

    def run_in_pool(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        """Runs what takes long on a thread that reads from disk."""
        return self._run(work)

    def look(self, want: Want, bytes_max: int) -> "Parts | ColdWant":
        """What follows an offset, and in which tier; blocks, for a pool's thread."""
        note = self.damages.note
        return read_parts(self.store, self.windows, want, self._find_cold, bytes_max, note=note)

    def _find_cold(
        self, topic_id: int, partition: int, offset: int, since_ns: int
    ) -> ColdRange | None:
        assert self.catalogue is not None, "only with a cloud tier"
        slot = self._slot(topic_id, partition)
        if slot is None:
            return None
        return self.catalogue.find(slot, topic_id, partition, offset, since_ns)

    def _cold_spans(self, topic_id: int, partition: int, low: int) -> list[ColdSpan]:
        """The next of what a partition has in the cloud from an offset on."""
        assert self.catalogue is not None, "only with a cloud tier"
        slot = self._slot(topic_id, partition)
        if slot is None:
            return []
        return list(islice(self.catalogue.spans(slot, topic_id, partition, low), RETIRE_RANGES_MAX))

    def _slot(self, topic_id: int, partition: int) -> int | None:
        """The slot of a partition; None when its topic is forgotten."""
        ((_, name, _),) = self._engine.topics_for_segment([topic_id])
        return None if name is None else slot_of(name, partition)

    def _read(
        self, want: Want, future: "Future[Read]", done: Callable[[Page | None], None]
    ) -> None:
        error = None if future.cancelled() else future.exception()
        if isinstance(error, IndexDamaged):
            self._go_on(want, self._mended(want, error.window), done)
        else:
            self._give(want, _page_of(future), done)

    def _give(self, want: Want, page: Read, done: Callable[[Page | None], None]) -> None:
        if isinstance(page, ColdWant):
            assert self._read_cold is not None, "cold reads are connected before the first read"
            self._read_cold(page, done)
        elif isinstance(page, Parts):
            self._go_on(want, self._borrowed(want, page), done)
        else:
            done(page)

    def _go_on(
        self, want: Want, rest: Coroutine[None, None, Read], done: Callable[[Page | None], None]
    ) -> None:
        """Has a read wait for something."""
        reading = self._loop.create_task(rest, name="log.read")
        self._reading.add(reading)
        reading.add_done_callback(self._reading.discard)
        reading.add_done_callback(lambda task: self._give(want, _page_of(task), done))

    async def _mended(self, want: Want, window: Window) -> Read:
        """The page, once the index of a window was built again; a gap where that cannot be, unless other nodes have it."""
        await self._mend(window)
        if self.scrubber.is_hopeless(window):
            return None
        return await self._run(lambda: self._look_up(want, is_last=True))

    async def _borrowed(self, want: Want, parts: Parts) -> Read:
        """The page, with what others have of it; one line for each reason why they do not give that."""
        try:
            return await self.borrowing.page(want, parts)
        except Unavailable as error:
            if (why := error.detail.partition(": ")[2]) != self._unread:
                _log.warning("a read of topic id %x fails: %s", want[0], error.detail)
            self._unread = why
            return None

    async def _mend(self, window: Window) -> None:
        """Has the index of a window built again; a line says so where that cannot be."""
        try:
            async with asyncio.timeout(MEND_TIMEOUT_S):
                await self.scrubber.mend(window)
        except (SprawlError, TimeoutError) as error:
            _log.error("index of window %d is not built again: %r", window.first_lsn, error)

    def _on_durable(self, end_lsn: int, mark: int) -> None:
        assert self._listener is not None
        self._listener.synced(end_lsn, mark)
        self._durable_lsn, self._well_s = end_lsn, self._loop.time()
        if self._on_durable_too is not None:
            self._on_durable_too()
        if self._durable:
            waiting, self._durable = self._durable, []
            for wanted, reached in waiting:
                if wanted > end_lsn:
                    self._durable.append((wanted, reached))
                elif not reached.done():
                    reached.set_result(None)
        self._seal(self._window_bytes)
        if end_lsn >= self.keeping.look_lsn:
            self._look_at_bound()

    @property
    def is_stuck(self) -> bool:
        """Whether the disk takes nothing: it is full or nearly so, or has synced nothing for some seconds of what waits for it.

        To be asked every second: what came after a pause counts as waiting since it was asked last.
        """
        now_s = self._loop.time()
        if self._engine.head_lsn() <= self._durable_lsn or now_s - self._asked_s >= DISK_STUCK_S:
            # Where nobody asked, or this process stood still, the disk is not to blame.
            self._well_s = now_s
        self._asked_s = now_s
        is_full = self.is_full or self.keeping.is_out_of_room
        return is_full or now_s - self._well_s >= DISK_STUCK_S

    def _on_full(self, is_full: bool) -> None:
        self.is_full = is_full
        self._engine.set_disk_full(is_full)
        if is_full:
            _log.error("the disk is full: publishes are refused with 507, reads go on")
        else:
            _log.warning("the disk has room again: publishes go on")

    def _run(self, work: Callable[[], T]) -> "asyncio.Future[T]":
        return self._loop.run_in_executor(self._pool, work)

    async def _compact(self) -> int:
        await self._seal_all()
        return await self.keeping.step(looks_at_all=True)

    async def _seal_all(self) -> None:
        """Returns once everything that is on disk now lies in windows."""
        if self._is_sealing:
            await self._sealed_event.wait()
        if self._seal(1):
            await self._sealed_event.wait()

    async def seal_until_now(self, carry: Callable[[], bool] = lambda: False) -> int:
        """Where the windows end once they have all that was appended before.

        ``carry`` is asked to append again what is not committed where nothing is any more: that may be for want of the one that
        waits here. Raises Unavailable when other nodes do not commit it in time, and soon when they commit nothing.
        """
        head_lsn = self._engine.head_lsn()
        before_lsn, since_s, is_carried = -1, self._loop.time(), False
        try:
            async with asyncio.timeout(COPY_ANSWER_S):
                await self.durable(head_lsn)
                while self._sealed_lsn < head_lsn:
                    await self._seal_all()
                    if self._sealed_lsn != before_lsn:
                        before_lsn, since_s = self._sealed_lsn, self._loop.time()
                    waited_s = self._loop.time() - since_s
                    if waited_s >= _COMMIT_S:
                        raise TimeoutError
                    if waited_s >= _CARRY_S and not is_carried:
                        is_carried = carry()
                    await asyncio.sleep(_SEAL_AGAIN_S)
        except TimeoutError as error:
            detail = "the newest of the log is not committed: that needs another node that has it"
            raise Unavailable(detail, retry_after_s=1) from error
        return self._sealed_lsn

    def _seal(self, bytes_min: int) -> bool:
        """Begins to seal a window when there is enough for one; True when one is being sealed."""
        if self._is_sealing:
            return True
        found = self._engine.window(bytes_min)
        if found is None:
            return False
        self._sealed_event.clear()
        first_lsn, parts, _, keyed = found
        self._is_sealing = True
        self._sealed_at_ns = self._clock.monotonic_ns()
        self._begin_build(partial(self._build, first_lsn, parts, keyed))
        return True

    def _begin_build(self, build: Callable[[], Built]) -> None:
        def built(future: Future[Built]) -> None:
            self._loop.call_soon_threadsafe(self._built, build, future)

        # It must not name its future: together they would keep the bytes of the window until somebody looks for garbage.
        self._pool.submit(build).add_done_callback(built)

    async def _build_again(self, build: Callable[[], Built], damaged: Window) -> None:
        """Builds the newest window once more, after the index of an older one was built again."""
        await self._mend(damaged)
        await asyncio.sleep(_MENDED_S)
        self._begin_build(build)

    def _built(self, build: Callable[[], Built], future: Future[Built]) -> None:
        if future.cancelled():
            return
        if error := future.exception():
            if isinstance(error, IndexDamaged):
                again = self._build_again(build, error.window)
                self._learning = self._loop.create_task(again, name="log.build_again")
                return
            # Without windows memory could never let go of anything again.
            failure = error if isinstance(error, SprawlError) else DiskFailed(str(error))
            self._failed(failure)
            return
        self._put_window(*future.result())

    def _build(self, first_lsn: int, parts: Buffers, keyed: bytes) -> Built:
        """The window of some bytes of the ring."""
        header, items = seal_window(first_lsn, parts, keyed)
        snapshot = (bytes(value) for key, value in items if key[8] == _SNAPSHOT)
        changes = subscription_changes(subscription_records(snapshot), header["end_lsn"])
        window, learned = window_of(header), None
        if self.is_replica and self.catalogue is not None:
            learned = learn(self.store, self.catalogue, self.windows.all, window, items)
        return window, items, changes, learned

    def _put_window(
        self,
        window: Window,
        items: Sequence[Item],
        parts: Sequence[Changes],
        learned: Learned | None,
    ) -> None:
        """Puts what a window says of subscriptions part by part, its block with the last one.

        Lapses come along: by the window a start knows node time, which may have skipped one.
        """
        (states, deletes), *rest = parts
        self.committer.submit(
            () if rest else items,
            partial(self._put_window, window, items, rest, learned)
            if rest
            else partial(self._stored, window, learned),
            state={**states, **self._time_state()},
            state_deletes=deletes,
        )

    def _stored(self, window: Window, learned: Learned | None) -> None:
        if learned is None:
            self._sealed(window)
        else:
            self._learning = self._loop.create_task(self._learn(window, learned), name="log.learn")

    async def _learn(self, window: Window, learned: Learned) -> None:
        """Puts what a window says of the cloud, then counts it as sealed.

        Not before its block: a start that has the states must have what they cover in windows.
        """
        assert self.catalogue is not None, "only with a cloud tier"
        try:
            for manifest in learned.removed.values():
                for topic_id, partition, *_ in manifest.partitions:
                    # Who leads has removed nothing that could be read.
                    self._engine.pass_over_cold(manifest.spans(topic_id, partition))
                await asyncio.sleep(0)
            await self.write_lows()
            # Pieces come before covers, so that whoever finds a cover has all before it.
            names = sorted(learned.states)
            for at in range(0, len(names), STATES_PUT_MAX):
                some = names[at : at + STATES_PUT_MAX]
                await self.put_states({name: learned.states[name] for name in some})
            await self.put_states({}, list(learned.removed))
            await self._run(partial(self.catalogue.learn, learned))
        except SprawlError as error:
            self._failed(error)
        else:
            self._sealed(window)

    def _sealed(self, window: Window) -> None:
        self.windows.append(window)
        self._sealed_lsn = window.end_lsn
        self._engine.window_sealed(window.end_lsn)
        self._is_sealing = False
        self._sealed_event.set()
        self._seal(self._window_bytes)
        if self.keeping.state == "refusing":
            # This one may be dropped, or moved.
            self._look_at_bound()


def _page_of(read: "Future[Read] | asyncio.Task[Read]") -> Read:
    if read.cancelled():
        return None
    if error := read.exception():
        _log.error("the disk tier cannot be read: %s", error, exc_info=error)
        return None
    return read.result()


def _log_failure(task: "asyncio.Task[int] | asyncio.Task[None]") -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        _log.error("%s failed: %s", task.get_name(), error, exc_info=error)


def open_tier(
    directory: Path,
    new_engine: Callable[[int], EngineT],
    starts: Starts,
    *,
    disk_bytes_max: int,
    memory_bytes_max: int,
    memory_age_s: float,
    cloud_age_s: float | None,
    clock: Clock,
    begin_time: Callable[[int], int],
    now_ns: Callable[[], int],
    failed: Callable[[SprawlError], None],
    replay: Callable[[EngineT, bytes, int, bool], None] | None = None,
    is_volatile: bool = False,
    is_lost: bool = False,
) -> tuple[EngineT, DiskTier]:
    """Opens the log of a directory, makes an engine that goes on at its end, and the tier.

    ``new_engine`` takes the position where the log goes on, ``begin_time`` the newest node time that
    the log knows (0: none) and gives that of this start; ``cloud_age_s`` is None without a cloud tier.
    ``replay`` gives an engine, at that time, what no window has of a log that other nodes hold, too,
    and whether it has all that it ever had. A log that ``is_volatile`` is never synced; one that ``is_lost`` is
    empty, and others may have counted on what was in it.
    Raises StartError for what cannot be opened or is not of the time of its directory, LogDamaged for
    what cannot be believed; nothing was changed then.
    """
    take_copy(directory)
    store, journal, found = _open_log(
        directory, starts, disk_bytes_max, clock, is_volatile=is_volatile
    )
    try:
        if is_lost:
            store.state_put({REPLICA_STATE: b"1", FORGOTTEN_STATE: b"1"})
        newest_ns, lapses = known_time(store, found.windows)
        catalogue = None if cloud_age_s is None else Catalogue(store)
        if catalogue is None and next(store.state_iter(COLD_STATE), None) is not None:
            raise cloud_is_off(store.path)
        _require_agreement(store, has_cloud=catalogue is not None)
        engine = new_engine(found.end_lsn)
        # Before the log notes this start: a journal of an older one is then an old copy.
        journal.begin(starts.number)
        subscriptions = restore(engine, store, found, starts.number, catalogue)
        began_ns = begin_time(newest_ns)
        if newest_ns:
            lapses.append((newest_ns, began_ns))
        for lapse in lapses:
            engine.add_lapse(*lapse)
        restore_known(engine, store, found.windows, began_ns)
        # Before anything is appended: a crash would make the newest lapse one that counts.
        store.state_put(time_state(began_ns, engine.lapses()))
        if store.state_get(REPLICA_STATE) is not None:
            assert replay is not None, "the log of a replica is opened by a node"
            data = _log_bytes(store, found.end_lsn, found.open_lsn)
            # What a process wrote is there after its end, so an answer never stood for less where nothing is synced.
            if not (found.was_clean or is_volatile):
                store.state_put({DOUBTED_STATE: b"1"})
            doubts = (store.state_get(state) for state in (FORGOTTEN_STATE, DOUBTED_STATE))
            replay(engine, data, began_ns, not any(doubts))
        # Topics that were forgotten are so before anybody can ask for them, and not before all that names them was read.
        while engine.sweep(began_ns):
            pass
        # What was offered and not taken up is offered anew: the cloud tier may be off by now.
        is_alone = store.state_get(REPLICA_STATE) is None
        # Topics that a replica does not know may be on their way.
        stale = stale_progress(subscriptions, engine.is_known) if is_alone else {}
        offered = [CLUSTER_STATE] if is_alone else []
        store.put_commit((), state_deletes=[*stale.values(), *offered])
    except BaseException:
        store.close()
        raise
    windows = Windows(store)
    for window in found.windows:
        windows.append(window)
    tier = DiskTier(
        store,
        WriteAhead(store, journal),
        windows,
        engine,
        start=starts.number,
        clock=clock,
        now_ns=now_ns,
        disk_bytes_max=disk_bytes_max,
        memory_bytes_max=memory_bytes_max,
        memory_age_s=memory_age_s,
        seal_age_s=seal_age_s(memory_age_s, cloud_age_s),
        failed=failed,
        subscriptions={key: subscriptions[key] for key in subscriptions.keys() - stale},
        lost=found.lost,
        catalogue=catalogue,
    )
    return engine, tier


def _open_log(
    directory: Path, starts: Starts, disk_bytes_max: int, clock: Clock, *, is_volatile: bool
) -> tuple[LogStore, Journal, FoundLog]:
    """The log of a directory as it lies there.

    A damaged one that other nodes have gives its place to an empty one, until theirs is here. Raises
    LogDamaged for one that perhaps nobody else has.
    """
    store = LogStore(
        directory,
        disk_bytes_max=disk_bytes_max,
        is_new=starts.with_log == 0,
        clock=clock,
        is_volatile=is_volatile,
    )
    try:
        journal = open_journal(store, starts)
        found = find_log(store, starts)
    except LogDamaged as error:
        with store:
            if store.state_get(REPLICA_STATE) not in {LOST_REPLICA, SHARED_REPLICA}:
                raise
            names = (CLUSTER_STATE, HISTORY_STATE, PLEDGE_STATE)
            found_states = {name: store.state_get(name) for name in names}
        _log.error("%s: this node gets all of it anew from the one that leads", error.detail)
    except BaseException:
        store.close()
        raise
    else:
        if store.state_get(REPLICA_STATE) != LOST_REPLICA:
            _part_with_damaged(directory, store, starts)
        return store, journal, found
    # Whose bucket it has stays true.
    kept = {name: value for name, value in found_states.items() if value is not None}
    set_aside(directory, starts.with_log, clock, kept)
    return _open_log(directory, starts, disk_bytes_max, clock, is_volatile=is_volatile)


def _part_with_damaged(directory: Path, store: LogStore, starts: Starts) -> None:
    """Removes a damaged log in whose place a copy is, unless that lacks old messages: it may have the last of these."""
    if not has_damaged(directory):
        return
    if not Lacks(store):
        forget_damaged(directory)
        return
    _log.warning(
        "The damaged log is in %s: remove it once /v1/tiers shows lacking_slots 0 and no damage",
        keep_damaged(directory, start_of(starts.number)),
    )


def _require_agreement(store: LogStore, *, has_cloud: bool) -> None:
    """Raises StartError where the nodes that hold a log may move it to the cloud, and this one has no cloud tier."""
    if has_cloud or store.state_get(REPLICA_STATE) in {None, LOST_REPLICA}:
        return
    if not any(map(store.state_get, (CLUSTER_STATE, PLEDGE_STATE))):
        return
    raise StartError(
        f"other nodes hold the log in {store.path}, too, and have a cloud tier, which is off here: "
        "set SPRAWL_STORAGE_CLOUD_ENABLED=true with its endpoint and keys",
        location="SPRAWL_STORAGE_CLOUD_ENABLED",
    )


def _log_bytes(store: LogStore, lsn: int, end_lsn: int) -> bytes:
    """Log bytes that memory had all at once. Raises LogDamaged."""
    parts = []
    for part in store.iter_log(lsn, end_lsn):
        if not isinstance(part, Stretch):
            raise LogDamaged(f"log positions {part.lsn} to {part.end_lsn} cannot be read")
        parts.append(part.data)
    return b"".join(parts)


def seal_age_s(memory_age_s: float, cloud_age_s: float | None) -> float:
    """Half of the smallest age at which a tier lets go: a window is younger than that."""
    ages = [memory_age_s] if cloud_age_s is None else [memory_age_s, cloud_age_s]
    return max(min(ages) / 2, 1.0)
