"""The group offsets that transactions have replaced, which let a restore from the bucket undo them.

A group's leader writes one record per transaction and partition. They stay on disk until the
transaction recovery point passes them.
"""

import struct
from collections.abc import Container, Iterable, Iterator
from typing import Final

from msgspec import Struct

from sprawl.log.checkpoint.kinds import OFFSET_HISTORY_KIND
from sprawl.log.checkpoint.records import SUBSCRIPTION_STATE, slot_state_prefix, used_slots
from sprawl.log.store.state_store import StateStore
from sprawl.system.clock import SECOND_NS

HISTORY_KEY: Final = struct.Struct(">c16s2xQ")
"""The kind, the hash of the group and partition, and the time of the commit marker in ns."""

_TIME_BYTES: Final = 8
_AFTER_ALL_TIMES: Final = b"\xff" * _TIME_BYTES
# Longer than any transaction takes to write its markers.
_LAST_RECORD_RETENTION_NS: Final = 86_400 * SECOND_NS


class ReplacedOffset(Struct, array_like=True, gc=False):
    """A transaction, and the offset before its commit. Field order is a stored format."""

    producer_id: int
    producer_epoch: int
    started_ns: int
    """A time within the transaction, or 0 if the producer's epoch identifies it."""
    previous: dict[bytes, bytes]
    """The offset's records by kind. Empty if the group had no offset."""


def is_history_key(key: bytes) -> bool:
    """Return whether a key of ``$sys.subscriptions`` belongs to the offset history."""
    return key.startswith(b"/") and key[3:4] == OFFSET_HISTORY_KIND


def count_later(keys: Iterable[bytes], point_ns: int) -> int:
    """Count the history records after ``point_ns`` among keys of ``$sys.subscriptions``."""
    return sum(_marker_ns(key) > point_ns for key in keys if is_history_key(key))


def load_history_around(
    store: StateStore, slots: Container[int], point_ns: int
) -> dict[bytes, bytes]:
    """Return each offset's last record up to ``point_ns`` and the next two, by key in the log.

    The first later one can belong to a transaction that has another marker before the point.
    """
    records = {}
    for prefix in _offset_prefixes(store, slots):
        point = prefix + point_ns.to_bytes(_TIME_BYTES)
        with store.view() as view:
            first = view.seek_ge(point + b"\0", prefix)
            second = first and view.seek_ge(first[0] + b"\0", prefix)
            for name, value in filter(None, (view.seek_le(point, prefix), first, second)):
                records[name.removeprefix(SUBSCRIPTION_STATE)] = bytes(value)
    return records


def obsolete_history_keys(
    store: StateStore, slots: Container[int], point_ns: int
) -> Iterator[bytes]:
    """Yield the log keys of the records that no recovery point from ``point_ns`` on needs."""
    for prefix in _offset_prefixes(store, slots):
        last = b""
        for name, _ in store.items(prefix):
            if _marker_ns(name) > point_ns:
                break
            if last:
                yield last
            last = name.removeprefix(SUBSCRIPTION_STATE)
        if last and _marker_ns(last) < point_ns - _LAST_RECORD_RETENTION_NS:
            yield last


def _marker_ns(key: bytes) -> int:
    return int.from_bytes(key[-_TIME_BYTES:])


def _offset_prefixes(store: StateStore, slots: Container[int]) -> list[bytes]:
    """Return the state key prefix of each offset that has a history."""
    prefixes, used = [], [slot for slot in used_slots(store) if slot in slots]
    with store.view() as view:
        for slot in used:
            start = of_slot = slot_state_prefix(slot) + OFFSET_HISTORY_KIND
            while found := view.seek_ge(start, of_slot):
                prefixes.append(found[0][:-_TIME_BYTES])
                start = prefixes[-1] + _AFTER_ALL_TIMES
    return prefixes
