"""Keep the clients of a lost cluster from continuing their transactions in a restored log.

A higher epoch would not fence a producer that has reached that epoch since the backup, so every
transactional id gets a new producer id instead.
"""

import secrets

from sprawl.delivery.groups.pending_offsets import is_pending_offset
from sprawl.delivery.state.records import by_slot, key_in_slot
from sprawl.delivery.transactions.records import producer_id_for
from sprawl.delivery.transactions.state_machine import after_restore
from sprawl.delivery.transactions.table import decode_records, encode_record
from sprawl.log.checkpoint.records import load_subscriptions, subscription_states
from sprawl.log.store.log_store import LogStore


def fence_producers(store: LogStore) -> None:
    """Abort the ongoing transactions, discard pending offsets, and replace Kafka producer ids."""
    changes: dict[bytes, bytes | None] = {}
    for slot, found in by_slot(load_subscriptions(store.state))[0].items():
        prefix = key_in_slot(slot)
        changes |= {prefix + key: None for key in found if is_pending_offset(key)}
        for record, size_bytes in decode_records(found):
            producer_id = producer_id_for(record.transactional_id, secrets.randbits(63))
            if (restored := after_restore(record, producer_id)) != record:
                changes |= {prefix + key: part for key, part in encode_record(restored, size_bytes)}
    store.environment.grow_map_if_needed()
    store.state.put(
        subscription_states({key: value for key, value in changes.items() if value is not None}),
        subscription_states({key: b"" for key, value in changes.items() if value is None}),
    )
