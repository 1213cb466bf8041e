"""The subscriptions whose configuration record cannot be decoded.

Such a subscription does not run. Until it is deleted, its records stay, and every node retains the
messages that it may need. For a field that cannot be read, the value that retains more is assumed.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

import orjson

from sprawl._native import AckSeal, Engine, Subscription
from sprawl.delivery.state.ack_keys import AckKeys
from sprawl.delivery.state.config import SubscriptionConfig, check_name, read_config
from sprawl.delivery.state.decoding import DECODE_ERRORS
from sprawl.delivery.state.records import (
    config_key,
    config_subscription_id,
    decode_config_record,
    is_config,
    slot_of_subscription,
)
from sprawl.delivery.subscriptions.factory import new_native_subscription
from sprawl.delivery.subscriptions.watcher import TopicWatch, Watcher
from sprawl.errors import Conflict

_log: Final = logging.getLogger("sprawl.delivery")


class InvalidSubscription(NamedTuple):
    """A partly decoded subscription. ``config`` has only its topics and ``hold_retention``."""

    name: str
    config: SubscriptionConfig


class InvalidSubscriptions:
    """The invalid subscriptions of all slots, with their retention holds."""

    def __init__(self, engine: Engine) -> None:
        self._engine: Final = engine
        self.by_id: Final[dict[int, InvalidSubscription]] = {}
        self._holds: Final[dict[int, tuple[Subscription, TopicWatch]]] = {}
        self._watcher: Watcher | None = None

    def attach(self, watcher: Watcher) -> None:
        """Extend the holds to new topics from now on."""
        self._watcher = watcher
        for _, watch in self._holds.values():
            watcher.watch(watch, lambda: None)

    def find(self, name: str) -> int | None:
        """Return the id of the invalid subscription with this name, or None."""
        return next((number for number, one in self.by_id.items() if one.name == name), None)

    def first_name(self) -> str:
        """Return the name of one invalid subscription, or an empty string."""
        return next((one.name for one in self.by_id.values()), "")

    def require_valid(self, name: str) -> None:
        """Raise Conflict if the subscription with this name is invalid."""
        if self.find(name) is not None:
            raise Conflict(
                f"the stored configuration of subscription {name} is invalid; see the node's log, "
                "and delete the subscription to create it again",
                code="subscription_conflict",
            )

    def load(self, slot: int, records: Mapping[bytes, bytes]) -> None:
        """Add the invalid configurations among a slot's records."""
        for key in filter(is_config, records):
            try:
                decode_config_record(records[key])
            except DECODE_ERRORS as error:
                self._add(config_subscription_id(key), slot, records[key], error)

    def remove(self, number: int) -> None:
        """Forget the subscription with id ``number``, if it is invalid, and release its hold."""
        self.by_id.pop(number, None)
        if number in self._holds:
            native, watch = self._holds.pop(number)
            native.release_hold()
            if self._watcher is not None:
                self._watcher.unwatch(watch)

    def _add(self, number: int, slot: int, value: bytes, error: Exception) -> None:
        record = None
        with suppress(orjson.JSONDecodeError):
            record = orjson.loads(value)
        name, config = _salvage_name(record, number, slot), _salvage_config(record)
        self.remove(number)
        self.by_id[number] = InvalidSubscription(name, config)
        if config.hold_retention:
            signer = AckSeal(AckKeys.first().with_signing_key_last())
            native = new_native_subscription(self._engine, signer, number, slot, config)
            native.hold()
            self._holds[number] = native, TopicWatch(native)
            if self._watcher is not None:
                self._watcher.watch(self._holds[number][1], lambda: None)
        _log.error(
            "Subscription %s does not run, because its record %s is invalid: %s. Until it is "
            "deleted, %s is suspended for the topics %s",
            name,
            config_key(number).hex(),
            error,
            "retention" if config.hold_retention else "acknowledged retention",
            ", ".join(config.topics),
        )


def _salvage_name(record: Any, number: int, slot: int) -> str:  # arbitrary JSON
    """Return the stored name, or else a generated one whose requests are routed to ``slot``."""
    with suppress(*DECODE_ERRORS):
        check_name(record["name"])
        if slot_of_subscription(record["name"]) == slot:
            return str(record["name"])
    names = (f"invalid-{number:016x}-{suffix}" for suffix in count())
    return next(name for name in names if slot_of_subscription(name) == slot)


def _salvage_config(record: Any) -> SubscriptionConfig:  # arbitrary JSON
    topics: tuple[str, ...] = (">",)
    holds = True
    with suppress(*DECODE_ERRORS):
        if isinstance(listed := record["config"]["topics"], list):
            topics = read_config("", {"topics": listed}).topics
    with suppress(*DECODE_ERRORS):
        holds = record["config"]["hold_retention"] is not False
    return SubscriptionConfig(topics=topics, hold_retention=holds)
