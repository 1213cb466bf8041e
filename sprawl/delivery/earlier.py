"""Records of subscriptions and groups from before they lay in their slots: earlier versions know no others.

In: all records. Out: those of a slot, written again there. Invariant: a slot has its mark behind all of them, and from then on the
earlier ones count for nothing: a replica may get them after newer ones. Source: docs/design/subscription-slots.md.
"""

from collections.abc import Mapping
from typing import Final

from sprawl.delivery.groups import group_slots
from sprawl.delivery.records import (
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
from sprawl.delivery.shelf import Kept, counting, kept_in
from sprawl.model import IN_PARTS_KEY, IN_SLOTS_KEY

MARK_KEY: Final = b"m\0\0"
"""Of the record which says that a slot has its earlier ones."""

EARLIER_PREFIXES: Final = (b"s", b"p", b"g", b"c", b"o", b"i")
"""What their keys begin with."""


def earlier_by_slot(earlier: Mapping[bytes, bytes]) -> dict[int, SlotRecords]:
    """Records by the slots in which they belong; progress of nobody is left out. Raises LogDamaged."""
    slots = group_slots(earlier)
    for key, value in earlier.items():
        if is_config(key):
            slots[key] = slot_of_subscription(stored_of(value).name)
    found: dict[int, SlotRecords] = {}
    for key, value in earlier.items():
        place = progress_place(key)
        slot = slots.get(key if place is None else config_key(place[0]))
        if slot is not None:
            found.setdefault(slot, {})[key] = value
    return found


def with_earlier(
    slot: int, own: SlotRecords, earlier: SlotRecords, records: Records
) -> SlotRecords:
    """What counts of a slot that this node leads; the earlier records are written there, unless they were."""
    if not earlier or MARK_KEY in own:
        return own
    # Replicas keep the progress of a subscription that they know.
    ordered = sorted(earlier.items(), key=lambda record: not is_config(record[0]))
    records.write_all(slot, [*ordered, (MARK_KEY, b"\1")])
    return earlier


def take_up_all(found: Mapping[bytes, bytes], records: Records) -> SlotRecords:
    """What counts of all slots, and the keys of ack ids, on a node that holds its log alone; tells ``records`` where they lie."""
    own, unslotted = by_slot(found)
    records.in_slots = IN_SLOTS_KEY in unslotted
    if not records.in_slots:
        return unslotted
    records.in_parts = IN_PARTS_KEY in unslotted
    _join_parts(own, records)
    for slot, earlier in earlier_by_slot(unslotted).items():
        own[slot] = with_earlier(slot, own.get(slot, {}), earlier, records)
    found_in_all = {key: value for of_slot in own.values() for key, value in of_slot.items()}
    if ACK_KEYS_KEY in unslotted:
        found_in_all[ACK_KEYS_KEY] = unslotted[ACK_KEYS_KEY]
    return found_in_all


def _join_parts(own: dict[int, SlotRecords], records: Records) -> None:
    """Has subscriptions that were in parts lie with their names again, in the log and in ``own``: it was restored from that of a cluster."""
    configs = [(slot, key) for slot, of_slot in own.items() for key in of_slot if is_config(key)]
    parts = {slot: keys for slot, of in own.items() if (keys := [k for k in of if k[:1] == b"q"])}
    kept: dict[int, list[Kept]] = {}
    for slot, of_slot in own.items():
        for one in kept_in(slot, of_slot):
            kept.setdefault(one.number, []).append(one)
    for slot, key in configs:
        number, of = config_number(key), stored_of(own[slot][key])
        if of.revision:
            joined = [
                (progress_keys(number, one.partition)[0], one.progress)
                for one in counting(kept.get(number, ()), slot)
            ]
            joined.append(config_record(number, of.name, of.config, is_paused=of.is_paused))
            records.write_all(slot, joined)
            own[slot].update(joined)
    # Behind all of them: a log that ends before still has its parts.
    for slot, keys in parts.items():
        records.write_all(slot, [(key, None) for key in keys])
