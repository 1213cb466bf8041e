"""Open and lock a node's data directory.

Only one process may use a directory. An unreadable directory raises StartError and is never treated
as empty. ``node.json`` is replaced atomically, and only after the startup checks pass.

The directory contains ``LOCK`` (held with flock; the pid in it is informational), ``node.json``,
``log/`` (the disk tier) and ``old.N/`` (stale data archived before a resync).
"""

import contextlib
import errno
import fcntl
import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, Self

from msgspec import Struct

from sprawl.cluster.alone import is_alone
from sprawl.common.features import BASE_FEATURE_LEVEL, HOLDS_LEVEL
from sprawl.errors import StartError
from sprawl.limits import GOSSIP_SEEDS_MAX
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.filesystem import require_writable, sync_folder
from sprawl.node.data.identity import (
    NODE_NAME,
    Identity,
    Resync,
    at_base_level,
    has_older_rules,
    identity_after_resync,
    next_identity,
    read_identity,
    unusable_error,
    with_holds_from_now,
    write_identity,
)
from sprawl.node.data.selection import (
    LOCK_NAME,
    SelectionLock,
    choose_directory,
    is_empty,
    validate_directory,
)

# Maximum boots announced to a cluster without confirmation. Beyond this, tracking is dropped.
_ANNOUNCED_BOOTS_MAX: Final = 16
# This many of the longest node ids fit in ``node.json``.
_BROKER_IDS_MAX: Final = 400
# The entries that hold log or Raft state, which a resync archives.
_ARCHIVED_NAMES: Final = (FOLDER_NAME, "copied", "log.damaged", "memory", "raft")
_TIME_NS_MAX: Final = 2**63 - 1


