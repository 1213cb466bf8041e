"""Drive the native state machine of one client connection."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from socket import socket
from typing import Any, Final, cast

from sprawl import limits
from sprawl._native import KafkaConnection, KafkaFetch, KafkaFetchResponse
from sprawl.common.native_types import OversizedRequest, ProduceVerification
from sprawl.edge.services import Services
from sprawl.errors import SprawlError
from sprawl.kafka.dispatcher import Dispatcher
from sprawl.kafka.errors import ProtocolError
from sprawl.kafka.login import Login
from sprawl.kafka.reads.fetch import complete_fetch, try_fetch
from sprawl.kafka.reads.read_ahead import ReadAhead
from sprawl.kafka.reads.replica_selector import ReplicaSelector
from sprawl.kafka.send_buffers import SendBuffers
from sprawl.kafka.transactions.producer_api import verify_produce
from sprawl.security.logins import Credential
from sprawl.security.rights import forbidden
from sprawl.security.subjects import CertificateNames
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.kafka")
_Response = bytes | memoryview | KafkaFetchResponse


class Connection(asyncio.BufferedProtocol):
    """A client connection. It is a member of ``registry`` while it is open.

    Input is only buffered while a task is producing a response or the client is not reading.
    All connections read into ``shared_buffer``, except for the rest of a large request.
    """

    _transport: asyncio.Transport
    _socket: socket
    _native: KafkaConnection
    _login: Login

    def __init__(
        self,
        services: Services,
        dispatcher: Dispatcher,
        pages: ReadAhead,
        replicas: ReplicaSelector,
        send_buffers: SendBuffers,
        shared_buffer: bytearray,
        registry: set[Connection],
        log_close: Callable[[str, str], None],
        log_rejection: Callable[[str, str], None],
        *,
        host_only_reason: str = "",
    ) -> None:
        self._services: Final = services
        self._dispatcher: Final = dispatcher
        self._pages: Final = pages
        self._replicas: Final = replicas
        self._send_buffers: Final = send_buffers
        self._shared_buffer: Final = shared_buffer
        # The descriptor for direct writes, or None with TLS.
        self._direct_write_fd: int | None = None
        self._registry: Final = registry
        self._log_close: Final = log_close
        self._log_rejection: Final = log_rejection
        self._host_only_reason: Final = host_only_reason
        self._now_ns: Final = services.broker.view.now_ns
        self._task: asyncio.Future[Any] | None = None
        self._commits_pending = 0
        self._unsent_bytes = 0
        self._opened_s: Final = time.monotonic()
        self._active_s = self._opened_s
        # Input since the last progress, which a trickle must not count as.
        self._bytes_since_progress = 0
        self._has_received = False
        self._is_reading_in_place = False
        self._is_blocked = False
        self._is_closing = False
        self._is_aborted = False
        self._is_read_paused = False
        self._is_write_paused = False

    @property
    def client_address(self) -> str:
        """The address that the connection counts against."""
        return self._login.address

    @property
    def idle_s(self) -> float:
        """Seconds since the last request or response, or -1 if one is making progress."""
        if self._is_closing or self._task is not None or self._commits_pending:
            return -1
        idle_s = time.monotonic() - self._active_s
        is_receiving = self._has_partial_request and idle_s <= limits.BODY_IDLE_TIMEOUT_S
        return -1 if is_receiving or self._transport.get_write_buffer_size() else idle_s

    @property
    def _has_partial_request(self) -> bool:
        return bool(self._native.buffered) or self._native.is_streaming

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Check the client's host and the connection limits, and authenticate a client certificate."""
        services = self._services
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        address = services.client_address(peer[0], time.monotonic_ns()) if peer else "unknown"
        if self._host_only_reason and not (
            peer and services.is_own_host(peer[0], time.monotonic_ns())
        ):
            # The first response of the protocol has no field for an error message.
            self._log_close(address, self._host_only_reason)
            self.abort()
            return
        if not services.caps.admit(address, is_http=False):
            self._log_close(address, "too many connections")
            self.abort()
            return
        self._registry.add(self)
        self._transport.set_write_buffer_limits(limits.WRITE_BUFFER_BYTES_MAX)
        if transport.get_extra_info("ssl_object") is None:
            self._socket = transport.get_extra_info("socket")
            self._direct_write_fd = self._socket.fileno()
        self._native = KafkaConnection(services.broker.engine, address)
        self._login = Login(services.sessions, self._native, address, self.abort)
        if self._login.is_required:
            self._native.charge_memory_to_principal()
        if self._login.is_required and self._dispatcher.is_anonymous:
            self._start_request_task(self._authenticate_anonymous())
        elif names := transport.get_extra_info("client_name"):
            self._start_request_task(self._authenticate_certificate(names))

    def get_buffer(self, sizehint: int) -> bytearray | memoryview:  # noqa: ARG002 # required by asyncio
        """Return the buffer for the next socket read."""
        if self._is_closing:
            return self._shared_buffer
        view = self._native.request_buffer()
        self._is_reading_in_place = view is not None
        if view is None and (size_max := self._native.read_bytes_max):
            view = memoryview(self._shared_buffer)[:size_max]
        return self._shared_buffer if view is None else view

    def buffer_updated(self, nbytes: int) -> None:
        """Serve the requests that a socket read has completed."""
        self._serve(None if self._is_reading_in_place else self._shared_buffer, nbytes)

    def data_received(self, data: bytes) -> None:
        """Serve the requests that input from the TLS layer has completed."""
        self._serve(data, len(data))

    def _serve(self, data: bytes | bytearray | None, size: int) -> None:
        """Serve the buffered input and ``size`` new bytes, which are in ``data`` or in place."""
        if self._is_closing:
            return
        self._has_received |= bool(size)
        self._bytes_since_progress += size
        buffered = self._native.buffered
        is_continued = size and (buffered or self._native.is_streaming)
        if not is_continued or self._bytes_since_progress >= limits.BODY_PROGRESS_BYTES_MIN:
            self._active_s, self._bytes_since_progress = time.monotonic(), 0
        data_size = size
        if data is None:
            self._native.request_buffer_updated(size)
            data, data_size = b"", 0
        if self._task is not None or self._is_blocked or self._is_write_paused:
            # Reading continues up to a limit, in order to notice a disconnect.
            self._native.buffer(data, data_size)
            if self._native.buffered > limits.HEAD_BYTES_MAX:
                self._pause_reading()
            return
        listener = self._services.listener
        responses, marks, denial, rejection, step = self._native.receive(
            data, data_size, self._now_ns()
        )
        if buffered and self._native.buffered < buffered + size and not self._native.is_streaming:
            # A request was completed.
            self._active_s = time.monotonic()
        # A paused Produce request may depend on work that only a tick starts. With marks,
        # `when_synced` schedules the tick.
        if not marks and (isinstance(step, int) or self._services.broker.engine.is_dirty()):
            listener.schedule_tick()
        for mark in marks:
            self._commits_pending += 1
            listener.when_synced(mark, self._on_commit)
        if responses:
            self._write(responses)
        if denial is not None:
            action, topic = denial
            reason = forbidden(self._login.principal, f"{action} {topic[:256]!r}").detail
            self._login.record_denial("Fetch" if action == "read" else "Produce", reason)
        if rejection is not None:
            self._log_rejection(self._login.address, rejection)
        if step is not None:
            self._take_step(step)

    def pause_writing(self) -> None:
        """Stop serving requests until the client has read its responses."""
        self._is_write_paused = True

    def resume_writing(self) -> None:
        """Continue serving requests."""
        self._is_write_paused = False
        self._set_unsent(0)
        if self._direct_write_fd is not None and not self._is_closing:
            # The client has read a large response, and will probably fetch another.
            self._send_buffers.enlarge(self._socket)
        asyncio.get_running_loop().call_soon(self._resume)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 # required by asyncio
        """Cancel the current request and release the connection's resources."""
        self._stop_serving()
        if self in self._registry:
            self._registry.remove(self)
            self._services.caps.release(self._login.address)
            self._login.close()
            self._native.forget()
            if self._direct_write_fd is not None:
                self._send_buffers.forget(self._socket, is_aborted=self._is_aborted)
            self._set_unsent(0)

    def close(self, reason: str = "") -> None:
        """Close after responding to the Produce requests that have been appended."""
        if reason:
            self._log_close(self._login.address, reason)
        self._stop_serving()
        if not self._commits_pending:
            self._transport.close()

    def abort(self) -> None:
        """Close immediately."""
        self._is_aborted = True
        self._stop_serving()
        self._transport.abort()

    def check_timeouts(self, now_s: float) -> None:
        """Close the connection if the client is too slow or has been idle for too long."""
        if self._unsent_bytes > (unsent := self._transport.get_write_buffer_size()):
            self._set_unsent(unsent)
            self._active_s = now_s
        since_s, timeout_s, reason = self._active_s, limits.KAFKA_IDLE_TIMEOUT_S, ""
        if self._login.is_required:
            since_s, timeout_s, reason = self._opened_s, limits.HEAD_TIMEOUT_S, "authentication"
        elif self._task is not None or self._commits_pending:
            return
        elif not self._has_received:
            timeout_s = limits.FIRST_REQUEST_TIMEOUT_S
        elif unsent:
            timeout_s, reason = limits.KAFKA_WRITE_STALL_TIMEOUT_S, "the client to read"
        elif self._has_partial_request and self._native.is_memory_low:
            # Otherwise only the idle timeout applies, as in Kafka.
            timeout_s, reason = limits.BODY_IDLE_TIMEOUT_S, "the rest of a request"
        elif self._login.is_stalled is not None and self._login.is_stalled():
            timeout_s, reason = limits.KAFKA_STALLED_PRODUCER_TIMEOUT_S, "TxnOffsetCommit"
        if now_s - since_s > timeout_s:
            if reason:
                self._log_close(self._login.address, f"timed out waiting for {reason}")
            self.abort()

    def _take_step(
        self, step: int | str | bytes | KafkaFetch | OversizedRequest | ProduceVerification
    ) -> None:
        match step:
            # A pipelined request needs a task, so that other connections get a turn in between.
            case KafkaFetch() if not self._native.buffered and try_fetch(
                self._services, self._pages, self._native, step, self._write
            ):
                self._resume()
            case KafkaFetch():
                self._start_request_task(
                    complete_fetch(self._services, self._pages, self._replicas, self._native, step)
                )
            case bytes():
                self._task = self._dispatcher.try_fast_path(step, self._login)
                if self._task is None:
                    self._start_request_task(self._dispatcher.respond(step, self._login))
                else:
                    self._task.add_done_callback(self._on_task_done)
            case OversizedRequest():
                self._start_request_task(self._dispatcher.reject(step, self._login))
            case ProduceVerification():
                self._start_request_task(
                    verify_produce(self._services.broker, self._login, self._native, step)
                )
            case True:
                self._is_blocked = True
            case int():
                # Seeing the end of the input now would discard requests with acks=0.
                self._pause_reading()
                self._start_request_task(asyncio.sleep(step / SECOND_NS, b""))
            case str():
                self.close(step)

    async def _authenticate_anonymous(self) -> bytes:
        await self._login.authenticate(Credential("anonymous", ""))
        return b""

    async def _authenticate_certificate(self, names: CertificateNames) -> bytes:
        # A client whose certificate has no rights may still use SASL.
        with suppress(SprawlError):
            await self._login.authenticate(Credential("certificate", *names))
        return b""

    def _start_request_task(self, work: Coroutine[Any, Any, _Response]) -> None:
        self._task = asyncio.create_task(work, name="kafka.request")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Future[Any]) -> None:
        self._task = None
        if task.cancelled():
            self.close()
        elif isinstance(error := task.exception(), ProtocolError | SprawlError):
            self.close(str(error))
        elif error is not None:
            _log.error("Kafka request failed", exc_info=error)
            self.close()
        else:
            self._write(task.result())
            if self._login.has_failed:
                self.close()
            self._resume()

    def _on_commit(self, is_durable: bool) -> None:
        self._commits_pending -= 1
        if not is_durable:
            # The outcome is unknown. The client reconnects and retries its batches in order.
            self.abort()
            return
        # The first callback of a commit releases the responses of the others too.
        if responses := self._native.release(self._now_ns()):
            self._write(responses)
        if self._is_closing:
            self.close()
        elif self._is_blocked:
            self._is_blocked = False
            self._resume()

    def _resume(self) -> None:
        if self._task is not None or self._is_closing:
            return
        if self._is_read_paused:
            self._is_read_paused = False
            self._transport.resume_reading()
        self._serve(b"", 0)

    def _pause_reading(self) -> None:
        if not self._is_read_paused and not self._transport.is_closing():
            self._is_read_paused = True
            self._transport.pause_reading()

    def _stop_serving(self) -> None:
        self._is_closing = True
        if self._task is not None:
            self._task.cancel()

    def _write(self, data: _Response) -> None:
        if data and not self._transport.is_closing():
            if isinstance(data, KafkaFetchResponse):
                # The transport gets a copy of what the socket does not accept now. A client that
                # stops reading would otherwise pin every chunk and page that its response refers to.
                is_idle = not self._transport.get_write_buffer_size()
                data = memoryview(data.send(self._direct_write_fd if is_idle else None))
            self._transport.write(data)
            if self._is_write_paused:
                self._set_unsent(self._transport.get_write_buffer_size())

    def _set_unsent(self, size: int) -> None:
        self._services.broker.engine.add_unsent(size - self._unsent_bytes)
        self._unsent_bytes = size
