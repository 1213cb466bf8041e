"""State that outlives a window: topics, start offsets, sequences, subscriptions, deduplication.

These state records are written before their window is deleted or cleaned; subscription records are
written when it is sealed. Recovery loads them back into the engine. A later window's record
replaces an earlier one, and counters never decrease. Keys end in fixed-size big-endian fields.

| state | key | value |
|---|---|---|
| ``topic:`` | topic id u64 | its record in ``$sys.topics`` |
| ``low:`` | topic id u64, partition u16 | first offset that may still be read |
| ``slot:`` | slot u16 | last deleted slot sequence, with its epoch |
| ``sub:`` | key in ``$sys.subscriptions`` | latest record below the ``subscriptions`` position |
| ``sub:w`` | slot u16 | version of the slot's metadata on this node |
| ``subscriptions`` | | end position of the last sealed window |
| ``cleaned:`` | window u64 | number of cleaned bytes; deleted with the window |
| ``known:`` | window u64, newest append in it i64, section u8, number u32 | value of its section 6 or 7 |
"""

import struct
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from sprawl._native import Engine, last_entries, last_sequences, state_entries, without_lookup_ids
from sprawl.limits import DEDUP_VALUES_PUT_MAX, STATES_PUT_MAX
from sprawl.log.checkpoint.kinds import (
    BULK_KINDS,
    CONFIG_KIND,
    DISK_ONLY_KINDS,
    LEASES_KIND,
    PROGRESS_KIND,
    PROGRESS_PAGE_KIND,
    is_subscription_key,
    kind_code,
    kind_of,
)
from sprawl.log.index.windows import INTERNAL_ID_MAX, Window
from sprawl.log.store.index_store import DEDUP_SECTIONS, Section
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.state_store import (
    StateChanges,
    StateStore,
    counter_epoch,
    decode_counter,
    encode_counter,
)

TOPIC_STATE: Final = b"topic:"
START_OFFSET_STATE: Final = b"low:"
_SLOT_SEQUENCE_STATE: Final = b"slot:"
SUBSCRIPTION_STATE: Final = b"sub:"
_METADATA_VERSION: Final = SUBSCRIPTION_STATE + kind_code("METADATA_VERSION")
_SUBSCRIPTIONS_END: Final = b"subscriptions"
_CLEANED_BYTES_STATE: Final = b"cleaned:"
DEDUP_STATE: Final = b"known:"
_DEDUP_KEY: Final = struct.Struct(">QqBI")
DEDUP_NUMBER_BYTES: Final = 4
_U64_KEY_STRUCT: Final = struct.Struct(">Q")
_PARTITION_KEY: Final = struct.Struct(">QH")
_SLOT_NUMBER: Final = struct.Struct(">H")
# Marks a key that starts with its slot.
_SLOT_KEY_MARKER: Final = b"/"
_SLOT_PREFIX_BYTES: Final = 3
# Key layouts of a subscription's config (id) and progress (id, topic id, partition).
_CONFIG_KEY: Final = struct.Struct(">cQ")
_PROGRESS_KEY: Final = struct.Struct(">cQQH")


def restore_topics(engine: Engine, store: StateStore) -> None:
    """Load the checkpointed topics. Call before loading windows, which may hold newer records."""
    for name, value in store.items(TOPIC_STATE):
        engine.recovery.restore_topic(name[len(TOPIC_STATE) :], value)


def restore_metadata(engine: Engine, store: StateStore) -> None:
    """Load the subscription records that all nodes share, and each slot's metadata version."""
    for name, value in _subscription_items(store, b"", DISK_ONLY_KINDS):
        engine.recovery.restore_metadata(name[len(SUBSCRIPTION_STATE) :], value)


def restore_offsets_and_sequences(engine: Engine, store: StateStore) -> None:
    """Load log start offsets and slot sequences. Call after all topics are restored."""
    for name, value in store.items(START_OFFSET_STATE):
        topic_id, partition = _PARTITION_KEY.unpack(name[len(START_OFFSET_STATE) :])
        engine.recovery.restore_start_offset(topic_id, partition, decode_counter(name, value))
    for last in last_deleted_sequences(store):
        engine.recovery.restore_sequence(*last)


def subscriptions_end(store: StateStore) -> int:
    """Return the log position up to which ``$sys.subscriptions`` is checkpointed."""
    return store.get_counter(_SUBSCRIPTIONS_END)


def subscriptions_state(end_lsn: int) -> dict[bytes, bytes]:
    """Encode the record stating that subscriptions are checkpointed up to ``end_lsn``."""
    return {_SUBSCRIPTIONS_END: encode_counter(end_lsn)}