class Directory(Struct):
    """A locked data directory. Call ``release`` or use it as a context manager.

    ``identity`` matches ``node.json`` once ``record_start`` has run. ``was_clean`` is true if the
    previous run shut down gracefully or there was none. Methods that update ``node.json`` fsync it
    before returning and raise StartError on failure.
    """

    path: Path
    identity: Identity
    was_clean: bool
    warnings: tuple[str, ...]
    _lock: int
    had_older_rules: bool = False
    """Whether this boot is part of the first upgrade of a cluster that is older than 0.6.0."""

    def raise_to_base_level(self) -> None:
        """Store the base level in an older directory. Call this before anything else changes it.

        The boot is not recorded yet, because the log has to record it first.
        """
        stored = read_identity(self.path)
        if stored is not None and stored.feature_level < BASE_FEATURE_LEVEL:
            self._write(at_base_level(stored))

    def record_start(self, *, last_log_boot: bool) -> None:
        """Record this boot and whether it uses the log."""
        number = self.identity.boot_counter
        log_start = number if last_log_boot else self.identity.log_start
        self._save(replace(self.identity, log_start=log_start))

    def may_have_announced(self, start: int) -> bool:
        """Return whether this directory may have announced boot number ``start`` to the cluster.

        If the cluster knows a boot that was not announced from here, the directory is a stale copy.
        """
        announced = self.identity.told_starts
        return not announced or start in announced

    @property
    def last_announced_boot(self) -> int:
        """The latest boot number that the cluster may know, or the current one if untracked."""
        return (self.identity.told_starts or (self.identity.boot_counter,))[-1]

    def record_announcement(self, known: int | None = None) -> None:
        """Record that this boot is about to be announced to the cluster.

        ``known`` is a boot that the cluster has confirmed. Earlier boots are forgotten.
        """
        announced, number = self.identity.told_starts, self.identity.boot_counter
        if known is not None:
            announced = (known, number)
        elif announced:
            announced = tuple(dict.fromkeys((*announced, number)))
        if len(announced) > _ANNOUNCED_BOOTS_MAX:
            announced = ()
        if announced != self.identity.told_starts:
            self._save(replace(self.identity, told_starts=announced))

    def has_missed(self, start: int) -> bool:
        """Return whether the node ran from another copy of this directory as boot number ``start``.

        Only boots after the last one that the cluster confirmed count.
        """
        return not self.may_have_announced(start) and start > self.identity.told_starts[0]

    @property
    def replaces(self) -> int:
        """The boot number that the cluster must remove before this stale node rejoins, or 0."""
        return self.identity.resync.start if self.identity.resync else 0

    def seeds(self, given: Sequence[str]) -> tuple[str, ...]:
        """Return the seed addresses saved for a pending rejoin, followed by the ``given`` ones."""
        if self.identity.resync is None:
            return tuple(given)
        return tuple(dict.fromkeys((*self.identity.resync.seeds, *given)))[:GOSSIP_SEEDS_MAX]

    def schedule_resync(self, start: int, seeds: Sequence[str]) -> Path:
        """Schedule a rejoin with an empty log, and return the archive path for the stale data.

        The next boot archives the data and rejoins through ``seeds``, replacing boot ``start``.
        """
        number = next(n for n in itertools.count(1) if not _archive_path(self.path, n).exists())
        self._save(replace(self.identity, resync=Resync(start, tuple(seeds), number)))
        return _archive_path(self.path, number)

    def finish_resync(self) -> None:
        """Clear the pending resync after the node has rejoined."""
        if self.identity.resync is not None:
            self._save(replace(self.identity, resync=None))

    def record_broker_ids(self, broker_ids: Mapping[str, int]) -> None:
        """Replace the stored Kafka broker ids."""
        own_first = sorted(broker_ids.items(), key=lambda item: item[0] != self.identity.node_id)
        self._save(replace(self.identity, broker_ids=dict(own_first[:_BROKER_IDS_MAX])))

    @property
    def feature_level(self) -> int:
        """The feature level that the node announces."""
        return self.identity.feature_level

    def record_feature_level(self, level: int) -> None:
        """Store the feature level. Releases that lack it can no longer open the directory."""
        if level != self.identity.feature_level:
            created_level = min(self.created_level, level)
            self._save(replace(self.identity, feature_level=level, created_level=created_level))

    @property
    def created_level(self) -> int:
        """The feature level at which the node's cluster was created, or 11 for any earlier one."""
        return min(self.identity.created_level, self.feature_level)

    @property
    def holds_since_ns(self) -> int:
        """The Unix time before which messages may lack their retention holds, or 0 if unset."""
        return self.identity.holds_since_ns or 0

    @property
    def backfill_before_ns(self) -> int:
        """The Unix time before which a limit must read a message before it removes it.

        That applies to every message while a member may still append some without holds.
        """
        return _TIME_NS_MAX if has_older_rules(self.identity) else self.holds_since_ns

    def record_lowest_member_level(self, level: int) -> None:
        """Store the current time as ``holds_since_ns`` once every member records holds."""
        if level >= HOLDS_LEVEL and has_older_rules(self.identity):
            self._save(with_holds_from_now(self.identity))

    def record_cluster_origin(self, created_level: int, holds_since_ns: int) -> None:
        """Store the history of the cluster that an empty node joins or bootstraps."""
        changed = replace(
            self.identity,
            created_level=min(created_level, self.feature_level),
            holds_since_ns=holds_since_ns or None,
        )
        if changed != self.identity:
            self._save(changed)

    def record_clean_stop(self) -> None:
        """Record a graceful shutdown. This must be the last write."""
        self._save(replace(self.identity, clean=True))

    def _save(self, identity: Identity) -> None:
        self._write(identity)
        self.identity = identity

    def _write(self, identity: Identity) -> None:
        assert self._lock >= 0, "the directory was released"
        try:
            write_identity(self.path, identity)
        except OSError as error:
            raise unusable_error(self.path / NODE_NAME, error.strerror or str(error)) from error

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def open_directory(
    path: str,
    bind_port: int,
    node_id: str,
    version: str,
    make_id: Callable[[], str],
    *,
    has_seeds: bool = False,
) -> Directory:
    """Select, create and lock the data directory.

    ``node_id`` is the requested id, or empty. A new directory gets its ``node.json`` at once; an
    existing file is updated later by ``record_start``. Raises StartError with the code
    ``directory_locked``, ``directory_unreadable`` or ``cannot_join``.
    """
    base = Path(path)
    try:
        with SelectionLock(base):
            chosen, warnings = choose_directory(base, bind_port)
            chosen.mkdir(parents=True, exist_ok=True)
            # Validate before creating the lock file, so that a foreign directory is not modified.
            validate_directory(chosen)
            lock = _lock(chosen)
            try:
                found = validate_directory(chosen)
                identity = next_identity(found, bind_port, node_id, version, make_id)
                if found is None and has_seeds:
                    # The cluster that it will join may still be able to roll back.
                    level = BASE_FEATURE_LEVEL
                    identity = replace(identity, feature_level=level, created_level=level)
                if is_alone(chosen):
                    identity = with_holds_from_now(identity)
                if found is not None and found.node_id != identity.node_id:
                    _reject_id_change(chosen, found.node_id)
                warnings += _identity_differences(chosen, found, identity)
                if found is not None and found.resync is not None and found.resync.aside:
                    aside = _archive_path(chosen, found.resync.aside)
                    _archive_data(chosen, aside, found)
                    warnings.append(
                        f"the old log and journal are in {aside}; they are not deleted "
                        "automatically"
                    )
                    identity, found = identity_after_resync(identity, found.resync), None
                if found is None:
                    write_identity(chosen, identity)
            except BaseException:
                os.close(lock)
                raise
    except OSError as error:
        raise _os_error(path, error) from error
    was_clean = found is None or found.clean
    return Directory(
        chosen,
        identity,
        was_clean,
        tuple(warnings),
        lock,
        found is not None and has_older_rules(found),
    )


