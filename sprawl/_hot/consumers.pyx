# cython: language_level=3, freethreading_compatible=True
"""Drives the native consumer queues: passes requests in, and performs the events that result.

A job on a subscription that this node serves alone runs no Python. The other work is passed to the
``LiveSubscription`` that owns the queue. See docs/design/delivery.md.
"""

from sprawl._hot.timing cimport CLOCK_MONOTONIC, SECOND_NS, read_clock

from asyncio import get_running_loop
from collections import deque
from functools import partial

from sprawl._native import ConsumerQueues, ConsumerRequest
from sprawl.errors import SprawlError, Unavailable

# Event codes. They must match the native bindings.
cdef enum:
    COMPLETED = 1
    FAILED = 2
    TURN = 3
    USED = 4
    WATCH = 5
    RESUME = 6
    READ = 7
    SCAN_AHEAD = 8
    STALLED = 9
    NACKED = 10
    WRITE = 11
    TIMER = 12
    REPLIED = 13

# uvloop rounds its clock and its timers to milliseconds, and a long poll must not end early.
cdef double TIMER_SLACK_S = 0.001
# A waiting pull with a larger body is not kept in memory, so it fails if its subscription moves or is edited.
cdef Py_ssize_t KEPT_BODY_BYTES_MAX = 1024
# The responses of the queues that one native call wakes are all in memory until it returns.
cdef Py_ssize_t QUEUES_PER_WAKE = 32
# If a job ends later than this after its lookup, deferring its result adds at most about 1% to the wait.
cdef long long AWAITED_NS = 10 * <long long>SECOND_NS


