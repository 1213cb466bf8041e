# cython: language_level=3, freethreading_compatible=True
"""Passes replies to the requesters that wait for them, and serves those waits over HTTP.

A reply that arrives in an ack and finds its requester waiting runs no Python. ``ReplyStore`` holds
the others.
"""

from sprawl._hot.timing cimport SECOND_NS

import re
from asyncio import get_running_loop
from collections import OrderedDict
from hashlib import sha256

from msgspec import UNSET, DecodeError

from sprawl._hot.waiters import Waiters
from sprawl._native import slot_of
from sprawl.limits import REPLY_TTL_S, TOPIC_BYTES_MAX

# The approximate memory of one entry, apart from the reply.
ENTRY_BYTES = 600
# The exchange can hold 100,000 replies, and removing them in one step would block the event loop.
cdef int EXPIRED_AT_ONCE = 500

cdef object PATH = re.compile(r"/v1/topics/([^/]+)/replies:receive")
# The application checks these headers, or warns that it ignores them.
cdef tuple UNUSUAL_HEADER_PREFIXES = (b"origin", b"sec-fetch-site", b"sprawl", b"x-sprawl", b"if-")
cdef bytes RESPONSE = (
    b"HTTP/1.1 200 OK\r\nDate: %b\r\nContent-Length: %d\r\nContent-Type: application/json\r\n\r\n%b"
)


cpdef tuple reply_key(str topic, str secret):
    return topic, sha256(secret.encode()).hexdigest()


cdef class ReplyExchange:
    """The waiting requesters of one node, and the replies that requesters have received."""

    cdef public object slots
    cdef object held
    cdef object now_s
    cdef readonly object waiters
    # The expiry time, the reply and its author, in the order of receipt.
    cdef object received
    cdef long long received_bytes
    cdef long long bytes_max
    cdef object expiry_timer

    def __init__(self, held, bytes_max, now_s):
        self.slots = ()
        self.held = held
        self.bytes_max = bytes_max
        self.now_s = now_s
        self.waiters = Waiters()
        self.received = OrderedDict()

    cpdef tuple find_received(self, tuple key):
        cdef tuple entry = self.received.get(key)
        if entry is None:
            return None
        if entry[0] <= self.now_s():
            self.forget(key)
            return None
        return entry[1:]

    def offer(self, tuple key, bytes reply, author):
        if self.find_received(key) is not None:
            return True
        if waiters := self.waiters.waiting_for(key):
            self.keep(key, reply, author, self.now_s() + REPLY_TTL_S)
        for waiter in waiters:
            waiter.set_result(reply)
        return bool(waiters)

    def offer_outcomes(self, subscription, author, Py_ssize_t count):
        pending = subscription.pending_outcomes("reply", count + 1)
        if pending.is_full:
            return False
        cdef list deliveries = []
        for topic, reply_id, reply in pending.replies():
            key = topic, reply_id
            # A slot that is still loading may have an earlier reply with this id.
            if slot_of(topic, 0) not in self.slots or key in self.held or not (waiters := self.waiters.waiting_for(key)):
                return False
            deliveries.append((key, reply, waiters))
        expires_s = self.now_s() + REPLY_TTL_S
        for key, reply, waiters in deliveries:
            self.keep(key, reply, author, expires_s)
            for waiter in waiters:
                if waiter.done():
                    continue
                if type(waiter) is HttpWait:
                    (<HttpWait>waiter).respond(reply)
                else:
                    waiter.set_result(reply)
        subscription.remove_outcomes(pending)
        return True

    cpdef keep(self, tuple key, bytes reply, author, double expires_s):
        if key in self.received:
            return
        self.received[key] = expires_s, reply, author
        self.received_bytes += len(reply) + ENTRY_BYTES
        self.evict()
        if self.expiry_timer is None:
            self.expiry_timer = get_running_loop().call_later(REPLY_TTL_S, self._on_expiry_timer)

    def resize(self, bytes_max):
        self.bytes_max = bytes_max
        self.evict()

    def _on_expiry_timer(self):
        """Free the memory of expired replies, also when no request arrives."""
        delay_s = REPLY_TTL_S if self.evict() else 0
        self.expiry_timer = None
        if self.received:
            self.expiry_timer = get_running_loop().call_later(delay_s, self._on_expiry_timer)

    cdef bint evict(self) except -1:
        """Remove the replies that exceed the space, and some expired ones. Return False if more may be due."""
        while self.received and self.received_bytes > self.bytes_max:
            self.forget(next(iter(self.received)))
        now_s = self.now_s()
        for _ in range(EXPIRED_AT_ONCE):
            key = next(iter(self.received), None)
            if key is None or self.received[key][0] > now_s:
                return True
            self.forget(key)
        return False

    cdef int forget(self, tuple key) except -1:
        self.received_bytes -= len(self.received.pop(key)[1]) + ENTRY_BYTES
        return 0


