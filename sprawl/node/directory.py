"""Select, lock and identify a node's data directory.

Only one process may use a directory. An unreadable directory raises StartError and is never treated
as empty. ``node.json`` is replaced atomically, and only after the startup checks pass.

The directory contains ``LOCK`` (held with flock; the pid in it is informational), ``node.json``
(format 2), ``log/`` (the disk tier) and ``old.N/`` (stale data archived before a resync).
"""

import contextlib
import errno
import fcntl
import itertools
import json
import os
import re
import secrets
import zlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from types import TracebackType
from typing import Final, Self

import msgspec
from msgspec import Struct

from sprawl import portable
from sprawl.clock import SystemClock
from sprawl.cluster.alone import is_alone
from sprawl.errors import StartError
from sprawl.limits import GOSSIP_SEEDS_MAX, NODE_FILE_BYTES_MAX, NODE_ID_BYTES_MAX
from sprawl.log.store.environment import DATA_NAME, FOLDER_NAME
from sprawl.log.store.filesystem import is_rocksdb, require_writable, sync_folder
from sprawl.log.store.journal import JOURNAL_NAME
from sprawl.model import first_start, first_start_after

FORMAT: Final = 2
LOCK_NAME: Final = "LOCK"
NODE_NAME: Final = "node.json"
_FRESH_NAME: Final = "node.json.new"
_CLUSTER_ID: Final = re.compile(r"(?:[0-9a-f]{32})?", re.ASCII)
# Entries allowed in an empty directory: leftovers of an interrupted first start, and lost+found.
_NEUTRAL_NAMES: Final = frozenset({LOCK_NAME, _FRESH_NAME, "lost+found"})
# Maximum boots announced to a cluster without confirmation. Beyond this, tracking is dropped.
_ANNOUNCED_BOOTS_MAX: Final = 16
# The entries that hold log or Raft state, which a resync archives.
_ARCHIVED_NAMES: Final = (FOLDER_NAME, "copied", "log.damaged", "memory", "raft")


@dataclass(frozen=True, slots=True)
class Resync:
    """A pending rejoin, needed because this directory is a stale copy.

    The cluster knows the node by boot ``start``, which used another disk. The node rejoins through
    ``seeds``. ``aside`` is the N of the ``old.N`` archive still to be created, or 0 once it exists.
    """

    start: int
    seeds: tuple[str, ...]
    aside: int = 0


@dataclass(frozen=True, slots=True)
class Identity:
    """The contents of ``node.json``. Field names are stored and must not change.

    ``boot_counter`` numbers the boots, beginning at ``first_start``. ``clean`` is true only after a
    graceful shutdown. ``log_start`` is the last boot that used ``log/``, or 0; it detects a missing
    or stale log. ``cluster_id`` is generated once and prefixes the cluster's objects in a bucket.

    ``told_starts`` lists the boots that may have been announced to a cluster, and is empty if they
    were not tracked. ``resync`` is stored only while one is pending.
    """

    format: int
    node_id: str
    bind_port: int
    boot_counter: int
    version: str
    clean: bool
    log_start: int
    cluster_id: str
    told_starts: tuple[int, ...] = ()
    resync: Resync | None = None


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

    def record_clean_stop(self) -> None:
        """Record a graceful shutdown. This must be the last write."""
        self._save(replace(self.identity, clean=True))

    def _save(self, identity: Identity) -> None:
        assert self._lock >= 0, "the directory was released"
        try:
            _write_identity(self.path, identity)
        except OSError as error:
            raise _unreadable(self.path / NODE_NAME, error.strerror or str(error)) from error
        self.identity = identity

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.release()