cdef class QueueDriver:
    """The consumer queues of one node."""

    cdef public object native
    cdef public object now_ns
    cdef public object watcher
    cdef public object on_activity
    cdef public object replies
    cdef readonly object busy
    cdef dict queues
    cdef readonly dict by_watch_target
    cdef dict requests
    # The tasks that pull from other leaders, by request. One can outlive its request.
    cdef dict tasks
    cdef object events
    cdef bint is_dispatching
    cdef readonly bint is_write_due
    cdef object alarm
    cdef long long last_alarm_ns
    # Completes at the next write of progress. Only Python callers need it.
    cdef object written

    def __init__(self, engine, ack_seal, busy, now_ns):
        self.native = ConsumerQueues(engine, ack_seal)
        self.busy = busy
        self.now_ns = now_ns
        self.queues = {}
        self.by_watch_target = {}
        self.requests = {}
        self.tasks = {}
        self.events = deque()

    cdef long long monotonic_ns(self) except -1:
        try:
            return max(<long long>(get_running_loop().time() * SECOND_NS), self.last_alarm_ns)
        except RuntimeError:
            # Maintenance and leases without a wait need no event loop.
            return read_clock(CLOCK_MONOTONIC)

    cdef tuple times(self):
        return self.now_ns(), self.monotonic_ns()

    cdef int dispatch(self) except -1:
        """Perform the pending events. Those that a handler causes follow the earlier ones."""
        cdef list events = self.native.take_events()
        if not events:
            return 0
        self.events.extend(events)
        if self.is_dispatching:
            return 0
        self.is_dispatching = True
        try:
            while self.events:
                kind, target, payload = self.events.popleft()
                try:
                    self.perform(kind, target, payload)
                except Exception as error:
                    # One failing request must not block the others.
                    context = {"message": "consumer event failed", "exception": error}
                    get_running_loop().call_exception_handler(context)
        finally:
            self.is_dispatching = False
        return 0

    def _dispatch(self):
        self.dispatch()

    cdef int perform(self, int kind, object target, object payload) except -1:
        cdef Request request
        cdef Queue queue
        if kind == COMPLETED or kind == FAILED:
            if (request := self.requests.pop(target, None)) is not None:
                request.end(payload if kind == COMPLETED else request.error_for(payload))
        elif kind == TURN:
            if (request := self.requests.get(target)) is not None:
                (request.on_turn or request.queue.owner.take_turn)(request)
        elif kind == WRITE:
            self.flush_soon()
        elif kind == TIMER:
            if self.alarm is not None:
                self.alarm.cancel()
            due_s = payload / <double>SECOND_NS + TIMER_SLACK_S
            self.alarm = get_running_loop().call_at(due_s, self._run_timers, payload)
        elif (queue := self.queues.get(target)) is not None:
            queue.perform(kind, payload)
        return 0

    def _run_timers(self, long long due_ns):
        self.alarm, self.last_alarm_ns = None, due_ns
        self.native.run_timers(self.times())
        self.dispatch()

    def wake(self, list queues):
        for start in range(0, len(queues), QUEUES_PER_WAKE):
            self.native.wake([(<Queue?>one).id for one in queues[start : start + QUEUES_PER_WAKE]], self.times())
            self.dispatch()

    def uncommitted_partitions(self):
        return self.native.uncommitted_partitions() if self.requests else None

    def end_tick(self, list readers):
        cdef Queue queue
        cdef list queues = []
        for reader, handle in readers:
            if (queue := self.by_watch_target.get(reader)) is not None:
                queues.append((queue.id, handle))
        if queues:
            self.is_write_due |= <bint>self.native.lease_uncommitted(queues, self.times())
        self._flush_if_due()
        self.dispatch()

    cdef int flush_soon(self) except -1:
        self.is_write_due = True
        get_running_loop().call_soon(self._flush_if_due)
        return 0

    def _flush_if_due(self):
        if self.is_write_due:
            self.flush()

    def flush(self):
        self.is_write_due = False
        written, self.written = self.written, None
        try:
            commit = self.native.flush(self.times())
        except SprawlError as error:
            # The caller may be changing a subscription, so the responses are sent later.
            get_running_loop().call_soon(self._dispatch)
            if written is not None:
                written.set_exception(error)
                # Mark the exception as retrieved in case there is no waiter.
                written.exception()
            return
        if written is not None:
            written.set_result(None)
        if commit is not None:
            commit, mark = commit
            if mark:
                self.watcher.when_synced(mark, partial(self._end_commit, commit), False)
            else:
                get_running_loop().call_soon(self._end_commit, commit, True)

    def _end_commit(self, commit, is_durable):
        self.native.end_commit(commit, is_durable, self.times())
        self.dispatch()

    def write(self, subscriptions, *, with_leases):
        self.flush()
        self.native.write(subscriptions, with_leases, self.now_ns())

    def stop_for_repeat(self, key):
        running = self.native.stop_for_repeat(key, self.times())
        self.dispatch()
        return self.tasks.get(running)

    def _forget_task(self, request_id, task):
        if self.tasks.get(request_id) is task:
            del self.tasks[request_id]


