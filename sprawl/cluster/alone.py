"""Marker files that show whether a node is the sole member of its cluster, without opening Raft.

The marker is written only while there is no other member, and is durably removed before another
node is admitted. A node that finds it can therefore serve immediately.
"""

from pathlib import Path
from typing import Final

from sprawl.log.store.filesystem import sync_folder

_FOLDER_NAME: Final = "raft"
_MARKER_NAME: Final = "alone"
JOIN_RESPONSE_NAME: Final = "introduced"
"""The saved join response.

It locates the cluster if the node stops before any Raft entry arrives.
"""


def is_alone(directory: Path) -> bool:
    """Return True if the node never had a cluster or is the only member of its own."""
    folder = directory / _FOLDER_NAME
    return not folder.exists() or (folder / _MARKER_NAME).exists()


def has_joined(directory: Path) -> bool:
    """Return True if the node joined a cluster that another node bootstrapped."""
    return (directory / _FOLDER_NAME / JOIN_RESPONSE_NAME).exists()


def mark_alone(directory: Path) -> None:
    """Record that the node is the only member of its cluster. Raises OSError."""
    (directory / _FOLDER_NAME / _MARKER_NAME).touch()


def clear_alone(directory: Path) -> None:
    """Durably remove the sole-member marker. Raises OSError."""
    marker = directory / _FOLDER_NAME / _MARKER_NAME
    marker.unlink(missing_ok=True)
    # Sync even if the marker was already gone: a concurrent join may not have synced its removal.
    sync_folder(marker.parent)
