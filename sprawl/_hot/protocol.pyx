# cython: language_level=3, freethreading_compatible=True
"""The asyncio protocol of the edge: bytes of a socket to the engine, answers and streams back.

In: what uvloop reads. Out: what the engine answers, written in request order. One call into the engine per
read; everything a tick of the loop brought is sealed once, then every waiting reader is served once. A
connection parses nothing while an answer of the cold half, a long poll or a stream is open on it, and is not
read while its write buffer is above its budget. Requests for the leader of another slot go out on a stream to it, and
its answers come back in their place. Design: docs/design/edge.md, docs/design/forwarding.md.
"""

cimport cython
from libc.time cimport time_t

cdef extern from *:
    """
    #include <time.h>
    /* Python's monotone clock, whose readings are compared with these: it stands still in a sleep. */
    #ifdef __APPLE__
    #define SPRAWL_MONOTONIC CLOCK_UPTIME_RAW
    #else
    #define SPRAWL_MONOTONIC CLOCK_MONOTONIC
    #endif
    """

cdef extern from "time.h" nogil:
    cdef struct timespec:
        time_t tv_sec
        long tv_nsec
    int clock_gettime(int clock, timespec* now)
    enum:
        CLOCK_MONOTONIC "SPRAWL_MONOTONIC"
        CLOCK_REALTIME

from collections import deque
from functools import partial

from sprawl._native import TopicTrie
from sprawl.limits import (
    BODY_IDLE_TIMEOUT_S,
    BODY_PROGRESS_BYTES_MIN,
    CLOSE_TIMEOUT_S,
    FORWARD_SLACK_S,
    HEAD_TIMEOUT_S,
    HEARTBEAT_S,
    PENDING_INPUT_BYTES_MAX,
    PUBLISH_TIMEOUT_S,
    STREAM_PULL_BYTES,
    WRITE_BUFFER_BYTES_MAX,
    WRITE_BUFFER_BYTES_RESUME,
    WRITE_PROGRESS_BYTES_MIN,
    WRITE_STALL_TIMEOUT_S,
)

# Steps of the engine, as in native/src/connection.rs.
cdef enum:
    COLD = 1
    UPGRADE = 2
    WAIT = 3
    STREAM = 4
    CLOSE = 5
    FULL = 6
    BEGUN = 7
    HELD = 8
    FORWARD = 9
    LEADERLESS = 10
    SPLIT = 11

# How far a request has come, as in native/src/connection.rs.
cdef enum:
    INSIDE_HEAD = 1
    INSIDE_BODY = 2

cdef long long SECOND_NS = 1_000_000_000
cdef long long NEVER_NS = 0x7FFFFFFFFFFFFFFF
# How long the leader of another slot may be silent while it has a publish: it gives up by itself before.
cdef long long LEADER_SILENCE_NS = <long long>(PUBLISH_TIMEOUT_S + FORWARD_SLACK_S) * SECOND_NS
cdef int PULLS_PER_TURN = 4
# Plain reads that look for a match in one turn of the loop.
cdef int LOOKS_PER_TURN = 2


cdef long long read_clock(int which) noexcept nogil:
    cdef timespec now
    clock_gettime(which, &now)
    return <long long>now.tv_sec * 1_000_000_000 + now.tv_nsec


cdef class NodeTime:
    """The one clock of a node: runs with the monotone clock, and toward the wall clock as it is steered.

    ``sprawl.node.timekeeper`` steers it; until then it begins at the wall clock. Between two calls of
    ``steer`` it never goes back.
    """

    cdef long long since_ns
    cdef long long then_ns
    cdef long long behind_ns
    cdef long long part

    def __cinit__(self):
        self.steer(read_clock(CLOCK_MONOTONIC), read_clock(CLOCK_REALTIME), 0, 1)

    def now_ns(self):
        """Nanoseconds since the Unix epoch."""
        return self.now()

    def at(self, long long monotonic_ns):
        """Node time at a reading of the monotone clock that is not older than the last steering."""
        return self.value(monotonic_ns)

    def steer(self, long long monotonic_ns, long long node_ns, long long behind_ns, long long part):
        """From a reading of the monotone clock on: where node time is, how far behind the wall clock (negative:
        ahead), and of how many nanoseconds one makes up for that."""
        assert part > 0, "time stands still or is divided by zero"
        self.since_ns = monotonic_ns
        self.then_ns = node_ns
        self.behind_ns = behind_ns
        self.part = part

    cdef long long now(self) noexcept:
        return self.value(read_clock(CLOCK_MONOTONIC))

    @cython.cdivision(True)
    cdef long long value(self, long long monotonic_ns) noexcept:
        cdef long long elapsed = monotonic_ns - self.since_ns
        cdef long long most = elapsed // self.part
        return self.then_ns + elapsed + max(-most, min(most, self.behind_ns))


cdef class Histogram:
    """Durations in powers of two of a nanosecond; entry *i* counts 2**(i-1) <= d < 2**i."""

    cdef unsigned long long counts[40]
    cdef unsigned long long total

    def __cinit__(self):
        for at in range(40):
            self.counts[at] = 0
        self.total = 0

    cdef void add(self, long long elapsed_ns) noexcept:
        cdef int at = 0
        cdef unsigned long long rest = <unsigned long long>elapsed_ns if elapsed_ns > 0 else 0
        self.total += rest
        while rest and at < 39:
            rest >>= 1
            at += 1
        self.counts[at] += 1

    def snapshot(self):
        """Counts by entry and the sum of all durations, both since the start."""
        return [self.counts[at] for at in range(40)], self.total