cdef class Queue:
    """The consumer queue of one subscription."""

    cdef readonly QueueDriver driver
    cdef readonly object owner
    cdef readonly object id
    cdef public long long touched_ns
    cdef object watch_target
    cdef long long awaited_until_ns

    def __init__(self, QueueDriver driver not None, owner):
        self.driver = driver
        self.owner = owner
        self.id = 0
        self.touched_ns = driver.now_ns()

    cdef int perform(self, int kind, object payload) except -1:
        if kind == USED:
            self.touched_ns = self.driver.now_ns()
            self.driver.busy.add(self.owner)
            if payload and self.driver.on_activity is not None:
                self.driver.on_activity()
            if payload and self.is_awaited():
                self.store_results_soon()
        elif kind == WATCH:
            if self.watch_target is not None:
                (self.driver.watcher.resume if payload else self.driver.watcher.suspend)(self.watch_target)
        elif kind == RESUME:
            get_running_loop().call_soon(self.wake)
        elif kind == READ:
            self.owner.start_read()
        elif kind == SCAN_AHEAD:
            self.owner.scan_ahead_soon()
        elif kind == STALLED:
            self.owner.on_stalled(payload)
        elif kind == NACKED:
            self.owner.on_nacked(self.owner)
        elif kind == REPLIED:
            owner, replies = self.owner, self.driver.replies
            if replies is None or not replies.offer_outcomes(owner.native, owner.creator or None, payload):
                owner.on_nacked(owner)
        return 0

    cdef bint is_awaited(self) except -1:
        replies = self.driver.replies
        if replies is not None and self.owner.name in replies.waiters.histories:
            return True
        return self.touched_ns < self.awaited_until_ns

    cdef int store_results_soon(self) except -1:
        """Store the acks and their history now. Both otherwise wait for others to share their writes.

        With replicas, the history is a write of its own, which would wait for the next maintenance tick.
        """
        if not self.driver.is_write_due:
            self.driver.flush_soon()
        if "history" in self.owner.native.waiting_destinations():
            self.owner.on_nacked(self.owner)
        return 0

    def note_awaited(self):
        self.awaited_until_ns = self.driver.now_ns() + AWAITED_NS

    cdef Request add_request(self, object request_id):
        cdef Request request = Request.__new__(Request)
        request.queue, request.id = self, request_id
        self.driver.requests[request_id] = request
        return request

    def open(self, subscription, settings):
        self.id = self.driver.native.add_queue(subscription, settings)
        self.driver.queues[self.id] = self

    def close(self):
        self.watch(None, False)
        self.driver.queues.pop(self.id, None)
        self.driver.native.close_queue(self.id, self.driver.times())
        # The caller is still changing the subscription, so the responses are sent later.
        if self.driver.requests:
            get_running_loop().call_soon(self.driver._dispatch)

    def watch(self, target, has_shards):
        if self.watch_target is not None:
            self.driver.watcher.unwatch(self.watch_target)
            self.driver.by_watch_target.pop(self.watch_target, None)
        self.watch_target = target
        if target is not None:
            self.driver.by_watch_target[target] = self
            self.driver.native.rewatch(self.id, has_shards)
            self.driver.watcher.watch(target, self.wake)

    def wake(self):
        self.driver.wake([self])

    def wake_unblocked(self, has_freed):
        self.driver.native.wake_unblocked(self.id, has_freed, self.driver.times())
        self.driver.dispatch()

    def expire(self):
        self.driver.native.expire(self.id, self.driver.times())
        self.driver.dispatch()

    def drain(self):
        self.driver.native.drain(self.id, self.driver.monotonic_ns())
        self.driver.dispatch()

    def read_ahead(self):
        is_reading = self.driver.native.read_ahead(self.id)
        self.driver.dispatch()
        return is_reading

    def end_read(self, is_fed):
        self.driver.native.end_read(self.id, is_fed, self.driver.times())
        self.driver.dispatch()

    def set_rate_limit(self, rate, burst):
        self.driver.native.set_rate_limit(self.id, rate, burst, self.driver.monotonic_ns())

    def reserve_rate(self, count):
        count = self.driver.native.reserve_rate(self.id, count, self.driver.monotonic_ns())
        self.driver.dispatch()
        return count

    def refund_rate(self, count):
        self.driver.native.refund_rate(self.id, count)
        self.driver.dispatch()

    def reserve_pull_id(self, key, node_id, consumer):
        is_new = self.driver.native.reserve_pull_id(self.id, key, (node_id, consumer), self.driver.monotonic_ns())
        self.driver.dispatch()
        return is_new

    def take(self, options, remote_in_flight):
        cdef tuple times = self.driver.times()
        self.touched_ns = times[0]
        batch = self.driver.native.take(self.id, options, remote_in_flight, times)
        self.driver.dispatch()
        return batch

    def acknowledge(self, request):
        applied = self.driver.native.acknowledge(self.id, request, self.driver.times())
        self.driver.dispatch()
        return applied

    def write_soon(self, with_leases):
        written = self.driver.written
        if written is None:
            written = self.driver.written = get_running_loop().create_future()
        self.driver.native.write_soon(self.id, with_leases)
        self.driver.dispatch()
        return written

    def open_pull(self, options, double wait_s, key, is_local):
        self.touched_ns = self.driver.now_ns()
        wait_ns = <long long>(wait_s * SECOND_NS)
        return self.add_request(self.driver.native.open_pull(self.id, options, wait_ns, key, is_local))

    cpdef Request open_request(self, parsed, connection):
        cdef Request request
        credential, bytes_max = "", 0
        if (guard := connection.guard) is not None and (principal := guard.principal) is not None:
            # A pull is limited to one second of the read quota, because the next one may carry its acks.
            credential, bytes_max = principal.name, principal.quotas.read_bytes_per_s
        now_ns = self.touched_ns = self.driver.now_ns()
        opened = self.driver.native.open_request(self.id, parsed, (credential, connection.peer[0], bytes_max), now_ns)
        if opened is None:
            return None
        request = self.add_request(opened[0])
        request.consumer = opened[1]
        return request


