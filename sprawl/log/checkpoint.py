"""What of a window must outlive it: topics, low offsets, slot sequences, what is known of subscriptions and publishes.

In: the index of a window that is about to go, or was just built, and low offsets. Out: named states, and at the start
the engine that knows them again. Invariants: states are put before their window is cut away, or cleaned, those of
subscriptions when it is sealed; a later window's state of the same name is the newer one; numbers never fall. Names
end in fixed-size big-endian keys.
Source: docs/design/disk.md.

| state | key | value |
|---|---|---|
| ``topic:`` | topic id u64 | its record in ``$sys.topics`` |
| ``low:`` | topic id u64, partition u16 | first offset that may still be read |
| ``slot:`` | slot u16 | newest slot sequence that was cut away, with its epoch |
| ``sub:`` | key in ``$sys.subscriptions`` | its last record there below ``subscriptions`` |
| ``subscriptions`` | | where the newest window ended when it was sealed |
| ``cleaned:`` | window u64 | how many of its log positions were cleaned; goes with it |
| ``known:`` | window u64, newest append in it i64, section u8, number u32 | value of its section 6 or 7 |
"""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final, Protocol

from sprawl._native import last_entries, last_sequences, snapshot_entries
from sprawl.limits import KNOWN_VALUES_PUT_MAX, STATES_PUT_MAX
from sprawl.log.store import LogStore, counter, counter_of, epoch_of
from sprawl.log.windows import Window

TOPIC_STATE: Final = b"topic:"
_LOW: Final = b"low:"
_SLOT: Final = b"slot:"
_SUBSCRIPTION: Final = b"sub:"
_SUBSCRIPTIONS_END: Final = b"subscriptions"
_CLEANED: Final = b"cleaned:"
_KNOWN: Final = b"known:"
_KNOWN_PLACE: Final = struct.Struct(">QqBI")
_ID: Final = struct.Struct(">Q")
_PLACE: Final = struct.Struct(">QH")
_NUMBER: Final = struct.Struct(">H")
_SECTION: Final = struct.Struct(">QB")
_PARTITIONS, _SLOTS, _BLOOM, _SNAPSHOT = range(1, 5)
_KEYS, _PRODUCERS = 6, 7
# The greatest topic id of the log itself: $sys.topics has 1, $sys.manifest 2, $sys.subscriptions 3.
INTERNAL_ID_MAX: Final = 3
# Bytes of the keys of $sys.subscriptions; those of the other two have other lengths.
_SUBSCRIPTION_KEYS: Final = (3, 9, 17, 19, 6, 12, 20, 22)
# These begin with their slot, as in earlier versions none did.
_IN_SLOT: Final = b"/"
_IN_SLOT_BYTES: Final = 3
# Keys there of a subscription, and of how far it came: its id, topic id, partition.
_CONFIG: Final = struct.Struct(">cQ")
_PROGRESS: Final = struct.Struct(">cQQH")
_PART: Final = b"q"

Changes = tuple[dict[bytes, bytes], list[bytes]]
"""States to put, and names of others to delete."""


class Engine(Protocol):
    """What takes the states up."""

    def restore_topic(self, key: bytes, state: bytes) -> None:
        """A topic by its record."""

    def restore_low(self, topic_id: int, partition: int, low: int) -> None:
        """First offset of a partition that may still be read."""

    def restore_sequence(self, slot: int, sequence: int, epoch: int) -> None:
        """Newest sequence of a slot that was cut away, and its epoch; 0: not known."""


def restore_topics(engine: Engine, store: LogStore) -> None:
    """Topics first: the windows that are left may know newer states of them."""
    for name, value in store.state_iter(TOPIC_STATE):
        engine.restore_topic(name[len(TOPIC_STATE) :], value)


def restore_ends(engine: Engine, store: LogStore) -> None:
    """Low offsets and sequences; after all topics are known."""
    for name, value in store.state_iter(_LOW):
        topic_id, partition = _PLACE.unpack(name[len(_LOW) :])
        engine.restore_low(topic_id, partition, counter_of(name, value))
    for name, value in store.state_iter(_SLOT):
        (slot,) = _NUMBER.unpack(name[len(_SLOT) :])
        engine.restore_sequence(slot, counter_of(name, value), epoch_of(value))


def subscriptions_end(store: LogStore) -> int:
    """The log position up to which the states tell all of ``$sys.subscriptions``."""
    value = store.state_get(_SUBSCRIPTIONS_END)
    return 0 if value is None else counter_of(_SUBSCRIPTIONS_END, value)


