# cython: language_level=3, freethreading_compatible=True
"""Accepts the connections of one port, runs their timers, and releases committed responses."""

from sprawl._hot.log_read cimport LogRead
from sprawl._hot.port cimport Port
from sprawl._hot.protocol cimport Protocol
from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, NodeTime, read_clock
from sprawl._hot.upstream cimport Proxy

from sprawl.limits import BUFFERED_BYTES_MAX, FIRST_REQUEST_TIMEOUT_S, HEARTBEAT_S, PUBLISH_TIMEOUT_S

cdef long long NEVER_NS = 0x7FFFFFFFFFFFFFFF
cdef long long FIRST_REQUEST_TIMEOUT_NS = <long long>FIRST_REQUEST_TIMEOUT_S * SECOND_NS
# Just below a second, so that a tick that comes every second never misses a sweep.
cdef long long SWEEP_INTERVAL_NS = 950_000_000


cdef class Listener:
    """Manages all connections of one port. Implements ``sprawl._hot.interfaces.Listener``."""

    cdef Port port
    cdef double heartbeats_due
    cdef long long ticked_ns
    cdef long long swept_ns
    cdef bint is_sweeping
    # (commit sequence, callback, deadline) for each pending ``when_synced`` call.
    cdef list commit_callbacks
    cdef list key_lookup_callbacks
    # The commit sequences last released, for disk and for quorum durability.
    cdef object released_mark
    cdef object released_quorum
    # The slot table's change count when leaderless requests were last retried.
    cdef unsigned long long slots_changes

    def __init__(self, engine, host, loop, *, caps, is_hot, NodeTime time not None):
        self.port = Port(engine, host, loop, caps=caps, is_hot=is_hot, time=time)
        self.heartbeats_due = 0.0
        self.ticked_ns = read_clock(CLOCK_MONOTONIC)
        self.swept_ns = 0
        self.is_sweeping = False
        self.commit_callbacks = []
        self.key_lookup_callbacks = []
        self.released_mark = 0
        self.released_quorum = 0
        self.slots_changes = 0

    @property
    def factory(self):
        """The protocol factory for new connections."""
        return self._accept

    def _accept(self):
        return Protocol(self.port)

    def use_reserve(self, take):
        """Pass connections over the limit to ``take(transport)`` instead of rejecting them."""
        self.port.reserve = take

    def histograms(self):
        """Return (bucket counts, sum in ns) for each processing stage."""
        return {
            "receive": self.port.receive_time.snapshot(),
            "tick": self.port.tick_time.snapshot(),
            "deliver": self.port.deliver_time.snapshot(),
        }

    @property
    def connections_count(self):
        """The number of open connections."""
        return len(self.port.connections)

    @property
    def open_stream(self):
        """The function that opens a stream to another node, or None outside a cluster."""
        return self.port.open_stream

    # Watching

    def watch(self, reader, callback):
        """Call ``callback`` in each tick in which ``reader`` has new data."""
        self.port.watches.add(reader, callback, None)

    def unwatch(self, reader):
        """Stop watching ``reader``. Does nothing if it is not watched."""
        self.port.watches.remove(reader)

    def suspend(self, reader):
        """Suspend notifications until ``resume``, so that blocked readers cost nothing per tick."""
        self.port.watches.suspend(reader)

    def resume(self, reader):
        """Resume notifications for a parked reader."""
        self.port.watches.resume(reader)

    def pattern_readers(self):
        """Return one open stream or waiting read for each pattern that is being read."""
        return self.port.watches.pattern_readers()

    # Storage and replication

    def use_disk(self, wake_committer, read_disk):
        """Connect the disk tier.

        ``wake_committer()`` is called when a tick has data to commit. ``read_disk(want, done)``
        must call ``done(page)`` on the loop, with None if the read fails.
        """
        self.port.wake_committer = wake_committer
        self.port.read_disk = read_disk

    def use_consumers(self, consumers, serve):
        """Let a ``QueueDriver`` lease the messages of each tick before the tick is committed.

        ``serve(protocol, request)`` gets each request before the host, and returns whether it took it.
        """
        self.port.consumers = self.port.watches.consumers = consumers
        self.port.serve_consumer = serve if self.port.is_hot else None
        # This is the same clock, without a Python call.
        consumers.now_ns = self.port.time.now_ns

    def use_key_lookups(self, start):
        """Call ``start()`` after each tick in which publishes wait for a lookup of their keys.

        The disk tier and the broker each add a function.
        """
        self.port.start_key_lookups = (*(self.port.start_key_lookups or ()), start)

    def after_key_lookup(self, callback):
        """Call ``callback()`` when the next lookup of idempotency keys has finished."""
        self.key_lookup_callbacks.append(callback)
        self.port.schedule()

    def key_lookup_finished(self):
        """Retry the publishes that wait for a lookup of idempotency keys."""
        callbacks, self.key_lookup_callbacks = self.key_lookup_callbacks, []
        for callback in callbacks:
            callback()
        self.retry_leaderless()

    def use_remote_reads(self, send_requests, read_remote):
        """Enable reads of partitions on other nodes.

        ``send_requests()`` is called after each tick. ``read_remote(reader, callback)`` works like
        ``fetch``, but returns False if the reader needs the local disk.
        """
        self.port.send_remote_requests = send_requests
        self.port.read_remote = read_remote

    def use_client_address(self, client_address):
        """Identify each direct client by ``client_address(socket_address, now_ns)``."""
        self.port.client_address = client_address

    def use_trusted_proxies(self, is_trusted_proxy):
        """Use ``X-Forwarded-For`` on the connections for which ``is_trusted_proxy(socket_address)``."""
        self.port.is_trusted_proxy = is_trusted_proxy

    def use_guards(self, new_guard):
        """Restrict each connection for which ``new_guard(protocol, native, transport)`` is not None."""
        self.port.new_guard = new_guard

    def use_forwarder(self, open_stream):
        """Enable forwarding through ``open_stream(node_id, address, port, hops, sink, identity)``."""
        self.port.open_stream = open_stream

    def schedule_tick(self):
        """End the current tick soon, to commit and deliver what another listener has appended."""
        self.port.schedule()

    def synced(self, end_lsn, mark):
        """Record an fsync up to commit sequence ``mark``; release responses and wake readers."""
        self.release_committed(self.port.engine.synced(end_lsn, mark), True)

    cdef void release_committed(self, list woken, bint has_synced):
        cdef Protocol protocol
        # A callback may wait for the local fsync alone.
        cdef bint has_progress = has_synced
        # These marks cover both the local fsync and any required replication.
        mark, quorum = self.port.engine.synced_mark, self.port.engine.replicated_mark
        if mark != self.released_mark or quorum != self.released_quorum:
            self.released_mark, self.released_quorum = mark, quorum
            held = self.port.take_held()
            for protocol in held:
                protocol.commit_advanced()
            if held and self.port.engine.is_dirty():
                self.port.schedule()
            has_progress = True
        if has_progress and self.commit_callbacks:
            waiting, self.commit_callbacks = self.commit_callbacks, []
            ready = []
            for entry in waiting:
                is_ready = entry[0] <= mark or self.port.engine.has_reached(entry[0])
                (ready if is_ready else self.commit_callbacks).append(entry)
            for _, call, _ in ready:
                call(True)
        if woken:
            self.port.watches.wake_readers(woken)

    def on_replicated(self, woken):
        """Handle replication progress: release responses and wake the ``woken`` partitions."""
        self.release_committed(woken, False)
        if self.port.leaderless and self.port.engine.slots_changes != self.slots_changes:
            self.retry_leaderless()
        if self.port.engine.is_dirty():
            self.port.schedule()

    cpdef void retry_leaderless(self):
        """Retry the requests that wait for a leader, its offsets, a key lookup or the throttle."""
        cdef Protocol protocol
        if self.port.leaderless:
            self.slots_changes = self.port.engine.slots_changes
            waiting, self.port.leaderless = self.port.leaderless, []
            for protocol in waiting:
                protocol.retry_leaderless()
            self.port.schedule()

    def fail_pending_commits(self):
        """Fail the requests that may depend on a truncated or abandoned entry, with an unknown outcome."""
        cdef Protocol protocol
        for protocol in list(self.port.held):
            if protocol.connection.awaits_aborted_slot():
                protocol.fail_held()
        lost, self.commit_callbacks = self.commit_callbacks, []
        for _, call, _ in lost:
            call(False)

    def when_synced(self, mark, callback, is_patient=False):
        """Call ``callback(True)`` once commit sequence ``mark`` is reached, in registration order.

        Call ``callback(False)`` if the outcome becomes unknown or, unless ``is_patient`` is set,
        the publish timeout expires.
        """
        cdef long long until_ns = NEVER_NS
        if not is_patient:
            until_ns = read_clock(CLOCK_MONOTONIC) + <long long>PUBLISH_TIMEOUT_S * SECOND_NS
        self.commit_callbacks.append((mark, callback, until_ns))
        # The write may extend retention, so a deferred start offset must not commit after it.
        self.port.defer_until_ns = 0
        self.port.schedule()

    cdef void expire_commit_callbacks(self, long long now):
        """Fail the commit callbacks whose deadline has passed."""
        late = [entry for entry in self.commit_callbacks if entry[2] <= now]
        if late:
            self.commit_callbacks = [entry for entry in self.commit_callbacks if entry[2] > now]
            for _, call, _ in late:
                call(False)

    def read_page(self, want, done):
        """Read a page from a lower tier and call ``done`` with it, or with None on failure."""
        self.port.read_disk(want, done)

    def fetch(self, reader, callback):
        """Load the page that ``reader`` needs, then call ``callback(succeeded)``.

        Return False, and never call back, if it needs no page.
        """
        return self.port.fetch(reader, callback)

    # Timers and shutdown

    def note_activity(self):
        """Record work that needs frequent ticks."""
        self.port.note_activity()

    def take_activity(self):
        """Return whether there has been such work since the last call, or a timeout is pending."""
        cdef Port port = self.port
        has_activity, port.has_activity = port.has_activity, False
        return has_activity or bool(
            port.waiting or port.receiving or port.stalled or port.held or port.closing
            or port.leaderless or self.commit_callbacks
        )

    def call_on_activity(self, callback):
        """Call ``callback`` once, at the next work that needs frequent ticks."""
        self.port.on_activity = callback

    def tick(self):
        """Run the timers: long polls, timeouts, heartbeats and expiry.

        Deadlines use the monotonic clock, so a jump in node time does not affect them.
        """
        cdef Protocol protocol
        cdef LogRead read
        cdef Proxy proxy
        cdef long long now = read_clock(CLOCK_MONOTONIC)
        for read in list(self.port.waiting):
            if read.due_ns <= now:
                read.complete()
        for protocol in list(self.port.receiving):
            if protocol.due_ns <= now:
                protocol.time_out()
        for protocol in list(self.port.stalled):
            if protocol.write_due_ns <= now:
                protocol.check_write_progress()
        for protocol in list(self.port.held):
            if protocol.held_since_ns + <long long>PUBLISH_TIMEOUT_S * SECOND_NS <= now:
                protocol.fail_held()
        if self.commit_callbacks:
            self.expire_commit_callbacks(now)
        for protocol in list(self.port.closing):
            if protocol.due_ns <= now:
                protocol.abort()
        self.retry_leaderless()
        while self.port.forwarding:
            proxy = self.port.forwarding[0]
            if proxy.due_ns > now:
                break
            self.port.forwarding.popleft()
            proxy.check_timeout(now)
        if self.port.streams:
            count = len(self.port.streams)
            elapsed_s = (now - self.ticked_ns) / <double>SECOND_NS
            self.heartbeats_due = min(self.heartbeats_due + count * elapsed_s / HEARTBEAT_S, count)
            while self.heartbeats_due >= 1.0 and self.port.streams:
                self.heartbeats_due -= 1.0
                read = self.port.streams.popleft()
                if read.renew_heartbeat():
                    self.port.streams.append(read)
                    read.heartbeat()
        self.ticked_ns = now
        if now - self.swept_ns >= SWEEP_INTERVAL_NS and not self.is_sweeping:
            self.swept_ns = now
            self.close_silent(now)
            self._sweep()
        if self.port.engine.is_dirty() or (
            self.port.start_key_lookups is not None and self.port.engine.has_key_lookups()
        ):
            self.port.schedule()

    cdef void close_silent(self, long long now):
        """Close the connections that never sent a request, or that stall while memory is short."""
        cdef Protocol protocol
        cdef list silent = [], stalled = []
        for protocol in self.port.connections:
            if protocol.input_ns:
                if protocol.has_stalled_line(now):
                    stalled.append(protocol)
            elif now - protocol.opened_ns >= FIRST_REQUEST_TIMEOUT_NS and not protocol.hops:
                silent.append(protocol)
        for protocol in silent:
            protocol.abort()
        if stalled and self.port.engine.stats()["gauges"]["buffered_bytes"] > BUFFERED_BYTES_MAX // 2:
            for protocol in stalled:
                protocol.dismiss()

    def _sweep(self):
        # Each call does bounded work and continues in the next loop iteration.
        self.is_sweeping = self.port.engine.sweep(self.port.now())
        if self.is_sweeping:
            self.port.loop.call_soon(self._sweep)

    def drain(self):
        """End long polls and streams, and close each connection after its current response."""
        cdef Protocol protocol
        self.port.is_draining = True
        if self.port.is_hot:
            self.port.engine.is_draining = True
        for protocol in list(self.port.connections):
            protocol.drain()

    def abort(self):
        """Close every connection immediately."""
        cdef Protocol protocol
        for protocol in list(self.port.connections):
            protocol.abort()
