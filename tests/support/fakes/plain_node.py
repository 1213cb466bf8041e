"""Fakes of the node and connection interfaces used by Python request handlers."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Literal

from sprawl._hot.interfaces import UpgradeHandler
from sprawl._native import Page, Reader
from sprawl.broker.node_view import ClockState
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.common.native_types import ReadRequest
from sprawl.metrics.registry import SystemSample
from sprawl.settings.table import Settings

START_NS = 1_767_225_600_000_000_000
SAMPLE = SystemSample(
    cpu_percent=12.5,
    memory_ratio=0.28,
    disk_percent=41.0,
    network_bytes_per_s=99_999.0,
    traffic_bytes_per_s=10240.0,
    message_rate=3.2,
    cpu_trend=0,
    memory_trend=0,
    gc_cpu_fraction=0.01,
    tasks_count=22,
    heap_objects=1000,
    allocated_bytes=1_000_000,
    resident_bytes=500_000,
    open_files=12,
    cpu_seconds=1.5,
)


@dataclass
class PlainView:
    """A node that was started 12,075.2 s ago."""

    node_id: str = "N1"
    version: str = "0.1.0"
    address: str = "127.0.0.1"
    bind_port: int = 7946
    http_port: int = 8080
    health_port: int | None = 8081
    started_ns: int = START_NS
    state: Literal["starting", "ready", "draining"] = "ready"
    storage_type_effective: str = "memory"
    is_rehearsal: bool = False
    disk_path: str = "./data/7946"
    kafka_address: str = ""
    kafka_listeners: tuple = ()
    auto_create_topics: bool = True
    settings: Settings = field(default_factory=Settings)
    sample: SystemSample = SAMPLE
    sight: ClusterView | None = None
    clock_ns: int = START_NS + 12_075_200_000_000
    wall_ns: int = START_NS + 12_075_200_000_000

    @property
    def cluster(self) -> ClusterView:
        """The view set by the test, or a single-node view by default."""
        member = MemberView(
            node_id=self.node_id, host=self.address, port=self.bind_port, http_port=self.http_port
        )
        return self.sight or ClusterView(members=(member,), leader_id=self.node_id)

    def now_ns(self) -> int:
        return self.clock_ns

    def clock_state(self) -> ClockState:
        return ClockState(
            node_ns=self.clock_ns, wall_ns=self.wall_ns, is_suspect=self.clock_ns != self.wall_ns
        )

    async def accept_clock(self) -> None:
        self.clock_ns = self.wall_ns

    def uptime_s(self) -> float:
        return (self.clock_ns - self.started_ns) / 1e9

    def system(self) -> SystemSample:
        return self.sample


@dataclass
class PlainRequest:
    method: str = "GET"
    path: str = "/"
    query: bytes = b""
    headers: list[tuple[bytes, bytes]] = field(default_factory=list)
    body: bytes = b""
    http_version: str = "1.1"
    keep_alive: bool = True
    consumer_call: tuple[str, str] | None = None
    has_remote_owner: bool = False
    is_sqs: bool = False


class PlainConnection:
    """Records writes. ``finished`` is None until ``finish`` sets it to its ``close`` argument."""

    def __init__(self, peer: str = "127.0.0.1") -> None:
        self.peer = (peer, 40_000)
        self.is_forwarded = False
        self.guard = None
        self.written = bytearray()
        self.finished: bool | None = None
        self.is_closed = False
        self.is_aborted = False
        self.is_backpressured = False
        self.handler: UpgradeHandler | None = None
        self.may_write = asyncio.Event()
        self.may_write.set()

    @property
    def is_closing(self) -> bool:
        return self.is_closed

    is_output_throttled = False

    @property
    def is_paused(self) -> bool:
        return not self.may_write.is_set()

    def write(self, data: bytes) -> None:
        assert self.finished is None, "nothing is written after finish"
        self.written += data

    def finish(self, close: bool) -> None:
        assert self.finished is None, "finish was called twice"
        self.finished = close

    async def drained(self) -> None:
        await self.may_write.wait()

    def take_over(self, handler: UpgradeHandler) -> None:
        self.handler = handler

    def data_received(self, data: bytes) -> None:
        assert self.handler is not None
        self.handler.feed(data)

    def set_backpressure(self, is_backpressured: bool) -> None:
        self.is_backpressured = is_backpressured

    def close(self) -> None:
        self.is_closed = True

    def abort(self) -> None:
        self.is_closed = self.is_aborted = True

    dismiss = abort


class PlainWatcher:
    """Records callbacks so that tests can trigger them.

    ``wake`` simulates a tick, ``sync`` completes a commit sequence, and ``give`` completes the page
    fetches.
    """

    def __init__(self) -> None:
        self.watched: dict[int, Callable[[], None]] = {}
        self.parked: set[int] = set()
        self.unsynced: list[tuple[int, Callable[[], None]]] = []
        self.fetching: list[tuple[Reader, Callable[[bool], None]]] = []
        self.reading: list[tuple[ReadRequest, Callable[[Page | None], None]]] = []

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        self.watched[id(reader)] = callback

    def suspend(self, reader: object) -> None:
        self.parked.add(id(reader))

    def resume(self, reader: object) -> None:
        self.parked.discard(id(reader))

    def unwatch(self, reader: object) -> None:
        self.watched.pop(id(reader), None)

    def fetch(self, reader: Reader, callback: Callable[[bool], None]) -> bool:
        if reader.want is None:
            return False
        self.fetching.append((reader, callback))
        return True

    def give(self, read_page: Callable[[ReadRequest], Page] | None) -> None:
        """Feed each waiting reader its page, or fail the fetches if ``read_page`` is None."""
        fetches, self.fetching = self.fetching, []
        for reader, callback in fetches:
            if read_page is not None:
                reader.feed(read_page(reader.want))
            callback(read_page is not None)

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        self.unsynced.append((mark, callback))

    def use_key_lookups(self, start: Callable[[], None]) -> None:
        pass

    def key_lookup_finished(self) -> None:
        pass

    def after_key_lookup(self, callback: Callable[[], None]) -> None:
        callback()

    def sync(self, mark: int) -> None:
        ready = [callback for due, callback in self.unsynced if due <= mark]
        self.unsynced = [entry for entry in self.unsynced if entry[0] > mark]
        for callback in ready:
            callback(True)

    def read_page(self, want: ReadRequest, done: Callable[[Page | None], None]) -> None:
        self.reading.append((want, done))

    def wake(self) -> None:
        for reader, callback in list(self.watched.items()):
            if reader not in self.parked:
                callback()


def spawn(name: str, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(coroutine, name=name)