cdef class Watch:
    """One reader that is told of new data: a callable, or a connection that streams or waits."""

    # It is not woken now; these handles found that out and have left it.
    cdef bint is_parked
    cdef list left
    cdef object reader
    cdef object callback
    cdef Protocol protocol
    cdef set handles
    # Patterns of topics that it waits for, each with the number under which it does.
    cdef list awaited


cdef class Listener:
    """All connections of one port; see ``sprawl.edge.seam.Listener``."""

    cdef object engine
    cdef object host
    cdef object loop
    cdef object caps
    cdef object reserve
    cdef bint is_hot
    cdef bint is_draining
    cdef bint tick_scheduled
    cdef NodeTime time
    cdef unsigned long long next_id
    cdef dict by_handle
    cdef dict watches
    # Which readers wait for topics of which names, by their numbers.
    cdef dict awaiting
    cdef object awaited
    cdef unsigned long long awaiting_last
    cdef set connections
    cdef set inside
    cdef set waiting
    cdef set closing
    cdef set owing
    cdef object looking
    cdef bint is_look_due
    cdef object streams
    cdef double heartbeats_due
    cdef long long swept_ns
    cdef bint is_sweeping
    cdef list held
    cdef list unsynced
    # The newest ticks whose answers have left: those that waited for disks, and at `quorum`.
    cdef object answered_mark
    cdef object answered_quorum
    cdef object wake_committer
    cdef object read_disk
    cdef object client_address
    cdef readonly object open_stream
    # Connections of which a request waits for a leader of its slot.
    cdef list leaderless
    # How often the slot table had changed when they were looked at last.
    cdef unsigned long long slots_changes
    # Connections with requests for other nodes, by the time at which they were put here.
    cdef object away
    cdef public Histogram receive_time
    cdef public Histogram deliver_time
    cdef public Histogram tick_time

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
        self.by_handle = {}
        self.watches = {}
        self.awaiting = {}
        self.awaited = TopicTrie()
        self.awaiting_last = 0
        self.connections = set()
        self.inside = set()
        self.waiting = set()
        self.closing = set()
        self.owing = set()
        self.looking = deque()
        self.is_look_due = False
        self.streams = deque()
        self.heartbeats_due = 0.0
        self.swept_ns = 0
        self.is_sweeping = False
        self.held = []
        self.unsynced = []
        self.answered_mark = 0
        self.answered_quorum = 0
        self.wake_committer = None
        self.read_disk = None
        self.client_address = None
        self.open_stream = None
        self.leaderless = []
        self.slots_changes = 0
        self.away = deque()
        self.receive_time = Histogram()
        self.deliver_time = Histogram()
        self.tick_time = Histogram()

    cdef long long now(self) noexcept:
        return self.time.now()

    @property
    def factory(self):
        """Makes a protocol for a new connection."""
        return self._accept

    def _accept(self):
        return Protocol(self)

    def use_reserve(self, take):
        """``take(transport)`` gets the connections of clients that are above the bounds, instead of their refusal."""
        self.reserve = take

    def histograms(self):
        """Time spent per stage: name → (counts, sum in ns)."""
        return {
            "receive": self.receive_time.snapshot(),
            "tick": self.tick_time.snapshot(),
            "deliver": self.deliver_time.snapshot(),
        }

    @property
    def connections_count(self):
        """Open connections of this port."""
        return len(self.connections)

    # Watching

    def watch(self, reader, callback):
        """Calls ``callback`` once per tick in which ``reader`` has new data, until unwatched."""
        self.add_watch(reader, callback, None)

    def unwatch(self, reader):
        """Ends the calls; harmless when the reader is not watched."""
        self.drop_watch(reader)

    cdef void add_watch(self, object reader, object callback, Protocol protocol):
        cdef Watch watch = Watch.__new__(Watch)
        watch.reader = reader
        watch.callback = callback
        watch.protocol = protocol
        watch.handles = set()
        watch.left = []
        self.watches[reader] = watch
        self.awaiting_last += 1
        watch.awaited = [(pattern, self.awaiting_last) for pattern in reader.awaited]
        if watch.awaited:
            self.awaiting[self.awaiting_last] = watch
            self.awaited.insert(watch.awaited)
        self.attach(watch, reader.handles)

    cdef void attach(self, Watch watch, list handles):
        for handle in handles:
            if handle not in watch.handles:
                watch.handles.add(handle)
                self.engine.watch(handle, True)
                self.by_handle.setdefault(handle, {})[watch] = None

    cdef void drop_watch(self, object reader):
        cdef Watch watch = self.watches.pop(reader, None)
        if watch is None:
            return
        if watch.awaited:
            del self.awaiting[watch.awaited[0][1]]
            self.awaited.remove(watch.awaited)
        for handle in watch.handles:
            self.engine.watch(handle, False)
            self.unlink(watch, handle)

    cdef void unlink(self, Watch watch, object handle):
        watchers = self.by_handle.get(handle)
        if watchers is not None:
            watchers.pop(watch, None)
            if not watchers:
                del self.by_handle[handle]

    cpdef void park(self, object reader):
        """Wakes a reader no more until ``unpark``: a thousand that cannot be given anything cost a tick nothing. Harmless when it is not watched."""
        cdef Watch watch = self.watches.get(reader)
        if watch is not None:
            watch.is_parked = True

    cpdef void unpark(self, object reader):
        """Wakes it again."""
        cdef Watch watch = self.watches.get(reader)
        if watch is None:
            return
        watch.is_parked = False
        if watch.left:
            for handle in watch.left:
                self.by_handle.setdefault(handle, {})[watch] = None
            watch.left = []

    # Ticks

    cdef void schedule(self):
        # A port that takes no publishes ends no tick: it would take the wake-ups of the other's readers.
        if self.is_hot and not self.tick_scheduled:
            self.tick_scheduled = True
            self.loop.call_soon(self._end_tick)

    def _end_tick(self):
        cdef Watch watch
        cdef long long started = read_clock(CLOCK_MONOTONIC)
        self.tick_scheduled = False
        woken, born, has_commit = self.engine.end_tick(self.now())
        if has_commit:
            self.wake_committer()
        if born and self.awaiting:
            self.introduce(born)
        if woken:
            self.wake_readers(woken)
        cdef long long elapsed = read_clock(CLOCK_MONOTONIC) - started
        self.tick_time.add(elapsed)

    cdef void introduce(self, list born):
        """Tells those who wait for topics of these names, and nobody else."""
        cdef Watch watch
        found = {}
        for topic, numbers in zip(born, self.awaited.matches(self.engine.topic_names(born))):
            for number in numbers:
                found.setdefault(number, []).append(topic)
        for number, topics in found.items():
            watch = self.awaiting[number]
            handles = watch.reader.adopt(topics)
            if handles:
                self.attach(watch, handles)
                self.fire(watch)

    cdef void wake_readers(self, list woken):
        cdef Watch watch
        for handle in (woken if len(woken) == 1 else dict.fromkeys(woken)):
            watchers = self.by_handle.get(handle)
            if watchers is not None:
                for watch in list(watchers):
                    if watch.is_parked:
                        # Not before, since most go on before the next message.
                        self.unlink(watch, handle)
                        watch.left.append(handle)
                    else:
                        self.fire(watch)

    # The disk tier

    def use_disk(self, wake_committer, read_disk):
        """Connects the disk tier: ``wake_committer()`` is called when a tick left something to commit, and
        ``read_disk(want, done)`` calls ``done(page)`` in the loop, with ``None`` when the disk cannot be read."""
        self.wake_committer = wake_committer
        self.read_disk = read_disk

    def use_client_address(self, client_address):
        """Identify each direct client by ``client_address(socket_address, now_ns)``."""
        self.client_address = client_address

    def use_forwarder(self, open_stream):
        """Connects the other nodes: ``open_stream(node_id, address, port, hops, sink)`` gives a stream to one of them."""
        self.open_stream = open_stream

    def synced(self, end_lsn, mark):
        """Everything up to ``mark`` is on disk: all answers that waited for it alone leave, its readers are woken."""
        self.progress(self.engine.synced(end_lsn, mark))

    cdef void progress(self, list woken):
        cdef Protocol protocol
        # On disk, and on other nodes where it has to be.
        mark, quorum = self.engine.synced_mark, self.engine.spread_mark
        if mark != self.answered_mark or quorum != self.answered_quorum:
            self.answered_mark, self.answered_quorum = mark, quorum
            held, self.held = self.held, []
            for protocol in held:
                protocol.is_held = False
                protocol.release()
            if held and self.engine.is_dirty():
                self.schedule()
            if self.unsynced:
                waiting, self.unsynced = self.unsynced, []
                ready = []
                for entry in waiting:
                    is_ready = entry[0] <= mark or self.engine.has_reached(entry[0])
                    (ready if is_ready else self.unsynced).append(entry)
                for _, call, _ in ready:
                    call(True)
        if woken:
            self.wake_readers(woken)

    def heard(self, woken):
        """Another node has brought something, or has it: the same, and what came is committed."""
        self.progress(woken)
        if self.leaderless and self.engine.slots_changes != self.slots_changes:
            self.look_for_leaders()
        if self.engine.is_dirty():
            self.schedule()

    cdef void look_for_leaders(self):
        """Requests whose slot had no leader are looked at again."""
        cdef Protocol protocol
        if self.leaderless:
            self.slots_changes = self.engine.slots_changes
            waiting, self.leaderless = self.leaderless, []
            for protocol in waiting:
                protocol.is_leaderless = False
                protocol.release()
            self.schedule()

    def turn_away(self):
        """Whoever waits for an answer is told that its outcome is unknown."""
        cdef Protocol protocol
        for protocol in list(self.held):
            protocol.give_up()
        lost, self.unsynced = self.unsynced, []
        for _, call, _ in lost:
            call(False)

    def when_synced(self, mark, callback, is_patient=False):
        """Calls ``callback(True)`` when ``mark`` is reached, and ``callback(False)`` when nobody will know whether it is, or not in time."""
        cdef long long until_ns = NEVER_NS
        if not is_patient:
            until_ns = read_clock(CLOCK_MONOTONIC) + <long long>PUBLISH_TIMEOUT_S * SECOND_NS
        self.unsynced.append((mark, callback, until_ns))
        self.schedule()

    cdef void give_up_late(self, long long now):
        """Whoever has waited for too long is told that nobody knows whether it lasts."""
        late = [entry for entry in self.unsynced if entry[2] <= now]
        if late:
            self.unsynced = [entry for entry in self.unsynced if entry[2] > now]
            for _, call, _ in late:
                call(False)

    def read_page(self, want, done):
        """Reads a page from disk and calls ``done`` with it, ``None`` when it cannot be read."""
        self.read_disk(want, done)

    def fetch(self, reader, callback):
        """Reads from disk what ``reader`` wants and calls ``callback(is_fed)``; False when it wants nothing."""
        want = reader.want
        if want is None:
            return False
        self.read_disk(want, partial(self._fetched, reader, callback))
        return True

    def _fetched(self, reader, callback, page):
        if page is not None:
            reader.feed(page)
        callback(page is not None)

    cdef void fire(self, Watch watch):
        if watch.protocol is not None:
            watch.protocol.wake()
        elif not watch.is_parked:
            try:
                watch.callback()
            except Exception as error:
                # The others are told all the same.
                self.loop.call_exception_handler({"message": "a reader met a defect", "exception": error})

    # Plain reads that look for a match

    cdef void look_soon(self, Protocol protocol):
        self.looking.append(protocol)
        self.look_on()

    cdef void look_on(self):
        if self.looking and not self.is_look_due:
            self.is_look_due = True
            self.loop.call_soon(self._look)

    def _look(self):
        cdef Protocol protocol
        cdef int turn
        self.is_look_due = False
        for turn in range(LOOKS_PER_TURN):
            if not self.looking:
                return
            protocol = self.looking.popleft()
            protocol.is_looking = False
            # Whoever looks on is behind the others.
            protocol.look()
        self.look_on()

    def tick(self):
        """Does what is due by time alone: waits, deadlines of slow clients, heartbeats.

        Deadlines are readings of the monotone clock, so a jump of node time ends nobody's.
        """
        cdef Protocol protocol
        cdef long long now = read_clock(CLOCK_MONOTONIC)
        for protocol in list(self.waiting):
            if protocol.due_ns <= now:
                protocol.answer_wait()
        for protocol in list(self.inside):
            if protocol.due_ns <= now:
                protocol.time_out()
        for protocol in list(self.owing):
            if protocol.take_by_ns <= now:
                protocol.judge_taking()
        for protocol in list(self.held):
            if protocol.held_since_ns + <long long>PUBLISH_TIMEOUT_S * SECOND_NS <= now:
                protocol.give_up()
        if self.unsynced:
            self.give_up_late(now)
        for protocol in list(self.closing):
            if protocol.due_ns <= now:
                protocol.abort()
        self.look_for_leaders()
        while self.away:
            protocol = self.away[0]
            if protocol.listed_ns + LEADER_SILENCE_NS > now:
                break
            self.away.popleft()
            protocol.judge_leader(now)
        if self.streams:
            self.heartbeats_due = min(self.heartbeats_due + len(self.streams) * 0.1 / HEARTBEAT_S, len(self.streams))
            while self.heartbeats_due >= 1.0 and self.streams:
                self.heartbeats_due -= 1.0
                protocol = self.streams.popleft()
                if protocol.reader is not None:
                    self.streams.append(protocol)
                    protocol.heartbeat()
                else:
                    protocol.is_listed = False
        if now - self.swept_ns >= SECOND_NS and not self.is_sweeping:
            self.swept_ns = now
            self._sweep()
        if self.engine.is_dirty():
            self.schedule()

    def _sweep(self):
        # A call does a bounded part; the others go on with the next turns.
        self.is_sweeping = self.engine.sweep(self.now())
        if self.is_sweeping:
            self.loop.call_soon(self._sweep)

    def drain(self):
        """Closes idle connections now, others after their open answer; ends long polls and streams."""
        cdef Protocol protocol
        self.is_draining = True
        if self.is_hot:
            self.engine.is_draining = True
        for protocol in list(self.connections):
            protocol.drain()

    def abort(self):
        """Closes every connection now."""
        cdef Protocol protocol
        for protocol in list(self.connections):
            protocol.abort()


