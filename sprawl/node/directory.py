"""The data directory: which one it is, whose it is, and that only one process has it.

In: the path of the settings, the cluster port, the id asked for. Out: a ``Directory`` that holds
its lock until it is released. Invariants: one process per directory; ``node.json`` is replaced
whole and synced, and not before a start has found all it needs; a directory that cannot be read is refused, never started empty. Raises
``StartError``. Source: docs/design/node.md.

Layout: ``LOCK`` (locked by flock, holds the pid for people), ``node.json`` (format 2),
``log/`` (the disk tier's, docs/design/disk.md),
``old.N/`` (what was here when the cluster knew a later start, docs/design/cluster.md).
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
from sprawl.log.filesystem import is_rocksdb, require_writable, sync_folder
from sprawl.log.journal import JOURNAL_NAME
from sprawl.log.store import DATA_NAME, FOLDER_NAME
from sprawl.model import first_start, first_start_after

FORMAT: Final = 2
LOCK_NAME: Final = "LOCK"
NODE_NAME: Final = "node.json"
_FRESH_NAME: Final = "node.json.new"
_CLUSTER_ID: Final = re.compile(r"(?:[0-9a-f]{32})?", re.ASCII)
# What may lie in a directory that counts as empty: our own beginnings, and a volume's own folder.
_NEUTRAL_NAMES: Final = frozenset({LOCK_NAME, _FRESH_NAME, "lost+found"})
# Starts that asked a cluster to take them in, and have no answer; with more nothing is known of them.
_TOLD_STARTS_MAX: Final = 16
# All that a start takes for the node's log, or for its part in the agreement.
_OLD_NAMES: Final = (FOLDER_NAME, "copied", "log.damaged", "memory", "raft")


@dataclass(frozen=True, slots=True)
class Resync:
    """The cluster knows this node by ``start``, which was with another disk: ``seeds`` are to take it in anew.

    ``aside`` numbers the folder to which what is here has yet to go; 0 once it has.
    """

    start: int
    seeds: tuple[str, ...]
    aside: int = 0


@dataclass(frozen=True, slots=True)
class Identity:
    """What ``node.json`` holds; ``boot_counter`` numbers the starts, from ``first_start`` on.

    ``clean`` is false while a node runs and true after an orderly stop. ``log_start`` is the last
    start that had the log under ``log/``, 0 when none was made: one that is gone or older is missed.
    ``cluster_id`` is made once; a bucket holds each cluster's objects under its own. ``told_starts`` are those of which a cluster may
    know; none where an older version did not note them. ``resync`` is written only while there is one.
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
    """A locked data directory; release it, or use it as a context manager.

    ``identity`` is what ``node.json`` says once this start is signed. ``was_clean`` tells how the
    start before this one ended; true at the first start.
    """

    path: Path
    identity: Identity
    was_clean: bool
    warnings: tuple[str, ...]
    _lock: int

    def sign_start(self, *, with_log: bool) -> None:
        """Notes this start, and that it has the log; synced on return. Raises StartError."""
        number = self.identity.boot_counter
        log_start = number if with_log else self.identity.log_start
        self._sign(replace(self.identity, log_start=log_start))

    def may_have_told(self, start: int) -> bool:
        """Whether this directory was there when a cluster was told of that start: it is an older copy otherwise."""
        told = self.identity.told_starts
        return not told or start in told

    @property
    def told_start(self) -> int:
        """The newest start of which a cluster may know; this one where none is noted."""
        return (self.identity.told_starts or (self.identity.boot_counter,))[-1]

    def tell_start(self, known: int | None = None) -> None:
        """Notes that others are told of this start, before they are; synced on return. Raises StartError.

        ``known`` is the one that they know for certain: those before it do not count any more.
        """
        told, number = self.identity.told_starts, self.identity.boot_counter
        if known is not None:
            told = (known, number)
        elif told:
            told = tuple(dict.fromkeys((*told, number)))
        if len(told) > _TOLD_STARTS_MAX:
            told = ()
        if told != self.identity.told_starts:
            self._sign(replace(self.identity, told_starts=told))

    def has_missed(self, start: int) -> bool:
        """Whether that start was with another disk, and later than the last one that is known for certain."""
        return not self.may_have_told(start) and start > self.identity.told_starts[0]

    @property
    def replaces(self) -> int:
        """The start that the cluster has to remove, since this directory took the place of an old one; else 0."""
        return self.identity.resync.start if self.identity.resync else 0

    def seeds(self, given: Sequence[str]) -> tuple[str, ...]:
        """Those that are given, and those that are to take this node in anew."""
        if self.identity.resync is None:
            return tuple(given)
        return tuple(dict.fromkeys((*self.identity.resync.seeds, *given)))[:GOSSIP_SEEDS_MAX]

    def note_old(self, start: int, seeds: Sequence[str]) -> Path:
        """Has the next start set all aside, and ask ``seeds`` to be taken in for ``start``; gives where it will lie.

        Synced on return. Raises StartError.
        """
        number = next(n for n in itertools.count(1) if not _aside(self.path, n).exists())
        self._sign(replace(self.identity, resync=Resync(start, tuple(seeds), number)))
        return _aside(self.path, number)

    def note_taken_in(self) -> None:
        """Notes that nothing is to be replaced any more; synced on return. Raises StartError."""
        if self.identity.resync is not None:
            self._sign(replace(self.identity, resync=None))

    def sign_clean(self) -> None:
        """Notes an orderly end, as its last act; synced on return. Raises StartError."""
        self._sign(replace(self.identity, clean=True))

    def _sign(self, identity: Identity) -> None:
        assert self._lock >= 0, "the directory was released"
        try:
            _write_identity(self.path, identity)
        except OSError as error:
            raise _unreadable(self.path / NODE_NAME, error.strerror or str(error)) from error
        self.identity = identity

    def release(self) -> None:
        """Gives the lock back; twice does nothing."""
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
    """Chooses, creates, locks and signs the directory.

    ``node_id`` is the id asked for, or empty. On return a first ``node.json`` is written and synced;
    one that was there is replaced by ``sign_start``. Raises StartError: ``directory_locked`` with the holder's pid, or
    ``directory_unreadable`` with what and why.
    """
    base = Path(path)
    try:
        with _Turn(base):
            chosen, warnings = _choose(base, bind_port)
            chosen.mkdir(parents=True, exist_ok=True)
            # Looked at before the lock file is made: what is not ours stays as it is.
            _read_ours(chosen)
            lock = _lock(chosen)
            try:
                found = _read_ours(chosen)
                identity = _next_identity(found, bind_port, node_id, version, make_id)
                if found is not None and found.node_id != identity.node_id:
                    _refuse_another_member(chosen, found.node_id)
                warnings += _differences(chosen, found, identity)
                if found is not None and found.resync is not None and found.resync.aside:
                    aside = _aside(chosen, found.resync.aside)
                    _set_aside(chosen, aside, found)
                    warnings.append(f"the old log and journal are in {aside}; nothing removes them")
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
def looked_at(path: str, bind_port: int) -> Iterator[tuple[Path, str]]:
    """The directory that ``open_directory`` would choose, and the id of its cluster, empty when new.

    Nothing is changed, and no node starts there until the block ends. Raises what
    ``open_directory`` would.
    """
    with contextlib.ExitStack() as held:
        try:
            chosen, found = Path(path), None
            if chosen.exists():
                with _Turn(chosen):
                    chosen = _choose(chosen, bind_port)[0]
                    found = _read_ours(chosen) if chosen.exists() else None
                    if found is not None and (chosen / LOCK_NAME).exists():
                        handle = os.open(chosen / LOCK_NAME, os.O_RDONLY | os.O_CLOEXEC)
                        held.callback(os.close, handle)
                        _take(handle, chosen, fcntl.LOCK_SH)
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
    """Locks an empty or absent directory that is to be filled before its first start; signs nothing.

    It is one of the cluster ``cluster_id``. Raises StartError for one that holds anything.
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


class _Turn:
    """The base directory's own lock: two nodes given the same fresh path choose one by one."""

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
    """The directory by rules 1 to 3, and a warning when it is not the one that was named."""
    own = base / str(bind_port)
    if own.exists():
        return own, []
    _refuse_rocksdb(base)
    found = _read_identity(base)
    if found is None:
        _refuse_lone_log(base)
        if _is_empty(base):
            return base, []
        _refuse_foreign(base)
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