def load_subscriptions(
    store: StateStore,
    prefixes: Iterable[bytes] = (b"",),
    *,
    skipped_kinds: Collection[bytes] = BULK_KINDS,
) -> dict[bytes, bytes]:
    """Return the checkpointed ``$sys.subscriptions`` records whose keys have one of ``prefixes``.

    Records of ``skipped_kinds`` are read only for a prefix that includes their type. By default
    these are the keys, receipts and offset history of transactions, which can be very large.
    """
    return {
        name[len(SUBSCRIPTION_STATE) :]: value
        for prefix in prefixes
        for name, value in _subscription_items(store, prefix, skipped_kinds)
        if not name.startswith(_METADATA_VERSION)
    }


def _subscription_items(
    store: StateStore, prefix: bytes, skipped_kinds: Collection[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    slotted = SUBSCRIPTION_STATE + _SLOT_KEY_MARKER
    kind_at = len(SUBSCRIPTION_STATE) + _SLOT_PREFIX_BYTES

    def skip_to(name: bytes) -> bytes | None:
        if name[kind_at : kind_at + 1] in skipped_kinds and name.startswith(slotted):
            return name[:kind_at] + bytes([name[kind_at] + 1])
        return None

    names_kind = len(prefix) > _SLOT_PREFIX_BYTES
    return store.items(SUBSCRIPTION_STATE + prefix, None if names_kind else skip_to)


def slot_state_prefix(slot: int) -> bytes:
    """Return the state key prefix of a slot's ``$sys.subscriptions`` records."""
    return SUBSCRIPTION_STATE + _SLOT_KEY_MARKER + _SLOT_NUMBER.pack(slot)


def used_slots(store: StateStore) -> list[int]:
    """Return the slots that have checkpointed ``$sys.subscriptions`` records."""
    slots, start, prefix = [], 0, SUBSCRIPTION_STATE + _SLOT_KEY_MARKER
    with store.view() as states:
        while found := states.seek_ge(slot_state_prefix(start), prefix):
            slots.append(_SLOT_NUMBER.unpack_from(found[0], len(prefix))[0])
            start = slots[-1] + 1
    return slots


def subscription_states(records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Convert ``$sys.subscriptions`` records to state records."""
    return {SUBSCRIPTION_STATE + key: record for key, record in records.items()}


def subscription_records(values: Iterable[bytes]) -> dict[bytes, bytes | None]:
    """Return the latest ``$sys.subscriptions`` record per key, or None for a deleted key.

    ``values`` are a log window index's state section, which holds internal topic records.
    """
    return {
        key: record
        for value in values
        for key, record in state_entries(value)
        if is_subscription_key(key)
    }


def subscription_changes(records: Mapping[bytes, bytes | None], end_lsn: int) -> list[StateChanges]:
    """Split a log window's subscription records into one or more checkpoint transactions.

    A None record deletes its key. Each transaction is (state records to write, keys to delete). The
    last one advances the checkpoint to ``end_lsn`` and must be committed with the window's index.
    """
    found, parts = list(records.items()), []
    for at in range(0, max(1, len(found)), STATES_PUT_MAX):
        some = found[at : at + STATES_PUT_MAX]
        put = subscription_states({key: record for key, record in some if record is not None})
        parts.append((put, [SUBSCRIPTION_STATE + key for key, record in some if record is None]))
    parts[-1][0].update(subscriptions_state(end_lsn))
    return parts


def stale_progress(
    records: Mapping[bytes, bytes], is_known: Callable[[int], bool]
) -> dict[bytes, bytes]:
    """Find the consumer progress records of deleted subscriptions or purged topics.

    ``records`` are from ``$sys.subscriptions``, and ``is_known`` tests whether a topic id still
    exists. Return a mapping from each stale record's key to its key in the state database.
    """
    stale = {}
    configs = {key[-_CONFIG_KEY.size :] for key in records}
    for key in records:
        if (kind := kind_of(key)) is None or kind.deletion != "WithTopic":
            continue
        at = _SLOT_PREFIX_BYTES if key.startswith(_SLOT_KEY_MARKER) else 0
        code, subscription_id, topic_id, _ = _PROGRESS_KEY.unpack_from(key, at)
        config = _CONFIG_KEY.pack(CONFIG_KIND, subscription_id)
        if code == PROGRESS_PAGE_KIND:
            # A page is in its partition's slot, and not in that of its subscription.
            is_orphan = config not in configs
        else:
            is_orphan = code in (PROGRESS_KIND, LEASES_KIND) and key[:at] + config not in records
        if is_orphan or not is_known(topic_id):
            stale[key] = SUBSCRIPTION_STATE + key
    return stale


def without_largest_pages(records: Mapping[bytes, bytes], bytes_max: int) -> dict[bytes, bytes]:
    """Return a slot's records with at most ``bytes_max`` of progress pages.

    It omits all pages of the largest progress first. Such progress restarts at its oldest unsettled
    message when it is restored.
    """
    prefix_bytes = _SLOT_PREFIX_BYTES + _PROGRESS_KEY.size
    sizes = Counter[bytes]()
    for key, value in records.items():
        if len(key) > prefix_bytes and key.startswith(PROGRESS_PAGE_KIND, _SLOT_PREFIX_BYTES):
            sizes[key[:prefix_bytes]] += len(key) + len(value)
    omitted, excess = set(), sizes.total() - bytes_max
    for prefix, size in sizes.most_common():
        if excess > 0:
            omitted.add(prefix)
            excess -= size
    return {key: value for key, value in records.items() if key[:prefix_bytes] not in omitted}


def start_offset_states(offsets: Iterable[tuple[int, int, int]]) -> dict[bytes, bytes]:
    """Encode (topic id, partition, log start offset) tuples as state records."""
    return {
        START_OFFSET_STATE + _PARTITION_KEY.pack(topic_id, partition): encode_counter(offset)
        for topic_id, partition, offset in offsets
        if topic_id
    }


def topic_states(topics: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Convert ``$sys.topics`` records to state records."""
    return {TOPIC_STATE + key: record for key, record in topics.items()}


def sequence_states(sequences: Iterable[tuple[int, int, int]]) -> dict[bytes, bytes]:
    """Encode (slot, last deleted sequence, epoch or 0) tuples as state records."""
    return {
        _SLOT_SEQUENCE_STATE + _SLOT_NUMBER.pack(slot): encode_counter(sequence, epoch)
        for slot, sequence, epoch in sequences
    }


def last_deleted_sequence(store: StateStore, slot: int) -> int:
    """Return a slot's last sequence in the deleted or cleaned log windows, or -1 if none."""
    return store.get_counter(_SLOT_SEQUENCE_STATE + _SLOT_NUMBER.pack(slot), -1)


def last_deleted_sequences(store: StateStore) -> Iterator[tuple[int, int, int]]:
    """Yield (slot, sequence, epoch) of each slot's last entry in deleted or cleaned windows."""
    for name, value in store.items(_SLOT_SEQUENCE_STATE):
        yield (
            _SLOT_NUMBER.unpack(name[len(_SLOT_SEQUENCE_STATE) :])[0],
            decode_counter(name, value),
            counter_epoch(value),
        )


def cleaned_state(first_lsn: int, cleaned_bytes: int) -> dict[bytes, bytes]:
    """Encode how many obsolete bytes were removed from the log window at ``first_lsn``."""
    return {_CLEANED_BYTES_STATE + _U64_KEY_STRUCT.pack(first_lsn): encode_counter(cleaned_bytes)}


def cleaned_windows(store: StateStore) -> dict[int, int]:
    """Map the start of each cleaned log window to the number of obsolete bytes removed."""
    return {
        _U64_KEY_STRUCT.unpack(name[len(_CLEANED_BYTES_STATE) :])[0]: decode_counter(name, value)
        for name, value in store.items(_CLEANED_BYTES_STATE)
    }


class DedupState(NamedTuple):
    """Identifies one section of a deduplication checkpoint."""

    first_lsn: int
    newest_ns: int
    section: int

    @property
    def prefix(self) -> bytes:
        """The start of its state keys, which end in the number of a value."""
        return DEDUP_STATE + _DEDUP_KEY.pack(*self, 0)[:-DEDUP_NUMBER_BYTES]


def list_dedup_states(store: StateStore) -> dict[DedupState, bytes]:
    """Return the checkpoints' sections in order, each with its last key. Skips their other keys."""
    found, below = [], DEDUP_STATE + b"\xff"
    with store.view() as states:
        while (name := states.key_le(below, DEDUP_STATE)) is not None:
            below = name[:-DEDUP_NUMBER_BYTES]
            found.append((dedup_state_of(name), name))
    return dict(reversed(found))


def dedup_state_of(name: bytes) -> DedupState:
    """Decode the key of a deduplication checkpoint's state record."""
    return DedupState(*_DEDUP_KEY.unpack_from(name, len(DEDUP_STATE))[:3])


def dedup_state_prefix(first_lsn: int) -> bytes:
    """Return the prefix of the keys of a window's deduplication checkpoint."""
    return DEDUP_STATE + _U64_KEY_STRUCT.pack(first_lsn)


def dedup_states(store: LogStore, window: Window) -> Iterator[dict[bytes, bytes]]:
    """Yield a window's idempotency keys and producer sequences as batches of state records.

    Write them before removing anything from the window. A cleaned window yields nothing, because
    they were saved before its index shrank. Existing records are never overwritten: the cleaned
    marker is deleted just before the window, so after a crash they may be more complete than the
    index.
    """
    if window.cleaned_bytes:
        return
    saved = set(store.state.names(dedup_state_prefix(window.first_lsn)))
    for section in DEDUP_SECTIONS:
        key_fields = window.first_lsn, window.newest_ns, section
        values = store.index.values(window.first_lsn, section)
        # Lookup ids do not count towards the capacity for keys, so nothing would bound them.
        kept = map(without_lookup_ids, values) if section == Section.KEYS else values
        named = (
            (DEDUP_STATE + _DEDUP_KEY.pack(*key_fields, number), value)
            for number, value in enumerate(kept)
        )
        missing = ((name, value) for name, value in named if value and name not in saved)
        while some := dict(islice(missing, DEDUP_VALUES_PUT_MAX)):
            yield some


def dedup_state_names(store: StateStore, since_ns: int) -> Iterator[tuple[int, bytes]]:
    """Yield the window and key of each deduplication checkpoint from ``since_ns`` onwards."""
    for name in store.names(DEDUP_STATE):
        first_lsn, newest_ns, _ = dedup_state_of(name)
        if newest_ns >= since_ns:
            yield first_lsn, name


def imported_dedup_states(values: Iterable[bytes], now_ns: int) -> dict[bytes, bytes]:
    """Encode a snapshot's values of sections 6 and 7 as checkpoints that precede all windows."""
    return {
        DEDUP_STATE + _DEDUP_KEY.pack(0, now_ns, value[1], number): value
        for number, value in enumerate(values)
    }


def states_of_topic(store: StateStore, topic_id: int) -> list[bytes]:
    """Return the state keys to delete when a topic is purged."""
    key = _U64_KEY_STRUCT.pack(topic_id)
    return [TOPIC_STATE + key, *(name for name, _ in store.items(START_OFFSET_STATE + key))]


def states_of_windows(
    store: LogStore, windows: Iterable[Window], is_known: Callable[[int], bool]
) -> Iterator[dict[bytes, bytes]]:
    """Yield the topic configs, offsets and sequences to save before deleting the oldest windows.

    Each item is one transaction of about ``STATES_PUT_MAX`` state records. Only internal topics get
    log start offsets here; see ``start_offset_states`` for the others. Topics whose id fails
    ``is_known`` were purged and are omitted. Raises LogDamaged.
    """
    states: dict[bytes, bytes] = {}
    offsets: dict[bytes, bytes] = {}
    sequences: dict[bytes, bytes] = {}
    for window in windows:
        for value in store.index.values(window.first_lsn, Section.STATE):
            states.update(_known_topic_states(value, is_known))
            if len(states) >= STATES_PUT_MAX:
                yield states
                states = {}
        _merge_highest_counters(offsets, internal_offset_states(store, window))
        _merge_highest_counters(sequences, slot_states(store, window))
    yield from filter(None, (states, offsets, sequences))


def _merge_highest_counters(merged: dict[bytes, bytes], counters: Mapping[bytes, bytes]) -> None:
    for name, value in counters.items():
        if name not in merged or decode_counter(name, value) > decode_counter(name, merged[name]):
            merged[name] = value


def internal_offset_states(store: LogStore, window: Window) -> dict[bytes, bytes]:
    """Return state records that advance the internal topics' start offsets past a log window.

    Higher stored offsets are kept: a later window may have been cleaned before this one is deleted.
    """
    # Ids are big-endian, so internal topic ids differ only in their last byte.
    prefix = START_OFFSET_STATE + bytes(_U64_KEY_STRUCT.size - 1)
    newest = {name: decode_counter(name, value) for name, value in store.state.items(prefix)}
    states: dict[bytes, bytes] = {}
    for value in store.index.values(window.first_lsn, Section.PARTITIONS):
        for last in last_entries(value):
            name = START_OFFSET_STATE + _PARTITION_KEY.pack(*last.partition_id)
            if last.topic_id <= INTERNAL_ID_MAX and last.end > newest.get(name, 0):
                newest[name] = last.end
                states[name] = encode_counter(last.end)
    return states


def slot_states(store: LogStore, window: Window) -> dict[bytes, bytes]:
    """Return state records for a window's last slot sequences, unless higher ones are stored."""
    newest = {
        name: decode_counter(name, value) for name, value in store.state.items(_SLOT_SEQUENCE_STATE)
    }
    states: dict[bytes, bytes] = {}
    for value in store.index.values(window.first_lsn, Section.SLOTS):
        found = sequence_states(last_sequences(value))
        states |= {n: v for n, v in found.items() if decode_counter(n, v) > newest.get(n, -1)}
    return states


def _known_topic_states(
    value: bytes, is_known: Callable[[int], bool]
) -> Iterator[tuple[bytes, bytes]]:
    for key, state in state_entries(value):
        # Manifests were checkpointed when committed, and subscriptions when sealed.
        if (
            len(key) == _U64_KEY_STRUCT.size
            and state is not None
            and is_known(_U64_KEY_STRUCT.unpack(key)[0])
        ):
            yield TOPIC_STATE + key, state
