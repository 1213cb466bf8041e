"""Detect a node that starts empty next to data that it was probably meant to use.

A data directory belongs to one ``-bindPort``. With another port, a node gets a new directory, which
looks like data loss.
"""

import contextlib
import os
from pathlib import Path

import psutil

from sprawl.cluster.alone import is_alone
from sprawl.cluster.first_epoch import FIRST_EPOCH_NAME
from sprawl.common.model import start_of
from sprawl.errors import StartError
from sprawl.node.data.directory import Directory
from sprawl.node.data.identity import NODE_NAME, Identity, read_identity
from sprawl.node.data.selection import LOCK_NAME
from sprawl.settings import Settings


def reject_unused_data(settings: Settings) -> None:
    """Raise StartError instead of starting an empty cluster next to data for another port.

    That is a restore that never ran, or a stopped node's data in the configured directory itself.
    A node with seeds may start, because it can join that node.
    """
    base, port = Path(settings.directory), settings.bind_port
    if settings.seeds or not settings.has_disk or os.path.lexists(base / str(port)):
        return
    candidates = [base]
    if not (settings.disk_storage_path or settings.data_dir or os.path.lexists(base / NODE_NAME)):
        candidates += _port_directories(base.parent)
    for path in candidates:
        identity = _identity_of(path)
        if identity is None or identity.bind_port == port or start_of(identity.boot_counter) != 1:
            continue
        if (path / FIRST_EPOCH_NAME).exists():
            raise StartError(
                f"{path} was restored for -bindPort={identity.bind_port}, so a node with "
                f"-bindPort={port} would start empty. Start with -bindPort={identity.bind_port}, "
                f"or repeat the restore with --bindPort {port}. For an empty node, give -seeds or "
                "another -diskStoragePath",
                code="directory_unreadable",
            )
    owner = _identity_of(base)
    if owner is not None and owner.bind_port != port and _is_stopped(base):
        raise StartError(
            f"{base} holds the data of a stopped node with -bindPort={owner.bind_port}, so a node "
            f"with -bindPort={port} would start empty. Start with -bindPort={owner.bind_port}, or "
            f"move that data to {base / str(port)}. For an empty node, create that directory or "
            "give another -diskStoragePath",
            code="directory_unreadable",
        )


def unused_data_warnings(settings: Settings, directory: Directory) -> list[str]:
    """Return a warning for each stopped node's directory that this node may have been meant to use."""
    own, identity = directory.path, directory.identity
    if own.name != str(identity.bind_port):
        return []
    # With several processes, the supervisor has opened the directory once before.
    is_first_start = start_of(identity.boot_counter) <= (1 if settings.processes == 1 else 2)
    candidates = _port_directories(own.parent) if is_first_start else []
    # A standalone node that was displaced from the configured directory warns on every start.
    if own != Path(settings.directory) and (is_first_start or is_alone(own)):
        candidates.insert(0, own.parent)
    state = "starting empty in" if is_first_start else "using"
    return [
        f"{state} {own}, but {path} holds the data of a stopped node; "
        f"to use that data, restart with -bindPort={other.bind_port}"
        for path in candidates
        if path != own and (other := _identity_of(path)) is not None and _is_stopped(path)
    ]


def _port_directories(parent: Path) -> list[Path]:
    return sorted(path for path in parent.glob("[0-9]*") if path.name.isdecimal())


def _identity_of(path: Path) -> Identity | None:
    """Return the identity in another node's directory, or None if it cannot be read."""
    try:
        return read_identity(path)
    except OSError, StartError:
        return None


def _is_stopped(path: Path) -> bool:
    # Check the recorded pid: probing the lock could make a concurrent start of that node fail.
    with contextlib.suppress(OSError, ValueError, OverflowError):
        pid = int((path / LOCK_NAME).read_bytes())
        # In a container, every start gets the same pid.
        return pid == os.getpid() or not psutil.pid_exists(pid)
    return True