cdef class Request:
    """A pull or an ack request in a queue."""

    cdef readonly Queue queue
    cdef object id
    cdef readonly object consumer
    cdef public object on_done
    cdef public object on_turn
    cdef object remote_error
    # Set instead of ``on_done`` for a request of ``HttpConsumers``.
    cdef HttpConsumers server
    cdef object connection
    cdef object path
    cdef object http_request
    cdef long long started_ns
    cdef bint is_pull

    cdef int end(self, object result) except -1:
        if self.server is not None:
            self.server.end(self, result)
        elif self.on_done is not None:
            self.on_done(result)
        return 0

    cdef object error_for(self, object failure):
        if failure is None:
            return self.remote_error
        return self.queue.owner.error_for(failure) if type(failure) is str else failure

    @property
    def limits(self):
        return self.queue.driver.native.limits(self.id)

    def start(self, has_acked):
        cdef QueueDriver driver = self.queue.driver
        driver.native.start(self.id, has_acked, driver.times())
        driver.dispatch()

    cpdef bint start_parsed(self, parsed) except -1:
        cdef QueueDriver driver = self.queue.driver
        owner = self.queue.owner
        has_freed, forwarded = driver.native.start_request(self.id, parsed, owner.native, driver.times())
        if forwarded is not None:
            owner.forward_acks(self, forwarded)
        driver.dispatch()
        return has_freed

    def restrict_to_shard(self, double timeout_s):
        cdef QueueDriver driver = self.queue.driver
        driver.native.restrict_to_shard(self.id, driver.monotonic_ns() + <long long>(timeout_s * SECOND_NS))

    def attempt(self, may_have_messages, remote_in_flight):
        cdef QueueDriver driver = self.queue.driver
        step = driver.native.attempt(self.id, may_have_messages, remote_in_flight, driver.times())
        driver.dispatch()
        return step

    def requeue(self):
        cdef QueueDriver driver = self.queue.driver
        is_queued = driver.native.requeue(self.id)
        driver.dispatch()
        return is_queued

    def set_task(self, task):
        self.queue.driver.tasks[self.id] = task
        task.add_done_callback(partial(self.queue.driver._forget_task, self.id))

    def complete_from_shards(self, batch, is_remote):
        cdef QueueDriver driver = self.queue.driver
        needs_commit = driver.native.complete_from_shards(self.id, batch, is_remote, driver.times())
        driver.dispatch()
        return needs_commit

    def end_remote_commit(self, error):
        cdef QueueDriver driver = self.queue.driver
        self.remote_error = error
        (driver.native.end_remote_commit if error is None else driver.native.abort)(self.id, driver.times())
        driver.dispatch()

    def end_forwarded_acks(self, acks, committed):
        cdef QueueDriver driver = self.queue.driver
        self.remote_error = committed.exception()
        if self.remote_error is None:
            driver.native.end_forwarded_acks(self.id, acks, driver.times())
        else:
            driver.native.abort(self.id, driver.times())
        driver.dispatch()

    def fail(self, error):
        cdef QueueDriver driver = self.queue.driver
        self.remote_error = error
        driver.native.fail(self.id, driver.times())
        driver.dispatch()

    cpdef cancel(self):
        cdef QueueDriver driver = self.queue.driver
        self.on_done = self.on_turn = None
        if driver.requests.pop(self.id, None) is None:
            return
        if driver.native.cancel(self.id, driver.times()) and (task := driver.tasks.get(self.id)) is not None:
            task.cancel()
        driver.dispatch()


cdef bint is_permitted(guard, str action, owner, check) except -1:
    """Return a cached permission, or else run ``check``. See ``sprawl.edge.access.permits``."""
    return guard.permits.get((action, (<Queue?>owner.queue).id)) is guard.principal or check(guard, owner)


