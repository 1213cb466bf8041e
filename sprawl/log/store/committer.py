"""Group commit: one thread makes many publishes durable with each sync.

The commit thread takes whole ticks (the appends of one event loop iteration) from a source, which
normally writes them in native code (``wait_for_commit``). ``on_durable`` is called in log order, and
only after the sync. After ``on_failed`` no callback runs, and the failed commit has not been reported
durable. While a large commit is being synced, a native thread may already write the data of the next one
(``native/src/write_ahead.rs``). Commits still become durable one at a time.

The task thread runs all LMDB transactions, such as index writes, so that no commit waits for one.
Tasks run in the order of their submission, but are not ordered with commits. A task that depends on an
append must be submitted after that is synced, and the reverse.

On a full disk each thread retries its write; see ``full_disk``. The commit thread takes no other
commit meanwhile, so the source bounds the backlog. Tasks continue, and may free space.

The event loop does not submit the writes itself with Linux AIO, because ``io_submit`` can block on
a stalled disk. An I/O error is never retried, because a later fsync would prove nothing about the
pages that failed.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Protocol

from msgspec import Struct

from sprawl._hot.commits import CommitNotifier, CommitReporter
from sprawl._native import CommitSignal
from sprawl.errors import DiskFailed, DiskFull, SprawlError, Unavailable
from sprawl.limits import (
    COMMIT_BYTES_MAX,
    DISK_FULL_RETRY_S,
    DISK_STUCK_S,
    LOG_TASKS_MAX,
    READER_CHECK_INTERVAL_S,
)
from sprawl.log.store.full_disk import FullDiskHandler
from sprawl.log.store.index_store import Item
from sprawl.log.store.log_store import CleaningWrites, LogStore
from sprawl.log.store.payloads import Buffer, Rewrite
from sprawl.log.store.threads import current_threads
from sprawl.system.clock import SECOND_NS, Clock

_LATENCY_BUCKETS: Final = 40
_NO_MORE_STEPS: Final = object()
# The commit thread has no periodic work.
_COMMIT_WAIT_S: Final = 3_600.0


@dataclass(frozen=True, slots=True)
class Commit:
    """The data of one group commit to disk.

    ``parts`` hold the log bytes ``[first_lsn, end_lsn)``. ``tick`` identifies the last event loop
    iteration whose appends they include. ``records`` is their message count (0 if not counted).
    """

    first_lsn: int
    parts: Sequence[Buffer]
    end_lsn: int
    tick: int
    records: int = 0


class CommitSource(Protocol):
    """The supplier of commits. Called on the commit thread."""

    def take_commit(self, bytes_max: int) -> Commit | None:
        """Take up to ``bytes_max`` bytes of unwritten appends, or return None if there are none.

        The appends of one event loop iteration are never split, even if they exceed the limit.
        """

    def wait_for_commit(
        self, signal: CommitSignal, bytes_max: int, timeout_s: float
    ) -> Commit | None:
        """Wait for a commit that the committer must write.

        The source may make other commits durable itself and report them through ``signal``. Return
        None after ``timeout_s``, or when ``signal.call`` interrupts the wait.
        """


class LogWriter(Protocol):
    """The destination of commits. The commit thread calls ``put``, and the task thread the rest."""

    def put(self, first_lsn: int, parts: Sequence[Buffer]) -> None:
        """Make log bytes durable. DiskFull means that nothing was written."""

    def flush_journal(self) -> None:
        """Move all previously written data from the journal into a log file."""

    def erase_journal(self) -> None:
        """Flush the journal, and overwrite its records."""


@dataclass(slots=True)
class CommitStats:
    """Counters since startup. ``seconds_log2`` is a latency histogram in log2 nanoseconds."""

    commits: int = 0
    log_bytes: int = 0
    records: int = 0
    tasks: int = 0
    full: int = 0
    sum_ns: int = 0
    seconds_log2: list[int] = field(default_factory=lambda: [0] * _LATENCY_BUCKETS)


class _Task(Struct):
    """A background task with one transaction per step. It must be safe to restart."""

    begin: Callable[[], Iterator[None]]
    then: Callable[[], object]
    steps: Iterator[None] | None = None


class Committer:
    """The commit thread and the task thread. Create, start and stop them on the event loop.

    Callbacks run on the loop. ``on_durable(end_lsn, tick)`` follows commits, with increasing ticks.
    ``on_full`` reports when the disk fills and when space returns. ``on_failed`` is called at most
    once; the node must then exit without sending further acknowledgements.

    Every method that writes queues a task, which runs even if its caller is cancelled. It raises
    Unavailable if ``LOG_TASKS_MAX`` tasks are queued.
    """

    def __init__(
        self,
        store: LogStore,
        log: LogWriter,
        source: CommitSource,
        *,
        clock: Clock,
        on_durable: Callable[[int, int], None],
        on_full: Callable[[bool], None],
        on_failed: Callable[[SprawlError], None],
    ) -> None:
        self._stats: Final = CommitStats()
        self._store = store
        self._log_writer = log
        self._source = source
        self._clock = clock
        self._on_full = on_full
        self._on_failed = on_failed
        self._loop = asyncio.get_running_loop()
        self._tasks: deque[_Task] = deque()
        self._task_stall_detector: Final = _StallDetector()
        threads = self._threads = current_threads.get()
        self._signal: Final = threads.new_commit_signal()
        self._stop = threads.new_event()
        self._task_wakeup: Final = threads.new_event()
        self._full_disk: Final = FullDiskHandler(store, self._stop, self._report_full)
        self._threads_ended: Final = asyncio.Event()
        # Set when a thread fails or stops with unwritten work. Neither then starts a write.
        self._is_aborted = False
        self._reporter: Final = CommitReporter(self._signal, on_durable)
        self._next_reader_check_ns = 0
        self._commit_thread: Final = threads.new_thread(
            "sprawl-committer", partial(self._run, self._write_commits)
        )
        self._task_thread: Final = threads.new_thread("sprawl-log-tasks", self._run_task_thread)

    def start(self) -> None:
        """Start the threads, which immediately write whatever is pending."""
        self._loop.add_reader(self._signal.fileno(), self._reporter.poll)
        self._commit_thread.start()
        self._task_thread.start()

    @property
    def wake(self) -> Callable[[], None]:
        """The function to call when the source has new data."""
        return self._signal.ring

    @property
    def stats(self) -> CommitStats:
        """The current counters, including the commits that the source made durable itself."""
        ours = self._stats
        commits, log_bytes, sum_ns, seconds_log2 = self._signal.counts()
        return replace(
            ours,
            commits=ours.commits + commits,
            log_bytes=ours.log_bytes + log_bytes,
            full=self._full_disk.failed_writes,
            sum_ns=ours.sum_ns + sum_ns,
            seconds_log2=[sum(both) for both in zip(ours.seconds_log2, seconds_log2, strict=True)],
        )

    def check_tasks_stalled(self) -> bool:
        """Return True if a task has waited too long for a transaction; see ``_StallDetector``."""
        return self._task_stall_detector.check(is_waiting=bool(self._tasks))

    def submit(
        self,
        index: Sequence[Item],
        then: Callable[[], None],
        *,
        deletes: Sequence[bytes] = (),
        state: Mapping[bytes, bytes] | None = None,
        state_deletes: Sequence[bytes] = (),
    ) -> None:
        """Queue one transaction of index values and state records.

        ``deletes`` are index keys to delete, and ``state_deletes`` state keys. ``then`` is called
        on the loop after the sync.
        """

        def put() -> Iterator[None]:
            if index:
                # The index must refer only to positions that are in the store.
                self._log_writer.flush_journal()
            self._store.put_index(index, deletes=deletes, state=state, state_deletes=state_deletes)
            yield

        self._submit(_Task(put, then))

    def submit_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> asyncio.Future[None]:
        """Queue the writes and deletes of state records, and return a future for the sync."""
        done: asyncio.Future[None] = self._loop.create_future()
        self.submit((), partial(_resolve, done), state=states, state_deletes=deletes)
        return done

    async def put_states(
        self, states: Mapping[bytes, bytes], deletes: Sequence[bytes] = ()
    ) -> None:
        """Write and delete state records, and wait for the sync."""
        await self.submit_states(states, deletes)

    async def execute(self, action: Callable[[], None]) -> None:
        """Run ``action`` on the task thread, after the tasks that are already queued."""
        await self._run_task(partial(_single_step, action))

    async def execute_unless_full(self, action: Callable[[], None]) -> bool:
        """Like ``execute``, but return False on a full disk instead of waiting for space."""
        return await self._run_unless_full(partial(_single_step, action))

    async def flush_journal(self) -> None:
        """Move the journal's commits to the store."""
        await self.execute(self._store_journal)

    async def erase_journal(self) -> bool:
        """Flush the journal and overwrite its records. Return False if the disk is full."""
        return await self._run_unless_full(partial(_single_step, self._log_writer.erase_journal))

    async def drop_window(self, first_lsn: int, end_lsn: int) -> None:
        """Delete the oldest windows, at positions ``[first_lsn, end_lsn)``."""
        await self._run_task(partial(self._store.drop_window, first_lsn, end_lsn))

    async def clean_window(self, cleaning: CleaningWrites) -> bool:
        """Remove a window's obsolete batches. Return False if the disk is full."""
        return await self._run_unless_full(partial(self._store.clean_window, cleaning))

    async def rewrite(self, rewrite: Rewrite, state: Mapping[bytes, bytes]) -> bool:
        """Apply a staged rewrite and ``state`` records together.

        Return False if the disk is full or the range has changed since the rewrite was staged.
        """
        return await self.execute_unless_full(partial(self._store.rewrite, rewrite, state))

    async def _run_task(self, begin: Callable[[], Iterator[None]]) -> None:
        done: asyncio.Future[None] = self._loop.create_future()
        self._submit(_Task(begin, partial(_resolve, done)))
        await done

    async def _run_unless_full(self, begin: Callable[[], Iterator[None]]) -> bool:
        """Run a task and return whether it completed.

        On a full disk it is abandoned, so that it does not block the tasks that free space.
        So is a rewrite that another one has overtaken.
        """
        is_complete = True

        def steps() -> Iterator[None]:
            nonlocal is_complete
            try:
                yield from begin()
            except DiskFull, Unavailable:
                is_complete = False

        await self._run_task(steps)
        return is_complete

    async def stop(self) -> bool:
        """Finish pending commits and tasks, run their callbacks and stop the threads.

        Return False if a full or failed disk left work undone. Call this after the last append.
        """
        if self._task_thread.ident is None:
            # Startup was aborted before `start`, but queued tasks must still be written.
            self.start()
        self._request_stop()
        await self._threads_ended.wait()
        self._task_thread.join()
        self._loop.remove_reader(self._signal.fileno())
        return not self._is_aborted

    # --- Both threads ---

    def _run(self, work: Callable[[], bool]) -> None:
        """Run a thread's loop. If it fails or leaves work undone, stop the other thread too."""
        failure: SprawlError | None = None
        try:
            if work():
                return
        except SprawlError as error:
            failure = error
        except BaseException as error:  # noqa: BLE001 - whatever ends this thread ends the node
            failure = DiskFailed(f"the committer failed: {type(error).__name__}: {error}")
            failure.__cause__ = error
        self._is_aborted = True
        self._request_stop()
        if failure is not None:
            self._call_on_loop(self._report_failure, failure)

    def _request_stop(self) -> None:
        self._stop.set()
        self._signal.call()
        self._task_wakeup.set()

    def _report_full(self, is_full: bool) -> None:
        self._call_on_loop(self._on_full, is_full)
        self._task_wakeup.set()

    def _call_on_loop(self, callback: Callable[..., object], *arguments: object) -> None:
        self._loop.call_soon_threadsafe(self._call_in_order, callback, arguments)

    # --- Commit thread ---

    def _write_commits(self) -> bool:
        """Write commits until stopped. Return False if some were left unwritten."""
        while not self._is_aborted:
            self._full_disk.restore_reserve()
            if not self._stop.is_set():
                commit = self._threads.wait_for_commit(
                    self._source, self._signal, COMMIT_BYTES_MAX, _COMMIT_WAIT_S
                )
            elif self._is_aborted or (commit := self._source.take_commit(COMMIT_BYTES_MAX)) is None:
                break
            if commit is not None and not self._full_disk.retry(partial(self._put, commit)):
                return False
            # Release the commit's memory before sleeping.
            del commit
        return not self._is_aborted

    def _put(self, commit: Commit) -> None:
        began_ns = self._clock.monotonic_ns()
        if commit.end_lsn > commit.first_lsn:
            self._log_writer.put(commit.first_lsn, commit.parts)
        took_ns = self._clock.monotonic_ns() - began_ns
        self._call_on_loop(self._reporter.report, commit.end_lsn, commit.tick)
        stats = self._stats
        stats.commits += 1
        stats.log_bytes += commit.end_lsn - commit.first_lsn
        stats.records += commit.records
        stats.sum_ns += took_ns
        stats.seconds_log2[min(took_ns.bit_length(), _LATENCY_BUCKETS - 1)] += 1

    # --- Task thread ---

    def _run_task_thread(self) -> None:
        self._run(self._run_tasks)
        self._commit_thread.join()
        self._loop.call_soon_threadsafe(self._reporter.poll)
        self._loop.call_soon_threadsafe(self._threads_ended.set)

    def _run_tasks(self) -> bool:
        """Run tasks until stopped, and then store the last commits. Return False if work is left."""
        while True:
            self._task_wakeup.clear()
            if is_stopping := self._stop.is_set():
                self._commit_thread.join()
            if self._is_aborted:
                return False
            self._full_disk.restore_reserve()
            self._release_dead_readers_if_due()
            if self._tasks:
                if not self._full_disk.retry(self._run_task_step):
                    return False
            elif is_stopping:
                return self._full_disk.retry(self._store_journal)
            else:
                is_full = self._full_disk.is_full
                self._task_wakeup.wait(DISK_FULL_RETRY_S if is_full else READER_CHECK_INTERVAL_S)

    def _store_journal(self) -> None:
        self._log_writer.flush_journal()
        self._store.files.store_appended()

    def _run_task_step(self) -> None:
        """Run one step of the oldest task. After an error the task restarts from the beginning."""
        task = self._tasks[0]
        if task.steps is None:
            task.steps = task.begin()
        try:
            is_done = next(task.steps, _NO_MORE_STEPS) is _NO_MORE_STEPS
        except SprawlError:
            task.steps = None
            raise
        self._task_stall_detector.progress_at_s = time.monotonic()
        if is_done:
            self._tasks.popleft()
            self._stats.tasks += 1
            self._call_on_loop(task.then)

    def _release_dead_readers_if_due(self) -> None:
        now_ns = self._clock.monotonic_ns()
        if now_ns >= self._next_reader_check_ns:
            self._next_reader_check_ns = now_ns + int(READER_CHECK_INTERVAL_S * SECOND_NS)
            self._store.environment.release_dead_readers()

    # --- Event loop ---

    def _submit(self, task: _Task) -> None:
        if len(self._tasks) >= LOG_TASKS_MAX:
            raise Unavailable(f"the committer queue is full: {len(self._tasks)} tasks waiting")
        self._tasks.append(task)
        self._task_wakeup.set()

    def _call_in_order(
        self, callback: Callable[..., object], arguments: tuple[object, ...]
    ) -> None:
        try:
            self._reporter.poll()
        finally:
            if not self._reporter.is_stopped:
                callback(*arguments)

    def _report_failure(self, failure: SprawlError) -> None:
        self._reporter.is_stopped = True
        self._on_failed(failure)


