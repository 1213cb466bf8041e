"""Store the overrides of a subscription's keys: one record for each, in the slot of its owner.

An override is not part of the configuration, so changing one reloads nothing. The owner's state
machine has a copy, and sends it to the shards with its requests.
"""

import struct
from bisect import bisect_left, bisect_right, insort
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Annotated, Final

from msgspec import Meta, Struct, json

from sprawl.delivery.state.config import RATE_MIN, interval_ns
from sprawl.delivery.state.decoding import decode_or_log
from sprawl.delivery.state.records import Records, config_subscription_id
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import InvalidRequest
from sprawl.limits import KEY_OVERRIDES_MAX, SUBSCRIPTION_IN_FLIGHT_MAX
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_KIND: Final = kind_code("KEY_OVERRIDE")
_KEY_PREFIX_FORMAT: Final = struct.Struct(">cQ")


class KeyOverride(Struct, frozen=True, omit_defaults=True):
    """The settings of one key. None stands for the subscription's limit, and 0 for no limit."""

    key: bytes
    max_in_flight: Annotated[int, Meta(ge=0, le=SUBSCRIPTION_IN_FLIGHT_MAX)] | None = None
    max_rate: Annotated[float, Meta(ge=0)] | None = None
    paused: bool = False

    def __post_init__(self) -> None:
        if self.max_rate and self.max_rate < RATE_MIN:
            raise InvalidRequest(
                f"max_rate must be 0 (unlimited) or at least {RATE_MIN:f}, got {self.max_rate:g}",
                code="invalid_member",
                location="/max_rate",
            )

    @property
    def is_empty(self) -> bool:
        """Whether the key is treated like any other."""
        return self.max_in_flight is None and self.max_rate is None and not self.paused

    def to_native(self) -> tuple[int | None, int | None, bool]:
        """Return the settings in the form that the engine takes."""
        interval = None if self.max_rate is None else interval_ns(self.max_rate)
        return self.max_in_flight, interval, self.paused


@dataclass(slots=True)
class _Stored:
    """The overrides of one subscription. ``keys`` is sorted."""

    slot: int
    by_key: dict[bytes, KeyOverride] = field(default_factory=dict)
    keys: list[bytes] = field(default_factory=list)


class KeyOverrides:
    """The overrides of the subscriptions that this node owns."""

    kinds: Final = ("KEY_OVERRIDE",)

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        self._by_subscription: Final[dict[int, _Stored]] = {}

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's overrides. Its subscriptions must be loaded afterwards."""
        loaded: dict[int, _Stored] = {}
        for key, value in found.items():
            if (override := decode_or_log("key override", key, value, _decode)) is not None:
                stored = loaded.setdefault(config_subscription_id(key), _Stored(slot))
                stored.by_key[override.key] = override
        for stored in loaded.values():
            stored.keys = sorted(stored.by_key)
        self._by_subscription.update(loaded)

    def unload(self, slots: Collection[int]) -> None:
        """Drop the overrides of slots that this node no longer serves."""
        for number in [n for n, stored in self._by_subscription.items() if stored.slot in slots]:
            del self._by_subscription[number]

    def activate(self, live: LiveSubscription) -> None:
        """Give the overrides to a subscription that this node has begun to own, or has replaced."""
        stored = self._by_subscription.get(live.number)
        if stored is not None or live.native.has_key_limits:
            overrides = () if stored is None else stored.by_key.values()
            live.native.load_key_overrides([(one.key, one.to_native()) for one in overrides])

    def count(self, number: int) -> int:
        """Return the number of overrides of the subscription with this id."""
        stored = self._by_subscription.get(number)
        return 0 if stored is None else len(stored.keys)

    def count_paused(self, number: int) -> int:
        """Return the number of paused keys of the subscription with this id."""
        stored = self._by_subscription.get(number)
        return 0 if stored is None else sum(one.paused for one in stored.by_key.values())

    def get(self, number: int, key: bytes) -> KeyOverride:
        """Return a key's override, which is empty if it has none."""
        stored = self._by_subscription.get(number)
        return (stored and stored.by_key.get(key)) or KeyOverride(key)

    def page(self, number: int, after: bytes | None, limit: int) -> list[KeyOverride]:
        """Return up to ``limit`` overrides in the order of their keys."""
        if (stored := self._by_subscription.get(number)) is None:
            return []
        first = 0 if after is None else bisect_right(stored.keys, after)
        return [stored.by_key[key] for key in stored.keys[first : first + limit]]

    def put(self, live: LiveSubscription, override: KeyOverride) -> None:
        """Store and apply an override, or delete it if it is empty.

        Raises InvalidRequest at the limit, and SprawlError if the log rejects the record.
        """
        key, known = override.key, self.get(live.number, override.key)
        if override == known:
            return
        if known.is_empty and self.count(live.number) >= KEY_OVERRIDES_MAX:
            raise InvalidRequest(
                f"subscription {live.name} already has {KEY_OVERRIDES_MAX:,} key overrides; reset "
                "some, or make the most common limits the subscription's",
                code="invalid_member",
                location="/key",
            )
        value = None if override.is_empty else json.encode(override)
        self._records.write(live.slot, _record_key(live.number, key), value)
        stored = self._by_subscription.setdefault(live.number, _Stored(live.slot))
        if override.is_empty:
            del stored.by_key[key], stored.keys[bisect_left(stored.keys, key)]
        else:
            stored.by_key[key] = override
            if known.is_empty:
                insort(stored.keys, key)
        if not stored.keys:
            del self._by_subscription[live.number]
        live.native.set_key_override(key, override.to_native())

    def delete_all(self, number: int) -> None:
        """Delete the overrides of a deleted subscription."""
        if (stored := self._by_subscription.pop(number, None)) is not None:
            tombstones = [(_record_key(number, key), None) for key in stored.keys]
            self._records.write_all(stored.slot, tombstones)


def _record_key(number: int, key: bytes) -> bytes:
    return _KEY_PREFIX_FORMAT.pack(_KIND, number) + blake2b(key, digest_size=8).digest()


def _decode(value: bytes) -> KeyOverride:
    return json.decode(value, type=prepared(KeyOverride))
