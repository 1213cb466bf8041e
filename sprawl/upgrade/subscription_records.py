"""Copy subscription and group records without a slot prefix into their own slots.

Version 0.2.0 was the last to write such records, all to slot 0, and only to a log that had them
already. Each slot's leader copies them once, followed by a marker. The originals stay in the log.
They are ignored once the slot has the marker, because a replica may receive them after newer ones.
"""

from collections.abc import Mapping
from typing import Final

from sprawl.delivery.groups.definitions import is_group, read_group
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.table import group_slots
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.reader import RecordReader
from sprawl.delivery.state.records import (
    Records,
    SlotRecords,
    by_slot,
    config_key,
    decode_config_record,
    is_config,
    key_in_slot,
    parse_unsharded_progress_key,
    slot_of_subscription,
)
from sprawl.log.checkpoint.kinds import SHARDED_MARKER_KEY, kind_code

# The key of the marker that a slot's unprefixed records have been copied.
_COPIED_KEY: Final = kind_code("COPIED_MARKER") + bytes(2)

UNPREFIXED_KINDS: Final = (b"s", b"p", b"g", b"c", b"o", b"i", b"d", b"e")
"""The first key bytes of the records that are copied."""


def migrate_standalone(found: Mapping[bytes, bytes], records: Records) -> Mapping[bytes, bytes]:
    """Migrate the records ``found`` in an unreplicated log, and return them with the copies."""
    own, unprefixed = by_slot(found)
    if not unprefixed:
        return found
    records.has_markers = SHARDED_MARKER_KEY in unprefixed
    records.ensure_markers()
    migrated = dict(found)
    for slot, originals in by_owner_slot(unprefixed).items():
        copies = _copy_once(slot, own.get(slot, {}), originals, records)
        migrated |= {key_in_slot(slot) + key: value for key, value in copies.items()}
    return migrated


class UnprefixedRecords:
    """Migrates a replicated log, and keeps the records of unmigrated slots in effect meanwhile."""

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self._has_any = False
        # The live configuration and group keys with their slots, indexed both ways.
        self._slot_by_key: Final[dict[bytes, int]] = {}
        self._keys_by_slot: Final[dict[int, set[bytes]]] = {}
        self._superseded_slots: Final[set[int]] = set()
        self._unprefixed_records_by_slot: dict[int, SlotRecords] | None = None

    def track(self, key: bytes, value: bytes | None) -> bool:
        """Index a committed unprefixed record. Return True if it is still in effect."""
        self._has_any = True
        if (place := parse_unsharded_progress_key(key)) is not None:
            return config_key(place[0]) in self._slot_by_key
        if value is None:
            if (slot := self._slot_by_key.pop(key, None)) is not None:
                self._keys_by_slot[slot].remove(key)
            return slot is not None
        if not is_config(key) and not is_group(key):
            return False
        if (slot := _owner_slot(key, value)) is None or slot in self._superseded_slots:
            return False
        self._slot_by_key[key] = slot
        self._keys_by_slot.setdefault(slot, set()).add(key)
        return True

    def supersede(self, slot: int) -> set[bytes]:
        """Return the keys that a slot's first prefixed record takes out of effect.

        The copies precede all other records of the slot.
        """
        self._superseded_slots.add(slot)
        keys = self._keys_by_slot.pop(slot, set())
        for key in keys:
            del self._slot_by_key[key]
        return keys

    async def read(self, reader: RecordReader) -> set[int]:
        """Read the originals, which cannot change after the layout markers. Return their slots."""
        if self._unprefixed_records_by_slot is None and self._has_any:
            self._unprefixed_records_by_slot = by_owner_slot(
                await reader.read_unprefixed(UNPREFIXED_KINDS)
            )
        return set(self._unprefixed_records_by_slot or ())

    def migrate(self, slot: int, own: SlotRecords) -> SlotRecords:
        """Return the records of a led slot, given those stored in it. Call ``read`` first."""
        return _copy_once(
            slot, own, (self._unprefixed_records_by_slot or {}).get(slot, {}), self._records
        )


def by_owner_slot(unprefixed: Mapping[bytes, bytes]) -> dict[int, SlotRecords]:
    """Group unprefixed records by the slot that should store them.

    Invalid records, and progress without a subscription, are left out.
    """
    slots = group_slots(unprefixed)
    for key, value in unprefixed.items():
        if is_config(key) and (slot := _owner_slot(key, value)) is not None:
            slots[key] = slot
    found: dict[int, SlotRecords] = {}
    for key, value in unprefixed.items():
        place = parse_unsharded_progress_key(key)
        slot = slots.get(key if place is None else config_key(place[0]))
        if slot is not None:
            found.setdefault(slot, {})[key] = value
    return found


def _owner_slot(key: bytes, value: bytes) -> int | None:
    """Return the slot of a configuration or group record, or None if the record is invalid."""
    if is_config(key):
        stored = decode_or_log("subscription", key, value, decode_config_record)
        return None if stored is None else slot_of_subscription(stored.name)
    group = decode_or_log("group", key, value, read_group)
    return None if group is None else slot_of_subscription(group_subscription_name(group.name))


def _copy_once(
    slot: int, own: SlotRecords, originals: SlotRecords, records: Records
) -> SlotRecords:
    """Copy ``originals`` into the slot and return them, or return ``own`` if that was done before."""
    if not originals or _COPIED_KEY in own:
        return own
    # Configurations go first: replicas ignore progress of unknown subscriptions.
    ordered = sorted(originals.items(), key=lambda record: not is_config(record[0]))
    records.write_all(slot, [*ordered, (_COPIED_KEY, b"\1")])
    return originals
