"""Decide what a principal may do, independent of the client protocol.

A principal of None means that authentication is off, which allows everything. A topic argument may
be a pattern, and is then allowed only if one granted pattern covers all that it can match.
"""

import ipaddress
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Final

from sprawl._native import pattern_covers
from sprawl.errors import NotAllowed
from sprawl.security.acls import Operation
from sprawl.security.principal import Principal

ANONYMOUS: Final = Principal(name="")
"""A caller without a valid credential. It has no rights."""

ANONYMOUS_ADMIN: Final = Principal(name="$anonymous", admin=True)
"""A client of a listener in ``-kafkaAnonymousListeners``."""

NODE: Final = Principal(name="$node", admin=True)
"""A node that makes a request on its own behalf, for example to store a dead letter."""


def is_admin(principal: Principal | None) -> bool:
    """Return True if the caller may do everything."""
    return principal is None or principal.admin


def may_monitor(principal: Principal | None) -> bool:
    """Return True if the caller may see metrics and the state of nodes."""
    return principal is None or principal.admin or principal.monitor


def may_use_cluster(principal: Principal | None, operation: Operation) -> bool:
    """Return True if the caller may perform one of Kafka's operations on the cluster."""
    return may_monitor(principal) if operation == Operation.DESCRIBE else is_admin(principal)


def may_publish(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may publish to ``topic``."""
    return principal is None or principal.admin or _covers(principal.publish, topic)


def may_read(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may read ``topic``, also through a subscription or group."""
    return principal is None or principal.admin or _covers(principal.read, topic)


def may_fetch(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may read ``topic`` directly, which stores no state."""
    return principal is None or principal.admin or _covers(principal.read + principal.fetch, topic)


def may_manage(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may create, configure, purge, delete and restore ``topic``."""
    return principal is None or principal.admin or _covers(principal.manage, topic)


def may_describe(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may see the name, settings and statistics of ``topic``."""
    if principal is None or principal.admin:
        return True
    return _covers(principal.topic_patterns, topic)


def visible_topics(principal: Principal | None, topics: Iterable[str]) -> list[str]:
    """Return the topic names that the caller may see."""
    return [topic for topic in topics if may_describe(principal, topic)]


def owns_subscription(principal: Principal | None, name: str) -> bool:
    """Return True if the caller was explicitly granted this subscription or group name."""
    if principal is None or principal.admin:
        return True
    return any(_matches_name(pattern, name) for pattern in principal.subscriptions)


def is_granted_name(principal: Principal, name: str) -> bool:
    """Like ``owns_subscription``, but ``*``, which allows any name, grants none in particular."""
    return principal.admin or any(
        _matches_name(pattern, name) for pattern in principal.subscriptions if pattern.strip("*")
    )


def may_consume(principal: Principal | None, name: str, topics: Iterable[str]) -> bool:
    """Return True if the caller may use the subscription or group ``name`` over ``topics``."""
    if principal is None or principal.admin:
        return True
    return _allows_subscription(principal, principal.read, name, topics)


def may_describe_subscription(
    principal: Principal | None, name: str, topics: Iterable[str]
) -> bool:
    """Return True if the caller may see the subscription or group ``name`` over ``topics``."""
    if principal is None or principal.admin:
        return True
    return _allows_subscription(principal, principal.describe + principal.read, name, topics)


def forbidden(principal: Principal | None, action: str) -> NotAllowed:
    """Build the 403 error. ``action`` may only contain names that the caller itself supplied."""
    assert principal is not None, "nothing is forbidden while authentication is off"
    return NotAllowed(f"{principal.name!r} is not allowed to {action}")


def require_publish(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may publish to ``topic``."""
    if not may_publish(principal, topic):
        raise forbidden(principal, f"publish to {topic[:256]!r}")


def require_read(principal: Principal | None, *topics: str) -> None:
    """Raise NotAllowed unless the caller may read all ``topics``, which it has named itself."""
    for topic in topics:
        if not may_read(principal, topic):
            hint = " in this way with only the fetch right" if may_fetch(principal, topic) else ""
            raise forbidden(principal, f"read {topic[:256]!r}{hint}")


def require_fetch(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may read ``topic`` directly."""
    if not may_fetch(principal, topic):
        raise forbidden(principal, f"read {topic[:256]!r}")


def require_manage(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may manage ``topic``."""
    if not may_manage(principal, topic):
        raise forbidden(principal, f"manage {topic[:256]!r}")


def _covers(patterns: tuple[str, ...], topic: str) -> bool:
    return any(pattern_covers(granted, topic) for granted in patterns)


def _allows_subscription(
    principal: Principal, patterns: tuple[str, ...], name: str, topics: Iterable[str]
) -> bool:
    if principal.subscriptions and not owns_subscription(principal, name):
        return False
    return bool(patterns) and all(_covers(patterns, topic) for topic in topics)


def _matches_name(pattern: str, name: str) -> bool:
    # Only * is special. Group names may contain the other characters that fnmatch interprets.
    return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))


def require_local_host(address: str) -> None:
    """Raise NotAllowed unless a client is on its node's host.

    With authentication off, this is the rule for destructive operations.
    """
    if not _is_loopback(address):
        raise NotAllowed(
            f"this operation is allowed from this host only, not from {address or 'an unknown peer'}; "
            "in a container, use docker exec or kubectl exec"
        )


def _is_loopback(address: str) -> bool:
    """Whether ``address`` is a loopback address as text (IPv4, IPv6 or IPv4 inside IPv6)."""
    try:
        parsed = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(parsed, "ipv4_mapped", None)
    return bool((mapped or parsed).is_loopback)
