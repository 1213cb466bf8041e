"""From checked settings to a running node: what must be had before its rooms are built.

In: loaded settings. Out: the exit status of the node. Raises SettingsError for what this version
does not have, StartError for ports, object store and directory. Order: refusals, logs, ports,
a look at the directory, object store, directory, rooms; a start that is refused says one line and nothing else.
"""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl._native import __version__
from sprawl.clock import SystemClock
from sprawl.log.filesystem import file_system_warning
from sprawl.model import node_id_of
from sprawl.node import logs
from sprawl.node.directory import Directory, looked_at, open_directory
from sprawl.node.heap import share
from sprawl.node.object_store import object_store
from sprawl.node.peers import secret_warnings
from sprawl.node.ports import take_ports
from sprawl.node.process import keep_imports
from sprawl.node.siblings import sibling_warnings
from sprawl.settings import Loaded, Settings
from sprawl.settings.show import effective_lines

_log: Final = logging.getLogger("sprawl.node")


def launch(loaded: Loaded, reload: Callable[[], Loaded]) -> int:
    """Runs a node until it ends."""
    settings = loaded.settings
    if settings.has_cloud:
        # Refused before anything is begun.
        object_store(settings)
    share()
    clock = SystemClock()
    logs.configure(
        log_format=settings.log_format,
        level=settings.log_level,
        clock=clock,
    )
    import uvloop

    return uvloop.run(_live(loaded, clock, reload))


async def _live(loaded: Loaded, clock: SystemClock, reload: Callable[[], Loaded]) -> int:
    """Takes what the node needs, runs it, gives everything back."""
    settings = loaded.settings
    async with contextlib.AsyncExitStack() as held:
        ports = take_ports(settings)
        held.callback(ports.close)
        if settings.has_disk:
            from sprawl.log.catalogue import require_usable

            # Before the store is asked, which may have to make a bucket to answer.
            with looked_at(settings.directory, settings.bind_port) as (path, _):
                require_usable(path, has_cloud=settings.has_cloud)
        contact = None
        if settings.has_cloud:
            from sprawl.node.first_contact import FirstContact
            from sprawl.node.rooms import load_rooms

            contact = FirstContact(settings, clock)
            held.push_async_callback(contact.stop)
            # Its worker process starts meanwhile.
            await asyncio.to_thread(load_rooms)
            await contact.require_agreement()
        directory = held.enter_context(_open_directory(settings))
        place = file_system_warning(directory.path) if settings.has_disk else ""
        warnings = (
            *ports.warnings,
            *directory.warnings,
            *sibling_warnings(directory),
            *secret_warnings(settings),
        )
        _tell(loaded, (*warnings, *([place] if place else [])))

        from sprawl.node.node import Node
        from sprawl.node.rooms import build_rooms

        keep_imports()
        build = build_rooms if contact is None else partial(build_rooms, contact=contact)
        node = Node(
            settings,
            ports,
            directory,
            clock=clock,
            version=__version__,
            build=build,
            reload=reload,
        )
        return await node.run()


def _open_directory(settings: Settings) -> Directory:
    return open_directory(
        settings.directory,
        settings.bind_port,
        settings.node_id,
        __version__,
        lambda: node_id_of(os.urandom(16)),
    )


def _tell(loaded: Loaded, warnings: tuple[str, ...]) -> None:
    """What differs from the defaults, with its origin; what has no effect; what looks wrong."""
    for warning in (*loaded.warnings, *warnings):
        _log.warning(warning)
    for notice in loaded.notices:
        _log.info(notice)
    for line in effective_lines(loaded.settings):
        _log.info(f"setting {line}")