def _refuse_foreign(base: Path) -> None:
    """Refuses a path that holds something and no node's directory: it was hardly meant."""
    entries = sorted(base.iterdir())
    if any(_is_nodes(entry) for entry in entries):
        return
    first, *others = [entry.name for entry in entries if entry.name not in _NEUTRAL_NAMES]
    more = f" and {len(others)} more" if others else ""
    raise _unreadable(
        base,
        f"it holds {first}{more} and nothing of a node; "
        "name an empty or a new directory with -diskStoragePath",
    )


def _refuse_another_member(path: Path, node_id: str) -> None:
    """Refuses to start a member of a cluster under another id: the others would miss it, and what it has."""
    if not is_alone(path):
        raise StartError(
            f"data directory {path} is that of node {node_id}, which is in a cluster: start it with -nodeId={node_id}; "
            "another node needs another -diskStoragePath",
            code="cannot_join",
        )


def _is_nodes(entry: Path) -> bool:
    """Whether it is a node's directory beside others, or was made for one."""
    if not (entry.name.isdecimal() and entry.is_dir()):
        return False
    return (entry / NODE_NAME).exists() or _is_empty(entry)


def _read_ours(path: Path) -> Identity | None:
    """The identity of a directory, None of an empty one; StartError for what is not ours."""
    found = _read_identity(path)
    if found is None:
        _refuse_rocksdb(path)
        _refuse_lone_log(path)
        if not _is_empty(path):
            why = f"it holds files but no {NODE_NAME}; a node never starts over them"
            raise _unreadable(path, why)
    return found