cdef class Way:
    """Requests of one connection on their way to one other node, and the answers: the sink of their stream."""

    cdef Protocol protocol
    cdef object node_id
    cdef object stream
    cdef bint is_relayed
    # Its node was told that the client sends no more.
    cdef bint has_ended

    def fed(self, data):
        self.protocol.answered(data)
        if self.is_relayed:
            self.protocol.leave_relay(self)

    def ended(self, unseen):
        self.protocol.lose(self, unseen, True)

    def cut(self, unseen):
        self.protocol.lose(self, unseen, False)

    def write_paused(self):
        self.protocol.choke(True)

    def write_resumed(self):
        self.protocol.choke(False)


cdef class Share:
    """One request of a split publish, on its way to its leader: the sink of its stream."""

    cdef Protocol protocol
    cdef object split
    cdef object number
    cdef object stream

    def fed(self, data):
        if self.split.answered(self.number, data):
            self.stream.reset()
            self.protocol.gather(self.split)

    def ended(self, unseen):
        self.cut(unseen)

    def cut(self, unseen):
        self.split.lost(self.number, unseen)
        self.protocol.gather(self.split)

    def write_paused(self):
        pass

    def write_resumed(self):
        pass


cdef class Protocol:
    """One connection."""

    cdef object __weakref__
    cdef Listener listener
    cdef object connection
    cdef object transport
    cdef object address
    cdef object handler
    cdef object reader
    cdef object waiters
    cdef long long due_ns
    # Bytes of answers that its client has not taken, while they are above the budget of its buffer.
    cdef Py_ssize_t unsent
    cdef long long take_by_ns
    cdef Py_ssize_t body_bytes
    cdef bint is_open
    cdef bint is_admitted
    cdef readonly bint is_paused
    # Its client reads nothing, so that its reader is not woken.
    cdef bint is_parked
    cdef bint is_reading
    cdef bint is_cold
    cdef bint is_waiting
    cdef bint is_looking
    cdef bint is_listed
    cdef bint is_full
    cdef bint is_at_end
    cdef bint ends
    cdef bint pump_scheduled
    cdef bint is_held
    # A request waits for a leader of its slot.
    cdef bint is_leaderless
    cdef bint is_fetching
    cdef long long held_since_ns
    # Streams to other nodes by their ids, and the one that has the requests without an answer.
    cdef dict ways
    cdef Way way
    # The shares of a publish that several leaders answer, and who gives them up.
    cdef list shares
    cdef object shares_timer
    # How often its requests were forwarded before they came here.
    cdef int hops
    # The other node takes nothing more at the moment.
    cdef bint is_choked
    cdef bint is_away_listed
    cdef long long listed_ns
    cdef long long moved_ns

    def __cinit__(self, Listener listener):
        self.listener = listener
        self.is_reading = True

    # asyncio.Protocol

    def connection_made(self, transport):
        cdef Listener listener = self.listener
        self.transport = transport
        peer = transport.get_extra_info("peername")
        # Only the node itself has none.
        self.address = peer[:2] if isinstance(peer, tuple) else ("unknown", 0)
        self.hops = transport.get_extra_info("hops") or 0
        if listener.client_address is not None and not self.hops and isinstance(peer, tuple):
            self.address = (listener.client_address(peer[0], read_clock(CLOCK_MONOTONIC)), peer[1])
        if listener.is_draining or not listener.caps.admit(self.address[0], self.hops > 0):
            if listener.reserve is not None and not listener.is_draining and not self.hops:
                listener.reserve(transport)
                return
            # Where nothing was looked at, another node that forwards asks elsewhere, or says that nothing was done.
            if not self.hops or not isinstance(peer, tuple):
                transport.write(listener.caps.refusal)
            transport.close()
            return
        self.is_admitted = True
        self.is_open = True
        transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES_MAX, low=WRITE_BUFFER_BYTES_RESUME)
        self.connection = listener.engine.connection(
            listener.next_id, listener.is_hot, self.address[0], self.hops
        )
        listener.next_id += 1
        listener.connections.add(self)

    def connection_lost(self, error):
        cdef Listener listener = self.listener
        self.is_open = False
        if not self.is_admitted:
            return
        self.is_admitted = False
        listener.connections.discard(self)
        listener.inside.discard(self)
        listener.closing.discard(self)
        self.owe(0)
        self.stop_reading_log()
        listener.caps.release(self.address[0], self.hops > 0)
        self.leave_ways()
        self.connection.forget()
        self.wake_waiters()
        if self.handler is not None:
            handler, self.handler = self.handler, None
            handler.closed()
        elif self.shares is not None:
            self.leave_shares()
        elif self.is_cold:
            self.is_cold = False
            listener.host.disconnected(self)

    def eof_received(self):
        # A client that has sent everything may still wait for its answers: the connection ends after the last.
        # Whether it still reads cannot be seen before something is written, so a long poll is answered now.
        if not (self.is_cold or self.is_full or self.is_held or self.is_leaderless or self.reader is not None or self.is_away()):
            return False
        self.is_at_end = True
        self.pass_end()
        if self.is_cold:
            if self.shares is None:
                (<Listener> self.listener).host.ended(self)
        elif self.is_waiting and not self.is_fetching:
            self.answer_wait()
        return True

    def data_received(self, data):
        cdef Listener listener = self.listener
        cdef long long started
        if not self.is_open:
            return
        if self.handler is not None:
            self.handler.feed(data)
            if listener.engine.is_dirty():
                listener.schedule()
            return
        started = read_clock(CLOCK_MONOTONIC)
        step = self.connection.receive(data, listener.time.value(started))
        listener.receive_time.add(read_clock(CLOCK_MONOTONIC) - started)
        if not listener.tick_scheduled:
            listener.schedule()
        if type(step) is bytes:
            self.transport.write(step)
            if self.due_ns:
                self.check_inside()
            if self.ends:
                self.shut()
        elif step is None:
            self.check_inside()
        elif step is True:
            self.hold()
        else:
            self.take(step)

    def pause_writing(self):
        cdef Way way
        self.is_paused = True
        if self.handler is not None:
            self.handler.write_paused()
        elif self.connection.is_streaming and not self.connection.is_consuming:
            pass
        elif self.reader is None or self.is_waiting:
            self.owe(self.transport.get_write_buffer_size())
        if self.ways is not None:
            for way in self.ways.values():
                way.stream.pause()
        # Whoever does not read its answers is not asked for more requests.
        self.set_reading(False)

    def resume_writing(self):
        cdef Way way
        self.is_paused = False
        self.owe(0)
        self.wake_waiters()
        if not self.is_open:
            return
        self.set_reading(True)
        if self.ways is not None:
            # Also those whose answers are over: they go on with the next requests for their nodes.
            for way in self.ways.values():
                way.stream.resume()
        if self.handler is not None:
            self.handler.write_resumed()
        elif self.is_full:
            self._answer_more()
        elif self.reader is not None and not self.is_waiting:
            if self.is_parked:
                self.is_parked = False
                self.listener.unpark(self.reader)
            self.pump()

    # What the cold half calls: sprawl.edge.seam.Connection

    @property
    def peer(self):
        """Address and port of the client."""
        return self.address

    @property
    def is_forwarded(self):
        """Whether another node reads the answers for its client."""
        return self.hops > 0

    @property
    def is_closing(self):
        """Whether nothing written now would arrive."""
        return not self.is_open or self.transport.is_closing()

    def write(self, data):
        """Queues bytes of the current answer; dropped when the connection is closing."""
        if self.is_open:
            self.transport.write(data)

    def finish(self, close):
        """Ends the current answer; with ``close`` the connection ends after it."""
        self.is_cold = False
        if not self.is_open:
            return
        if close or self.ends:
            self.close()
        else:
            self.resume()
        if self.listener.engine.is_dirty():
            self.listener.schedule()

    async def drained(self):
        """Returns once the write buffer is below its budget or the connection is gone."""
        while self.is_paused and self.is_open:
            waiter = self.listener.loop.create_future()
            if self.waiters is None:
                self.waiters = []
            self.waiters.append(waiter)
            await waiter

    def take_over(self, handler):
        """Gives all further bytes to ``handler``; the connection is no longer HTTP."""
        self.is_cold = False
        self.handler = handler
        rest = self.connection.take_rest()
        if rest:
            self.listener.loop.call_soon(self.data_received, rest)

    def close(self):
        """Closes after what is queued was sent; a client that does not take it is dropped in time."""
        if self.is_open:
            self.shut()

    def abort(self):
        """Closes now; what is queued is dropped."""
        if self.transport is not None:
            self.transport.abort()

    def dismiss(self):
        """The same for a client that says nothing: a node that forwards for it drops it, too."""
        if self.hops and not self.listener.is_draining:
            self.transport.abort(dismisses=True)
        else:
            self.abort()

    # Steps

    cdef void take(self, tuple step):
        cdef Listener listener = self.listener
        out, kind, payload, until_ns = step
        if out is not None:
            self.transport.write(out)
        if kind == BEGUN:
            self.due_ns = 0
            # What was held before was of another body.
            self.body_bytes = 0
            self.check_inside()
            return
        if kind == HELD:
            self.hold()
            return
        if kind == FORWARD:
            self.forward(payload)
            return
        if kind == LEADERLESS:
            if not self.is_leaderless:
                self.is_leaderless = True
                listener.leaderless.append(self)
            self.check_inside()
            return
        listener.inside.discard(self)
        self.due_ns = 0
        if kind == COLD or kind == UPGRADE:
            self.is_cold = True
            try:
                if kind == COLD:
                    listener.host.request(self, payload)
                else:
                    listener.host.upgrade(self, payload)
            except Exception as error:
                # This may run within what all connections share: only this one ends.
                listener.loop.call_exception_handler({"message": "a request met a defect", "exception": error})
                self.abort()
        elif kind == SPLIT:
            self.is_cold = True
            self.share_out(payload)
        elif kind == WAIT:
            self.reader = payload
            self.is_waiting = True
            self.due_ns = read_clock(CLOCK_MONOTONIC) + until_ns - listener.now()
            listener.waiting.add(self)
            listener.add_watch(payload, None, self)
            if self.fetch():
                return
            if listener.is_draining:
                self.answer_wait()
            else:
                self.look_soon()
        elif kind == STREAM:
            self.reader = payload
            if not self.is_listed:
                self.is_listed = True
                listener.streams.append(self)
            listener.add_watch(payload, None, self)
            self.pump()
        elif kind == FULL:
            self.is_full = True
            if not self.is_paused:
                listener.loop.call_soon(self._answer_more)
        elif kind == CLOSE:
            self.shut()

    # Requests that another node answers

    cdef bint is_away(self):
        return self.way is not None and self.connection.is_away

    cdef void forward(self, tuple requests):
        cdef Listener listener = self.listener
        cdef Way way
        node_id, data = requests
        if self.ways is None:
            self.ways = {}
        way = self.ways.get(node_id)
        if way is None:
            assert listener.open_stream is not None, "a slot table that names other nodes needs a way to them"
            way = Way.__new__(Way)
            way.protocol = self
            way.node_id = node_id
            way.stream = listener.open_stream(node_id, self.address[0], self.address[1], self.hops + 1, way)
            way.is_relayed = way.stream.is_relayed
            if self.is_paused:
                way.stream.pause()
            self.ways[node_id] = way
        self.way = way
        self.moved_ns = read_clock(CLOCK_MONOTONIC)
        if not self.is_away_listed:
            self.list_away(self.moved_ns)
        way.stream.write(data)
        self.pass_end()
        self.check_inside()

    cdef void pass_end(self):
        """Tells the node that has the last request of a client that there is none behind it."""
        if self.is_at_end and self.is_away() and not self.connection.held:
            self.way.has_ended = True
            self.way.stream.end()

    cdef void answered(self, bytes data):
        if not self.is_open:
            return
        self.moved_ns = read_clock(CLOCK_MONOTONIC)
        self.go_on(self.connection.answered(data, self.listener.time.value(self.moved_ns)))
        if self.unsent and self.is_open:
            # What was on its way when it was paused, a window at most, is not its fault.
            self.owe(self.transport.get_write_buffer_size())
        if self.ends and self.is_open and self.connection.is_streaming:
            # It began after this node had begun to stop.
            self.shut()

    cdef void leave_relay(self, Way way):
        """Goes by another way next time, once all is answered: there may be a link again, and relays must not come to pass on to each other."""
        if way is self.way and not self.connection.is_away:
            del self.ways[way.node_id]
            self.way = None
            if self.is_choked:
                self.choke(False)
            way.stream.reset()

    cdef void lose(self, Way way, object unseen, bint is_clean):
        """A stream is over; ``unseen`` bytes of its requests were certainly not looked at."""
        if not self.is_open:
            return
        del self.ways[way.node_id]
        if way is not self.way:
            return
        if way.stream.is_dismissed:
            self.dismiss()
            return
        step = self.connection.lost(unseen, self.listener.now())
        self.way = None
        self.is_choked = False
        if type(step) is tuple and step[0] is None and step[1] == CLOSE and not is_clean:
            # An answer had begun: its end must not look like one.
            self.abort()
        elif way.has_ended and type(step) is tuple and step[1] in (FORWARD, LEADERLESS):
            # Its client may be gone, for which a leader ends a pull: asked again, it would take messages for nobody.
            if step[0] is not None:
                self.transport.write(step[0])
            self.abort()
        else:
            self.go_on(step)

    cpdef void choke(self, bint is_choked):
        """Stops asking the client for more while what it sent waits for another node."""
        self.is_choked = is_choked
        self.set_reading(not is_choked and not self.is_paused)

    cdef void share_out(self, object split):
        """Gives each leader its request of a publish that was split."""
        cdef Listener listener = self.listener
        cdef Share share
        assert listener.open_stream is not None, "a slot table that names other nodes needs a way to them"
        self.shares = []
        for number, (node_id, request) in enumerate(split.take_requests()):
            share = Share.__new__(Share)
            share.protocol = self
            share.split = split
            share.number = number
            share.stream = listener.open_stream(node_id, self.address[0], self.address[1], self.hops + 1, share)
            share.stream.write(request)
            self.shares.append(share)
        self.shares_timer = listener.loop.call_later(
            PUBLISH_TIMEOUT_S + FORWARD_SLACK_S, self._give_up_shares, split
        )
        self.gather(split)

    def _give_up_shares(self, split):
        """Whoever has not answered a publish in all this time may have stored it."""
        cdef Share share
        for share in self.shares:
            split.lost(share.number, 0)
        self.gather(split)

    cdef void gather(self, object split):
        """Answers a split publish once all its leaders have."""
        if self.shares is None or not split.is_done:
            return
        self.leave_shares()
        self.write(split.answer())
        self.finish(split.closes)

    cdef void leave_shares(self):
        cdef Share share
        self.shares_timer.cancel()
        shares, self.shares = self.shares, None
        for share in shares:
            share.stream.reset()

    cdef void list_away(self, long long since_ns):
        self.is_away_listed = True
        self.listed_ns = since_ns
        self.listener.away.append(self)

    cdef void judge_leader(self, long long now):
        """Gives a publish up that its leader has been silent about for too long."""
        self.is_away_listed = False
        if not self.is_open or not self.is_away():
            return
        if not self.connection.awaits_receipt:
            # A read may wait as long as it asked to.
            self.list_away(now)
        elif self.moved_ns + LEADER_SILENCE_NS > now:
            self.list_away(self.moved_ns)
        else:
            out = self.connection.give_up(self.listener.now())
            if out is not None:
                self.transport.write(out)
            self.shut()

    cdef void leave_ways(self):
        cdef Way way
        if self.ways is not None:
            for way in self.ways.values():
                way.stream.reset()
            self.ways = None
            self.way = None

    cdef void hold(self):
        """Answers wait for the disk: the next commit that covers them lets them go."""
        if not self.is_held:
            self.is_held = True
            self.held_since_ns = read_clock(CLOCK_MONOTONIC)
            self.listener.held.append(self)
        self.check_inside()

    cdef void give_up(self):
        self.listener.held.remove(self)
        self.is_held = False
        if self.is_open:
            self.transport.write(self.connection.give_up(self.listener.now()))
            self.shut()

    cdef void release(self):
        if self.is_open:
            self.go_on(self.connection.release(self.listener.now()))

    def _answer_more(self):
        if self.is_full and self.is_open and not self.is_paused:
            self.is_full = False
            self.resume()

    cdef void resume(self):
        self.go_on(self.connection.resume(self.listener.now()))
        self.listener.schedule()

    cdef void go_on(self, object step):
        """Does what the engine says after answers that others waited behind."""
        if not self.is_paused:
            self.set_reading(True)
        if step is True:
            self.hold()
        elif step is None or type(step) is bytes:
            if step is not None:
                self.transport.write(step)
            self.check_inside()
            if (self.is_at_end or (self.ends and not self.connection.inside)) and not self.is_away():
                self.shut()
        else:
            self.take(step)
            if self.is_at_end and step[1] == BEGUN:
                self.shut()

    cdef void shut(self):
        """Closes after what is queued was sent, or after the time the client has to take it."""
        cdef Listener listener = self.listener
        if self.ends and self.is_open and not self.hops:
            # Who forwards has to know that there is more.
            out = self.connection.part()
            if out is not None:
                self.transport.write(out)
        self.transport.close()
        if self.is_open:
            listener.inside.discard(self)
            self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>CLOSE_TIMEOUT_S * SECOND_NS
            listener.closing.add(self)

    cdef void check_inside(self):
        """Starts the deadline of a request that has begun, and bounds what waits behind an open answer."""
        cdef Listener listener = self.listener
        cdef int inside = self.connection.inside
        if inside == INSIDE_BODY:
            # A body may take as long as it moves, and not by a byte now and then.
            held = self.connection.held
            if not self.body_bytes or held >= self.body_bytes + <Py_ssize_t>BODY_PROGRESS_BYTES_MIN:
                self.body_bytes = max(held, 1)
                self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>BODY_IDLE_TIMEOUT_S * SECOND_NS
                listener.inside.add(self)
            return
        self.body_bytes = 0
        if inside == INSIDE_HEAD:
            if not self.due_ns:
                self.due_ns = read_clock(CLOCK_MONOTONIC) + <long long>HEAD_TIMEOUT_S * SECOND_NS
                listener.inside.add(self)
        else:
            if self.due_ns and not self.is_waiting:
                self.due_ns = 0
                listener.inside.discard(self)
            # A long line of a stream is held, too; only what waits behind an open answer stops the reading.
            if (
                self.is_cold
                or self.is_full
                or self.is_held
                or self.is_leaderless
                or self.reader is not None
                or self.is_away()
            ):
                if self.connection.held > PENDING_INPUT_BYTES_MAX:
                    self.set_reading(False)

    cdef void time_out(self):
        out = self.connection.time_out(self.listener.now())
        self.listener.inside.discard(self)
        if out is not None:
            self.transport.write(out)
        self.shut()

    cdef void owe(self, Py_ssize_t unsent):
        """Counts what the client has not taken of its answers; 0 when it is within its budget again."""
        cdef Listener listener = self.listener
        if unsent == self.unsent:
            return
        listener.engine.add_unsent(unsent - self.unsent)
        self.unsent = unsent
        # Only the node that has the client sees how it gets on.
        if unsent and not self.hops:
            self.take_by_ns = read_clock(CLOCK_MONOTONIC) + <long long>WRITE_STALL_TIMEOUT_S * SECOND_NS
            listener.owing.add(self)
        else:
            listener.owing.discard(self)

    cdef void judge_taking(self):
        """Drops a client that takes its answer too slowly: what waits for it is everybody's memory."""
        cdef Py_ssize_t left = self.transport.get_write_buffer_size()
        if left > self.unsent - <Py_ssize_t>WRITE_PROGRESS_BYTES_MIN:
            self.abort()
        else:
            self.owe(left)

    cdef void set_reading(self, bint wanted):
        wanted = wanted and not self.is_choked
        if wanted == self.is_reading or self.transport.is_closing():
            return
        self.is_reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    cdef void wake_waiters(self):
        waiters, self.waiters = self.waiters, None
        if waiters is not None:
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    # Reading from the log

    cdef void wake(self):
        if self.is_fetching:
            return
        if self.is_waiting:
            if not self.is_looking:
                self.look()
        elif self.is_paused:
            self.is_parked = True
            self.listener.park(self.reader)
        else:
            self.pump()

    cdef void look_soon(self):
        if not self.is_looking:
            self.is_looking = True
            self.listener.look_soon(self)

    cdef void look(self):
        """Answers the read that waits, if there is something for it in the next piece of the log."""
        if not self.is_waiting:
            return
        out = self.reader.answer(self.listener.now(), False)
        if out is not None:
            self.end_wait(out)
        elif self.reader.more and not self.fetch():
            self.look_soon()

    cdef bint fetch(self):
        """Asks the disk for what the reader wants; False when it wants nothing, or asked before."""
        if self.is_fetching or self.listener.read_disk is None:
            return self.is_fetching
        self.is_fetching = self.listener.fetch(self.reader, partial(self._fetched, self.reader))
        return self.is_fetching

    def _fetched(self, reader, is_fed):
        if reader is not self.reader:
            return
        self.is_fetching = False
        if not is_fed:
            # What a colder tier cannot give is no answer: the client tries again, here or elsewhere.
            if self.is_waiting:
                self.end_wait(self.reader.refuse(self.listener.now()))
            else:
                self.abort()
        elif self.is_waiting:
            self.look()
        else:
            self.pump()

    cdef void stop_reading_log(self):
        cdef Listener listener = self.listener
        if self.reader is None:
            return
        listener.drop_watch(self.reader)
        listener.waiting.discard(self)
        self.reader = None
        self.is_parked = False
        self.is_fetching = False
        self.is_waiting = False
        self.due_ns = 0

    cdef void answer_wait(self):
        self.end_wait(self.reader.answer(self.listener.now(), True))

    cdef void end_wait(self, bytes out):
        self.stop_reading_log()
        self.transport.write(out)
        if self.ends:
            self.shut()
        else:
            self.resume()

    cdef void pump(self):
        """Writes what the reader gives while the write buffer is within its budget."""
        cdef int turn
        cdef long long started
        cdef object reader = self.reader
        cdef long long now
        if reader is None or self.is_paused or not self.is_open or self.is_fetching:
            return
        started = read_clock(CLOCK_MONOTONIC)
        now = self.listener.time.value(started)
        for turn in range(PULLS_PER_TURN):
            data = reader.stream(STREAM_PULL_BYTES, now)
            if type(data) is tuple:
                # A large batch as it lies in the ring, between the marks of its chunk.
                self.transport.writelines(data)
            elif data is not None:
                self.transport.write(data)
            if reader.ended and not reader.more:
                self.end_stream(False)
                break
            if self.is_paused or not reader.more:
                break
            if data is None:
                # It looked at its share of the log without finding anything, or what follows lies on disk.
                if not self.fetch():
                    self.pump_soon()
                break
        else:
            self.pump_soon()
        self.listener.deliver_time.add(read_clock(CLOCK_MONOTONIC) - started)

    cdef void pump_soon(self):
        if not self.pump_scheduled:
            self.pump_scheduled = True
            self.listener.loop.call_soon(self._pump_on)

    def _pump_on(self):
        self.pump_scheduled = False
        if not self.is_waiting:
            self.pump()

    cdef void heartbeat(self):
        if not self.is_paused and self.is_open and self.reader is not None:
            data = self.reader.heartbeat
            if data is not None:
                self.transport.write(data)

    cdef void end_stream(self, bint write_ending):
        reader = self.reader
        self.stop_reading_log()
        if write_ending:
            ending = reader.ending
            if ending is not None:
                self.transport.write(ending)
        if reader.keep_alive and not self.ends:
            self.resume()
        else:
            self.shut()

    cdef void drain(self):
        self.ends = True
        if self.handler is not None or self.is_cold or not self.is_open:
            return
        if self.connection.is_streaming or (self.hops and self.is_away() and not self.connection.awaits_receipt):
            # Who forwards a read asks another node.
            self.shut()
        elif self.is_away():
            pass
        elif self.is_waiting:
            self.answer_wait()
        elif self.reader is not None:
            # Who forwards asks another node for the rest, unless it is told that there is none.
            self.end_stream(not self.hops)
        elif not self.connection.inside and not self.is_full and not self.is_held and not self.is_leaderless:
            self.shut()
