# cython: language_level=3, freethreading_compatible=True
"""State shared by the connections of one port, and the end of each tick.

A tick is one iteration of the event loop. All of its publishes are sealed together, and then the
waiting readers are woken. With many concurrent publishers, a tick may span several iterations.

A small commit costs as much CPU time as many publishes, on every replica. If the next commit
started as soon as the last one ended, it would miss the clients that have just got their responses,
and they would split into alternating groups. A tick that has another leader's entries is never kept
open, so two leaders do not wait for each other.
"""

from sprawl._hot.callbacks cimport ConnectionCallbacks, ReadCallbacks
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, Histogram, NodeTime, read_clock
from sprawl._hot.watches cimport Watches

from collections import deque
from functools import partial

from sprawl.limits import COMMIT_DELAY_PUBLISHERS_MIN, COMMIT_DELAY_S_MAX, MEMORY_COMMIT_INTERVAL_S

cdef Py_ssize_t PUBLISHERS_MIN = COMMIT_DELAY_PUBLISHERS_MIN
cdef double EXTENSION_S = COMMIT_DELAY_S_MAX
# uvloop rounds timers to milliseconds, so one up to this long would not wait at all.
cdef double TIMER_S_MIN = 0.0005
cdef long long DEFER_NS = <long long>(MEMORY_COMMIT_INTERVAL_S * <double>SECOND_NS)
# The number of page reads that may scan for a match per loop iteration.
cdef int SCANS_PER_TURN = 2