def open_directory(
    path: str, bind_port: int, node_id: str, version: str, make_id: Callable[[], str]
) -> Directory:
    """Select, create and lock the data directory.

    ``node_id`` is the requested id, or empty. A new directory gets its ``node.json`` at once; an
    existing file is updated later by ``record_start``. Raises StartError with the code
    ``directory_locked``, ``directory_unreadable`` or ``cannot_join``.
    """
    base = Path(path)
    try:
        with _SelectionLock(base):
            chosen, warnings = _choose(base, bind_port)
            chosen.mkdir(parents=True, exist_ok=True)
            # Validate before creating the lock file, so that a foreign directory is not modified.
            _validate_directory(chosen)
            lock = _lock(chosen)
            try:
                found = _validate_directory(chosen)
                identity = _next_identity(found, bind_port, node_id, version, make_id)
                if found is not None and found.node_id != identity.node_id:
                    _reject_id_change(chosen, found.node_id)
                warnings += _differences(chosen, found, identity)
                if found is not None and found.resync is not None and found.resync.aside:
                    aside = _archive_path(chosen, found.resync.aside)
                    _archive_data(chosen, aside, found)
                    warnings.append(
                        f"the old log and journal are in {aside}; they are not deleted "
                        "automatically"
                    )
                    identity, found = _successor(identity, found.resync), None
                if found is None:
                    _write_identity(chosen, identity)
            except BaseException:
                os.close(lock)
                raise
    except OSError as error:
        raise _unusable(path, error) from error
    was_clean = found is None or found.clean
    return Directory(chosen, identity, was_clean, tuple(warnings), lock)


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
                with _SelectionLock(chosen):
                    chosen = _choose(chosen, bind_port)[0]
                    found = _validate_directory(chosen) if chosen.exists() else None
                    if found is not None and (chosen / LOCK_NAME).exists():
                        handle = os.open(chosen / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
                        stack.callback(os.close, handle)
                        _flock(handle, chosen, fcntl.LOCK_SH)
            require_writable(chosen)
        except OSError as error:
            raise _unusable(path, error) from error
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
) -> Directory:
    """Lock an empty or new directory to restore data into, without writing ``node.json``.

    Raises StartError if the directory is not empty.
    """
    chosen = Path(path)
    try:
        if chosen.exists() and not _is_empty(chosen):
            raise _unreadable(chosen, "it is not empty")
        chosen.mkdir(parents=True, exist_ok=True)
        fresh = _next_identity(None, bind_port, node_id, version, make_id)
        identity = replace(fresh, cluster_id=cluster_id)
        return Directory(chosen, identity, True, (), _lock(chosen))
    except OSError as error:
        raise _unreadable(chosen, error.strerror or str(error)) from error


class _SelectionLock:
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


def _choose(base: Path, bind_port: int) -> tuple[Path, list[str]]:
    """Return the directory to use and any warnings.

    Prefer an existing ``base/<bind_port>``, then ``base`` if it is empty or belongs to this port.
    Otherwise use a new ``base/<bind_port>`` and warn.
    """
    own = base / str(bind_port)
    if own.exists():
        return own, []
    _reject_rocksdb(base)
    found = _read_identity(base)
    if found is None:
        _reject_orphaned_log(base)
        if _is_empty(base):
            return base, []
        _reject_foreign(base)
    if found is not None and found.bind_port == bind_port:
        return base, []
    whose = (
        f"belongs to node {found.node_id} with bindPort {found.bind_port}"
        if found is not None
        else "holds directories of other nodes"
    )
    return own, [f"{base} {whose}; the node with bindPort {bind_port} uses {own}"]


def _is_empty(path: Path) -> bool:
    return all(entry.name in _NEUTRAL_NAMES for entry in path.iterdir())


def _reject_foreign(base: Path) -> None:
    """Reject a non-empty path that has no node directories, since it is probably a mistake."""
    entries = sorted(base.iterdir())
    if any(_is_node_directory(entry) for entry in entries):
        return
    first, *others = [entry.name for entry in entries if entry.name not in _NEUTRAL_NAMES]
    more = f" and {len(others)} more" if others else ""
    raise _unreadable(
        base,
        f"it holds {first}{more} and no node data; name an empty or a new directory with "
        "-diskStoragePath",
    )


