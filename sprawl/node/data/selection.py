"""Choose a node's data directory below the configured path, and reject foreign data."""

import fcntl
import os
from pathlib import Path
from typing import Final

from sprawl.log.store.environment import DATA_NAME, FOLDER_NAME
from sprawl.log.store.filesystem import is_rocksdb
from sprawl.log.store.journal import JOURNAL_NAME
from sprawl.node.data.identity import (
    NODE_NAME,
    TEMPORARY_NAME,
    Identity,
    read_identity,
    unusable_error,
)

LOCK_NAME: Final = "LOCK"
# Entries allowed in an empty directory: leftovers of an interrupted first start, and lost+found.
_NEUTRAL_NAMES: Final = frozenset({LOCK_NAME, TEMPORARY_NAME, "lost+found"})


class SelectionLock:
    """Serializes directory selection among nodes that were given the same base path."""

    def __init__(self, base: Path) -> None:
        base.mkdir(parents=True, exist_ok=True)
        self._base = base
        self._handle = -1

    def __enter__(self) -> None:
        self._handle = os.open(self._base, os.O_RDONLY | os.O_CLOEXEC)
        fcntl.flock(self._handle, fcntl.LOCK_EX)

    def __exit__(self, *_: object) -> None:
        os.close(self._handle)


def choose_directory(base: Path, bind_port: int) -> tuple[Path, list[str]]:
    """Return the directory to use and any warnings.

    Prefer an existing ``base/<bind_port>``, then ``base`` if it is empty or belongs to this port.
    Otherwise use a new ``base/<bind_port>`` and warn.
    """
    own = base / str(bind_port)
    if own.exists():
        return own, []
    _reject_rocksdb(base)
    found = read_identity(base)
    if found is None:
        _reject_orphaned_log(base)
        if is_empty(base):
            return base, []
        _reject_foreign(base)
    if found is not None and found.bind_port == bind_port:
        return base, []
    choice = f"the node with bindPort {bind_port} uses {own}"
    if found is None:
        return own, [f"{base} holds directories of other nodes; {choice}"]
    warning = (
        f"{base} belongs to node {found.node_id} with bindPort {found.bind_port}; {choice}, which "
        f"is empty. To use the existing data, run only one node, with -bindPort={found.bind_port}. "
        "For a second node, prefer another -diskStoragePath, because deleting the outer directory "
        "deletes the data of both"
    )
    return own, [warning]


def is_empty(path: Path) -> bool:
    """Return whether a directory has no data."""
    return all(entry.name in _NEUTRAL_NAMES for entry in path.iterdir())


def _reject_foreign(base: Path) -> None:
    """Reject a non-empty path that has no node directories, since it is probably a mistake."""
    entries = sorted(base.iterdir())
    if any(_is_node_directory(entry) for entry in entries):
        return
    first, *others = [entry.name for entry in entries if entry.name not in _NEUTRAL_NAMES]
    more = f" and {len(others)} more" if others else ""
    raise unusable_error(
        base,
        f"it holds {first}{more} and no node data; name an empty or a new directory with "
        "-diskStoragePath",
    )


def _is_node_directory(entry: Path) -> bool:
    """Return whether ``entry`` is a per-port node directory, possibly still empty."""
    if not (entry.name.isdecimal() and entry.is_dir()):
        return False
    return (entry / NODE_NAME).exists() or is_empty(entry)


def validate_directory(path: Path) -> Identity | None:
    """Return the directory's identity, or None if empty. Raise StartError for foreign data."""
    found = read_identity(path)
    if found is None:
        _reject_rocksdb(path)
        _reject_orphaned_log(path)
        if not is_empty(path):
            why = f"it holds files but no {NODE_NAME}; use an empty directory"
            raise unusable_error(path, why)
    return found


def _reject_rocksdb(path: Path) -> None:
    if is_rocksdb(path):
        raise unusable_error(
            path,
            "it is a RocksDB database, which this version does not read; "
            "choose another with -diskStoragePath",
        )


def _reject_orphaned_log(path: Path) -> None:
    """Reject a log without ``node.json``: using a subdirectory would silently start empty."""
    for name in (DATA_NAME, JOURNAL_NAME):
        if (path / FOLDER_NAME / name).exists():
            raise unusable_error(
                path,
                f"it holds a log ({FOLDER_NAME}/{name}) but no {NODE_NAME}; put {NODE_NAME} back, "
                f"or move {FOLDER_NAME} away to start empty",
            )
