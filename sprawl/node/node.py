"""The node lifecycle: start components in dependency order and stop them in reverse.

A failed background task stops the node. The ports and data directory are released after ``stop``
and after a failed start.
"""

import asyncio
import dataclasses
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from sprawl import background
from sprawl.cluster.addresses import format_address
from sprawl.cluster.rehearsal import is_rehearsal
from sprawl.errors import SprawlError, StartError, Unavailable
from sprawl.limits import LINK_CLOSED_PORT_RETRY_S, LOG_LINE_CHARS_MAX, SAMPLE_INTERVAL_S
from sprawl.metrics.system import LoadSampler
from sprawl.node import logs
from sprawl.node.banner import banner_lines, ready_line, tiers_line
from sprawl.node.components import Build, Components, NewCluster
from sprawl.node.data.directory import Directory
from sprawl.node.data.unused_data import unused_data_warnings
from sprawl.node.network.ports import Ports
from sprawl.node.network.tls import exposure_warning, is_loopback, kafka_exposure_warning
from sprawl.node.platform import HOST, Platform
from sprawl.node.process.heap import HeapTrimmer, held_bytes
from sprawl.node.process.runtime import RESTART, shorten_gil_interval
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.node.wiring.build import build_components, load_cluster
from sprawl.settings import Loaded, Settings
from sprawl.settings.exposure import host_only_reason
from sprawl.settings.show import changes
from sprawl.system.clock import Clock
from sprawl.system.descriptors import connection_budget, raise_file_limit

if TYPE_CHECKING:
    from sprawl.cluster.membership import Cluster
    from sprawl.kafka.server import KafkaServer
    from sprawl.log.tier import DiskTier
    from sprawl.predictor.predictor import Predictor

_log: Final = logging.getLogger("sprawl.node")
# Extra time after the drain timeout before the edge's shutdown is cancelled.
_DRAIN_GRACE_S: Final = 0.5
# With the drain and the last upload, this has to fit in the 30 s that service managers allow.
_SEAL_TIMEOUT_S: Final = 6.0
# A limit on open files that admits fewer clients than this is logged as a warning.
_FEW_CONNECTIONS: Final = 2_000
# A cluster that misses a member reaches its port within this time. Startup usually takes longer.
_CONTACT_WINDOW_S: Final = 2 * LINK_CLOSED_PORT_RETRY_S


