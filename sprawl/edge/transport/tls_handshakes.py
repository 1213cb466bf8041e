"""Accept TLS connections, and pass each one to the HTTP protocol after its handshake.

A connection counts against the connection limits from the moment it is accepted. It has no TLS
state until its first bytes have waited their turn in the handshake queue.

The queue limits the share of the event loop that handshakes use. The limit is CPU time rather than
a count, because the cost of a handshake varies tenfold with the key type. Client addresses take
turns, so one client's reconnect storm does not lock out the others.
"""

import asyncio
import logging
import ssl
import time
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final, cast

import orjson

from sprawl._hot.tls import TlsConnection
from sprawl.edge.transport.tls_certificate import ServerCertificate
from sprawl.errors import InvalidRequest
from sprawl.limits import (
    RESERVE_CONNECTIONS_MAX,
    RESERVE_TIMEOUT_S,
    TLS_HANDSHAKE_BURST_MS,
    TLS_HANDSHAKE_CPU_PERCENT_MAX,
    TLS_HANDSHAKE_TIMEOUT_S,
    TLS_HANDSHAKES_MAX,
    TLS_HELLO_BYTES_MAX,
)
from sprawl.security.connection_limits import ConnectionCaps
from sprawl.util.pem import describe

_log: Final = logging.getLogger("sprawl.edge")

_LOG_INTERVAL_S: Final = 10
_NOT_TLS: Final = InvalidRequest("this port requires TLS; use an https:// URL", code="bad_request")
_NOT_TLS_BODY: Final = orjson.dumps(_NOT_TLS.problem) + b"\n"
_NOT_TLS_RESPONSE: Final = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/problem+json\r\n"
    b"Connection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(_NOT_TLS_BODY), _NOT_TLS_BODY)
)

Step = Callable[[], None]

_CPU_FRACTION_MAX: Final = TLS_HANDSHAKE_CPU_PERCENT_MAX / 100
_CPU_BURST_S: Final = TLS_HANDSHAKE_BURST_MS / 1000


class HandshakeQueue:
    """Runs handshake steps as a token bucket of CPU time allows."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, cpu_time_s: Callable[[], float] = time.thread_time
    ) -> None:
        self._loop: Final = loop
        self._cpu_time_s: Final = cpu_time_s
        self._steps_by_address: Final[OrderedDict[str, OrderedDict[Step, None]]] = OrderedDict()
        self._cpu_budget_s = _CPU_BURST_S
        self._refilled_at_s = loop.time()
        self._is_scheduled = False

    def add(self, address: str, step: Step, *, is_started: bool) -> None:
        """Queue a step. A started handshake goes before the address's new ones."""
        steps = self._steps_by_address.setdefault(address, OrderedDict())
        steps[step] = None
        steps.move_to_end(step, last=not is_started)
        self._schedule_steps()

    def discard(self, address: str, step: Step) -> None:
        """Remove a step if it is queued."""
        if (steps := self._steps_by_address.get(address)) is not None:
            steps.pop(step, None)
            if not steps:
                del self._steps_by_address[address]

    def _schedule_steps(self) -> None:
        if self._steps_by_address and not self._is_scheduled:
            self._is_scheduled = True
            # The loop's timers have a resolution of one millisecond.
            delay_s = (
                0 if self._cpu_budget_s > 0 else 0.001 - self._cpu_budget_s / _CPU_FRACTION_MAX
            )
            self._loop.call_later(delay_s, self._run_steps)

    def _run_steps(self) -> None:
        now_s = self._loop.time()
        self._cpu_budget_s = min(
            _CPU_BURST_S, self._cpu_budget_s + (now_s - self._refilled_at_s) * _CPU_FRACTION_MAX
        )
        self._refilled_at_s = now_s
        try:
            while self._steps_by_address and self._cpu_budget_s > 0:
                address = next(iter(self._steps_by_address))
                step = next(iter(self._steps_by_address[address]))
                self._steps_by_address.move_to_end(address)
                self.discard(address, step)
                started_s = self._cpu_time_s()
                step()
                self._cpu_budget_s -= self._cpu_time_s() - started_s
        finally:
            self._is_scheduled = False
            self._schedule_steps()


class TlsAcceptor:
    """The protocol factory of a TLS port, and the state that its handshakes share."""

    def __init__(
        self,
        certificate: ServerCertificate,
        factory: Callable[[], asyncio.Protocol],
        caps: ConnectionCaps,
        client_address: Callable[[str, int], str],
    ) -> None:
        self.certificate: Final = certificate
        self.factory: Final = factory
        self.caps: Final = caps
        self.client_address: Final = client_address
        self.loop: Final = asyncio.get_running_loop()
        self.queue: Final = HandshakeQueue(self.loop)
        # Handshakes that count against ``caps``, and those above it, which may be liveness probes.
        self.admitted: Final[set[_Handshake]] = set()
        self.excess: Final = _BoundedSet(RESERVE_CONNECTIONS_MAX)
        # Handshakes that have TLS state.
        self.started: Final = _BoundedSet(TLS_HANDSHAKES_MAX)
        self._failures_count = 0
        self._next_log_s = 0.0

    def __call__(self) -> asyncio.Protocol:
        """Create the protocol of a new connection."""
        return _Handshake(self)

    def abort(self) -> None:
        """Close every connection whose handshake is incomplete."""
        for handshake in (*self.admitted, *self.excess.addresses):
            handshake.abort()

    def log_failure(self, address: str, reason: str) -> None:
        """Log a failed handshake, at a limited rate."""
        self._failures_count += 1
        if self.loop.time() >= self._next_log_s:
            self._next_log_s = self.loop.time() + _LOG_INTERVAL_S
            extra = {"failures_count": self._failures_count}
            _log.warning("TLS handshake with %s failed: %s", address, reason, extra=extra)


