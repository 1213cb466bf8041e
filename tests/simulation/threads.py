"""A node's threads as greenlets, which run their production loops and switch where they block."""

import queue
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, Final

from greenlet import getcurrent, greenlet

from sprawl.log.store.threads import Threads
from sprawl.system.clock import SECOND_NS
from tests.simulation import preload
from tests.simulation.scheduler import Event, Process, Scheduler

_WAKEUP_NS: Final = 200_000
_SYNC_TIMES_NS: Final = (200_000, 1_000_000, 5_000_000)
_FOREVER_S: Final = 1e9
_RAFT_THREAD: Final = "sprawl-control"


class SimulatedThreads(Threads):
    """The threads of one process."""

    def __init__(self, scheduler: Scheduler, process: Process) -> None:
        self._scheduler: Final = scheduler
        self._process: Final = process
        self._sync_ns: Final = scheduler.random.choice(_SYNC_TIMES_NS)

    def new_thread(self, name: str, work: Callable[[], object]) -> Any:
        thread = _Thread(self._scheduler, self._process, name, work)
        self._process.retained.append(thread)
        return thread

    def new_event(self) -> Any:
        return _Flag()

    def new_queue(self) -> Any:
        return _Queue(self._wait_for_raft_stall)

    def new_commit_signal(self) -> Any:
        return _CommitSignal()

    def wait_for_commit(self, source: Any, signal: Any, bytes_max: int, timeout_s: float) -> Any:
        """Return the next commit after the time that its sync takes."""
        while not signal.take_interrupt():
            signal.wakeup.clear()
            if (commit := source.take_commit(bytes_max)) is not None:
                self._wait_for_sync(commit)
                return commit
            if not signal.wakeup.wait(timeout_s):
                break
        return None

    def _wait_for_raft_stall(self) -> None:
        stalled_ns = self._process.raft_resumes_ns - self._scheduler.now_ns
        if stalled_ns > 0 and getcurrent().name == _RAFT_THREAD:
            getcurrent().sleep(stalled_ns / SECOND_NS)

    def _wait_for_sync(self, commit: Any) -> None:
        scheduler, process = self._scheduler, self._process
        stalled_ns = max(0, process.syncs_resume_ns - scheduler.now_ns)
        getcurrent().sleep((stalled_ns + scheduler.draw_delay_ns(self._sync_ns)) / SECOND_NS)
        if process.fails_next_sync and commit.end_lsn > commit.first_lsn:
            process.fails_next_sync = False
            # The thread writes the commit before any other code runs.
            preload.variable("simulated_sync_fails").value = 1

    def wait_until_file_is_needed(self, writer: Any, timeout_s: float) -> None:
        """Sleep, because the writer's native wakeup cannot be observed. It never waits for a file."""
        getcurrent().sleep(timeout_s)


class _Thread(greenlet):
    def __init__(
        self, scheduler: Scheduler, process: Process, name: str, work: Callable[[], object]
    ) -> None:
        super().__init__()
        self.name: Final = name
        self.ident: int | None = None
        self._scheduler, self._process, self._work = scheduler, process, work
        self._ended: Final = _Flag()
        self._wakeup: Event | None = None
        self.gr_context = copy_context()

    def run(self) -> None:
        try:
            self._work()
        finally:
            self._ended.set()

    def start(self) -> None:
        self.ident = 1
        self.wake()

    def join(self) -> None:
        if isinstance(getcurrent(), _Thread):
            self._ended.wait()
        while not self.dead:
            # The event loop blocks, and has already told the thread to stop.
            self._resume()

    def sleep(self, timeout_s: float) -> None:
        """Suspend this thread until ``wake`` or the timeout."""
        self._resume_after(int(timeout_s * SECOND_NS))
        self.parent.switch()

    def wake(self) -> None:
        self._resume_after(self._scheduler.draw_delay_ns(_WAKEUP_NS))

    def _resume_after(self, delay_ns: int) -> None:
        if self._wakeup is not None:
            self._wakeup.cancel()
        self._wakeup = self._scheduler.after(delay_ns, self._process, self._resume)

    def _resume(self) -> None:
        if not self.dead:
            # The test's code may run the scheduler from several greenlets of its own.
            self.parent = getcurrent()
            self.switch()


class _Flag:
    """A ``threading.Event``."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: Final[list[_Thread]] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        while self._waiters:
            self._waiters.pop().wake()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float = _FOREVER_S) -> bool:
        if not self._is_set:
            self._waiters.append(thread := getcurrent())
            thread.sleep(timeout)
            if thread in self._waiters:
                self._waiters.remove(thread)
        return self._is_set


class _Queue:
    """A ``queue.SimpleQueue`` with one consumer, which calls ``on_poll`` while it is busy."""

    def __init__(self, on_poll: Callable[[], None]) -> None:
        self._on_poll: Final = on_poll
        self._items: Final[deque[object]] = deque()
        self._has_items: Final = _Flag()

    def qsize(self) -> int:
        return len(self._items)

    def put(self, item: object) -> None:
        self._items.append(item)
        self._has_items.set()

    def get(self, timeout: float) -> object:
        if not self._items:
            self._has_items.clear()
            self._has_items.wait(timeout)
        return self._pop()

    def get_nowait(self) -> object:
        self._on_poll()
        return self._pop()

    def _pop(self) -> object:
        if not self._items:
            raise queue.Empty
        return self._items.popleft()


class _CommitSignal:
    """A ``CommitSignal`` through which no commit is reported, because Python writes them all."""

    def __init__(self) -> None:
        self.wakeup: Final = _Flag()
        self.ring: Final = self.wakeup.set
        self._is_interrupted = False

    def call(self) -> None:
        self._is_interrupted = True
        self.wakeup.set()

    def take_interrupt(self) -> bool:
        was_interrupted, self._is_interrupted = self._is_interrupted, False
        return was_interrupted

    def fileno(self) -> None:
        return None

    def take_synced(self) -> None:
        return None

    def counts(self) -> tuple[int, int, int, list[int]]:
        return 0, 0, 0, [0] * 40