cdef class HttpConsumers:
    """Serves one port's plain pull and ack requests for the subscriptions that this node owns."""

    cdef QueueDriver driver
    cdef dict by_name
    cdef object may_consume
    cdef object may_reply
    cdef object note_volatile_leases
    cdef object forward
    cdef object reject
    cdef object serve_other
    # The pulls in progress, by connection.
    cdef dict pulls
    cdef bint is_finishing_response

    def __init__(
        self,
        QueueDriver driver not None,
        dict by_name not None,
        *,
        may_consume,
        may_reply,
        note_volatile_leases,
        forward,
        reject,
        serve_other=None,
    ):
        self.driver = driver
        self.by_name = by_name
        self.may_consume = may_consume
        self.may_reply = may_reply
        self.note_volatile_leases = note_volatile_leases
        self.forward = forward
        self.reject = reject
        self.serve_other = serve_other
        self.pulls = {}

    def handle(self, connection, http_request):
        cdef Request request
        call = http_request.consumer_call
        if call is None:
            return self.serve_other is not None and self.serve_other(connection, http_request)
        # Finishing a response dispatches the next pipelined request synchronously. Serving that one
        # here too would let a client that never reads occupy the event loop.
        if self.is_finishing_response:
            return False
        owner = self.by_name.get(call[0])
        if owner is None or not owner.settings.consumers_settle:
            # The other ack modes need work before or after the response is written.
            return False
        guard = connection.guard
        if guard is not None and not is_permitted(guard, "consume", owner, self.may_consume):
            return False
        if call[1] == "heartbeat":
            return self.serve_heartbeat(connection, http_request, owner)
        parsed = ConsumerRequest.from_http(http_request, owner.lease_ns)
        if parsed is None:
            return False
        if guard is not None and parsed.may_have_replies:
            if not is_permitted(guard, "reply", owner, self.may_reply):
                return False
        if (request := (<Queue?>owner.queue).open_request(parsed, connection)) is None:
            return False
        request.server, request.connection, request.path = self, connection, http_request.path
        request.is_pull = parsed.is_pull
        if request.is_pull:
            self.pulls[connection] = request
            if not parsed.has_acks and len(http_request.body) <= KEPT_BODY_BYTES_MAX:
                request.http_request, request.started_ns = http_request, self.driver.monotonic_ns()
            if not owner.has_volatile_leases and parsed.pull_id is None:
                self.note_volatile_leases(owner)
        request.start_parsed(parsed)
        return True

    cdef bint serve_heartbeat(self, connection, http_request, owner) except -1:
        response = owner.native.serve_heartbeat(http_request, owner.is_paused, self.driver.now_ns())
        if response is not None:
            self.driver.busy.add(owner)  # The scheduler then stores the starts.
            self.send(connection, response)
        return response is not None

    def disconnected(self, connection):
        cdef Request request = self.pulls.pop(connection, None)
        if request is not None:
            connection.close()
            request.cancel()
        return request is not None

    cpdef respond(self, connection, completion):
        self.send(connection, completion.response(self.driver.now_ns()))

    cpdef send(self, connection, bytes response):
        connection.write(response)
        was_finishing, self.is_finishing_response = self.is_finishing_response, True
        try:
            connection.finish(False)
        finally:
            self.is_finishing_response = was_finishing

    cdef int end(self, Request request, object result) except -1:
        connection = request.connection
        if request.is_pull:
            self.pulls.pop(connection, None)
        if not isinstance(result, SprawlError):
            self.respond(connection, result)
        elif not (request.is_pull and isinstance(result, Unavailable)):
            self.reject(connection, request.path, result)
        elif (
            request.http_request is not None
            and request.queue.owner.is_closed
            and not (connection.is_forwarded and result.code == "no_leader")
        ):
            # The subscription was edited or has moved.
            waited_ns = self.driver.monotonic_ns() - request.started_ns
            self.forward(connection, request.http_request, waited_ns / <double>SECOND_NS)
        elif connection.is_forwarded:
            # Closing makes the forwarding node retry at the subscription's current owner.
            connection.close()
        else:
            self.reject(connection, request.path, result)
        return 0