class SyncProgress(CommitNotifier):
    """The synced log position, the tasks that wait for it, and stall detection."""

    def __init__(self, synced_lsn: int) -> None:
        self._loop: Final = asyncio.get_running_loop()
        self._stall_detector: Final = _StallDetector()
        super().__init__(synced_lsn, self._stall_detector)

    async def wait(self, end_lsn: int) -> None:
        """Request a commit, and wait until the log is synced up to ``end_lsn``."""
        if end_lsn > self.synced_lsn:
            reached: asyncio.Future[None] = self._loop.create_future()
            self._waiters.append((end_lsn, reached))
            # Only the listener's timer would commit a background append, and shutdown stops it.
            self.schedule_tick()
            await reached

    def check_stalled(self, head_lsn: int) -> bool:
        """Return True if data below ``head_lsn`` has waited too long; see ``_StallDetector``."""
        return self._stall_detector.check(is_waiting=head_lsn > self.synced_lsn)


class _StallDetector:
    """Detects that a thread has had work for ``DISK_STUCK_S`` without making progress."""

    def __init__(self) -> None:
        self.progress_at_s = 0.0
        """The ``time.monotonic`` at which the thread last made progress. Any thread may set it."""
        self._idle_at_s = 0.0
        self._checked_at_s = 0.0

    def check(self, *, is_waiting: bool) -> bool:
        """Return whether the thread is stalled. Call this every second.

        Work that arrives after an idle period counts as waiting since the previous call.
        """
        now_s = time.monotonic()
        if not is_waiting or now_s - self._checked_at_s >= DISK_STUCK_S:
            # A long gap between checks, as when the process was paused, is not a disk stall.
            self._idle_at_s = now_s
        self._checked_at_s = now_s
        return now_s - max(self._idle_at_s, self.progress_at_s) >= DISK_STUCK_S


def _single_step(action: Callable[[], None]) -> Iterator[None]:
    action()
    yield


def _resolve(done: asyncio.Future[None]) -> None:
    if not done.done():
        done.set_result(None)