def _refuse_rocksdb(path: Path) -> None:
    if is_rocksdb(path):
        raise _unreadable(
            path,
            "it is a RocksDB database, which this version does not read; "
            "choose another with -diskStoragePath",
        )


def _refuse_lone_log(path: Path) -> None:
    """Refuses a log of ours without its ``node.json``: beside it, too, a start would be an empty one."""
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
        _take(handle, path, fcntl.LOCK_EX)
        os.ftruncate(handle, 0)
        os.pwrite(handle, f"{os.getpid()}\n".encode(), 0)
    except BaseException:
        os.close(handle)
        raise
    return handle


def _take(handle: int, path: Path, kind: int) -> None:
    """Locks an open ``LOCK``; StartError names who has it."""
    try:
        fcntl.flock(handle, kind | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        holder = os.pread(handle, 32, 0).strip().decode("ascii", "replace")
        raise StartError(
            f"data directory {path} is in use by process {holder or 'unknown'}; "
            "choose another with -diskStoragePath",
            code="directory_locked",
        ) from error


def _read_identity(path: Path) -> Identity | None:
    """What ``node.json`` says, None when there is none; StartError when it cannot be understood."""
    file = path / NODE_NAME
    try:
        with file.open("rb") as stream:
            data = stream.read(NODE_FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(data) > NODE_FILE_BYTES_MAX:
        raise _unreadable(file, f"more than node_file_bytes_max {NODE_FILE_BYTES_MAX}")
    try:
        members = json.loads(data)
    except ValueError as error:
        raise _unreadable(file, f"not JSON: {error}") from error
    if not isinstance(members, dict) or type(members.get("format")) is not int:
        raise _unreadable(file, "no format number")
    if members["format"] != FORMAT:
        raise _unreadable(file, f"format {members['format']}, this version reads {FORMAT}")
    check = members.pop("check", None)
    if check != _check_of(members):
        raise _unreadable(file, "its checksum does not hold")
    return _identity_of(file, members)


def _identity_of(file: Path, members: dict[str, object]) -> Identity:
    node_id, version = members.get("node_id"), members.get("version")
    bind_port, boot_counter = members.get("bind_port"), members.get("boot_counter")
    if not isinstance(node_id, str) or not 0 < len(node_id) <= NODE_ID_BYTES_MAX:
        raise _unreadable(file, "node_id is not a text of 1 to 128 characters")
    if not isinstance(version, str):
        raise _unreadable(file, "version is not a text")
    if type(bind_port) is not int or not 0 < bind_port < 65_536:
        raise _unreadable(file, "bind_port is not a port")
    if type(boot_counter) is not int or boot_counter < 1:
        raise _unreadable(file, "boot_counter is not a count")
    clean, log_start = members.get("clean"), members.get("log_start")
    if not {"clean", "log_start"} <= members.keys():
        raise _unreadable(file, "clean or log_start is missing")
    if not isinstance(clean, bool):
        raise _unreadable(file, "clean is not true or false")
    if type(log_start) is not int or not 0 <= log_start <= boot_counter:
        raise _unreadable(file, "log_start is not a start up to boot_counter")
    # A directory from before there were clusters gets its id at the next start.
    cluster_id = members.get("cluster_id", "")
    if not isinstance(cluster_id, str) or not _CLUSTER_ID.fullmatch(cluster_id):
        raise _unreadable(file, "cluster_id is not 32 hex digits")
    told = members.get("told_starts", [])
    if not isinstance(told, list) or not all(type(start) is int for start in told):
        raise _unreadable(file, "told_starts are not counts")
    return Identity(
        FORMAT,
        node_id,
        bind_port,
        boot_counter,
        version,
        clean,
        log_start,
        cluster_id,
        told_starts=tuple(told),
        resync=_resync_of(file, members.get("resync")),
    )


def _resync_of(file: Path, member: object) -> Resync | None:
    try:
        return msgspec.convert(member, Resync | None)
    except msgspec.ValidationError as error:
        raise _unreadable(file, f"resync is not understood: {error}") from error


def _aside(path: Path, number: int) -> Path:
    return path / f"old.{number}"


def _set_aside(path: Path, aside: Path, found: Identity) -> None:
    """Makes a data directory of its own of what is here, from wherever a crash left that; synced on return."""
    aside.mkdir(mode=0o700, exist_ok=True)
    _write_identity(aside, replace(found, resync=None))
    sync_folder(path)
    for name in _OLD_NAMES:
        if os.path.lexists(path / name):
            (path / name).rename(aside / name)
    sync_folder(aside)
    sync_folder(path)


def _successor(old: Identity, resync: Resync) -> Identity:
    """The same node with a new directory, which has no start in common with those before, whatever the clock says."""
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
        warnings.append(f"{path} was node {found.node_id}'s and is node {identity.node_id}'s now")
    if found.bind_port != identity.bind_port:
        warnings.append(
            f"{path} was used with bindPort {found.bind_port}, now with {identity.bind_port}"
        )
    return warnings


def _write_identity(path: Path, identity: Identity) -> None:
    """Replaces ``node.json`` whole: after a crash there is the old one or the new one."""
    fresh = path / _FRESH_NAME
    with fresh.open("w", encoding="utf-8") as stream:
        members = {name: value for name, value in asdict(identity).items() if value is not None}
        json.dump(members | {"check": _check_of(members)}, stream, separators=(",", ":"))
        stream.write("\n")
        stream.flush()
        portable.fsync(stream.fileno())
    fresh.replace(path / NODE_NAME)
    sync_folder(path)


def _check_of(members: dict[str, object]) -> int:
    """CRC32 of the members: a flipped bit must not make the directory another node's."""
    return zlib.crc32(json.dumps(members, sort_keys=True, separators=(",", ":")).encode())


def _unusable(path: str, error: OSError) -> StartError:
    at_fault = error.filename or path
    # Making a folder that is there is no error.
    is_file = isinstance(error, FileExistsError)
    why = "it is a file" if is_file else error.strerror or str(error)
    return _unreadable(Path(os.fsdecode(at_fault)), why)


def _unreadable(path: Path, why: str) -> StartError:
    return StartError(f"cannot use data directory {path}: {why}", code="directory_unreadable")