class Node:
    """A broker node. ``run`` covers its whole lifecycle."""

    def __init__(
        self,
        settings: Settings,
        ports: Ports,
        directory: Directory,
        *,
        clock: Clock,
        version: str,
        build: Build = build_components,
        reload: Callable[[], Loaded] | None = None,
        platform: Platform = HOST,
    ) -> None:
        self.view: Final = LiveView(settings, directory, ports, clock, version)
        self.tasks: Final = Tasks(self._task_failed, self.request_restart)
        self._ports = ports
        self._directory = directory
        self._clock = clock
        self._build = build
        self._reload = reload
        self._platform = platform
        self._components: Components | None = None
        self._cluster: Cluster | None = None
        self._kafka: KafkaServer | None = None
        self._joining: asyncio.Task[None] | None = None
        self._stop_requested = asyncio.Event()
        self._abort_drain = asyncio.Event()
        self._exit_status = 0
        self._should_restart = False

    async def run(self) -> int:
        """Serve until a signal or failure, and return the exit status or ``RESTART``."""
        self._watch_signals()
        try:
            await self.start()
            await self._stop_requested.wait()
        finally:
            await self.stop(drain=self._exit_status == 0)
        return RESTART if self._should_restart else self._exit_status

    async def start(self) -> None:
        """Start the components. Return when the node is ready or a stop was requested.

        HTTP is served as soon as the log is open, because the object store may be slow to respond.
        """
        view, settings = self.view, self.view.settings
        background.current_supervisor().retries_internal_errors = True
        if shortage := raise_file_limit(settings.connections_max):
            clients = connection_budget(settings.connections_max).clients
            is_notable = settings.is_given("connections_max") or clients < _FEW_CONNECTIONS
            _log.log(logging.WARNING if is_notable else logging.DEBUG, shortage)
        components = self._components = self._build(settings, view, self.tasks, self._directory)
        # The log has already recorded this boot, so a crash here leaves it ahead of node.json.
        self._directory.record_start(last_log_boot=settings.has_disk)
        view.load = self._platform.new_load_sampler(
            self._clock,
            view.disk_path,
            lambda: components.engine.stats()["counters"],
            lambda: 0 if self._cluster is None else self._cluster.traffic_bytes,
            lambda: len(self.tasks),
        )
        shorten_gil_interval()
        is_alone, new_cluster = components.is_alone, components.new_cluster
        if is_rehearsal(self._directory.path):
            # It can have the id of a running cluster, whose members would accept it as a peer.
            self._ports.close_cluster()
            if is_alone:
                # A cluster's backup is a replica's log, which needs a cluster even without peers.
                new_cluster = None
        elif is_alone and components.suspend_if_new is not None:
            is_alone = not await components.suspend_if_new(self._is_contacted)
        if components.authentication is not None:
            await components.authentication.start(self.tasks)
        await components.edge.start(self._ports.http, self._ports.health)
        if self._ports.kafka:
            from sprawl.kafka.server import KafkaServer

            self._kafka = KafkaServer(components.edge.services(), self.tasks.start)
            await self._kafka.start(self._ports.kafka)
        if self._ports.sqs:
            from sprawl.sqs.server import SqsServer

            await SqsServer(components.edge).start(self._ports.sqs)
        self._announce_ports()
        sample_load = partial(_sample_load, view.load, components.predictor)
        self.tasks.every("node.sample-load", SAMPLE_INTERVAL_S, sample_load)
        if components.predictor is not None:
            components.predictor.observe(view.load.latest)
            self.tasks.start("predictor.run", components.predictor.run())
            self.tasks.start("predictor.capacity", components.predictor.capacity.run())
            self.tasks.start("predictor.thresholds", components.predictor.scaling.follow())
        heap = HeapTrimmer(lambda: held_bytes(components.engine.stats()["gauges"]))
        self.tasks.every("node.heap", 1, heap.tick)
        if components.clock is not None:
            self.tasks.every("node.clock", 1, components.clock.tick)
        if components.disk is not None:
            from sprawl.upgrade.lmdb_log.relocation import relocate_payloads

            self.tasks.every("log.tick", 1, components.disk.tick)
            self.tasks.every("log.maintenance", 1, components.disk.maintain)
            self.tasks.every("log.files", 1, components.disk.verify_open_files)
            self.tasks.start("log.scrub", components.disk.scrubber.run())
            self.tasks.start("log.summarize", components.disk.summarizer.run())
            self.tasks.start("log.relocate", relocate_payloads(components.disk))
        if components.cloud is not None:
            contact = await _run_until(self._stop_requested, components.cloud.open())
            if contact is None:
                return
            contact.result()
            self.tasks.start("log.move", components.cloud.run())
        if components.disk is not None:
            # Started after the cloud tier, which it reads from.
            self.tasks.every("log.oldest", 1, components.disk.oldest_times.refresh)
            self.tasks.start("log.compact-keys", components.disk.compactor.run())
        if new_cluster is not None and not is_alone:
            joined = await _run_until(self._stop_requested, self._join(new_cluster))
            if joined is None:
                return
            joined.result()
        self._platform.freeze_startup_objects()
        view.state = "ready"
        self._announce_startup()
        if new_cluster is not None and is_alone:
            # A standalone node leads every slot, so defer clustering until a peer connects.
            self._joining = self.tasks.start("cluster.start", self._join_on_connection(new_cluster))

    async def stop(self, *, drain: bool) -> None:
        """Optionally drain for ``drain_timeout_s``, then release all resources. Idempotent."""
        if self._components is not None:
            self.view.state = "draining"
            if self._cluster is not None and drain:
                if self._components.cloud is not None:
                    await self._components.cloud.prepare_shutdown()
                # Transfer leadership before rejecting any client.
                await self._cluster.leave()
            await self._drain(self._components, self.view.settings.drain_timeout_s if drain else 0)
            if self._joining is not None:
                self._joining.cancel()
                await asyncio.wait({self._joining})
            if self._cluster is not None:
                await self._cluster.stop(leaves=drain)
            if self._components.predictor is not None:
                await self._components.predictor.stop()
            if self._components.cloud is not None:
                if drain:
                    await _seal_for_metadata_object(self._components.disk)
                await self._components.cloud.stop()
            await self.tasks.stop()
            is_flushed = self._components.disk is None or await self._components.disk.stop()
            self._components = None
            if drain and is_flushed:
                self._record_clean_stop()
            _log.info("node stopped", extra={"uptime_s": round(self.view.uptime_s(), 1)})
        if self.view.load is not None:
            self.view.load.close()
        self._ports.close()
        self._directory.release()

    async def _is_contacted(self) -> bool:
        """Return whether a connection has reached the cluster port soon after it was bound."""
        left_s = self._ports.bound_s + _CONTACT_WINDOW_S - time.monotonic()
        return await _wait_for_connection(self._ports.cluster, max(left_s, 0))

    async def _join_on_connection(self, new_cluster: NewCluster) -> None:
        """Start clustering when the first connection arrives on the cluster port."""
        await _wait_for_connection(self._ports.cluster)
        await self._join(new_cluster)

    async def _join(self, new_cluster: NewCluster) -> None:
        """Create and start the cluster service."""
        await asyncio.to_thread(load_cluster)
        self._cluster = new_cluster(self._ports.cluster)
        await self._cluster.start()

    def request_restart(self, why: str) -> None:
        """Drain and make ``run`` return ``RESTART``. A stop signal cancels the restart."""
        if not self._stop_requested.is_set():
            _log.info("starting again: %s", why)
            self._should_restart = True
            self._stop_requested.set()

    def request_stop(self) -> None:
        """Request a graceful shutdown. A second request ends the drain immediately."""
        self._should_restart = False
        if self._stop_requested.is_set():
            self._abort_drain.set()
        self._stop_requested.set()

    def reload(self) -> None:
        """Reload the settings and apply those that can change at runtime."""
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

    async def _drain(self, components: Components, timeout_s: float) -> None:
        """Wait for in-flight requests, until the timeout or a second stop request."""
        _log.info("draining", extra={"drain_timeout_s": timeout_s})
        if self._kafka is not None:
            # The edge also waits for these connections, because they share its connection limit.
            self._kafka.drain()
        work = components.edge.stop(timeout_s)
        drained = await _run_until(self._abort_drain, work, timeout_s + _DRAIN_GRACE_S)
        if self._kafka is not None:
            self._kafka.abort()
        if drained is None:
            _log.warning("closing with requests still in flight")
        elif error := drained.exception():
            _log.error("drain failed", exc_info=error)

    def _record_clean_stop(self) -> None:
        try:
            self._directory.record_clean_stop()
        except SprawlError as error:
            # The next boot will run crash recovery.
            _log.warning("cannot record the clean shutdown: %s", error.detail)

    def _watch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, self.request_stop)
        loop.add_signal_handler(signal.SIGHUP, self.reload)

    def _task_failed(self, failure: SprawlError) -> None:
        cause = failure.__cause__
        if isinstance(cause, StartError):
            # Pass the exception itself: a string would be truncated, losing the advice at its end.
            _log.error("stopping: %s", cause)
        else:
            _log.error("stopping: %s", failure.detail, exc_info=cause)
        self._exit_status, self._should_restart = 1, False
        self._stop_requested.set()

    def _announce_ports(self) -> None:
        view, host = self.view, self._display_address()
        protocol = "HTTPS" if view.settings.tls_cert else "HTTP"
        _log.info("%s server listening on %s:%d", protocol, host, view.http_port)
        if view.health_port:
            _log.info("health server listening on %s:%d", host, view.health_port)
        if view.settings.sqs_port:
            _log.info("SQS server listening on %s:%d", host, view.settings.sqs_port)
        for listener in view.kafka_listeners:
            _log.info(
                "Kafka server listening on %s, advertised as %s (%s)",
                format_address(
                    listener.host if listener.name else view.settings.client_addr, listener.port
                ),
                listener.advertised,
                ", ".join(filter(None, (listener.name, listener.protocol))),
            )

    def _display_address(self) -> str:
        address = self.view.settings.client_addr
        return f"[{address}]" if ":" in address else address

    def _announce_startup(self) -> None:
        view, http_addr = self.view, self.view.settings.http_addr
        _log.info(
            "data in %s, %s", view.disk_path, tiers_line(view), extra=_identity_log_fields(view)
        )
        warning = exposure_warning(view.settings, f"{self._display_address()}:{view.http_port}")
        if reason := host_only_reason(view.settings):
            _log.info(reason)
        elif warning and not is_loopback(http_addr):
            _log.warning(warning)
        for listener in view.kafka_listeners:
            if warning := kafka_exposure_warning(view.settings, listener):
                _log.warning(warning)
        view.log_leadership()
        if view.settings.process_group not in ("", view.node_id):
            return
        # Last, so that these warnings are still on the screen when the node seems to be empty.
        warnings = unused_data_warnings(view.settings, self._directory)
        if sys.stderr.isatty():
            lines = (
                logs.escaped(line, LOG_LINE_CHARS_MAX) for line in banner_lines(view, warnings)
            )
            sys.stderr.write("\n".join([*lines, ""]))
            sys.stderr.flush()
        else:
            for warning in warnings:
                _log.warning(warning)
            _log.info(ready_line(view))