cdef class Port:
    """The services and timer queues that the connections of one port share.

    Connections add themselves to the queues, and ``Listener`` services them.
    """

    def __init__(self, engine, host, loop, *, caps, is_hot, NodeTime time not None):
        self.engine = engine
        self.host = host
        self.loop = loop
        self.caps = caps
        self.reserve = None
        self.is_hot = is_hot
        self.is_draining = False
        self.tick_scheduled = False
        self.time = time
        self.next_id = 1
        self.watches = Watches(engine, loop)
        self.connections = set()
        caps.idle.add_source(self.connections)
        self.receiving = set()
        self.waiting = set()
        self.closing = set()
        self.stalled = set()
        self.scanning = deque()
        self.is_scan_scheduled = False
        self.streams = deque()
        self.held = []
        self.deferring = []
        self.wake_committer = None
        self.read_disk = None
        self.start_key_lookups = None
        self.read_remote = None
        self.send_remote_requests = None
        self.client_address = None
        self.is_trusted_proxy = None
        self.open_stream = None
        self.leaderless = []
        self.forwarding = deque()
        self.receive_time = Histogram()
        self.deliver_time = Histogram()
        self.tick_time = Histogram()

    cdef long long now(self) noexcept:
        return self.time.now()

    cdef void note_activity(self):
        self.has_activity = True
        if self.on_activity is not None:
            callback, self.on_activity = self.on_activity, None
            callback()

    cdef void schedule(self):
        # The health port must not end ticks: it would consume the main port's wake-ups.
        if self.is_hot and not self.tick_scheduled:
            self.tick_scheduled = True
            self.loop.call_soon(self._end_tick)

    def _end_tick(self):
        cdef ConnectionCallbacks connection
        self.tick_scheduled = False
        if self.deferring:
            # Consecutive writes wake an idle client or network stack once, not once per response.
            deferring, self.deferring = self.deferring, []
            for connection in deferring:
                try:
                    connection.flush()
                except Exception as error:
                    self.loop.call_exception_handler({"message": "writing a response failed", "exception": error})
                    connection.dismiss()
        cdef long long started = read_clock(CLOCK_MONOTONIC)
        if not self.extend_tick():
            self.commit_tick(started)
        if self.start_key_lookups is not None and self.engine.has_key_lookups():
            for start in self.start_key_lookups:
                start()
        if self.send_remote_requests is not None and self.engine.has_remote_requests():
            self.send_remote_requests()
        cdef long long elapsed = read_clock(CLOCK_MONOTONIC) - started
        self.tick_time.add(elapsed)

    cdef void commit_tick(self, long long now_ns):
        """Seal the tick's batches, pass them to the committer and wake the readers."""
        if self.consumers is not None:
            self.add_progress()
        cdef bint may_defer = now_ns < self.defer_until_ns
        self.extend_until_s = self.polled_count = 0
        woken, created, has_commit = self.engine.end_tick(self.now(), may_defer)
        if has_commit:
            if not may_defer:
                self.defer_until_ns = now_ns + DEFER_NS
            self.wake_committer()
        if may_defer and not self.has_defer_timer and self.engine.is_dirty():
            self.has_defer_timer = True
            self.loop.call_later((self.defer_until_ns - now_ns) / <double>SECOND_NS, self._end_deferral)
        if has_commit or woken:
            self.note_activity()
        if created:
            self.watches.add_topics(created)
        if woken:
            self.watches.wake_readers(woken)

    cdef void add_progress(self):
        """Lease the tick's messages to waiting pulls, and add their leases and acks to its commit."""
        handles = self.consumers.uncommitted_partitions()
        if not handles and not self.consumers.is_write_due:
            return
        # This tick ends next, so the wait for its commit need not schedule another.
        was_scheduled, self.tick_scheduled = self.tick_scheduled, True
        try:
            self.consumers.end_tick(self.watches.callback_readers(handles or []))
        finally:
            self.tick_scheduled = was_scheduled

    cdef bint extend_tick(self):
        """Keep the tick open if more publishes are likely to join it, and return whether it is.

        The tick waits for the commit in flight. It then polls for the next requests of that commit's
        clients, until all are back or a poll finds none. It never sleeps to wait for a request.
        """
        cdef Py_ssize_t count = len(self.held)
        if self.is_draining or (not count and self.polled_count >= 0):
            return False
        if max(count, self.expected_count) < PUBLISHERS_MIN:
            return False
        cdef double now_s = self.loop.time()
        if not self.extend_until_s:
            self.extend_until_s = now_s + EXTENSION_S
        if self.extend_until_s - now_s <= TIMER_S_MIN or not self.engine.extend_tick():
            return False
        if self.engine.has_commit_in_flight():
            if not self.engine.is_dirty():
                return False
            if not self.has_extension_timer:
                self.has_extension_timer = True
                self.loop.call_later(self.extend_until_s - now_s, self._check_extension)
            return True
        if self.polled_count < count < self.expected_count:
            self.polled_count = count
            self.schedule()
            return True
        return False

    def _check_extension(self):
        self.has_extension_timer = False
        if self.extend_until_s:
            self.schedule()

    cdef list take_held(self):
        """Take the connections that wait for a commit, because one has completed."""
        held, self.held = self.held, []
        if held:
            self.expected_count, self.polled_count = len(held), -1
        return held

    def _end_deferral(self):
        self.has_defer_timer = False
        self.defer_until_ns = 0
        self.schedule()

    cdef bint fetch(self, object reader, object callback):
        """Load the page that ``reader`` needs, then call ``callback(succeeded)``.

        Return False, and never call back, if it needs no page.
        """
        want = reader.want
        if want is None:
            return False
        if self.read_remote is None or not self.read_remote(reader, callback):
            self.read_disk(want, partial(self._fetched, reader, callback))
        return True

    def _fetched(self, reader, callback, page):
        if page is not None:
            reader.feed(page)
        callback(page is not None)

    # Page reads that scan for a match

    cdef void scan_soon(self, ReadCallbacks read):
        self.scanning.append(read)
        self.schedule_scan()

    cdef void schedule_scan(self):
        if self.scanning and not self.is_scan_scheduled:
            self.is_scan_scheduled = True
            self.loop.call_soon(self._scan)

    def _scan(self):
        cdef ReadCallbacks read
        cdef int turn
        self.is_scan_scheduled = False
        for turn in range(SCANS_PER_TURN):
            if not self.scanning:
                return
            read = self.scanning.popleft()
            # A read that has more to scan rejoins the back of the queue.
            read.take_scan_turn()
        self.schedule_scan()
