"""The bodies of the endpoints for the overrides of a subscription's keys."""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from sprawl.limits import SUBSCRIPTION_IN_FLIGHT_MAX, SUBSCRIPTION_RATE_MAX

_InFlight = Annotated[int, Meta(ge=0, le=SUBSCRIPTION_IN_FLIGHT_MAX)]
_Rate = Annotated[float, Meta(ge=0, le=SUBSCRIPTION_RATE_MAX)]


class KeyOverridePatch(Struct, forbid_unknown_fields=True):
    """The settings to change for one of `key` and `key_base64`.

    A limit of 0 is unlimited, and null restores the subscription's limit.
    """

    key: str | UnsetType = UNSET
    key_base64: str | UnsetType = UNSET
    max_in_flight: _InFlight | UnsetType | None = UNSET
    max_rate: _Rate | UnsetType | None = UNSET
    paused: bool | UnsetType = UNSET


class KeyOverride(Struct, kw_only=True):
    """The settings of one key. A key that is not UTF-8 is in `key_base64`.

    A limit of 0 is unlimited, and null stands for the subscription's limit.
    """

    key: str | UnsetType = UNSET
    key_base64: str | UnsetType = UNSET
    max_in_flight: _InFlight | None
    max_rate: _Rate | None
    paused: bool


class KeyOverridePage(Struct):
    """A page of a subscription's overrides, ordered by key."""

    keys: list[KeyOverride]
    next_page_token: str | None
