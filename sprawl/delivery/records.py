"""What of subscriptions lasts: records of ``$sys.subscriptions``.

In: the records that a start found, by key. Out: keys, values, and subscriptions as they were. Invariant: keys differ in
their first byte, and in length from those of the log's other topics. Source: docs/design/delivery.md.

| key | value |
|---|---|
| ``s``, subscription u64 | JSON: its name and configuration, and whether it is paused |
| ``g``, XXH3-64 of a consumer group's name | JSON: the group |
| ``c``, the same | JSON: how many partitions its topics had |
| ``o``, XXH3-128 of group, topic and partition | JSON: what the group committed there |
| ``i``, the same | id of that topic u64, and when the record before was written i64 |
| ``p``, subscription u64, topic u64, partition u16 | its progress there, written and read by compiled code |
| ``k``, 0 u16 | the keys that sign ack ids, ``ack_keys`` |
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import orjson

from sprawl.delivery.ack_keys import AckKeys
from sprawl.delivery.config import SubscriptionConfig, read_config
from sprawl.errors import InvalidRequest, LogDamaged
from sprawl.limits import TOPIC_STATE_BYTES_MAX

_CONFIG: Final = struct.Struct(">cQ")
_PROGRESS: Final = struct.Struct(">cQQH")
_ACK_KEYS: Final = b"k\0\0"
_VERSION: Final = 1
# Of all these records: who leads it has all subscriptions.
_SLOT: Final = 0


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
        self._now_ns = now_ns

    def write(self, key: bytes, value: bytes | None) -> None:
        """Appends a record; None: forgotten."""
        self.write_all([(key, value)])

    def write_all(self, records: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Appends some small records in one batch: all last, or none."""
        if self.has_disk:
            self._engine.record_subscriptions(_SLOT, records, self._now_ns())


@dataclass(slots=True)
class Stored:
    """One subscription as the log has it; ``progress`` by topic id and partition."""

    name: str
    config: SubscriptionConfig
    is_paused: bool
    progress: dict[tuple[int, int], bytes] = field(default_factory=dict)


def ack_keys_record(keys: AckKeys) -> tuple[bytes, bytes]:
    """The record that keeps them."""
    return _ACK_KEYS, keys.encode()


def config_record(
    subscription_id: int, name: str, config: SubscriptionConfig, *, is_paused: bool
) -> tuple[bytes, bytes]:
    """The record that keeps a subscription. Raises InvalidRequest when it is too large for one."""
    members = {
        "version": _VERSION,
        "name": name,
        "paused": is_paused,
        "config": config.document(),
    }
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


def config_of(key: bytes, value: bytes | None) -> tuple[int, SubscriptionConfig | None]:
    """Id and configuration of a subscription by its record; None: there is none any more. Raises LogDamaged."""
    return _CONFIG.unpack(key)[1], None if value is None else _read_config(value).config


def progress_place(key: bytes) -> tuple[int, int, int] | None:
    """Subscription, topic id and partition of which a record tells the progress; None for another record."""
    if key[:1] != b"p":
        return None
    _, subscription_id, topic_id, partition = _PROGRESS.unpack(key)
    return subscription_id, topic_id, partition


def read_records(records: Mapping[bytes, bytes]) -> tuple[AckKeys | None, dict[int, Stored]]:
    """The keys of ack ids, and the subscriptions by id. Raises LogDamaged for what it cannot read."""
    keys = records.get(_ACK_KEYS)
    stored = {
        _CONFIG.unpack(key)[1]: _read_config(value)
        for key, value in records.items()
        if is_config(key)
    }
    for key, value in records.items():
        if (place := progress_place(key)) is not None:
            subscription_id, topic_id, partition = place
            # A subscription that was deleted leaves those of its partitions to whoever cleans up.
            if (of := stored.get(subscription_id)) is not None:
                of.progress[topic_id, partition] = value
    return None if keys is None else AckKeys.decode(keys), stored


def _read_config(value: bytes) -> Stored:
    record = orjson.loads(value)
    if record["version"] != _VERSION:
        raise LogDamaged(
            f"the record of a subscription has version {record['version']}, this node reads {_VERSION}"
        )
    name = record["name"]
    config = read_config(name, record["config"])
    return Stored(name, config, record["paused"])
