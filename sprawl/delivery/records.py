"""What of subscriptions lasts: records of ``$sys.subscriptions``.

In: the records that a start found, by key. Out: keys, values, and subscriptions as they were. Invariants: a key in the log
begins with ``/`` and its slot u16, but for the last three here and until ``u`` was written; behind that keys differ in their first byte; they differ in length from
those of the log's other topics. Source: docs/design/delivery.md, docs/design/subscription-slots.md.

| key | value |
|---|---|
| ``s``, subscription u64 | JSON: its name and configuration, and whether it is paused |
| ``g``, XXH3-64 of a consumer group's name | JSON: the group |
| ``c``, the same | JSON: how many partitions its topics had |
| ``o``, XXH3-128 of group, topic and partition | JSON: what the group committed there |
| ``i``, the same | id of that topic u64, and when the record before was written i64 |
| ``p``, subscription u64, topic u64, partition u16 | its progress there, written and read by compiled code |
| ``q``, the same | revision u32, then the same of one that is in parts (docs/design/subscription-parts.md) |
| ``l``, the same | when the leases end that this names, by the same code |
| ``m``, 0 u16 | that the slot has the records of earlier versions, ``earlier`` |
| ``k``, 0 u16 | the keys that sign ack ids, ``ack_keys`` |
| ``u``, 0 u16 | that the others lie in their slots from here on |
| ``v``, 0 u16 | that subscriptions are in parts from here on |
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import orjson

from sprawl._native import slot_of
from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.config import SubscriptionConfig, read_config
from sprawl.errors import InvalidRequest, LogDamaged
from sprawl.limits import TOPIC_STATE_BYTES_MAX
from sprawl.model import HOME_SLOT, IN_PARTS_KEY, IN_SLOTS_KEY

ACK_KEYS_KEY: Final = b"k\0\0"
"""Of the record of the keys that sign ack ids, for all slots."""

_IN_SLOT: Final = struct.Struct(">cH")
_CONFIG: Final = struct.Struct(">cQ")
_PROGRESS: Final = struct.Struct(">cQQH")
_REVISION: Final = struct.Struct("<I")
_VERSION: Final = 1
# Of one that is in parts: an earlier version would give its messages again.
_VERSION_IN_PARTS: Final = 2

Partition = tuple[int, int]
"""Topic id and number."""

SlotRecords = dict[bytes, bytes]
"""Values by their keys, without the slot before them."""


class Appending(Protocol):
    """What records are written with."""

    def record_subscriptions(
        self, slot: int, records: Sequence[tuple[bytes, bytes | None]], now_ns: int
    ) -> int:
        """Appends records (None: forgotten) of ``$sys.subscriptions`` to a slot."""


class Records:
    """Writes to ``$sys.subscriptions``; without a disk tier nothing lasts."""

    def __init__(self, engine: Appending, *, has_disk: bool, now_ns: Callable[[], int]) -> None:
        self._engine = engine
        self.has_disk: Final = has_disk
        self.in_slots = False
        """Else all lie in slot 0 and name none, as earlier versions have them."""
        self.in_parts = False
        """Whether subscriptions have their progress with their partitions, once other nodes hold the log, too."""
        self._now_ns = now_ns

    def write(self, slot: int, key: bytes, value: bytes | None) -> None:
        """Appends a record to a slot; None: forgotten."""
        self.write_all(slot, [(key, value)])

    def write_all(self, slot: int, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """The same of several, in their order; of a few small ones all last, or none."""
        if self.in_slots:
            head = key_in_slot(slot)
            self._append(slot, [(head + key, value) for key, value in records])
        else:
            self._append(HOME_SLOT, records)

    def write_in_slots(self) -> None:
        """Appends that records lie in their slots from here on; the home does, and ``in_slots`` is so once that lasts."""
        self._append(HOME_SLOT, [(IN_SLOTS_KEY, b"\1")])

    def write_in_parts(self) -> None:
        """The same of ``in_parts``."""
        self._append(HOME_SLOT, [(IN_PARTS_KEY, b"\1")])

    def write_keys(self, keys: AckKeys) -> None:
        """Appends the keys that sign ack ids; the home does."""
        self._append(HOME_SLOT, [(ACK_KEYS_KEY, keys.encode())])

    def _append(self, slot: int, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        if self.has_disk:
            self._engine.record_subscriptions(slot, records, self._now_ns())


@dataclass(slots=True)
class Stored:
    """One subscription as the log has it; ``progress`` and ``leases`` by topic id and partition. With a ``revision`` it is in parts."""

    name: str
    config: SubscriptionConfig
    is_paused: bool
    revision: int = 0
    progress: dict[tuple[int, int], bytes] = field(default_factory=dict)
    leases: dict[tuple[int, int], bytes] = field(default_factory=dict)


def slot_of_subscription(name: str) -> int:
    """The slot whose leader serves it: the same as of partition 0 of a topic of this name."""
    return slot_of(name, 0)


def key_in_slot(slot: int) -> bytes:
    """What the keys of a slot begin with in the log."""
    return _IN_SLOT.pack(b"/", slot)


def split_key(key: bytes) -> tuple[int | None, bytes]:
    """The slot that a key of the log names, and the rest of it; None where it names none."""
    if key[:1] != b"/":
        return None, key
    return _IN_SLOT.unpack_from(key)[1], key[_IN_SLOT.size :]


def by_slot(found: Mapping[bytes, bytes | None]) -> tuple[dict[int, SlotRecords], SlotRecords]:
    """Records that are not forgotten by the slots that they name, and those that name none."""
    own: dict[int, SlotRecords] = {}
    unslotted: SlotRecords = {}
    for whole_key, value in found.items():
        if value is not None:
            slot, key = split_key(whole_key)
            (unslotted if slot is None else own.setdefault(slot, {}))[key] = value
    return own, unslotted


def config_record(
    subscription_id: int,
    name: str,
    config: SubscriptionConfig,
    *,
    is_paused: bool,
    revision: int = 0,
) -> tuple[bytes, bytes]:
    """The record that keeps a subscription. Raises InvalidRequest when it is too large for one."""
    members = {
        "version": _VERSION,
        "name": name,
        "paused": is_paused,
        "config": config.document(),
    }
    if revision:
        members |= {"version": _VERSION_IN_PARTS, "revision": revision}
    value = orjson.dumps(members)
    if len(value) > TOPIC_STATE_BYTES_MAX:
        raise InvalidRequest(
            f"the configuration takes {len(value)} bytes, at most {TOPIC_STATE_BYTES_MAX} are kept; "
            "a pattern names many topics at once",
            code="invalid_member",
        )
    return config_key(subscription_id), value


def config_key(subscription_id: int) -> bytes:
    """Key of the record of a subscription."""
    return _CONFIG.pack(b"s", subscription_id)


def is_config(key: bytes) -> bool:
    """Whether a record is that of a subscription."""
    return key[:1] == b"s"


def config_number(key: bytes) -> int:
    """The id of a subscription by the key of its record."""
    number: int = _CONFIG.unpack(key)[1]
    return number


def progress_place(key: bytes) -> tuple[int, int, int] | None:
    """Subscription, topic id and partition of which a record tells the progress; None for another record."""
    if key[:1] != b"p":
        return None
    _, subscription_id, topic_id, partition = _PROGRESS.unpack(key)
    return subscription_id, topic_id, partition


def progress_of(key: bytes, value: bytes) -> tuple[int, Partition, int, bytes] | None:
    """Subscription, partition, revision and progress by a record of either kind; None for another record."""
    if key[:1] not in {b"p", b"q"}:
        return None
    kind, subscription_id, topic_id, partition = _PROGRESS.unpack(key)
    if kind == b"p":
        return subscription_id, (topic_id, partition), 0, value
    (revision,) = _REVISION.unpack_from(value)
    return subscription_id, (topic_id, partition), revision, value[_REVISION.size :]


def progress_keys(subscription_id: int, partition: Partition) -> list[bytes]:
    """Keys of all that a slot may say of a subscription in a partition: progress, that of a part, leases."""
    return [_PROGRESS.pack(kind, subscription_id, *partition) for kind in (b"p", b"q", b"l")]


def progress_prefixes(subscription_id: int) -> list[bytes]:
    """What these begin with, in whichever partition."""
    return [_CONFIG.pack(kind, subscription_id) for kind in (b"p", b"q", b"l")]


def read_records(records: Mapping[bytes, bytes]) -> dict[int, Stored]:
    """Subscriptions by id. Raises LogDamaged for what it cannot read."""
    stored = {
        config_number(key): stored_of(value) for key, value in records.items() if is_config(key)
    }
    for key, value in records.items():
        if key[:1] in {b"p", b"l"}:
            kind, subscription_id, topic_id, partition = _PROGRESS.unpack(key)
            # A subscription that was deleted leaves those of its partitions to whoever cleans up.
            if (of := stored.get(subscription_id)) is not None:
                (of.progress if kind == b"p" else of.leases)[topic_id, partition] = value
    return stored


def stored_of(value: bytes) -> Stored:
    """A subscription by its record, without progress. Raises LogDamaged."""
    record = orjson.loads(value)
    if record["version"] not in {_VERSION, _VERSION_IN_PARTS}:
        raise LogDamaged(
            f"the record of a subscription has version {record['version']}, this node reads {_VERSION} and {_VERSION_IN_PARTS}"
        )
    name = record["name"]
    config = read_config(name, record["config"])
    return Stored(name, config, record["paused"], record.get("revision", 0))
