# cython: language_level=3, freethreading_compatible=True
"""Decides when replication messages are sent, and runs the steady state without Python.

A plain flush calls only the native ``Dispatcher``. A full flush calls ``Replicator.flush``, which also
serves metadata, disk reads, recovery, transfers and barriers.
"""

from sprawl.limits import REPLICA_FLUSH_DELAY_S, REPLICA_IDLE_TICKS

cdef long long IDLE_TICKS = REPLICA_IDLE_TICKS


cdef class FlushScheduler:
    """Flushes one node's replication traffic."""

    cdef public long long idle_ticks
    cdef object replicator
    cdef object dispatcher
    cdef object credit
    cdef object send
    cdef object log
    cdef object loop
    cdef object after_full_flush
    cdef object end_idle
    # Whether the replicator has had an input since its last flush, or has unfinished work.
    cdef bint needs_full_flush
    cdef bint is_scheduled
    # Limits the wait of deferred entries and commit positions.
    cdef object timer

    def __init__(self, replicator, log, loop, *, after_full_flush, end_idle):
        self.replicator = replicator
        self.dispatcher = replicator.dispatcher
        self.credit, self.send = replicator.streams.credit, replicator.streams.send
        self.log = log
        self.loop = loop
        self.after_full_flush = after_full_flush
        self.end_idle = end_idle
        self.needs_full_flush = True

    cpdef void record_activity(self):
        if self.idle_ticks > IDLE_TICKS:
            self.end_idle()
        self.idle_ticks = 0

    cpdef void changed(self):
        self.record_activity()
        self.schedule_full_flush()

    cpdef void schedule_full_flush(self):
        self.needs_full_flush = True
        if not self.is_scheduled and self.replicator.context.is_active:
            self.is_scheduled = True
            self.loop.call_soon(self._run_scheduled)

    def on_dispatched(self, bint has_appended, bint has_events):
        if has_appended:
            # Otherwise the commit would start only after the loop has polled its sockets again.
            self.log.schedule_tick()
        if has_events:
            self.replicator.handle_events()
            self.changed()
            return
        if (woken := self.dispatcher.take_progress()) is not None:
            self.log.on_replicated(woken)
        self.on_log_progress()

    cpdef void on_log_progress(self):
        self.record_activity()
        if self.is_scheduled:
            return
        if self.dispatcher.can_defer_flush() and not (
            self.needs_full_flush and self.replicator.barrier.is_waiting
        ):
            self.set_timer(True)
        elif self.needs_full_flush or self.dispatcher.needs_full_flush():
            # The replicator may change roles, which it must not do in the middle of a tick.
            self.schedule_full_flush()
        else:
            self.flush_plain(False)

    def _run_scheduled(self):
        self.is_scheduled = False
        self.flush_fully(False)

    def _run_deferred(self):
        self.timer = None
        if self.needs_full_flush or self.dispatcher.needs_full_flush():
            self.flush_fully(True)
        else:
            self.flush_plain(True)

    cdef void flush_plain(self, bint send_commits):
        has_more, has_deferred_commits, _, reads = self.dispatcher.flush(send_commits, self.credit, self.send)
        self.set_timer(has_deferred_commits)
        if reads:
            self.replicator.streams.queue_reads(reads)
        if has_more or reads:
            self.changed()

    cdef void flush_fully(self, bint send_commits):
        has_more = self.replicator.flush(send_commits=send_commits)
        self.needs_full_flush = self.is_scheduled or self.replicator.has_unfinished_work
        self.set_timer(self.replicator.streams.has_deferred_commits)
        if has_more:
            self.changed()
        self.after_full_flush()

    cdef void set_timer(self, bint is_needed):
        if is_needed and self.timer is None:
            self.timer = self.loop.call_later(REPLICA_FLUSH_DELAY_S, self._run_deferred)
        elif not is_needed and self.timer is not None:
            # It would send the next commit position early, in a message of its own.
            self.timer.cancel()
            self.timer = None
