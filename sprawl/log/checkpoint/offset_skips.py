"""The state records with which a restored log skips the offsets that lost messages may have had.

| state | value |
|---|---|
| ``skip-offsets`` | the time of a backup's restore; the first start skips the offsets and deletes it |
"""

from collections.abc import Iterator, Sequence
from itertools import batched
from typing import Final, NamedTuple

from sprawl._native import Engine, hide_offsets, skip_offsets, slot_of
from sprawl.limits import STATES_PUT_MAX
from sprawl.log.checkpoint.slot_ends import resume_state
from sprawl.log.checkpoint.transactions import partition_key
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import StateStore, decode_counter, encode_counter

_PENDING_SKIP_STATE: Final = b"skip-offsets"
_TOPICS_PER_PAGE: Final = 200
# ``NS_PER_OFFSET`` in the engine.
_NS_PER_OFFSET: Final = 1_000
_AGE_NS_MAX: Final = 2**63 - 1


class PartitionEnd(NamedTuple):
    """A restored partition, its end offset, and the age of its topic at the restore."""

    slot: int
    topic_id: int
    number: int
    end: int
    age_ns: int


def skip_states(
    store: StateStore,
    partition: PartitionEnd,
    *,
    reports_gap: bool,
    hidden: Sequence[tuple[int, int]] = (),
) -> tuple[dict[bytes, bytes], int]:
    """Return the records that make a partition skip offsets, and its next offset.

    With ``reports_gap``, every reader that passes them gets a gap. ``hidden`` has further offset
    ranges that subscriptions must not count.
    """
    slot, topic_id, number, end, age_ns = partition
    name = partition_key(slot, topic_id, number)
    state = hide_offsets(store.get(name), hidden) if hidden else store.get(name)
    state, next_offset = skip_offsets(state, end, age_ns, reports_gap)
    return {name: state} | resume_state(slot, topic_id, number, next_offset), next_offset


def age_covering(known_end: int, age_ns: int) -> int:
    """Return an age for which a skip passes ``known_end``, an end offset that a partition has had.

    Only a promoted mirror can be further than its real age allows.
    """
    known_ns = known_end * _NS_PER_OFFSET
    return age_ns if known_ns <= age_ns else min(age_ns + known_ns, _AGE_NS_MAX)


def pending_skip_state(now_ns: int) -> dict[bytes, bytes]:
    """Return the record that makes the first start skip offsets, once it knows the partitions' ends."""
    return {_PENDING_SKIP_STATE: encode_counter(now_ns)}


def apply_pending_skip(engine: Engine, log_store: LogStore) -> None:
    """Skip offsets in a recovered log if a restore has asked for it. A repetition is harmless."""
    store = log_store.state
    if (value := store.get(_PENDING_SKIP_STATE)) is None:
        return
    partitions = _writable_partitions(engine, decode_counter(_PENDING_SKIP_STATE, value))
    for page in batched(partitions, STATES_PUT_MAX // 2, strict=False):
        skips = {one: skip_states(store, one, reports_gap=False) for one in page}
        log_store.environment.grow_map_if_needed()
        store.put({name: state for states, _ in skips.values() for name, state in states.items()})
        for (slot, topic_id, number, _, _), (states, next_offset) in skips.items():
            state = states[partition_key(slot, topic_id, number)]
            engine.transactions.update_state(topic_id, number, state)
            engine.snapshots.resume_partition(topic_id, number, next_offset)
    store.put({}, [_PENDING_SKIP_STATE])


def _writable_partitions(engine: Engine, now_ns: int) -> Iterator[PartitionEnd]:
    # A mirror imports the same records at the same offsets again.
    mirror_ids, after = set(engine.mirrors.active_ids()), None
    while topics := engine.topics.export(after, _TOPICS_PER_PAGE):
        for (created_ns, topic_id), _, offsets in topics:
            name = engine.topics.for_segment([topic_id])[0][1]
            if name is not None and topic_id not in mirror_ids:
                for number, (_, end) in enumerate(offsets):
                    slot = slot_of(name, number)
                    yield PartitionEnd(slot, topic_id, number, end, now_ns - created_ns)
        after = topics[-1][0]
