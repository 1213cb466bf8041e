"""Acquire a node's resources and run it.

The order is: validate settings, configure logging, bind ports, look for old peers, inspect the data
directory, check the object store, lock and check the directory, raise its level, build the components.
Warnings are deferred so that a failed start prints only its SettingsError or StartError.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from sprawl._native import __version__
from sprawl.cluster.alone import is_alone
from sprawl.cluster.expected_member import expected_member_error, read_expectation
from sprawl.common.features import BASE_FEATURE_LEVEL
from sprawl.common.model import node_id_of
from sprawl.errors import SettingsError
from sprawl.log.store.filesystem import file_system_warning
from sprawl.log.store.threads import current_threads
from sprawl.node import logs
from sprawl.node.audit_file import open_audit_file
from sprawl.node.authentication import check_authentication, check_last_boot
from sprawl.node.data.directory import Directory, inspect_directory, open_directory
from sprawl.node.data.file_system import reject_new_network_directory
from sprawl.node.data.identity import read_identity
from sprawl.node.data.restored import (
    require_authentication,
    restrict_settings,
    restriction_warnings,
)
from sprawl.node.data.tier_change import require_same_tier
from sprawl.node.data.unused_data import reject_unused_data
from sprawl.node.network.peer_settings import (
    check_bootstrap_expect,
    check_peer_authentication,
    cluster_secrets,
    secret_warnings,
    short_secret_error,
)
from sprawl.node.network.ports import Ports, bind_ports
from sprawl.node.network.tls import load_certificate
from sprawl.node.object_store import object_store
from sprawl.node.platform import HOST, Platform
from sprawl.node.process.group_settings import (
    GroupMember,
    check_group,
    group_member,
    process_settings,
    require_all_processes,
)
from sprawl.node.process.heap import retain_fetch_buffers, use_single_arena
from sprawl.node.process.memory import fit_to_memory
from sprawl.settings import Loaded, Settings
from sprawl.settings.kafka_listeners import kafka_listeners
from sprawl.settings.show import effective_lines
from sprawl.system.clock import Clock, SystemClock
from sprawl.upgrade.caller_marker import convert_caller_marker

_log: Final = logging.getLogger("sprawl.node")


def launch(loaded: Loaded, reload: Callable[[], Loaded]) -> int:
    """Run a node until it stops, and return its exit status or ``RESTART``."""
    settings = restrict_settings(loaded.settings)
    if settings.has_cloud:
        # Validate the settings before any side effect.
        object_store(settings)
    check_authentication(settings)
    check_peer_authentication(settings)
    check_bootstrap_expect(settings)
    _reject_short_secret(settings)
    reject_unused_data(settings)
    reject_new_network_directory(settings)
    use_single_arena()
    if kafka_listeners(settings):
        retain_fetch_buffers()
    clock = SystemClock()
    load_certificate(settings, clock)  # Fail before any side effect.
    logs.configure(
        log_format=settings.log_format,
        level=settings.log_level,
        clock=clock,
    )
    import uvloop

    return uvloop.run(run_node(loaded, reload, clock, HOST))


def launch_group(loaded: Loaded, reload: Callable[[], Loaded]) -> int:
    """Run the supervisor of several processes, or one of the nodes that it has started."""
    from sprawl.node.process.supervisor import Supervisor, stop_with_supervisor

    if restrict_settings(loaded.settings).processes == 1:
        # The other processes of a rehearsal would have empty directories, and join the seeds.
        return launch(loaded, reload)
    if (member := group_member(os.environ)) is not None:

        def own(given: Loaded) -> Loaded:
            return replace(given, settings=process_settings(given.settings, member))

        stop_with_supervisor()
        return launch(own(loaded), lambda: own(reload()))
    settings = loaded.settings
    check_group(settings)
    _reject_short_secret(settings)
    reject_unused_data(settings)
    reject_new_network_directory(settings)
    # Bind exclusively once, or the processes could share the HTTP port with another group.
    with contextlib.closing(bind_ports(settings)) as ports, _open_directory(settings) as directory:
        node_id, path, port = directory.identity.node_id, directory.path, ports.http_port
    require_all_processes(path, node_id, settings.processes)
    members = [GroupMember(index, node_id, str(path), port) for index in range(settings.processes)]
    check_peer_authentication(process_settings(settings, members[-1]))
    logs.configure(log_format=settings.log_format, level=settings.log_level, clock=SystemClock())
    _log.info("starting %d processes that share HTTP port %d", len(members), port)
    return asyncio.run(Supervisor(members).run())


def _reject_short_secret(settings: Settings) -> None:
    """Raise SettingsError if a new node without seeds has a short secret. It creates a cluster."""
    if not settings.seeds and (error := short_secret_error(cluster_secrets(settings))):
        with inspect_directory(settings.directory, settings.bind_port) as (_, cluster_id):
            if not cluster_id:
                raise SettingsError(error)


async def run_node(
    loaded: Loaded, reload: Callable[[], Loaded], clock: Clock, platform: Platform
) -> int:
    """Acquire the ports and data directory, run the node, and release them."""

    def fitted(given: Loaded) -> Loaded:
        restricted = restrict_settings(given.settings)
        return replace(given, settings=fit_to_memory(restricted, platform.memory_bytes()))

    current_threads.set(platform.threads())
    loaded = fitted(loaded)
    settings = loaded.settings
    async with contextlib.AsyncExitStack() as stack:
        ports = platform.bind_ports(settings)
        stack.callback(ports.close)
        await _check_peers(settings, ports)
        if settings.has_disk:
            from sprawl.log.catalogue.bucket_identity import require_usable
            from sprawl.log.store.environment import FOLDER_NAME
            from sprawl.upgrade.lmdb_log.importer import undo_interrupted_import

            # Check the directory first, because the store check may create a bucket.
            with inspect_directory(settings.directory, settings.bind_port) as (path, _):
                undo_interrupted_import(path / FOLDER_NAME)
                require_usable(path, has_cloud=settings.has_cloud)
                require_authentication(settings, path)
        store_check = None
        if settings.has_cloud:
            from sprawl.node.store_check import StoreCheck
            from sprawl.node.wiring.build import preload_components

            store_check = StoreCheck(settings, clock, platform)
            stack.push_async_callback(store_check.stop)
            # Overlap the imports with the startup of the worker process.
            await asyncio.to_thread(preload_components)
            await store_check.wait()
        directory = stack.enter_context(_open_directory(settings))
        require_all_processes(directory.path, directory.identity.node_id, settings.processes)
        check_last_boot(settings, directory)
        require_same_tier(directory, has_disk=settings.has_disk)
        has_seeds = bool(directory.seeds(settings.seeds))
        if not has_seeds and (expected := read_expectation(directory.path)):
            raise expected_member_error(directory.path, expected)
        if settings.audit_file:
            stack.enter_context(open_audit_file(settings.audit_file, clock))
        # Older releases reject the directory from here on, so add new checks above.
        directory.raise_to_base_level()
        convert_caller_marker(directory.path, has_seeds=has_seeds)
        place = file_system_warning(directory.path) if settings.has_disk else ""
        warnings = (
            *ports.warnings,
            *directory.warnings,
            *secret_warnings(settings),
            *restriction_warnings(settings, directory.path),
        )
        _log_settings(loaded, (*warnings, *([place] if place else [])))

        from sprawl.node.node import Node
        from sprawl.node.wiring.build import build_components

        platform.freeze_imports()
        node = Node(
            settings,
            ports,
            directory,
            clock=clock,
            version=__version__,
            build=partial(build_components, store_check=store_check, platform=platform),
            reload=lambda: fitted(reload()),
            platform=platform,
        )
        return await node.run()


async def _check_peers(settings: Settings, ports: Ports) -> None:
    """Raise StartError if this is the first start of this version, and an old peer is running."""
    with inspect_directory(settings.directory, settings.bind_port) as (path, _):
        stored = read_identity(path)
        if stored is None or (is_alone(path) and not settings.seeds):
            return
        if stored.version != __version__ or stored.feature_level < BASE_FEATURE_LEVEL:
            from sprawl.node.network.old_peer_check import reject_old_peers

            await reject_old_peers(settings, ports, path, stored)


def _open_directory(settings: Settings) -> Directory:
    return open_directory(
        settings.directory,
        settings.bind_port,
        settings.node_id,
        __version__,
        lambda: node_id_of(os.urandom(16)),
        has_seeds=bool(settings.seeds),
    )


def _log_settings(loaded: Loaded, warnings: tuple[str, ...]) -> None:
    """Log warnings, and the non-default settings with their sources."""
    for warning in (*loaded.warnings, *warnings):
        _log.warning(warning)
    for line in effective_lines(loaded.settings):
        _log.info(f"setting {line}")
