"""Check the permission of an operation or endpoint against the caller and the resource's name.

A handler checks the names that only the body or stored data reveals, and filters its lists.
"""

from collections.abc import Mapping
from typing import Final, Literal

from sprawl.broker.subscriptions import access
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.principal import Principal

Permission = Literal[
    "public",
    "authenticated",
    "monitor",
    "admin",
    "describe",
    "publish",
    "fetch",
    "read",
    "follow",
    "consume",
    "manage",
    "own",
]
"""The permission that a route requires. docs/reference/access-control.md defines the values.

``describe``, ``publish``, ``fetch``, ``read`` and ``manage`` apply to the path's ``{topic}``.
``describe``, ``consume``, ``manage`` and ``own`` apply to the subscription in its ``{name}``. Without
such a parameter, the caller needs the right for at least one topic. ``follow`` is ``read`` or
``publish``.
"""

_TOPIC_RULES: Final = {
    "describe": rights.may_describe,
    "publish": rights.may_publish,
    "fetch": rights.may_fetch,
    "read": rights.may_read,
    "manage": rights.may_manage,
}
_GENERAL_RULES: Final = {
    "monitor": rights.may_monitor,
    "publish": rights.may_publish_any,
    "read": rights.may_read_any,
    "follow": rights.may_follow_any,
}
_SUBSCRIPTION_RULES: Final = {
    "describe": access.require_describe,
    "consume": access.require_consume,
    "manage": access.require_manage,
    "own": access.require_own,
}


def authorize(
    principal: Principal,
    permission: Permission | None,
    path: Mapping[str, str],
    delivery: Subscriptions,
    parts: tuple[AclOperation, ...] = (),
) -> None:
    """Raise NotAllowed unless an authenticated caller has ``permission``, or one of its ``parts``."""
    if permission is None:
        raise rights.forbidden(principal, "use a route that declares no permission")
    if principal.admin or permission in ("public", "authenticated"):
        return
    if "name" in path and permission in _SUBSCRIPTION_RULES:
        _SUBSCRIPTION_RULES[permission](principal, delivery, path["name"])
    elif "topic" in path and permission in _TOPIC_RULES:
        topic = path["topic"]
        has_part = any(rights.may_change_topic(principal, topic, one) for one in parts)
        if not (has_part or _TOPIC_RULES[permission](principal, topic)):
            raise rights.forbidden(principal, f"{permission} {topic[:256]!r}")
    elif "group" not in path or not any(
        rights.check_acls(principal, ResourceType.GROUP, path["group"], one) for one in parts
    ):
        right = "read" if permission in ("consume", "manage") else permission
        if not (right in _GENERAL_RULES and _GENERAL_RULES[right](principal)):
            needed = "read or publish" if right == "follow" else right
            raise rights.forbidden(principal, f"use this route without the {needed} right")
