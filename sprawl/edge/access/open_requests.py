"""Decide whether a change of rights concerns the reads and streams of a connection."""

import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import unquote

from sprawl._native import has_outcome_suffix
from sprawl.security import rights
from sprawl.security.acls import AclSet
from sprawl.security.principal import Principal

OpenRequest = tuple[str, bool, bool]
"""A topic or a URL path, whether the request reads, and whether it publishes."""

_CONSUMER_PATH: Final = re.compile(r"/v1/subscriptions/([^/]+?)(?::|%3[Aa])pull")


def has_lost_nothing(old: Principal, new: Principal) -> bool:
    """Return True if ``new`` may do everything that ``old`` may."""
    if old.issuer is not None:
        return new.issuer is not None and has_lost_nothing(old.issuer, new.issuer)
    before = old.acls or (AclSet(),) * len(new.acls)
    has_acls = len(before) == len(new.acls) and all(
        map(AclSet.includes, new.acls, before, strict=False)
    )
    return new.admin or (new.includes_rights(old) and has_acls)


def may_continue(old: Principal, new: Principal, request: OpenRequest) -> bool:
    """Return True if ``new`` has every right of ``old`` that a request is known to depend on."""
    target, reads, writes = request
    if not target.startswith("/"):
        checks = [rights.may_fetch] * reads + [rights.may_publish, rights.may_auto_create] * writes
        return all(check(new, target) or not check(old, target) for check in checks)
    if (consumed := _consumed(new, target)) is None:
        return False
    return rights.may_consume(new, *consumed)


def uses_dead_letters(principal: Principal, request: OpenRequest) -> bool:
    """Return True if a request names a dead-letter topic, also through a subscription."""
    target = request[0]
    _, topics = _consumed(principal, target) or ("", (target,))
    return any(map(has_outcome_suffix, topics))


def is_allowed(principal: Principal, request: OpenRequest) -> bool:
    """Return True if the caller may start a request that ``uses_dead_letters``."""
    target, reads, _ = request
    if (consumed := _consumed(principal, target)) is not None:
        return rights.may_consume(principal, *consumed)
    return (rights.may_fetch if reads else rights.may_publish)(principal, target)


def _consumed(principal: Principal, path: str) -> tuple[str, Iterable[str]] | None:
    """Return the name and topics of the subscription that a path consumes."""
    if (match := _CONSUMER_PATH.fullmatch(path)) is None:
        return None
    found = principal.policy.find_subscription(name := unquote(match[1]))
    return None if found is None else (name, found.topics)
