"""TCP and UDP between the simulated processes, which all have the address 127.0.0.1.

A connection is ordered, and writes never block unless a test's socket has stopped reading. A network
partition drops datagrams, and delays segments until it heals, as TCP's retransmissions would.
"""

import asyncio
import errno
import io
import socket
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Any, Final, Self

from tests.simulation.scheduler import Process, Scheduler

HOST: Final = "127.0.0.1"
_LATENCIES_NS: Final = (100_000, 500_000, 2_000_000)
_JITTER_NS: Final = (100_000_000, 300_000_000)
_END, _RESET = "end of stream", "reset"


class Network:
    """The bound ports, the open connections and the current partition."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler: Final = scheduler
        self.isolated: Final[set[str]] = set()
        """The nodes that reach only each other and the clients."""
        self.blocked_links: Final[set[frozenset[str]]] = set()
        """The pairs of nodes between which gossip passes, but TCP does not."""
        self.datagram_loss: Final[dict[str, float]] = {}
        """The fraction of each node's outgoing datagrams that is dropped."""
        self.has_datagram_jitter = False
        """Whether datagrams take 100 to 300 ms, and one in ten arrives twice."""
        self.sockets: Final[dict[tuple[int, int], Socket]] = {}
        self.transports: Final[dict[Transport, None]] = {}
        self._latency_ns = scheduler.random.choice(_LATENCIES_NS)
        self._client_ports: Final = count(30_000)

    def draw_latency_ns(self) -> int:
        return self.scheduler.draw_delay_ns(self._latency_ns)

    @contextmanager
    def fixed_latency(self) -> Iterator[None]:
        """Deliver everything that is sent in the block at the same time."""
        before_ns, self._latency_ns = self._latency_ns, 0
        try:
            yield
        finally:
            self._latency_ns = before_ns

    def is_partitioned(self, one: Process, other: Process) -> bool:
        is_split = (one.name in self.isolated) != (other.name in self.isolated)
        return is_split and one.is_node and other.is_node

    def blocks_tcp(self, one: Process, other: Process) -> bool:
        return self.is_partitioned(one, other) or {one.name, other.name} in self.blocked_links

    def draw_datagram_delays_ns(self, sender: Process) -> list[int]:
        """Return the delay of each copy of a datagram that arrives."""
        random, loss = self.scheduler.random, self.datagram_loss.get(sender.name)
        if self.has_datagram_jitter:
            copies = range(2 if random.random() < 0.1 else 1)
            delays_ns = [random.randrange(*_JITTER_NS) for _ in copies]
        else:
            delays_ns = [self.draw_latency_ns()]
        return [delay_ns for delay_ns in delays_ns if not loss or random.random() >= loss]

    def heal(self) -> None:
        self.isolated.clear()
        self.blocked_links.clear()
        for transport in self.transports:
            self.scheduler.after(self.draw_latency_ns(), transport.process, transport.deliver)

    def bind(self, process: Process, port: int, kind: int = socket.SOCK_STREAM) -> Socket:
        assert (kind, port) not in self.sockets, f"port {port} is in use"
        bound = self.sockets[kind, port] = Socket(self, process, port, kind)
        return bound

    def connect(self, process: Process, host: str, port: int) -> Transport:
        """Return the client's end of a new connection. Raises ConnectionRefusedError."""
        listener = self.sockets.get((socket.SOCK_STREAM, port))
        if listener is None or host not in (HOST, "localhost"):
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        near = Transport(self, process, 30_000 + next(self._client_ports) % 30_000)
        far = Transport(self, listener.process, port)
        near.peer, far.peer = far, near
        self.scheduler.after(0, listener.process, listener.enqueue, far)
        return near

    def close_all(self, process: Process) -> None:
        """Close the sockets of a process that has ended, as the kernel does."""
        for bound in [one for one in self.sockets.values() if one.process is process]:
            bound.close()
        for transport in [one for one in self.transports if one.process is process]:
            process.retained.append(transport)
            transport.close()


class Socket:
    """A listening or datagram socket, or the socket of a connection."""

    family: Final = socket.AF_INET

    def __init__(self, network: Network, process: Process, port: int, kind: int) -> None:
        self.process, self.port, self.type = process, port, kind
        self.pending: Final[deque[Any]] = deque()
        """Connections that are not accepted yet, or unread datagrams."""
        self.on_readable: Callable[[], object] | None = None
        self._network: Final = network

    def getsockname(self) -> tuple[str, int]:
        return HOST, self.port

    def fileno(self) -> Socket | None:
        """Return what ``add_reader`` takes. A connection has no descriptor for direct writes."""
        return self if self.type == socket.SOCK_DGRAM else None

    def setsockopt(self, *_: object) -> None:
        """Ignore the option."""

    def getsockopt(self, _level: int, _option: int, size: int = 0) -> bytes | int:
        """Return an empty ``tcp_info``, or the segment size."""
        return bytes(size) if size else 1_400

    def close(self) -> None:
        if self._network.sockets.get((self.type, self.port)) is self:
            del self._network.sockets[self.type, self.port]
        while self.pending and self.type == socket.SOCK_STREAM:
            self.pending.popleft().close()

    def enqueue(self, item: object) -> None:
        self.pending.append(item)
        if self._network.sockets.get((self.type, self.port)) is not self:
            self.close()
        elif self.on_readable is not None:
            self.on_readable()

    def recvfrom(self, _size: int) -> tuple[bytes, tuple[str, int]]:
        if not self.pending:
            raise BlockingIOError
        return self.pending.popleft()

    def sendto(self, data: bytes, address: tuple[str, int]) -> None:
        network, data = self._network, bytes(data)
        network.scheduler.trace(f"udp {self.port}>{address[1]}", data)
        target = network.sockets.get((socket.SOCK_DGRAM, address[1]))
        if target is not None and not network.is_partitioned(self.process, target.process):
            datagram = data, self.getsockname()
            for delay_ns in network.draw_datagram_delays_ns(self.process):
                network.scheduler.after(delay_ns, target.process, target.enqueue, datagram)