def _reject_id_change(path: Path, node_id: str) -> None:
    """Reject changing a cluster member's id, because its peers depend on it and its data."""
    if not is_alone(path):
        raise StartError(
            f"data directory {path} belongs to node {node_id}, which is in a cluster: "
            f"start it with -nodeId={node_id}; another node needs another -diskStoragePath",
            code="cannot_join",
        )


def _is_node_directory(entry: Path) -> bool:
    """Return whether ``entry`` is a per-port node directory, possibly still empty."""
    if not (entry.name.isdecimal() and entry.is_dir()):
        return False
    return (entry / NODE_NAME).exists() or _is_empty(entry)


def _validate_directory(path: Path) -> Identity | None:
    """Return the directory's identity, or None if empty. Raise StartError for foreign data."""
    found = _read_identity(path)
    if found is None:
        _reject_rocksdb(path)
        _reject_orphaned_log(path)
        if not _is_empty(path):
            why = f"it holds files but no {NODE_NAME}; use an empty directory"
            raise _unreadable(path, why)
    return found


def _reject_rocksdb(path: Path) -> None:
    if is_rocksdb(path):
        raise _unreadable(
            path,
            "it is a RocksDB database, which this version does not read; "
            "choose another with -diskStoragePath",
        )


def _reject_orphaned_log(path: Path) -> None:
    """Reject a log without ``node.json``: using a subdirectory would silently start empty."""
    for name in (DATA_NAME, JOURNAL_NAME):
        if (path / FOLDER_NAME / name).exists():
            raise _unreadable(
                path,
                f"it holds a log ({FOLDER_NAME}/{name}) but no {NODE_NAME}; put {NODE_NAME} back, "
                f"or move {FOLDER_NAME} away to start empty",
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


def _read_identity(path: Path) -> Identity | None:
    """Parse ``node.json``. Return None if it is missing and raise StartError if it is invalid."""
    file = path / NODE_NAME
    try:
        with file.open("rb") as stream:
            data = stream.read(NODE_FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(data) > NODE_FILE_BYTES_MAX:
        raise _unreadable(file, f"more than node_file_bytes_max {NODE_FILE_BYTES_MAX}")
    try:
        fields = json.loads(data)
    except ValueError as error:
        raise _unreadable(file, f"not JSON: {error}") from error
    if not isinstance(fields, dict) or type(fields.get("format")) is not int:
        raise _unreadable(file, "no format number")
    if fields["format"] != FORMAT:
        raise _unreadable(file, f"format {fields['format']}, this version reads {FORMAT}")
    check = fields.pop("check", None)
    if check != _checksum(fields):
        raise _unreadable(file, "checksum mismatch")
    return _identity_of(file, fields)


def _identity_of(file: Path, fields: dict[str, object]) -> Identity:
    node_id, version = fields.get("node_id"), fields.get("version")
    bind_port, boot_counter = fields.get("bind_port"), fields.get("boot_counter")
    if not isinstance(node_id, str) or not 0 < len(node_id) <= NODE_ID_BYTES_MAX:
        raise _unreadable(file, "node_id is not a string of 1 to 128 characters")
    if not isinstance(version, str):
        raise _unreadable(file, "version is not a string")
    if type(bind_port) is not int or not 0 < bind_port < 65_536:
        raise _unreadable(file, "bind_port is not a port")
    if type(boot_counter) is not int or boot_counter < 1:
        raise _unreadable(file, "boot_counter is not a positive integer")
    clean, log_start = fields.get("clean"), fields.get("log_start")
    if not {"clean", "log_start"} <= fields.keys():
        raise _unreadable(file, "clean or log_start is missing")
    if not isinstance(clean, bool):
        raise _unreadable(file, "clean is not true or false")
    if type(log_start) is not int or not 0 <= log_start <= boot_counter:
        raise _unreadable(file, "log_start is not between 0 and boot_counter")
    # A directory that predates clustering gets its cluster id on the next boot.
    cluster_id = fields.get("cluster_id", "")
    if not isinstance(cluster_id, str) or not _CLUSTER_ID.fullmatch(cluster_id):
        raise _unreadable(file, "cluster_id is not 32 hex digits")
    announced = fields.get("told_starts", [])
    if not isinstance(announced, list) or not all(type(start) is int for start in announced):
        raise _unreadable(file, "told_starts is not a list of integers")
    return Identity(
        FORMAT,
        node_id,
        bind_port,
        boot_counter,
        version,
        clean,
        log_start,
        cluster_id,
        told_starts=tuple(announced),
        resync=_resync_of(file, fields.get("resync")),
    )


def _resync_of(file: Path, member: object) -> Resync | None:
    try:
        return msgspec.convert(member, Resync | None)
    except msgspec.ValidationError as error:
        raise _unreadable(file, f"invalid resync field: {error}") from error


def _archive_path(path: Path, number: int) -> Path:
    return path / f"old.{number}"


def _archive_data(path: Path, aside: Path, found: Identity) -> None:
    """Durably move the node's data into the data directory ``aside``. Resumes after a crash.

    ``found`` is the old identity, which is written to the archive's ``node.json``.
    """
    aside.mkdir(mode=0o700, exist_ok=True)
    _write_identity(aside, replace(found, resync=None))
    sync_folder(path)
    for name in _ARCHIVED_NAMES:
        if os.path.lexists(path / name):
            (path / name).rename(aside / name)
    sync_folder(aside)
    sync_folder(path)


def _successor(old: Identity, resync: Resync) -> Identity:
    """Return the identity with which a node rejoins after its stale data was archived.

    Its boot number exceeds all earlier ones, even if the clock has gone back.
    """
    latest = max(old.boot_counter, resync.start)
    number = max(first_start(SystemClock().now_ns()), first_start_after(latest))
    return replace(
        old,
        boot_counter=number,
        log_start=0,
        cluster_id=_new_cluster_id(),
        told_starts=(number,),
        resync=replace(resync, aside=0),
    )


def _next_identity(
    found: Identity | None,
    bind_port: int,
    node_id: str,
    version: str,
    make_id: Callable[[], str],
) -> Identity:
    if found is None:
        number = first_start(SystemClock().now_ns())
        return Identity(
            FORMAT,
            node_id or make_id(),
            bind_port,
            number,
            version,
            clean=False,
            log_start=0,
            cluster_id=_new_cluster_id(),
            told_starts=(number,),
        )
    return replace(
        found,
        node_id=node_id or found.node_id,
        bind_port=bind_port,
        boot_counter=found.boot_counter + 1,
        version=version,
        clean=False,
        cluster_id=found.cluster_id or _new_cluster_id(),
    )


def _new_cluster_id() -> str:
    return secrets.token_hex(16)


def _differences(path: Path, found: Identity | None, identity: Identity) -> list[str]:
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


def _write_identity(path: Path, identity: Identity) -> None:
    """Replace ``node.json`` atomically and durably."""
    fresh = path / _FRESH_NAME
    with fresh.open("w", encoding="utf-8") as stream:
        fields = {name: value for name, value in asdict(identity).items() if value is not None}
        json.dump(fields | {"check": _checksum(fields)}, stream, separators=(",", ":"))
        stream.write("\n")
        stream.flush()
        portable.fsync(stream.fileno())
    fresh.replace(path / NODE_NAME)
    sync_folder(path)


def _checksum(fields: dict[str, object]) -> int:
    """Return the CRC32 of the fields, so that a bit flip cannot change the node's identity."""
    return zlib.crc32(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())


def _unusable(path: str, error: OSError) -> StartError:
    at_fault = error.filename or path
    # mkdir(exist_ok=True) raises FileExistsError only if the path is not a directory.
    is_file = isinstance(error, FileExistsError)
    why = "it is a file" if is_file else error.strerror or str(error)
    return _unreadable(Path(os.fsdecode(at_fault)), why)


def _unreadable(path: Path, why: str) -> StartError:
    return StartError(f"cannot use data directory {path}: {why}", code="directory_unreadable")
