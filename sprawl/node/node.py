"""The node: builds the rooms, starts them in the order of their needs, stops them in reverse.

In: checked settings, bound ports, a locked directory. Out: a running node, and an exit status.
Invariants: nothing else constructs a service; a failed start gives back what it took; a background
task that dies stops the node; after ``stop`` the directory and the ports are free. Source:
docs/design/node.md.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import signal
import socket
import sys
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Final

from sprawl.clock import Clock
from sprawl.errors import SprawlError, StartError
from sprawl.limits import SAMPLE_INTERVAL_S
from sprawl.metrics.system import SystemLoad
from sprawl.node import logs
from sprawl.node.banner import banner_lines, tiers_line
from sprawl.node.directory import Directory
from sprawl.node.heap import Heap, held_bytes
from sprawl.node.ports import Ports
from sprawl.node.process import (
    START_AGAIN,
    quiet_collector,
    raise_file_limit,
    share_interpreter,
)
from sprawl.node.rooms import (
    Build,
    Clustering,
    Learning,
    NewCluster,
    Rooms,
    build_rooms,
    load_cluster,
)
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Loaded, Settings
from sprawl.settings.show import changes

_log: Final = logging.getLogger("sprawl.node")
_LOOPBACK: Final = ("localhost", "::1")
# Seconds a room gets beyond its own drain before it is closed under it.
_DRAIN_GRACE_S: Final = 0.5


class Node:
    """One node; ``run`` is its whole life."""

    def __init__(
        self,
        settings: Settings,
        ports: Ports,
        directory: Directory,
        *,
        clock: Clock,
        version: str,
        build: Build = build_rooms,
        reload: Callable[[], Loaded] | None = None,
    ) -> None:
        self.view: Final = LiveView(settings, directory, ports, clock, version)
        self.tasks: Final = Tasks(self._task_failed, self.start_again)
        self._ports = ports
        self._directory = directory
        self._clock = clock
        self._build = build
        self._reload = reload
        self._rooms: Rooms | None = None
        self._cluster: Clustering | None = None
        self._joining: asyncio.Task[None] | None = None
        self._stop_asked = asyncio.Event()
        self._is_hurried = asyncio.Event()
        self._exit_status = 0
        self._starts_again = False

    async def run(self) -> int:
        """Starts, serves until a signal or a failure, stops; returns the exit status, or ``START_AGAIN``."""
        self._watch_signals()
        try:
            await self.start()
            await self._stop_asked.wait()
        finally:
            await self.stop(drain=self._exit_status == 0)
        return START_AGAIN if self._starts_again else self._exit_status

    async def start(self) -> None:
        """Builds and starts the rooms; on return the node is ready, or was told to stop before.

        It answers as soon as its log is there: an object store may take long to say anything.
        """
        view, settings = self.view, self.view.settings
        if shortage := raise_file_limit(settings.connections_max):
            is_asked = settings.is_given("connections_max")
            _log.log(logging.WARNING if is_asked else logging.DEBUG, shortage)
        rooms = self._rooms = self._build(settings, view, self.tasks, self._directory)
        # The log has noted this start already: a crash between the two leaves the log ahead.
        self._directory.sign_start(with_log=settings.has_disk)
        view.load = SystemLoad(
            self._clock,
            view.disk_path,
            lambda: rooms.engine.stats()["counters"],
            lambda: 0 if self._cluster is None else self._cluster.traffic_bytes,
            lambda: len(self.tasks),
        )
        share_interpreter()
        await rooms.edge.start(self._ports.http, self._ports.health)
        self._announce_ports()
        self.tasks.start("node.sample-load", self._sample_load(view.load, rooms.predictor))
        if rooms.predictor is not None:
            self.tasks.start("predictor.run", rooms.predictor.run())
            self.tasks.start("predictor.thresholds", rooms.predictor.follow_thresholds())
        heap = Heap(lambda: held_bytes(rooms.engine.stats()["gauges"]))
        self.tasks.start("node.heap", self._every_second(heap.look))
        if rooms.clock is not None:
            self.tasks.start("node.clock", self._every_second(rooms.clock.look))
        if rooms.disk is not None:
            self.tasks.start("log.tick", self._every_second(rooms.disk.tick))
            self.tasks.start("log.keep", self._every_second(rooms.disk.maintain))
            self.tasks.start("log.scrub", rooms.disk.scrubber.run())
        if rooms.cloud is not None:
            contact = await _ended_before(self._stop_asked, rooms.cloud.open())
            if contact is None:
                return
            contact.result()
            self.tasks.start("log.move", rooms.cloud.run())
        if rooms.disk is not None:
            # It reads from the cloud, too.
            self.tasks.start("log.oldest", self._every_second(rooms.disk.oldest_times.look))
        new_cluster = rooms.new_cluster
        if new_cluster is not None and not rooms.is_alone:
            joined = await _ended_before(self._stop_asked, self._join(new_cluster))
            if joined is None:
                return
            joined.result()
        quiet_collector()
        view.state = "ready"
        self._announce()
        if new_cluster is not None and rooms.is_alone:
            # Nobody else can lead anything, and most nodes are never asked by another one.
            self._joining = self.tasks.start("cluster.start", self._join_if_called(new_cluster))

    async def stop(self, *, drain: bool) -> None:
        """Drains within ``drain_timeout_s``, then gives everything back; twice does nothing."""
        if self._rooms is not None:
            self.view.state = "draining"
            if self._cluster is not None and drain:
                # Others lead before this node turns anybody away.
                await self._cluster.leave()
            await self._drain(self._rooms, self.view.settings.drain_timeout_s if drain else 0)
            if self._joining is not None:
                self._joining.cancel()
                await asyncio.wait({self._joining})
            if self._cluster is not None:
                await self._cluster.stop(leaves=drain)
            if self._rooms.predictor is not None:
                await self._rooms.predictor.stop()
            if self._rooms.cloud is not None:
                if drain:
                    await _seal_for_snapshot(self._rooms)
                await self._rooms.cloud.stop()
            await self.tasks.stop()
            is_kept = self._rooms.disk is None or await self._rooms.disk.stop()
            self._rooms = None
            if drain and is_kept:
                self._sign_clean()
            _log.info("node stopped", extra={"uptime_s": round(self.view.uptime_s(), 1)})
        if self.view.load is not None:
            self.view.load.close()
        self._ports.close()
        self._directory.release()

    async def _join_if_called(self, new_cluster: NewCluster) -> None:
        """The same once somebody connects to the cluster port; until then it costs nothing."""
        await _called(self._ports.cluster)
        await self._join(new_cluster)

    async def _join(self, new_cluster: NewCluster) -> None:
        """Starts this node's part in its cluster."""
        await asyncio.to_thread(load_cluster)
        self._cluster = new_cluster(self._ports.cluster)
        await self._cluster.start()

    def start_again(self, why: str) -> None:
        """Ends ``run`` with a drain, for a process that begins once more; a signal ends it for good."""
        if not self._stop_asked.is_set():
            _log.info("starting again: %s", why)
            self._starts_again = True
            self._stop_asked.set()

    def ask_stop(self) -> None:
        """Ends ``run`` with a drain; asked again while draining, it ends at once."""
        self._starts_again = False
        if self._stop_asked.is_set():
            self._is_hurried.set()
        self._stop_asked.set()

    def reload(self) -> None:
        """Reads the settings again and applies those that may change while the node runs."""
        if self._reload is None:
            return
        try:
            loaded = self._reload()
        except SprawlError as error:
            _log.error("settings not reloaded: %s", error.detail)
            return
        applied = {}
        for row, old, new in changes(self.view.settings, loaded.settings):
            if not row.reloadable:
                _log.warning("setting %s needs a restart: %s stays, not %s", row.key, old, new)
                continue
            _log.warning("setting %s changed from %s to %s", row.key, old, new)
            applied[row.name] = getattr(loaded.settings, row.name)
        origins = dict(self.view.settings.origins)
        origins |= {n: o for n, o in loaded.settings.origins.items() if n in applied}
        settings = dataclasses.replace(self.view.settings, **applied, origins=origins)
        self.view.settings = settings
        logs.configure(log_format=settings.log_format, level=settings.log_level, clock=self._clock)
        _log.info("settings reloaded", extra={"changed_count": len(applied)})

    async def _drain(self, rooms: Rooms, timeout_s: float) -> None:
        """Lets the edge end what is open, until it has, the time is over, or somebody hurries."""
        _log.info("draining", extra={"drain_timeout_s": timeout_s})
        work = rooms.edge.stop(timeout_s)
        drained = await _ended_before(self._is_hurried, work, timeout_s + _DRAIN_GRACE_S)
        if drained is None:
            _log.warning("not everything in flight has ended, closing")
        elif error := drained.exception():
            _log.error("drain failed", exc_info=error)

    def _sign_clean(self) -> None:
        try:
            self._directory.sign_clean()
        except SprawlError as error:
            # The next start then looks at everything, as after a crash.
            _log.warning("the orderly stop is not noted: %s", error.detail)

    def _watch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self.ask_stop)
        loop.add_signal_handler(signal.SIGHUP, self.reload)

    def _task_failed(self, failure: SprawlError) -> None:
        cause = failure.__cause__
        if isinstance(cause, StartError):
            # It ends with what to do, so the log gets the error itself: text would be cut.
            _log.error("stopping: %s", cause)
        else:
            _log.error("stopping: %s", failure.detail, exc_info=cause)
        self._exit_status, self._starts_again = 1, False
        self._stop_asked.set()

    async def _every_second(self, act: Callable[[], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(1.0)
            await act()

    async def _sample_load(self, load: SystemLoad, predictor: Learning | None) -> None:
        is_known = True
        while True:
            if predictor is not None:
                predictor.observe(load.latest)
            await asyncio.sleep(SAMPLE_INTERVAL_S)
            was_known = is_known
            try:
                load.sample()
            except OSError as error:
                # As while all file descriptors are in use.
                is_known = False
                if was_known:
                    _log.warning("the load of this machine cannot be read: %s", error)
            else:
                is_known = True

    def _announce_ports(self) -> None:
        view, shown = self.view, self._shown_addr()
        _log.info("HTTP server listening on %s:%d", shown, view.http_port)
        if view.health_port:
            _log.info("health server listening on %s:%d", shown, view.health_port)

    def _shown_addr(self) -> str:
        http_addr = self.view.settings.http_addr
        return f"[{http_addr}]" if ":" in http_addr else http_addr

    def _announce(self) -> None:
        view, http_addr = self.view, self.view.settings.http_addr
        _log.info("data in %s, %s", view.disk_path, tiers_line(view), extra=_ids(view))
        if not _is_loopback(http_addr):
            _log.warning(
                "no client authentication on %s:%d: whoever reaches the port may publish and read; "
                "bind it with -httpAddr=127.0.0.1 or guard it by a firewall",
                self._shown_addr(),
                view.http_port,
            )
        view.tell_leader()
        if sys.stderr.isatty():
            sys.stderr.write("\n".join([*banner_lines(view), ""]))
            sys.stderr.flush()


async def _called(sockets: Sequence[socket.socket]) -> None:
    """Returns when a connection waits on one of the TCP sockets; it is not taken."""
    loop, is_called = asyncio.get_running_loop(), asyncio.Event()
    listening = [held for held in sockets if held.type == socket.SOCK_STREAM]
    for held in listening:
        loop.add_reader(held, is_called.set)
    try:
        await is_called.wait()
    finally:
        for held in listening:
            loop.remove_reader(held)


async def _ended_before(
    event: asyncio.Event, work: Coroutine[Any, Any, None], timeout_s: float | None = None
) -> "asyncio.Task[None] | None":
    """The task of ``work`` once it has ended; None when it was cancelled for the event or the time."""
    task, coming = asyncio.ensure_future(work), asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait({task, coming}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return task if task.done() else None
    finally:
        task.cancel()
        coming.cancel()
        await asyncio.wait({task, coming})


def _ids(view: LiveView) -> dict[str, object]:
    return {"node_id": view.node_id, "pid": os.getpid()}


def _is_loopback(address: str) -> bool:
    return address in _LOOPBACK or address.startswith("127.")


async def _seal_for_snapshot(rooms: Rooms, timeout_s: float = 2.0) -> None:
    """Seal a standalone log, so that the last metadata snapshot has current subscriptions."""
    if rooms.disk is not None and not rooms.disk.replica.is_replica:
        # If the disk is full or slow, the snapshot keeps the previously sealed state.
        with contextlib.suppress(SprawlError, TimeoutError):
            async with asyncio.timeout(timeout_s):
                await rooms.disk.sealer.seal_until_now()
