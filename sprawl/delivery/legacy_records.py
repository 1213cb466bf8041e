"""Migrate unprefixed legacy records of subscriptions and groups into their own slots.

A marker follows the copied records. Once a slot has it, the legacy records are ignored, because a
replica may receive them after newer ones.
"""

from collections.abc import Mapping
from typing import Final

from sprawl.delivery.groups.offsets import group_slots
from sprawl.delivery.state.inactive_shards import (
    SavedProgress,
    effective_progress,
    progress_in_slot,
)
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    Records,
    SlotRecords,
    by_slot,
    config_key,
    config_number,
    config_record,
    is_config,
    progress_keys,
    progress_place,
    slot_of_subscription,
    stored_of,
)
from sprawl.model import SHARDED_MARKER_KEY, SLOTTED_MARKER_KEY

MARK_KEY: Final = b"m\0\0"
"""Key of the marker that a slot's legacy records have been copied."""

LEGACY_PREFIXES: Final = (b"s", b"p", b"g", b"c", b"o", b"i", b"d", b"e")
"""Key prefixes of legacy records."""


def legacy_by_slot(legacy: Mapping[bytes, bytes]) -> dict[int, SlotRecords]:
    """Group records of the old layout (all in slot 0) by the slot that should store them.

    Progress without a subscription is dropped. Raises LogDamaged for an unsupported version.
    """
    slots = group_slots(legacy)
    for key, value in legacy.items():
        if is_config(key):
            slots[key] = slot_of_subscription(stored_of(value).name)
    found: dict[int, SlotRecords] = {}
    for key, value in legacy.items():
        place = progress_place(key)
        slot = slots.get(key if place is None else config_key(place[0]))
        if slot is not None:
            found.setdefault(slot, {})[key] = value
    return found


def migrate_slot(slot: int, own: SlotRecords, legacy: SlotRecords, records: Records) -> SlotRecords:
    """Return the subscription and group records of a slot that this node leads.

    ``own`` are stored in the slot. ``legacy`` belong to it but are in the old layout, all in slot
    0. Unless that was done before, they are copied into the slot and returned instead.
    """
    if not legacy or MARK_KEY in own:
        return own
    # Configurations go first: replicas ignore progress of unknown subscriptions.
    ordered = sorted(legacy.items(), key=lambda record: not is_config(record[0]))
    records.write_all(slot, [*ordered, (MARK_KEY, b"\1")])
    return legacy


def load_standalone(found: Mapping[bytes, bytes], records: Records) -> SlotRecords:
    """Return an unreplicated node's subscription, group and ack key records at startup.

    Also sets the layout flags of ``records`` and completes pending migrations.
    """
    own, unslotted = by_slot(found)
    records.in_slots = SLOTTED_MARKER_KEY in unslotted
    if not records.in_slots:
        return unslotted
    records.is_sharded = SHARDED_MARKER_KEY in unslotted
    _unshard(own, records)
    for slot, legacy in legacy_by_slot(unslotted).items():
        own[slot] = migrate_slot(slot, own.get(slot, {}), legacy, records)
    found_in_all = {key: value for of_slot in own.values() for key, value in of_slot.items()}
    if ACK_KEYS_KEY in unslotted:
        found_in_all[ACK_KEYS_KEY] = unslotted[ACK_KEYS_KEY]
    return found_in_all


def _unshard(own: dict[int, SlotRecords], records: Records) -> None:
    """Move subscription progress from the partitions' slots to each subscription's own slot.

    Needed after a standalone node is restored from a cluster's log. Updates both the log and
    ``own``, the records by slot.
    """
    configs = [(slot, key) for slot, of_slot in own.items() for key in of_slot if is_config(key)]
    shards = {slot: keys for slot, of in own.items() if (keys := [k for k in of if k[:1] == b"q"])}
    saved: dict[int, list[SavedProgress]] = {}
    for slot, of_slot in own.items():
        for one in progress_in_slot(slot, of_slot):
            saved.setdefault(one.number, []).append(one)
    for slot, key in configs:
        number, of = config_number(key), stored_of(own[slot][key])
        if of.revision:
            joined = [
                (progress_keys(number, one.partition)[0], one.progress)
                for one in effective_progress(saved.get(number, ()), slot)
            ]
            joined.append(
                config_record(
                    number,
                    of.name,
                    of.config,
                    is_paused=of.is_paused,
                    positioned=of.positioned,
                    creator=of.creator,
                    former_dead_letters=of.former_dead_letters,
                )
            )
            records.write_all(slot, joined)
            own[slot].update(joined)
    # Delete shard progress last, so that a crash cannot lose it.
    for slot, keys in shards.items():
        records.write_all(slot, [(key, None) for key in keys])