def _sample_load(load: LoadSampler, predictor: Predictor | None) -> None:
    try:
        load.sample()
    except OSError as error:
        # For example, the process has run out of file descriptors.
        raise Unavailable(f"the load of this machine cannot be read: {error}") from error
    if predictor is not None:
        predictor.observe(load.latest)


async def _wait_for_connection(
    sockets: Sequence[socket.socket], timeout_s: float | None = None
) -> bool:
    """Wait for a pending TCP connection without accepting it. Return False after the timeout."""
    loop, is_pending = asyncio.get_running_loop(), asyncio.Event()
    listening = [sock for sock in sockets if sock.type == socket.SOCK_STREAM]
    for sock in listening:
        loop.add_reader(sock, is_pending.set)
    try:
        await background.wait_for_event(is_pending, timeout_s)
        for _ in range(2):
            # The timer may have fired before the event loop polled the sockets.
            await asyncio.sleep(0)
        return is_pending.is_set()
    finally:
        for sock in listening:
            loop.remove_reader(sock)


async def _run_until(
    event: asyncio.Event, work: Coroutine[Any, Any, None], timeout_s: float | None = None
) -> asyncio.Task[None] | None:
    """Return the finished task, or cancel it and return None on ``event`` or a timeout."""
    task, waiter = asyncio.ensure_future(work), asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait({task, waiter}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        return task if task.done() else None
    finally:
        task.cancel()
        waiter.cancel()
        await asyncio.wait({task, waiter})


def _identity_log_fields(view: LiveView) -> dict[str, object]:
    return {"node_id": view.node_id, "pid": os.getpid()}


async def _seal_for_metadata_object(disk: DiskTier | None) -> None:
    """Seal a standalone node's log, so that the last metadata object has current subscriptions."""
    if disk is None or disk.replica.is_replica:
        return
    try:
        async with asyncio.timeout(_SEAL_TIMEOUT_S):
            await disk.sealer.seal_until_now()
    except (SprawlError, TimeoutError) as error:
        _log.warning(
            "cannot seal the log; a restore would miss recent changes to subscriptions: %s",
            error.detail if isinstance(error, SprawlError) else "timed out during shutdown",
        )