@contextlib.contextmanager
def inspect_directory(path: str, bind_port: int) -> Iterator[tuple[Path, str]]:
    """Yield the path that ``open_directory`` would select, and its cluster id (empty if new).

    Changes nothing, and prevents a node from starting there until the block exits. Raises the same
    errors as ``open_directory``.
    """
    with contextlib.ExitStack() as stack:
        try:
            chosen, found = Path(path), None
            if chosen.exists():
                with SelectionLock(chosen):
                    chosen = choose_directory(chosen, bind_port)[0]
                    found = validate_directory(chosen) if chosen.exists() else None
                    if found is not None and (chosen / LOCK_NAME).exists():
                        handle = os.open(chosen / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
                        stack.callback(os.close, handle)
                        _flock(handle, chosen, fcntl.LOCK_SH)
            require_writable(chosen)
        except OSError as error:
            raise _os_error(path, error) from error
        is_new = found is None or (found.resync is not None and found.resync.aside > 0)
        yield chosen, "" if found is None or is_new else found.cluster_id


def new_directory(
    path: str,
    bind_port: int,
    node_id: str,
    version: str,
    make_id: Callable[[], str],
    *,
    cluster_id: str,
    feature_level: int,
    created_level: int,
) -> Directory:
    """Lock an empty or new directory to restore data into, without writing ``node.json``.

    Raises StartError if the directory is not empty.
    """
    chosen = Path(path)
    try:
        if chosen.exists() and not is_empty(chosen):
            raise unusable_error(chosen, "it is not empty")
        chosen.mkdir(parents=True, exist_ok=True)
        fresh = next_identity(None, bind_port, node_id, version, make_id)
        level = max(feature_level, BASE_FEATURE_LEVEL)
        identity = replace(
            fresh,
            cluster_id=cluster_id,
            feature_level=level,
            created_level=min(created_level, level),
        )
        return Directory(chosen, identity, True, (), _lock(chosen))
    except OSError as error:
        raise unusable_error(chosen, error.strerror or str(error)) from error


def _reject_id_change(path: Path, node_id: str) -> None:
    """Reject changing a cluster member's id, because its peers depend on it and its data."""
    if not is_alone(path):
        raise StartError(
            f"data directory {path} belongs to node {node_id}, which is in a cluster: "
            f"start it with -nodeId={node_id}; another node needs another -diskStoragePath",
            code="cannot_join",
        )


def _lock(path: Path) -> int:
    handle = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        _flock(handle, path, fcntl.LOCK_EX)
        os.ftruncate(handle, 0)
        os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
    except BaseException:
        os.close(handle)
        raise
    return handle


def _flock(handle: int, path: Path, kind: int) -> None:
    """Lock an open ``LOCK`` file. If it is held, raise StartError with the owner's pid."""
    try:
        fcntl.flock(handle, kind | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        owner_pid = os.pread(handle, 32, 0).strip().decode("ascii", "replace")
        raise StartError(
            f"data directory {path} is in use by process {owner_pid or 'unknown'}; "
            "choose another with -diskStoragePath",
            code="directory_locked",
        ) from error


def _archive_path(path: Path, number: int) -> Path:
    return path / f"old.{number}"


def _archive_data(path: Path, aside: Path, found: Identity) -> None:
    """Durably move the node's data into the data directory ``aside``. Resumes after a crash.

    ``found`` is the old identity, which is written to the archive's ``node.json``.
    """
    aside.mkdir(mode=0o700, exist_ok=True)
    write_identity(aside, replace(at_base_level(found), resync=None))
    sync_folder(path)
    for name in _ARCHIVED_NAMES:
        if os.path.lexists(path / name):
            (path / name).rename(aside / name)
    sync_folder(aside)
    sync_folder(path)


def _identity_differences(path: Path, found: Identity | None, identity: Identity) -> list[str]:
    if found is None:
        return []
    warnings = []
    if found.node_id != identity.node_id:
        warnings.append(f"node id of {path} changed from {found.node_id} to {identity.node_id}")
    if found.bind_port != identity.bind_port:
        warnings.append(
            f"{path} was used with bindPort {found.bind_port}, now with {identity.bind_port}"
        )
    return warnings


def _os_error(path: str, error: OSError) -> StartError:
    at_fault = error.filename or path
    # mkdir(exist_ok=True) raises FileExistsError only if the path is not a directory.
    is_file = isinstance(error, FileExistsError)
    why = "it is a file" if is_file else error.strerror or str(error)
    return unusable_error(Path(os.fsdecode(at_fault)), why)
