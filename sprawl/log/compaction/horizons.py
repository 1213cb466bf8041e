"""Persist when the retention of each partition's tombstones began.

It begins once their keys' older records are gone from every replica, not when they were appended. A
reader that saw such a record therefore has the whole retention time to reach the tombstone.

A partition has one horizon at a time, so a tombstone can stay for twice its retention.

A delayed value stays until it is due, and so does its tombstone. If the value is due only after the
current horizon and the next one have ended, its tombstone is *pinned*, and does not hold back the
later ones. A horizon that passes it expires before the value is due, so the pinned tombstone still
gets its whole retention afterwards.
"""

import struct
from collections.abc import Mapping
from typing import Final, NamedTuple

from sprawl.log.compaction.plan import PartitionId
from sprawl.log.store.state_store import StateChanges, StateStore

_KEY_PREFIX: Final = b"horizon:"
_PARTITION_KEY_STRUCT: Final = struct.Struct(">QH")
_HORIZON_STRUCT: Final = struct.Struct("<Qq")
_EXPIRING_HORIZON_STRUCT: Final = struct.Struct("<Qqq")


class Horizon(NamedTuple):
    """By ``since_ns``, each tombstone below ``offset`` was its key's oldest record on all replicas.

    Tombstones that a delayed value pins are an exception. A horizon above one of them is void from
    ``expiry_ns`` on, because that value may then be removed.
    """

    offset: int
    since_ns: int
    expiry_ns: int | None = None


def load_horizons(store: StateStore) -> dict[PartitionId, Horizon]:
    """Read all stored horizons. Blocks."""
    return {
        _PARTITION_KEY_STRUCT.unpack_from(name, len(_KEY_PREFIX)): _decode(value)
        for name, value in store.items(_KEY_PREFIX)
    }


def horizon_changes(
    old: Mapping[PartitionId, Horizon], new: Mapping[PartitionId, Horizon]
) -> StateChanges:
    """Return the state records to write and to delete, so that ``new`` replaces ``old``."""
    changed = {
        _KEY_PREFIX + _PARTITION_KEY_STRUCT.pack(*partition): _encode(horizon)
        for partition, horizon in new.items() - old.items()
    }
    return changed, [
        _KEY_PREFIX + _PARTITION_KEY_STRUCT.pack(*partition)
        for partition in old.keys() - new.keys()
    ]


def _encode(horizon: Horizon) -> bytes:
    if horizon.expiry_ns is None:
        return _HORIZON_STRUCT.pack(horizon.offset, horizon.since_ns)
    return _EXPIRING_HORIZON_STRUCT.pack(*horizon)


def _decode(value: bytes) -> Horizon:
    layout = _HORIZON_STRUCT if len(value) == _HORIZON_STRUCT.size else _EXPIRING_HORIZON_STRUCT
    return Horizon(*layout.unpack(value))