cdef class HttpWait:
    """A ``replies:receive`` request that waits. It has the methods of a future that the exchange uses."""

    cdef HttpReplies server
    cdef object connection
    cdef tuple key
    cdef object timer
    cdef bint is_done

    def done(self):
        return self.is_done

    def set_result(self, reply):
        # A response dispatches the next pipelined request, and the caller may be loading a slot.
        self.is_done = True
        self.timer.cancel()
        self.timer = get_running_loop().call_soon(self.respond, reply)

    cpdef respond(self, reply):
        self.end()
        self.server.send(self.connection, reply)

    cdef int end(self) except -1:
        self.is_done = True
        self.timer.cancel()
        self.timer = None
        del self.server.waits[self.connection]
        self.server.exchange.waiters.remove(self.key, self)
        return 0


cdef class HttpReplies:
    """Serves one port's plain ``replies:receive`` requests."""

    cdef ReplyExchange exchange
    cdef object take_held
    cdef object table
    cdef object driver
    cdef object decode
    cdef object match_topic
    cdef object may_publish
    cdef object format_date
    cdef bytes date
    cdef long long date_s
    cdef dict waits
    cdef bint is_finishing_response

    def __init__(self, store, table, driver, *, decode, match_topic, may_publish, format_date):
        self.exchange, self.take_held = store.exchange, store.take
        self.table = table
        self.driver = driver
        self.decode = decode
        self.match_topic = match_topic
        self.may_publish = may_publish
        self.format_date = format_date
        self.date_s = -1
        self.waits = {}

    def handle(self, connection, request):
        # As for pulls, a client that pipelines requests must not occupy the event loop.
        if self.is_finishing_response or (path := PATH.fullmatch(request.path)) is None:
            return False
        topic, guard = path[1], connection.guard
        if len(topic) > TOPIC_BYTES_MAX or not self.match_topic(topic) or not is_plain(request):
            return False
        if guard is not None and (
            guard.error
            or not (guard.permits.get(("publish", topic)) is guard.principal or self.may_publish(guard, topic))
        ):
            return False
        try:
            body = self.decode(request.body)
        except (DecodeError, UnicodeDecodeError):
            return False
        if body.secret is UNSET or self.table.is_draining:
            return False
        key = reply_key(topic, body.secret)
        reply = self.take_held(key) if key in self.exchange.held else None
        if (received := self.exchange.find_received(key)) is not None:
            reply = received[0]
        if reply is not None or body.wait_s <= 0:
            self.send(connection, reply)
            return True
        cdef HttpWait wait = HttpWait.__new__(HttpWait)
        wait.server, wait.connection, wait.key = self, connection, key
        wait.timer = get_running_loop().call_later(body.wait_s, wait.respond, None)
        self.waits[connection] = wait
        self.exchange.waiters.add(key, wait)
        return True

    def disconnected(self, connection):
        cdef HttpWait wait = self.waits.get(connection)
        if wait is not None:
            wait.end()
            connection.close()
        return wait is not None

    cdef int send(self, connection, reply) except -1:
        cdef long long now_ns = self.driver.now_ns()
        if now_ns // SECOND_NS != self.date_s:
            self.date_s, self.date = now_ns // SECOND_NS, self.format_date(now_ns)
        body = b'{"reply":%b}' % (reply or b"null")
        connection.write(RESPONSE % (self.date, len(body), body))
        was_finishing, self.is_finishing_response = self.is_finishing_response, True
        try:
            connection.finish(False)
        finally:
            self.is_finishing_response = was_finishing
        return 0


cdef bint is_plain(request) except -1:
    cdef bytes name
    if request.method != "POST" or request.query or not request.keep_alive or request.http_version != "1.1":
        return False
    for name, value in request.headers:
        if name.startswith(UNUSUAL_HEADER_PREFIXES) or (name == b"content-type" and value != b"application/json"):
            return False
    return True