def subscriptions_state(end_lsn: int) -> dict[bytes, bytes]:
    """The state that says so."""
    return {_SUBSCRIPTIONS_END: counter(end_lsn)}


def is_of_subscriptions(name: bytes) -> bool:
    """Whether a state tells of ``$sys.subscriptions``."""
    return name.startswith((_SUBSCRIPTION, _SUBSCRIPTIONS_END))


def subscriptions_known(store: LogStore, prefixes: Iterable[bytes] = (b"",)) -> dict[bytes, bytes]:
    """The last record of each key of ``$sys.subscriptions`` that begins with one of the ``prefixes``, by the states."""
    return {
        name[len(_SUBSCRIPTION) :]: value
        for prefix in prefixes
        for name, value in store.state_iter(_SUBSCRIPTION + prefix)
    }


def subscription_states(records: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """States for records of ``$sys.subscriptions`` by their keys."""
    return {_SUBSCRIPTION + key: record for key, record in records.items()}


def subscription_records(values: Iterable[bytes]) -> dict[bytes, bytes | None]:
    """The last record of each key of ``$sys.subscriptions`` in snapshot values; None: forgotten."""
    return {
        key: record
        for value in values
        for key, record in snapshot_entries(value)
        if len(key) in _SUBSCRIPTION_KEYS
    }


def subscription_changes(records: Mapping[bytes, bytes | None], end_lsn: int) -> list[Changes]:
    """The states of ``subscription_records`` of a window that ends there, in one or more parts.

    Each is for one transaction; the last one says that all were put, and goes with the window's block.
    """
    found, parts = list(records.items()), []
    for at in range(0, max(1, len(found)), STATES_PUT_MAX):
        some = found[at : at + STATES_PUT_MAX]
        put = subscription_states({key: record for key, record in some if record is not None})
        parts.append((put, [_SUBSCRIPTION + key for key, record in some if record is None]))
    parts[-1][0].update(subscriptions_state(end_lsn))
    return parts


def stale_progress(
    records: Mapping[bytes, bytes], is_known: Callable[[int], bool]
) -> dict[bytes, bytes]:
    """States of how far subscriptions came that are gone, or in topics that are forgotten; by key of the record."""
    stale = {}
    for key in records:
        at = _IN_SLOT_BYTES if key.startswith(_IN_SLOT) else 0
        if len(key) == at + _PROGRESS.size:
            kind, subscription_id, topic_id, _ = _PROGRESS.unpack_from(key, at)
            # That of a part lies in the slot of its partition.
            is_there = kind == _PART or key[:at] + _CONFIG.pack(b"s", subscription_id) in records
            if not (is_there and is_known(topic_id)):
                stale[key] = _SUBSCRIPTION + key
    return stale


def low_states(lows: Iterable[tuple[int, int, int]]) -> dict[bytes, bytes]:
    """States for (topic id, partition, low offset)."""
    return {
        _LOW + _PLACE.pack(topic_id, partition): counter(low)
        for topic_id, partition, low in lows
        if topic_id
    }


def topic_states(topics: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """States for records of ``$sys.topics`` by their keys."""
    return {TOPIC_STATE + key: record for key, record in topics.items()}


def sequence_states(sequences: Iterable[tuple[int, int, int]]) -> dict[bytes, bytes]:
    """States for (slot, newest sequence that was cut away, its epoch or 0)."""
    return {
        _SLOT + _NUMBER.pack(slot): counter(sequence, epoch) for slot, sequence, epoch in sequences
    }


def cut_sequence(store: LogStore, slot: int) -> int:
    """The newest sequence of a slot that was cut away; -1 when none was."""
    name = _SLOT + _NUMBER.pack(slot)
    value = store.state_get(name)
    return -1 if value is None else counter_of(name, value)


def cleaned_state(first_lsn: int, cleaned_bytes: int) -> dict[bytes, bytes]:
    """The state of a window that was cleaned."""
    return {_CLEANED + _ID.pack(first_lsn): counter(cleaned_bytes)}


def cleaned_windows(store: LogStore) -> dict[int, int]:
    """How many log positions of which windows were cleaned."""
    return {
        _ID.unpack(name[len(_CLEANED) :])[0]: counter_of(name, value)
        for name, value in store.state_iter(_CLEANED)
    }


def known_states(store: LogStore, window: Window) -> Iterator[dict[bytes, bytes]]:
    """States for what tells the publishes of a window when they come again, some at a time.

    To be put before anything of it goes. One that was cleaned has put them then: its index names no
    more than what is left. Nothing notes that it was once it is about to go, so after a crash what is
    there says more than the index does, and stays.
    """
    if window.cleaned_bytes:
        return
    there = set(store.state_names(_KNOWN + _ID.pack(window.first_lsn)))
    for section in (_KEYS, _PRODUCERS):
        place = window.first_lsn, window.newest_ns, section
        named = (
            (_KNOWN + _KNOWN_PLACE.pack(*place, number), value)
            for number, (_, value) in enumerate(
                store.index_iter(_SECTION.pack(window.first_lsn, section))
            )
        )
        missing = ((name, value) for name, value in named if name not in there)
        while some := dict(islice(missing, KNOWN_VALUES_PUT_MAX)):
            yield some


def known_before(store: LogStore, since_ns: int) -> dict[int, list[tuple[int, bytes]]]:
    """Section and value of what is known of windows that are gone or were cleaned, by their begins."""
    found: dict[int, list[tuple[int, bytes]]] = {}
    for name, value in store.state_iter(_KNOWN):
        first_lsn, newest_ns, section, _ = _KNOWN_PLACE.unpack(name[len(_KNOWN) :])
        if newest_ns >= since_ns:
            found.setdefault(first_lsn, []).append((section, value))
    return found


def forgotten_states(store: LogStore, since_ns: int) -> list[bytes]:
    """Names of the states of what need not be known any more."""
    return [
        name
        for name in store.state_names(_KNOWN)
        if _KNOWN_PLACE.unpack(name[len(_KNOWN) :])[1] < since_ns
    ]


def states_of_topic(store: LogStore, topic_id: int) -> list[bytes]:
    """Names of all states of a topic that is forgotten."""
    key = _ID.pack(topic_id)
    return [TOPIC_STATE + key, *(name for name, _ in store.state_iter(_LOW + key))]


def states_of_window(
    store: LogStore, window: Window, is_known: Callable[[int], bool]
) -> Iterator[dict[bytes, bytes]]:
    """What of a window must be put before it goes, in parts of about ``STATES_PUT_MAX`` states.

    Low offsets of its partitions are above it by then and put by themselves (``low_states``); those
    of the log's own topics are among these. Topics that are forgotten are left out. Raises LogDamaged.
    """
    states: dict[bytes, bytes] = {}
    for _, value in store.index_iter(_SECTION.pack(window.first_lsn, _SNAPSHOT)):
        states.update(_topics(value, is_known))
        if len(states) >= STATES_PUT_MAX:
            yield states
            states = {}
    for more in (states, end_states(store, window), slot_states(store, window)):
        if more:
            yield more


def end_states(store: LogStore, window: Window) -> dict[bytes, bytes]:
    """States for where the partitions of the log's own topics end, where no newer ones were put.

    A window that was cleaned may have put one before an older window goes.
    """
    # Ids are big-endian, so those of the log itself share all but their last byte.
    own = _LOW + bytes(_ID.size - 1)
    newest = {name: counter_of(name, value) for name, value in store.state_iter(own)}
    states: dict[bytes, bytes] = {}
    for _, value in store.index_iter(_SECTION.pack(window.first_lsn, _PARTITIONS)):
        for topic_id, partition, _slot, base, records, _at in last_entries(value):
            name = _LOW + _PLACE.pack(topic_id, partition)
            if topic_id <= INTERNAL_ID_MAX and base + records > newest.get(name, 0):
                newest[name] = base + records
                states[name] = counter(base + records)
    return states


def slot_states(store: LogStore, window: Window) -> dict[bytes, bytes]:
    """States for the newest sequences of a window's slots, where none that is newer was put; as ``end_states``."""
    newest = {name: counter_of(name, value) for name, value in store.state_iter(_SLOT)}
    states: dict[bytes, bytes] = {}
    for _, value in store.index_iter(_SECTION.pack(window.first_lsn, _SLOTS)):
        found = sequence_states(last_sequences(value))
        states |= {n: v for n, v in found.items() if counter_of(n, v) > newest.get(n, -1)}
    return states


def _topics(value: bytes, is_known: Callable[[int], bool]) -> Iterator[tuple[bytes, bytes]]:
    for key, state in snapshot_entries(value):
        # The states of the others were put: of manifests when they were recorded, of subscriptions with the seal.
        if len(key) == _ID.size and state is not None and is_known(_ID.unpack(key)[0]):
            yield TOPIC_STATE + key, state
