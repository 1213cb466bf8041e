"""``node.json``, the file that identifies a node, counts its boots and has its feature level.

Format 2 means level 11, and is only read. Format 3 stores a higher level, and makes version 0.5.0
and earlier reject the directory.
"""

import json
import re
import secrets
import zlib
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec

from sprawl.cluster.broker_ids import derived_broker_id
from sprawl.cluster.control.commands import BrokerId, NodeId
from sprawl.common.features import (
    BASE_FEATURE_LEVEL,
    HOLDS_LEVEL,
    IMPLIED_LEVEL,
    SUPPORTED_FEATURE_LEVEL,
)
from sprawl.common.model import first_start, first_start_after
from sprawl.errors import StartError
from sprawl.limits import NODE_FILE_BYTES_MAX, NODE_ID_BYTES_MAX
from sprawl.log.store.filesystem import sync_folder
from sprawl.system.atomic_files import write_atomically
from sprawl.system.clock import SystemClock
from sprawl.util.decoding import prepared

FORMAT: Final = 3
_FORMAT_WITHOUT_LEVEL: Final = 2
NODE_NAME: Final = "node.json"
TEMPORARY_NAME: Final = "node.json.new"
_CLUSTER_ID: Final = re.compile(r"(?:[0-9a-f]{32})?", re.ASCII)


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

    ``broker_ids`` has the node's last Kafka broker id or, after a restore, those of the original
    cluster. They apply if the node runs standalone or bootstraps a cluster.

    ``feature_level`` is the level that the node announces. Its data needs no higher one.
    ``created_level`` is the level at which its cluster was created. It tells whether the cluster
    may have messages without retention holds.

    ``has_authentication`` is true if the last boot had an auth file, and None if that boot used
    format 2. Messages from before the Unix time ``holds_since_ns`` may lack their retention holds.
    It is None if the cluster has never had such messages, or while a member may still append them.
    """

    feature_level: int
    node_id: str
    bind_port: int
    boot_counter: int
    version: str
    clean: bool
    log_start: int
    cluster_id: str
    told_starts: tuple[int, ...] = ()
    resync: Resync | None = None
    broker_ids: dict[str, int] = field(default_factory=dict)
    created_level: int = field(kw_only=True)
    has_authentication: bool | None = False
    holds_since_ns: int | None = None


def read_identity(path: Path) -> Identity | None:
    """Parse ``node.json``. Return None if it is missing and raise StartError if it is invalid."""
    file = path / NODE_NAME
    try:
        with file.open("rb") as stream:
            data = stream.read(NODE_FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(data) > NODE_FILE_BYTES_MAX:
        raise unusable_error(file, f"more than node_file_bytes_max {NODE_FILE_BYTES_MAX}")
    try:
        fields = json.loads(data)
    except ValueError as error:
        raise unusable_error(file, f"not JSON: {error}") from error
    if not isinstance(fields, dict) or type(fields.get("format")) is not int:
        raise unusable_error(file, "no format number")
    if not _FORMAT_WITHOUT_LEVEL <= fields["format"] <= FORMAT:
        why = f"format {fields['format']}, this version reads {_FORMAT_WITHOUT_LEVEL} and {FORMAT}"
        raise unusable_error(file, why)
    check = fields.pop("check", None)
    if check != _checksum(fields):
        raise unusable_error(file, "checksum mismatch")
    return _identity_of(file, fields)


def _identity_of(file: Path, fields: dict[str, object]) -> Identity:
    feature_level = _feature_level_of(file, fields)
    node_id, version = fields.get("node_id"), fields.get("version")
    bind_port, boot_counter = fields.get("bind_port"), fields.get("boot_counter")
    if not isinstance(node_id, str) or not 0 < len(node_id) <= NODE_ID_BYTES_MAX:
        raise unusable_error(file, "node_id is not a string of 1 to 128 characters")
    if not isinstance(version, str):
        raise unusable_error(file, "version is not a string")
    if type(bind_port) is not int or not 0 < bind_port < 65_536:
        raise unusable_error(file, "bind_port is not a port")
    if type(boot_counter) is not int or boot_counter < 1:
        raise unusable_error(file, "boot_counter is not a positive integer")
    clean, log_start = fields.get("clean"), fields.get("log_start")
    if not {"clean", "log_start"} <= fields.keys():
        raise unusable_error(file, "clean or log_start is missing")
    if not isinstance(clean, bool):
        raise unusable_error(file, "clean is not true or false")
    if type(log_start) is not int or not 0 <= log_start <= boot_counter:
        raise unusable_error(file, "log_start is not between 0 and boot_counter")
    # A directory that predates clustering gets its cluster id on the next boot.
    cluster_id = fields.get("cluster_id", "")
    if not isinstance(cluster_id, str) or not _CLUSTER_ID.fullmatch(cluster_id):
        raise unusable_error(file, "cluster_id is not 32 hex digits")
    announced = fields.get("told_starts", [])
    if not isinstance(announced, list) or not all(type(start) is int for start in announced):
        raise unusable_error(file, "told_starts is not a list of integers")
    created_level = fields.get("created_level", feature_level)
    if type(created_level) is not int or not 0 < created_level <= feature_level:
        raise unusable_error(file, "created_level is not between 1 and feature_level")
    has_authentication, holds_since_ns = map(fields.get, ("has_authentication", "holds_since_ns"))
    if holds_since_ns is not None and type(holds_since_ns) is not int:
        raise unusable_error(file, "holds_since_ns is not an integer")
    return Identity(
        feature_level,
        node_id,
        bind_port,
        boot_counter,
        version,
        clean,
        log_start,
        cluster_id,
        told_starts=tuple(announced),
        resync=_resync_of(file, fields.get("resync")),
        broker_ids=_broker_ids_of(file, node_id, fields.get("broker_ids")),
        created_level=created_level,
        has_authentication=None if has_authentication is None else bool(has_authentication),
        holds_since_ns=holds_since_ns,
    )


def _feature_level_of(file: Path, fields: dict[str, object]) -> int:
    if fields["format"] == _FORMAT_WITHOUT_LEVEL:
        return IMPLIED_LEVEL
    level = fields.get("feature_level")
    if type(level) is not int or level <= IMPLIED_LEVEL:
        raise unusable_error(file, f"feature_level is not an integer above {IMPLIED_LEVEL}")
    if level > SUPPORTED_FEATURE_LEVEL:
        raise unusable_error(
            file,
            f"it has feature level {level}, and this version supports {SUPPORTED_FEATURE_LEVEL}; "
            "a finalized upgrade cannot be rolled back, so start the newer version",
        )
    return level


def _broker_ids_of(file: Path, node_id: str, stored: object) -> dict[str, int]:
    if stored is None:
        # An earlier release wrote the file.
        return {node_id: derived_broker_id(node_id)}
    try:
        return msgspec.convert(stored, prepared(dict[NodeId, BrokerId]))
    except msgspec.ValidationError as error:
        raise unusable_error(file, f"invalid broker_ids field: {error}") from error


def _resync_of(file: Path, member: object) -> Resync | None:
    try:
        return msgspec.convert(member, prepared(Resync | None))
    except msgspec.ValidationError as error:
        raise unusable_error(file, f"invalid resync field: {error}") from error


def identity_after_resync(old: Identity, resync: Resync) -> Identity:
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


def next_identity(
    found: Identity | None,
    bind_port: int,
    node_id: str,
    version: str,
    make_id: Callable[[], str],
) -> Identity:
    """Return the identity of this boot. ``found`` is the stored one, or None in a new directory."""
    if found is None:
        number = first_start(SystemClock().now_ns())
        return Identity(
            SUPPORTED_FEATURE_LEVEL,
            node_id or make_id(),
            bind_port,
            number,
            version,
            clean=False,
            log_start=0,
            cluster_id=_new_cluster_id(),
            told_starts=(number,),
            created_level=SUPPORTED_FEATURE_LEVEL,
        )
    return replace(
        at_base_level(found),
        node_id=node_id or found.node_id,
        bind_port=bind_port,
        boot_counter=found.boot_counter + 1,
        version=version,
        clean=False,
        cluster_id=found.cluster_id or _new_cluster_id(),
    )


def has_older_rules(stored: Identity) -> bool:
    """Return True if a cluster began below level 12, and this node has not seen its upgrade end."""
    return stored.created_level < HOLDS_LEVEL and stored.holds_since_ns is None


def with_holds_from_now(identity: Identity) -> Identity:
    """Return the identity of a node that has learned that every member records retention holds."""
    if not has_older_rules(identity):
        return identity
    return replace(identity, holds_since_ns=SystemClock().now_ns())


def at_base_level(identity: Identity) -> Identity:
    """Return an identity with at least the feature level that this version assumes."""
    return replace(identity, feature_level=max(identity.feature_level, BASE_FEATURE_LEVEL))


def _new_cluster_id() -> str:
    return secrets.token_hex(16)


def write_identity(path: Path, identity: Identity) -> None:
    """Replace ``node.json`` atomically and durably."""
    fields = _stored_fields(identity)
    text = json.dumps(fields | {"check": _checksum(fields)}, separators=(",", ":"))
    write_atomically(path / NODE_NAME, f"{text}\n".encode())
    sync_folder(path)


def _stored_fields(identity: Identity) -> dict[str, object]:
    fields = {name: value for name, value in asdict(identity).items() if value is not None}
    assert identity.feature_level >= BASE_FEATURE_LEVEL, "no older level is written"
    return {"format": FORMAT} | fields


def _checksum(fields: dict[str, object]) -> int:
    """Return the CRC32 of the fields, so that a bit flip cannot change the node's identity."""
    return zlib.crc32(json.dumps(fields, sort_keys=True, separators=(",", ":")).encode())


def unusable_error(path: Path, why: str) -> StartError:
    """Return the error for a data directory that this node cannot use."""
    return StartError(f"cannot use data directory {path}: {why}", code="directory_unreadable")
