"""Decode the objects that consist of packed records: topics, subscriptions and receipts."""

from typing import Final

from sprawl._native import state_entries
from sprawl.cloud.store.compatibility import require_known_kinds, too_new_error
from sprawl.cloud.store.layout import TOPICS_PREFIX, unpack_values
from sprawl.cloud.store.transaction_index import INDEX_KEY_PREFIX

_TOPIC_KEY_BYTES: Final = 8


def decode_records(key: str, data: bytes, newest: dict[bytes, bytes | None]) -> None:
    """Put the records of the object at ``key`` into ``newest``. None is a tombstone.

    Raises BucketTooNew for an unknown kind of record. Raises LogDamaged or ObjectDamaged at the first
    corrupt value, after adding the earlier ones.
    """
    for value in unpack_values(data):
        records = dict(state_entries(value))
        if key.startswith(TOPICS_PREFIX):
            for name in records:
                if len(name) != _TOPIC_KEY_BYTES and not name.startswith(INDEX_KEY_PREFIX):
                    raise too_new_error(key, f"an unknown record (key {name[:32].hex()})")
        else:
            require_known_kinds(key, records)
        newest |= records