class Transport(asyncio.Transport):
    """One end of a connection. Input stays in ``received`` while there is no protocol."""

    peer: Transport

    def __init__(self, network: Network, process: Process, port: int) -> None:
        super().__init__()
        self.process, self.port = process, port
        self.received: Final[deque[bytes | str]] = deque()
        self._network: Final = network
        self._protocol: Any = None
        self._is_closing = self._is_paused = False
        self._last_arrival_ns = 0
        self._unsent: bytearray | None = None
        self._high_water_bytes, self._is_writing_paused = 64 << 10, False
        network.transports[self] = None

    def start(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)
        self.deliver()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "socket":
            return Socket(self._network, self.process, self.port, socket.SOCK_STREAM)
        ports = {"peername": self.peer.port, "sockname": self.port}
        return (HOST, ports[name]) if name in ports else default

    def write(self, data: Any) -> None:
        if self._unsent is not None and not self._is_closing:
            self._unsent += data
            if len(self._unsent) > self._high_water_bytes and not self._is_writing_paused:
                self._is_writing_paused = True
                self._protocol.pause_writing()
        elif not self._is_closing and (data := bytes(data)):
            # Peer frames are encrypted, and some list the entries of a hash table in its order.
            is_peer_link = self.process.is_node and self.peer.process.is_node
            traced = b"%d bytes" % len(data) if is_peer_link else data
            self._network.scheduler.trace(f"tcp {self.port}>{self.peer.port}", traced)
            self._send(data)
            if self.peer.is_closing():
                self.peer._send(_RESET)

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        self.write(b"".join(list_of_data))

    def write_eof(self) -> None:
        self._send(_END)

    def can_write_eof(self) -> bool:
        return True

    def close(self) -> None:
        self._close(None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        self._network.scheduler.after(0, self.process, self.deliver)

    def is_reading(self) -> bool:
        return not self._is_paused and not self._is_closing

    def get_write_buffer_size(self) -> int:
        return len(self._unsent or b"")

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water_bytes = high or self._high_water_bytes

    def close_window(self) -> None:
        """Buffer all writes, as if the peer's receive window were full."""
        self._unsent = bytearray()

    def open_window(self) -> None:
        unsent, self._unsent = self._unsent, None
        self.write(unsent)
        if self._is_writing_paused and not self._is_closing:
            self._is_writing_paused = False
            self._protocol.resume_writing()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def deliver(self) -> None:
        """Pass the received data to the protocol, if it can take any."""
        network, received = self._network, self.received
        has_faults = network.isolated or network.blocked_links
        if has_faults and network.blocks_tcp(self.process, self.peer.process):
            return
        while received and self._protocol and not (self._is_paused or self._is_closing):
            item, protocol = received.popleft(), self._protocol
            if item is _RESET:
                self._close(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
            elif item is _END:
                if not protocol.eof_received():
                    self.close()
            elif hasattr(protocol, "get_buffer"):
                with memoryview(protocol.get_buffer(-1)) as buffer:
                    size = min(len(buffer), len(item))
                    buffer[:size] = item[:size]
                if size < len(item):
                    received.appendleft(item[size:])
                protocol.buffer_updated(size)
            else:
                protocol.data_received(item)

    def _send(self, item: bytes | str) -> None:
        scheduler = self._network.scheduler
        arrival_ns = max(self._last_arrival_ns, scheduler.now_ns + self._network.draw_latency_ns())
        self._last_arrival_ns = arrival_ns
        scheduler.after(arrival_ns - scheduler.now_ns, self.peer.process, self.peer._receive, item)

    def _receive(self, item: bytes | str) -> None:
        self.received.append(item)
        self.deliver()

    def _close(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            del self._network.transports[self]
            self._send(_END)
            if self._protocol is not None:
                self.process.loop.call_soon(lambda: self._protocol.connection_lost(error))


class BlockingSocket:
    """A connected socket for the test's own code. Waiting for input runs the simulation."""

    def __init__(self, transport: Transport, scheduler: Scheduler, timeout_s: float | None) -> None:
        self._transport: Final = transport
        self._scheduler: Final = scheduler
        self.settimeout(timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def is_readable(self) -> bool:
        return bool(self._transport.received)

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s if isinstance(timeout_s, int | float) else 3_600

    def setsockopt(self, *_: object) -> None:
        """Ignore the option."""

    def sendall(self, data: bytes) -> None:
        self._transport.write(data)

    def stop_reading(self) -> None:
        self._transport.peer.close_window()

    def resume_reading(self) -> int:
        """Return the number of bytes that the server has buffered since ``stop_reading``."""
        server = self._transport.peer
        self._scheduler.after(0, server.process, server.open_window)
        return server.get_write_buffer_size()

    def recv(self, size: int) -> bytes:
        received = self._transport.received
        if not received and not self._scheduler.run(self._timeout_s, received.__len__):
            raise TimeoutError("timed out")
        if isinstance(received[0], str):
            return b""
        data = received.popleft()
        if len(data) > size:
            received.appendleft(data[size:])
        return data[:size]

    def makefile(self, _mode: str) -> io.BufferedReader:
        return io.BufferedReader(_Reader(self))

    def close(self) -> None:
        self._transport.close()


class _Reader(io.RawIOBase):
    def __init__(self, source: BlockingSocket) -> None:
        self._source: Final = source

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._source.recv(len(buffer))
        buffer[: len(data)] = data
        return len(data)
