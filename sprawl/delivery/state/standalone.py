"""Prepare the subscription records that a node without replication loads at startup."""

from collections.abc import Mapping

from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.inactive_shards import (
    SavedProgress,
    effective_progress,
    progress_in_slot,
)
from sprawl.delivery.state.keyring import read_ack_keys
from sprawl.delivery.state.records import (
    ACK_KEYS_KEY,
    Records,
    SlotRecords,
    by_slot,
    check_key,
    config_record,
    config_subscription_id,
    is_config,
    progress_keys,
    progress_prefixes,
    split_key,
    try_decode_config,
)
from sprawl.log.checkpoint.kinds import PROGRESS_PAGE_KIND, SHARD_PROGRESS_KIND, SHARDED_MARKER_KEY


def prepare_standalone(
    found: Mapping[bytes, bytes], records: Records
) -> tuple[dict[int, SlotRecords], AckKeys | None]:
    """Return the records in ``found`` by the slot that loads them, and the ack signing keys."""
    for key in found:
        check_key(split_key(key)[1])
    own, unprefixed = by_slot(found)
    records.has_markers |= SHARDED_MARKER_KEY in unprefixed
    _move_progress_to_owner_slots(own, records)
    return own, read_ack_keys(unprefixed.get(ACK_KEYS_KEY))


def _move_progress_to_owner_slots(own: dict[int, SlotRecords], records: Records) -> None:
    """Move subscription progress from the partitions' slots to each subscription's own slot.

    Needed after a standalone node is restored from a cluster's log. Updates both the log and
    ``own``, the records by slot. Pages always stay in their partition's slot, and move only in ``own``.
    """
    configs = [(slot, key) for slot, of_slot in own.items() for key in of_slot if is_config(key)]
    owners = {config_subscription_id(key): own[slot] for slot, key in configs}
    saved: dict[int, list[SavedProgress]] = {}
    for slot, of_slot in own.items():
        for key in [key for key in of_slot if key[:1] == PROGRESS_PAGE_KIND]:
            owners.get(config_subscription_id(key), of_slot)[key] = of_slot.pop(key)
        for one in progress_in_slot(slot, of_slot):
            saved.setdefault(one.number, []).append(one)
    # The key prefixes of the progress of invalid subscriptions.
    kept: list[bytes] = []
    for slot, key in configs:
        number, of = config_subscription_id(key), try_decode_config(own[slot][key])
        if of is None:
            kept += progress_prefixes(number)
        elif of.revision:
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
                    push_backoff=of.push_backoff,
                    removed_totals=of.removed_totals,
                )
            )
            records.write_all(slot, joined)
            own[slot].update(joined)
    # Delete shard progress last, so that a crash cannot lose it.
    for slot, of_slot in own.items():
        keys = (key for key in of_slot if key[:1] == SHARD_PROGRESS_KIND)
        if moved := [key for key in keys if not key.startswith(tuple(kept))]:
            records.write_all(slot, [(key, None) for key in moved])
