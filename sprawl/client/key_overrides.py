"""The settings of single keys of a subscription, and their JSON form."""

from base64 import b64encode
from typing import TypedDict

import msgspec

from sprawl.client._record import JsonRecord
from sprawl.client._values import TextLike
from sprawl.client.validation import to_bytes


class KeyOptions(TypedDict, total=False):
    """The settings of one key to change. Omitted ones keep their values.

    Attributes:
        max_in_flight: Maximum number of leased messages with the key. 0 is unlimited, and None
            restores the subscription's ``max_in_flight_per_key``.
        max_rate: Deliveries per second. 0 is unlimited, and None restores the subscription's
            ``max_rate_per_key``.
        paused: Deliver no message with the key. Messages that are already leased may finish.
    """

    max_in_flight: int | None
    max_rate: float | None
    paused: bool


class KeyOverride(JsonRecord, frozen=True):
    """The settings of one key. See ``KeyOptions``."""

    key: bytes
    max_in_flight: int | None
    max_rate: float | None
    paused: bool


class WireOverride(msgspec.Struct, frozen=True):
    """A ``KeyOverride`` as the HTTP API returns it."""

    max_in_flight: int | None
    max_rate: float | None
    paused: bool
    key: str = ""
    key_base64: bytes = b""

    def decode(self) -> KeyOverride:
        """Return the override with its key as bytes."""
        key = self.key_base64 or self.key.encode()
        return KeyOverride(key, self.max_in_flight, self.max_rate, self.paused)


class WireOverridePage(msgspec.Struct, frozen=True):
    """One page of overrides."""

    keys: list[WireOverride]
    next_page_token: str | None = None


def key_fields(key: bytes | TextLike) -> dict[str, str]:
    """Return the JSON field that names a key."""
    raw = to_bytes(key, "key")
    try:
        return {"key": raw.decode()}
    except UnicodeDecodeError:
        return {"key_base64": b64encode(raw).decode()}
