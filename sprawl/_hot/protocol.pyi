"""The asyncio protocol of the edge; see ``sprawl.edge.interfaces`` for what it keeps to."""

import asyncio
from collections.abc import Callable

from typing_extensions import disjoint_base

from sprawl._native import Page
from sprawl.edge.caps import ConnectionCaps
from sprawl.edge.interfaces import Host, OpenStream, UpgradeHandler
from sprawl.log.reads import Want

@disjoint_base
class NodeTime:
    """The one clock of a node: runs with the monotone clock, and toward the wall clock as it is steered."""

    def now_ns(self) -> int:
        """Nanoseconds since the Unix epoch."""

    def at(self, monotonic_ns: int) -> int:
        """Node time at a reading of the monotone clock that is not older than the last steering."""

    def steer(self, monotonic_ns: int, node_ns: int, behind_ns: int, part: int) -> None:
        """Where node time is from a reading of the monotone clock on.

        ``behind_ns`` is how far behind the wall clock (negative: ahead); one of ``part`` nanoseconds
        makes up for it.
        """

@disjoint_base
class Histogram:
    """Durations in powers of two of a nanosecond."""

    def snapshot(self) -> tuple[list[int], int]:
        """Counts by entry and the sum of all durations in ns."""

@disjoint_base
class Watch:
    """One reader that is told of new data."""

@disjoint_base
class Listener:
    """All connections of one port."""

    open_stream: OpenStream | None
    """Who opens streams to other nodes; None before there are any."""

    deliver_time: Histogram
    receive_time: Histogram
    tick_time: Histogram
    def __init__(
        self,
        engine: object,
        host: Host,
        loop: asyncio.AbstractEventLoop,
        *,
        caps: ConnectionCaps,
        is_hot: bool,
        time: NodeTime,
    ) -> None: ...
    @property
    def factory(self) -> Callable[[], asyncio.BaseProtocol]:
        """Makes a protocol for a new connection."""

    @property
    def connections_count(self) -> int:
        """Open connections of this port."""

    def abort(self) -> None:
        """Closes every connection now."""

    def drain(self) -> None:
        """Closes idle connections now, others after their open answer."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Reads from disk what the reader wants, then calls back whether it was fed.

        False when it wants nothing: nothing is called then.
        """

    def histograms(self) -> dict[str, tuple[list[int], int]]:
        """Time spent per stage: name to counts and sum in ns."""

    def read_page(self, want: Want, done: Callable[[Page | None], None]) -> None:
        """Reads a page from disk and calls ``done`` with it, None when it cannot be read."""

    def heard(self, woken: list[int]) -> None:
        """Another node has brought or taken something: answers leave, these partitions show more."""

    def synced(self, end_lsn: int, mark: int) -> None:
        """Everything up to ``mark`` is on disk: answers that waited leave, readers are woken."""

    def tick(self) -> None:
        """Does what is due by time alone."""

    def park(self, reader: object) -> None:
        """Wakes a reader no more until ``unpark``; harmless when it is not watched."""

    def turn_away(self) -> None:
        """Whoever waits for an answer is told that its outcome is unknown."""

    def unpark(self, reader: object) -> None:
        """Wakes it again."""

    def unwatch(self, reader: object) -> None:
        """Ends the calls for a reader."""

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[[Want, Callable[[Page | None], None]], None],
    ) -> None:
        """Connects the disk tier: who is woken when a tick left something, who reads pages."""

    def use_reserve(self, take: Callable[[asyncio.Transport], None]) -> None:
        """``take`` gets the connections of clients that are above the bounds, instead of their refusal."""

    def use_client_address(self, client_address: Callable[[str, int], str]) -> None:
        """Identify each direct client by ``client_address(socket_address, now_ns)``."""

    def use_forwarder(self, open_stream: OpenStream) -> None:
        """Connects the other nodes: who opens a stream to one of them for a client."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Calls back once per tick in which the reader has new data."""

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        """Calls back once ``mark`` is on disk, in the order of the calls; False: nobody will know."""

@disjoint_base
class Way:
    """One connection's requests on their way to one other node: the sink of their stream."""

    def cut(self, unseen: int) -> None: ...
    def ended(self, unseen: int) -> None: ...
    def fed(self, data: bytes) -> None: ...
    def write_paused(self) -> None: ...
    def write_resumed(self) -> None: ...

@disjoint_base
class Share:
    """One request of a publish that several leaders answer: the sink of its stream."""

    def cut(self, unseen: int) -> None: ...
    def ended(self, unseen: int) -> None: ...
    def fed(self, data: bytes) -> None: ...
    def write_paused(self) -> None: ...
    def write_resumed(self) -> None: ...

@disjoint_base
class Protocol:
    """One connection."""

    @property
    def is_forwarded(self) -> bool: ...
    @property
    def is_closing(self) -> bool: ...
    @property
    def is_paused(self) -> bool: ...
    @property
    def peer(self) -> tuple[str, int]: ...
    def abort(self) -> None: ...
    def choke(self, is_choked: bool) -> None: ...
    def close(self) -> None: ...
    def dismiss(self) -> None: ...
    async def drained(self) -> None: ...
    def finish(self, close: bool) -> None: ...
    def take_over(self, handler: UpgradeHandler) -> None: ...
    def write(self, data: bytes) -> None: ...
    def connection_lost(self, error: Exception | None) -> None: ...
    def connection_made(self, transport: asyncio.BaseTransport) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def eof_received(self) -> bool: ...
    def pause_writing(self) -> None: ...
    def resume_writing(self) -> None: ...
