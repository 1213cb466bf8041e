"""Search the deduplication checkpoints for an idempotency key whose topic is not known.

The engine's fingerprints include the topic, so they cannot serve a read by key. Key hashes are
uniformly distributed, so an interpolation search reads a few values of each checkpoint, however
many keys it has. These functions block, so call them on pool threads.
"""

import logging
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from sprawl._native import find_key_entries, key_hash_range
from sprawl.errors import LogDamaged
from sprawl.log.checkpoint.records import DEDUP_NUMBER_BYTES, list_dedup_states
from sprawl.log.store.environment import View
from sprawl.log.store.index_store import Section
from sprawl.log.store.state_store import StateStore

_log: Final = logging.getLogger("sprawl.log")
_HASH_MAX: Final = (1 << 128) - 1


def find_checkpoint_values(
    store: StateStore, hashed: bytes, imported: Iterable[tuple[bytes, bytes]]
) -> list[bytes]:
    """Return the checkpoint values that have a key hash, newest first. Skips corrupt checkpoints.

    A checkpoint from a snapshot is not sorted as a whole. ``imported`` has the first and last state
    key of each of its sorted ranges.
    """
    found: dict[bytes, bytes] = {}
    for first_name, last_name in chain(_checkpoint_ranges(store), imported):
        try:
            with store.view() as states:
                found.update(_search_range(states, first_name, last_name, hashed))
        except LogDamaged as error:
            _log.warning("cannot search a deduplication checkpoint: %s", error.detail)
    return [found[name] for name in sorted(found, reverse=True)]


def _checkpoint_ranges(store: StateStore) -> list[tuple[bytes, bytes]]:
    """Return the lowest possible and the last state key of each checkpoint of keys."""
    return [
        (one.prefix + bytes(DEDUP_NUMBER_BYTES), last_name)
        for one, last_name in list_dedup_states(store).items()
        if one.section == Section.KEYS
    ]


def _search_range(
    states: View, first_name: bytes, last_name: bytes, hashed: bytes
) -> Iterator[tuple[bytes, bytes]]:
    prefix, wanted = first_name[:-DEDUP_NUMBER_BYTES], int.from_bytes(hashed, "big")
    pending = [(_number_of(first_name), _number_of(last_name) + 1, 0, _HASH_MAX)]
    while pending:
        start, end, low, high = pending.pop()
        if start >= end or not low <= wanted <= high:
            continue
        guess = start + (end - start) * (wanted - low) // (high - low + 1)
        # Dropping a slot and trimming delete single records, so the numbers may have gaps.
        item = states.seek_ge(prefix + guess.to_bytes(DEDUP_NUMBER_BYTES, "big"), prefix)
        if item is None or _number_of(item[0]) >= end:
            pending.append((start, guess, low, high))
            continue
        name, value = item
        first, last = key_hash_range(value)
        if first <= wanted <= last and find_key_entries(value, hashed)[0]:
            yield name, bytes(value)
        # Records with one key may span several values, so both sides include the bounds.
        pending += (start, guess, low, first), (_number_of(name) + 1, end, last, high)


def _number_of(name: bytes) -> int:
    return int.from_bytes(name[-DEDUP_NUMBER_BYTES:], "big")
