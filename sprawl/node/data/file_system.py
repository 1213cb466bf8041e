"""Decide what a node does about a data directory that is not on a local disk."""

from pathlib import Path

from sprawl.errors import StartError
from sprawl.log.store.filesystem import (
    MEMORY_TYPES,
    NETWORK_TYPES,
    file_system_of,
    file_system_warning,
)
from sprawl.node.data.directory import inspect_directory
from sprawl.node.data.identity import read_identity
from sprawl.settings import Settings


def is_in_memory(settings: Settings) -> bool:
    """Return whether the disk tier is on a file system such as tmpfs, so that fsync saves nothing."""
    return _checked_type(settings) in MEMORY_TYPES


def reject_new_network_directory(settings: Settings) -> None:
    """Raise StartError if the node would create its data directory on NFS or SMB."""
    if _checked_type(settings) not in NETWORK_TYPES:
        return
    with inspect_directory(settings.directory, settings.bind_port) as (path, _):
        if read_identity(path) is None:
            raise StartError(
                f"{file_system_warning(path)}. Use a local disk, or accept the risk with "
                "-assumeDurableDisk",
                code="directory_unreadable",
            )


def _checked_type(settings: Settings) -> str:
    is_checked = settings.has_disk and not settings.assume_durable_disk
    return file_system_of(Path(settings.directory)) if is_checked else ""
