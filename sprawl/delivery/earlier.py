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
    is_config,
    progress_place,
    slot_of_subscription,
    stored_of,
)
from sprawl.model import IN_SLOTS_KEY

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
    for slot, earlier in earlier_by_slot(unslotted).items():
        own[slot] = with_earlier(slot, own.get(slot, {}), earlier, records)
    counting = {key: value for of_slot in own.values() for key, value in of_slot.items()}
    if ACK_KEYS_KEY in unslotted:
        counting[ACK_KEYS_KEY] = unslotted[ACK_KEYS_KEY]
    return counting
