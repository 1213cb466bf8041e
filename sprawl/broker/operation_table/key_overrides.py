"""The operations that change and list the overrides of a subscription's keys."""

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from sprawl.broker.operation_table.row import Audit, Execution, Row
from sprawl.broker.operation_table.subscriptions import PATH, subscription_row
from sprawl.broker.operations.requests.base import Operation
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.delegations import wait_until_in_effect
from sprawl.delivery.subscriptions.key_overrides import KeyOverride
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import Conflict
from sprawl.security.audit import body_fields


class KeyOverridePage(Struct, frozen=True):
    """Some overrides in the order of their keys, and whether more follow."""

    overrides: list[KeyOverride]
    has_more: bool


class SetKeyOverride(Operation[KeyOverride], frozen=True):
    """Change some fields of a key's override. ``changes`` has validated fields of ``KeyOverride``."""

    subscription: str
    key: bytes
    changes: dict[str, Any]


class ListKeyOverrides(Operation[KeyOverridePage], frozen=True):
    """List the overrides of the keys that follow ``after``."""

    subscription: str
    after: bytes | None
    limit: int


def _check_settings(name: str, config: SubscriptionConfig, changes: dict[str, Any]) -> None:
    """Reject an override that the subscription's settings would leave without effect."""
    if config.on_full == "drop_oldest":
        raise Conflict(
            f"subscription {name} has on_full drop_oldest, which drops messages regardless of "
            "their key; set on_full to block or disconnect first",
            code="subscription_conflict",
        )
    if config.order == "key" and changes.get("max_in_flight") not in {None, 1}:
        raise Conflict(
            f"subscription {name} has order key, so it delivers one message of a key at a time; "
            "set order to none first",
            code="subscription_conflict",
        )


async def _set(it: Execution, op: SetKeyOverride) -> KeyOverride:
    delivery, name = it.broker.delivery, op.subscription
    live, overrides = delivery.table.get(name), delivery.table.key_overrides
    override = replace(overrides.get(live.number, op.key), **op.changes)
    if not override.is_empty:
        _check_settings(name, live.config, op.changes)
    overrides.put(live, override)
    # Without `fair`, the first override turns on fair delivery, and removing the last turns it off.
    if delivery.put(name, live.config, replaces=True) == "same":
        if (shards := remote_shards_of(live)) is not None:
            shards.send_key_overrides()
        live.wake_unblocked_consumers()
        await wait_until_in_effect(live, it.broker.wait_durable())
    else:
        it.broker.consumers.push.sync_subscription(name)
        await wait_until_in_effect(live, it.broker.wait_propagated())
    return override


def _list(it: Execution, op: ListKeyOverrides) -> KeyOverridePage:
    table = it.broker.delivery.table
    found = table.key_overrides.page(table.get(op.subscription).number, op.after, op.limit + 1)
    return KeyOverridePage(found[: op.limit], len(found) > op.limit)


ROWS: Final[tuple[Row[Any], ...]] = (
    subscription_row(
        SetKeyOverride,
        handler=_set,
        permission="manage",
        audit=Audit("set_key_override", "PATCH", f"{PATH}/keys"),
        audit_fields=lambda op: body_fields(
            {"key": op.key.decode(errors="backslashreplace"), **op.changes}
        ),
    ),
    subscription_row(
        ListKeyOverrides,
        handler=_list,
        is_write=False,
        # Keys are message data, which the right to describe does not reveal.
        permission="consume",
        audit=Audit("list_key_overrides", "GET", f"{PATH}/keys"),
    ),
)
