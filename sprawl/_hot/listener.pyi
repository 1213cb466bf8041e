"""Accepts the connections of one port, runs their timers, and releases committed responses."""

import asyncio
from collections.abc import Callable

from typing_extensions import disjoint_base

from sprawl._hot.interfaces import OpenStream, RequestHandler
from sprawl._hot.timing import NodeTime
from sprawl._native import LoadedRecords, Page, Reader, RecordRead
from sprawl.common.native_types import ReadRequest
from sprawl.security.connection_limits import ConnectionCaps

@disjoint_base
class Listener:
    """Manages all connections of one port."""

    def __init__(
        self,
        engine: object,
        host: RequestHandler,
        loop: asyncio.AbstractEventLoop,
        *,
        caps: ConnectionCaps,
        is_hot: bool,
        time: NodeTime,
    ) -> None: ...
    @property
    def open_stream(self) -> OpenStream | None:
        """The function that opens a stream to another node, or None outside a cluster."""

    @property
    def factory(self) -> Callable[[], asyncio.Protocol]:
        """The protocol factory for new connections."""

    @property
    def connections_count(self) -> int:
        """The number of open connections."""

    def abort(self) -> None:
        """Close every connection immediately."""

    def drain(self) -> None:
        """End long polls and streams, and close each connection after its current response."""

    def fetch(self, reader: object, callback: Callable[[bool], None]) -> bool:
        """Load the page that ``reader`` needs, then call ``callback(succeeded)``.

        Return False, and never call back, if it needs no page.
        """

    def histograms(self) -> dict[str, tuple[list[int], int]]:
        """Return (bucket counts, sum in ns) for each processing stage."""

    def read_page(self, want: ReadRequest, done: Callable[[Page | None], None]) -> None:
        """Read a page from a lower tier and call ``done`` with it, or with None on failure."""

    def on_replicated(self, woken: list[int]) -> None:
        """Handle replication progress: release responses and wake the ``woken`` partitions."""

    def schedule_tick(self) -> None:
        """End the current tick soon, to commit and deliver what another listener has appended."""

    def synced(self, end_lsn: int, mark: int) -> None:
        """Record an fsync up to commit sequence ``mark``; release responses and wake readers."""

    def note_activity(self) -> None:
        """Record work that needs frequent ticks."""

    def take_activity(self) -> bool:
        """Return whether there has been such work since the last call, or a timeout is pending."""

    def call_on_activity(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once, at the next work that needs frequent ticks."""

    def tick(self) -> None:
        """Run the timers: long polls, timeouts, heartbeats and expiry.

        Deadlines use the monotonic clock, so a jump in node time does not affect them.
        """

    def suspend(self, reader: object) -> None:
        """Suspend notifications until ``resume``, so that blocked readers cost nothing per tick."""

    def fail_pending_commits(self) -> None:
        """Fail every request that waits for a commit with an unknown outcome."""

    def resume(self, reader: object) -> None:
        """Resume notifications for a parked reader."""

    def unwatch(self, reader: object) -> None:
        """Stop watching ``reader``. Does nothing if it is not watched."""

    def pattern_readers(self) -> dict[str, Reader]:
        """Return one open stream or waiting read for each pattern that is being read."""

    def use_remote_reads(
        self,
        send_requests: Callable[[], None],
        read_remote: Callable[[object, Callable[[bool], None]], bool],
    ) -> None:
        """Call ``send_requests`` after each tick, and try ``read_remote`` before a disk read."""

    def retry_leaderless(self) -> None:
        """Retry the requests that wait for a leader, its offsets, a key lookup or the throttle."""

    def use_consumers(self, consumers: object, serve: Callable[..., bool]) -> None:
        """Let a ``QueueDriver`` lease the messages of each tick before the tick is committed."""

    def use_key_lookups(self, start: Callable[[], None]) -> None:
        """Call ``start`` after each tick in which publishes wait for a disk lookup of their keys."""

    def after_key_lookup(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the next lookup of idempotency keys has finished."""

    def key_lookup_finished(self) -> None:
        """Retry the publishes that wait for a lookup of idempotency keys."""

    def use_disk(
        self,
        wake_committer: Callable[[], None],
        read_disk: Callable[
            [ReadRequest | RecordRead, Callable[[Page | LoadedRecords | None], None]], None
        ],
    ) -> None:
        """Connect the disk tier.

        ``wake_committer()`` is called when a tick has data to commit. ``read_disk(want, done)``
        must call ``done(page)`` on the loop, with None if the read fails.
        """

    def use_reserve(self, take: Callable[[asyncio.Transport], None]) -> None:
        """Pass connections over the limit to ``take(transport)`` instead of rejecting them."""

    def use_client_address(self, client_address: Callable[[str, int], str]) -> None:
        """Identify each direct client by ``client_address(socket_address, now_ns)``."""

    def use_trusted_proxies(self, is_trusted_proxy: Callable[[str], bool]) -> None: ...
    def use_guards(self, new_guard: Callable[..., object]) -> None:
        """Restrict each connection for which ``new_guard`` returns a guard."""

    def use_forwarder(self, open_stream: OpenStream) -> None:
        """Enable forwarding through ``open_stream(node_id, address, port, hops, sink)``."""

    def watch(self, reader: object, callback: Callable[[], None]) -> None:
        """Call ``callback`` in each tick in which ``reader`` has new data."""

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        """Call ``callback(True)`` once commit sequence ``mark`` is reached, in registration order.

        Call ``callback(False)`` if the outcome becomes unknown or, unless ``is_patient`` is set,
        the publish timeout expires.
        """