class _BoundedSet:
    """Handshakes in order of arrival. When full, evicts the oldest of the busiest address."""

    def __init__(self, count_max: int) -> None:
        self._count_max: Final = count_max
        self.addresses: Final[dict[_Handshake, str]] = {}

    def add(self, handshake: _Handshake, address: str) -> None:
        if len(self.addresses) >= self._count_max:
            [(busiest, _)] = Counter(self.addresses.values()).most_common(1)
            oldest = next(other for other, source in self.addresses.items() if source == busiest)
            oldest.abort("too many concurrent handshakes")
        self.addresses[handshake] = address

    def discard(self, handshake: _Handshake) -> None:
        self.addresses.pop(handshake, None)


class _Handshake(asyncio.Protocol):
    """A connection until its handshake is complete."""

    _transport: asyncio.Transport
    _timer: asyncio.TimerHandle

    def __init__(self, acceptor: TlsAcceptor) -> None:
        self._acceptor: Final = acceptor
        self._client_address = ""
        self._incoming: Final = ssl.MemoryBIO()
        self._outgoing: Final = ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None
        self._is_rejected = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        acceptor = self._acceptor
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        self._client_address = (
            acceptor.client_address(peer[0], time.monotonic_ns()) if peer else "unknown"
        )
        timeout_s: float = TLS_HANDSHAKE_TIMEOUT_S
        if acceptor.caps.admit(self._client_address):
            acceptor.admitted.add(self)
        else:
            acceptor.excess.add(self, self._client_address)
            timeout_s = RESERVE_TIMEOUT_S
        self._timer = acceptor.loop.call_later(timeout_s, self.abort, "timed out")

    def data_received(self, data: bytes) -> None:
        if self._is_rejected:
            return
        is_started = self._session is not None
        if not is_started and data[:1].isalpha():
            self._reject(_NOT_TLS_RESPONSE, "the client sent plain HTTP")
        elif not is_started and len(data) > TLS_HELLO_BYTES_MAX:
            self.abort(f"the ClientHello exceeds {TLS_HELLO_BYTES_MAX} bytes")
        else:
            self._incoming.write(data)
            self._transport.pause_reading()
            self._acceptor.queue.add(
                self._client_address, self._advance_handshake, is_started=is_started
            )

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 # required by asyncio
        self._release()

    def abort(self, reason: str = "") -> None:
        if reason and not self._is_rejected:
            self._acceptor.log_failure(self._client_address, reason)
        self._release()
        self._transport.abort()

    def _advance_handshake(self) -> None:
        if self._transport.is_closing():
            return
        self._transport.resume_reading()
        if self._session is None:
            self._acceptor.started.add(self, self._client_address)
            context = self._acceptor.certificate.context
            self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            self._transport.write(self._outgoing.read())
        except ssl.SSLError as error:
            self._reject(self._outgoing.read(), describe(error))
        else:
            self._transport.write(self._outgoing.read())
            self._start_http(self._session)

    def _reject(self, response: bytes, reason: str) -> None:
        """Send an alert and wait for the client to close, because a reset could discard it."""
        self._is_rejected = True
        self._acceptor.log_failure(self._client_address, reason)
        self._transport.write(response)
        if not self._transport.is_closing():
            self._transport.write_eof()

    def _start_http(self, session: ssl.SSLObject) -> None:
        if self._transport.is_closing():
            return
        protocol = self._acceptor.factory()
        names = self._acceptor.certificate.identify_client(session)
        connection = TlsConnection(
            self._transport, protocol, session, self._incoming, self._outgoing, names
        )
        # The HTTP protocol counts the connection again before any other one can take its place.
        self._release()
        self._transport.set_protocol(cast("asyncio.Protocol", connection))
        protocol.connection_made(cast("asyncio.Transport", connection))
        # The first request may have arrived with the end of the handshake.
        connection.data_received(b"")

    def _release(self) -> None:
        acceptor = self._acceptor
        self._timer.cancel()
        acceptor.queue.discard(self._client_address, self._advance_handshake)
        acceptor.started.discard(self)
        acceptor.excess.discard(self)
        if self in acceptor.admitted:
            acceptor.admitted.remove(self)
            acceptor.caps.release(self._client_address)
