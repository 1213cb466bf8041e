# cython: language_level=3, freethreading_compatible=True
"""Passes each finished commit to the components that wait for it.

A commit runs Python only if a task waits for it, a window is full, or disk usage crosses a threshold.
"""

import time


cdef class CommitReporter:
    """Reports the commit thread's results on the event loop, in log order."""

    cdef object signal
    cdef object on_durable
    cdef unsigned long long reported_tick
    cdef public bint is_stopped

    def __init__(self, signal, on_durable):
        self.signal = signal
        self.on_durable = on_durable

    def poll(self):
        if (newest := self.signal.take_synced()) is not None:
            self.report(newest[0], newest[1])

    cpdef report(self, end_lsn, unsigned long long tick):
        if tick > self.reported_tick and not self.is_stopped:
            self.reported_tick = tick
            self.on_durable(end_lsn, tick)


cdef class CommitNotifier:
    """Notifies the listener, replication, the sealer and maintenance of the log's progress."""

    cdef readonly object synced_lsn
    cdef public object on_progress
    cdef readonly list _waiters
    cdef object stall_detector
    cdef object listener
    cdef object wake_committer
    cdef object sealer
    cdef object maintenance

    def __init__(self, synced_lsn, stall_detector):
        self.synced_lsn = synced_lsn
        self.stall_detector = stall_detector
        self._waiters = []

    def connect(self, *, listener, wake_committer, sealer, maintenance):
        self.listener, self.wake_committer = listener, wake_committer
        self.sealer, self.maintenance = sealer, maintenance

    def schedule_tick(self):
        if self.listener is not None:
            self.listener.schedule_tick()

    def on_appended(self):
        # A follower needs longer than the local disk, so it gets the entries first.
        try:
            if self.on_progress is not None:
                self.on_progress()
        finally:
            self.wake_committer()

    def on_durable(self, end_lsn, mark):
        self.listener.synced(end_lsn, mark)
        self.synced_lsn, self.stall_detector.progress_at_s = end_lsn, time.monotonic()
        if self.on_progress is not None:
            self.on_progress()
        if self._waiters:
            self.wake_waiters()
        self.seal_if_full()
        if end_lsn >= self.maintenance.limit.next_check_lsn:
            self.maintenance.maintain_early()

    def on_replicated(self, woken):
        self.listener.on_replicated(woken)
        # The memory tier may be unable to accept more entries until a window is sealed.
        self.seal_if_full()

    cdef void wake_waiters(self):
        waiters, self._waiters = self._waiters, []
        for wanted_lsn, reached in waiters:
            if wanted_lsn > self.synced_lsn:
                self._waiters.append((wanted_lsn, reached))
            elif not reached.done():
                reached.set_result(None)

    cdef void seal_if_full(self):
        if self.synced_lsn >= self.sealer.sealed_lsn + self.sealer.window_bytes:
            self.sealer.seal_if_full()
