"""Decide what a principal may do, independent of the client protocol.

A principal of None means that authentication is off, which allows everything. A topic argument may
be a pattern, and is then allowed only if one granted pattern covers all that it can match.

A matching Kafka ACL takes precedence over the other rights of a principal, unless it is an admin.
A right on a default dead-letter topic or a history topic also needs that right on the topic's sources.
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final

from sprawl._native import (
    acl_verdict,
    acls_allow_any,
    acls_name_topic,
    has_outcome_suffix,
    pattern_covers,
)
from sprawl.errors import NotAllowed, NotFound
from sprawl.security.acls import CLUSTER_NAME, AclOperation, ResourceType
from sprawl.security.policy import NO_POLICY
from sprawl.security.principal import Principal, without_acls

ANONYMOUS: Final = Principal(name="")
"""A caller without a valid credential. It has no rights."""

ANONYMOUS_ADMIN: Final = Principal(name="$anonymous", admin=True)
"""A client of a listener in ``-kafkaAnonymousListeners``."""

NODE: Final = Principal(name="$node", admin=True)
"""A node that makes a request on its own behalf, for example to store a dead letter."""

_MANAGE: Final = (
    AclOperation.CREATE,
    AclOperation.DELETE,
    AclOperation.ALTER,
    AclOperation.ALTER_CONFIGS,
)
_TOPIC_PATTERNS: Final[Mapping[AclOperation, Callable[[Principal], tuple[str, ...]]]] = {
    AclOperation.READ: lambda it: it.read + it.fetch,
    AclOperation.WRITE: lambda it: it.publish,
    AclOperation.DESCRIBE: lambda it: it.topic_patterns,
    AclOperation.DESCRIBE_CONFIGS: lambda it: it.topic_patterns,
    **dict.fromkeys(_MANAGE, lambda it: it.manage),
}
TOPIC_OPERATIONS: Final = tuple(_TOPIC_PATTERNS)

_SHARED_SUBSCRIPTION: Final = re.compile(r"group-[0-9a-f]{32}")


def check_acls(
    principal: Principal | None, resource: ResourceType, name: str | None, operation: AclOperation
) -> bool | None:
    """Return the verdict of the caller's ACLs, or None if its other rights decide.

    A ``name`` of None stands for every resource of the type.
    """
    if principal is None or not principal.acls or principal.admin:
        return None
    verdict = acl_verdict([one.index for one in principal.acls], resource, name, operation)
    return False if verdict is None and principal.has_only_acls else verdict


def acls_deny(
    principal: Principal | None, resource: ResourceType, name: str, operation: AclOperation
) -> bool:
    """Return True if the caller's ACLs forbid an operation, whatever the state of the resource."""
    return check_acls(principal, resource, name, operation) is False


def has_any_acl(principal: Principal, resource: ResourceType, operation: AclOperation) -> bool:
    """Return True if the caller's ACLs allow an operation on at least one resource of a type."""
    return acls_allow_any([one.index for one in principal.acls], resource, operation)


def is_admin(principal: Principal | None) -> bool:
    """Return True if the caller may do everything."""
    return principal is None or principal.admin


def may_monitor(principal: Principal | None) -> bool:
    """Return True if the caller may see metrics and the state of nodes."""
    return may_use_cluster(principal, AclOperation.DESCRIBE)


def may_use_cluster(
    principal: Principal | None, operation: AclOperation, *, needs_right: bool = True
) -> bool:
    """Return True if the caller may perform one of Kafka's operations on the cluster.

    Without ``needs_right``, only ACLs restrict the operation.
    """
    if principal is None or principal.admin:
        return True
    verdict = check_acls(principal, ResourceType.CLUSTER, CLUSTER_NAME, operation)
    if verdict is not None:
        return verdict
    return not needs_right or (operation == AclOperation.DESCRIBE and principal.monitor)


def may_use_topic(principal: Principal | None, topic: str, operation: AclOperation) -> bool:
    """Return True if the caller may perform one of Kafka's operations on ``topic``."""
    if principal is None or principal.admin:
        return True
    return _allows_topic(principal, _TOPIC_PATTERNS[operation](principal), topic, operation)


def may_publish(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may publish to ``topic``."""
    return may_use_topic(principal, topic, AclOperation.WRITE)


def may_publish_any(principal: Principal) -> bool:
    """Return True if a caller that is not an admin may publish to some topic."""
    return bool(principal.publish) or has_any_acl(principal, ResourceType.TOPIC, AclOperation.WRITE)


def may_read(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may read ``topic``, also through a subscription or group."""
    if principal is None or principal.admin:
        return True
    return _allows_topic(principal, principal.read, topic, AclOperation.READ)


def may_read_any(principal: Principal) -> bool:
    """Return True if a caller that is not an admin may read some topic."""
    return bool(principal.read) or has_any_acl(principal, ResourceType.TOPIC, AclOperation.READ)


def may_follow_any(principal: Principal) -> bool:
    """Return True if a caller that is not an admin may see the status of some topic's jobs."""
    return may_read_any(principal) or may_publish_any(principal) or principal.job is not None


def may_fetch(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may read ``topic`` directly, which stores no state."""
    return may_use_topic(principal, topic, AclOperation.READ)


def may_change_topic(principal: Principal | None, topic: str, operation: AclOperation) -> bool:
    """Like ``may_use_topic``, but Create on the cluster also allows creating any topic."""
    return may_use_topic(principal, topic, operation) or (
        operation == AclOperation.CREATE and may_use_cluster(principal, operation)
    )


def may_manage(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may create, configure, purge, delete and restore ``topic``."""
    return all(may_change_topic(principal, topic, operation) for operation in _MANAGE)


def may_auto_create(principal: Principal | None, topic: str, *, is_reader: bool = False) -> bool:
    """Return True if publishing to a missing topic, or a legacy subscription, may create it."""
    if principal is None or may_use_cluster(principal, AclOperation.CREATE):
        return True
    patterns = principal.read if is_reader else principal.publish
    return _allows_topic(principal, patterns, topic, AclOperation.CREATE)


def may_describe(principal: Principal | None, topic: str) -> bool:
    """Return True if the caller may see the name and statistics of ``topic``."""
    return may_use_topic(principal, topic, AclOperation.DESCRIBE)


def may_describe_configs(principal: Principal | None, topics: Iterable[str]) -> bool:
    """Return True if the caller may see the settings of all ``topics``."""
    return all(may_use_topic(principal, topic, AclOperation.DESCRIBE_CONFIGS) for topic in topics)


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
    topics = tuple(topics)
    # The checks of consumer groups pass no topics.
    if topics and _belongs_to_another(principal, name):
        return False
    return _allows_subscription(principal, principal.read, name, topics, AclOperation.READ)


def may_read_outcomes(principal: Principal | None, topic: str) -> bool:
    """Return True if ``topic`` is ``NAME.dead`` or ``NAME.history``, and the caller may consume NAME.

    The topic may have records of topics that the subscription no longer reads. The caller must not get
    those unless it may read their topic.
    """
    if principal is None or not has_outcome_suffix(topic):
        return principal is None
    name = topic.rpartition(".")[0]
    found = principal.policy.find_subscription(name)
    return (
        found is not None
        and may_consume(principal, name, found.topics)
        and not acls_deny(principal, ResourceType.TOPIC, topic, AclOperation.READ)
    )


def may_read_redriven(principal: Principal | None, topic: str) -> bool:
    """Return True if ``topic`` has the redriven copies of a subscription that the caller may consume."""
    if principal is None:
        return True
    if (name := principal.policy.find_redrive_owner(topic)) is None:
        return False
    found = principal.policy.find_subscription(name)
    return found is not None and may_consume(principal, name, found.topics)


def lacks_grant(principal: Principal, name: str) -> bool:
    """Return True if the caller cannot use a subscription without a grant of its name."""
    is_excluded = bool(principal.subscriptions) and not owns_subscription(principal, name)
    return is_excluded or _belongs_to_another(principal, name)


def is_worker(principal: Principal, topic: str, subscriptions: Iterable[str]) -> bool:
    """Return True if the caller is more than a reader of ``topic``, which these subscriptions read.

    Any reader can create a subscription, so only a grant of its name counts.
    """
    return (
        may_publish(principal, topic)
        or any(
            is_granted_name(principal, name)
            or check_subscription_acls(principal, name, AclOperation.READ)
            for name in subscriptions
        )
        or may_manage(principal, topic)
    )


def ignoring_sources(principal: Principal) -> Principal:
    """Return a principal whose rights on a dead-letter topic depend only on that topic's name."""
    return replace(principal, policy=NO_POLICY)


def may_describe_subscription(
    principal: Principal | None, name: str, topics: Iterable[str]
) -> bool:
    """Return True if the caller may see the subscription or group ``name`` over ``topics``."""
    if principal is None or principal.admin:
        return True
    patterns = principal.describe + principal.read
    return _allows_subscription(principal, patterns, name, topics, AclOperation.DESCRIBE)


def may_describe_group_config(principal: Principal | None, name: str) -> bool:
    """Return True if the caller may see the group's configs."""
    verdict = check_acls(principal, ResourceType.GROUP, name, AclOperation.DESCRIBE_CONFIGS)
    if verdict is not None:
        return verdict
    return may_describe_subscription(without_acls(principal), name, ())


def may_configure_group(principal: Principal | None, name: str) -> bool:
    """Return True if the caller may change the group's configs."""
    has_acl = check_acls(principal, ResourceType.GROUP, name, AclOperation.ALTER_CONFIGS)
    return has_acl or is_admin(principal)


def check_subscription_acls(
    principal: Principal | None, name: str, operation: AclOperation
) -> bool | None:
    """Like ``check_acls``. A subscription has the ACLs of the group with its name."""
    # The subscription that a legacy group shares is named by a hash, so it could be any group's.
    # Callers that no ACL can allow a group are checked when they join, where its name is known.
    is_any = (
        principal is not None and principal.has_own_acls and _SHARED_SUBSCRIPTION.fullmatch(name)
    )
    group = None if is_any else name
    return check_acls(principal, ResourceType.GROUP, group, operation)


def forbidden(principal: Principal | None, action: str) -> NotAllowed:
    """Build the 403 error. ``action`` may only contain names that the caller itself supplied."""
    assert principal is not None, "nothing is forbidden while authentication is off"
    return NotAllowed(f"{principal.name!r} is not allowed to {action}")


def dead_letter_hint(topic: str) -> str:
    """Return an explanation to append to a denial, if the sources of ``topic`` can be its cause."""
    if not has_outcome_suffix(topic):
        return ""
    kind = "history" if topic.endswith(".history") else "dead-letter"
    return f"; a {kind} topic also needs that right on the topics of its subscription"


def require_publish(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may publish to ``topic``."""
    if not may_publish(principal, topic):
        raise forbidden(principal, f"publish to {topic[:256]!r}")


def require_read(principal: Principal | None, *topics: str) -> None:
    """Raise NotAllowed unless the caller may read all ``topics``, which it has named itself."""
    for topic in topics:
        if not may_read(principal, topic):
            hint = " in this way with only the fetch right" if may_fetch(principal, topic) else ""
            raise forbidden(principal, f"read {topic[:256]!r}{hint or dead_letter_hint(topic)}")


def require_fetch(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may read ``topic`` directly."""
    if not may_fetch(principal, topic):
        raise forbidden(principal, f"read {topic[:256]!r}")


def require_manage(principal: Principal | None, topic: str) -> None:
    """Raise NotAllowed unless the caller may manage ``topic``."""
    if not may_manage(principal, topic):
        raise forbidden(principal, f"manage {topic[:256]!r}")


def require_topic_change(
    principal: Principal | None, topic: str, *operations: AclOperation
) -> None:
    """Raise NotAllowed unless the caller has these parts of the manage right."""
    for operation in operations:
        if not may_change_topic(principal, topic, operation):
            hint = f": that needs {operation.label}" if principal and principal.acls else ""
            raise forbidden(principal, f"manage {topic[:256]!r}{hint}")


def put_operations(mode: str, config: Mapping[str, object]) -> list[AclOperation]:
    """Return the operations that creating or updating a topic with ``config`` amounts to."""
    needs = {
        AclOperation.CREATE: mode != "update",
        AclOperation.ALTER: mode != "create" and "partitions" in config,
        AclOperation.ALTER_CONFIGS: mode != "create" and set(config) != {"partitions"},
    }
    return [operation for operation, is_needed in needs.items() if is_needed]


def require_auto_create(
    principal: Principal | None, topic: str, *, is_reader: bool = False
) -> None:
    """Raise NotFound unless ``may_auto_create`` allows a missing topic."""
    if not may_auto_create(principal, topic, is_reader=is_reader):
        detail = f"topic {topic[:256]} does not exist, and creating it needs a Create ACL"
        raise NotFound(detail, code="topic_not_found")


def _belongs_to_another(principal: Principal, name: str) -> bool:
    """Return True if a subscription exists, and the caller neither created nor was granted it."""
    found = principal.policy.find_subscription(name)
    return not (
        found is None
        or found.creator == principal.name
        or owns_subscription(principal, name)
        or check_subscription_acls(principal, name, AclOperation.READ)
    )


def _allows_topic(
    principal: Principal, patterns: tuple[str, ...], topic: str, operation: AclOperation
) -> bool:
    return _allows_name(principal, patterns, topic, operation) and (
        not has_outcome_suffix(topic) or _allows_sources(principal, patterns, topic, operation)
    )


def _allows_sources(
    principal: Principal, patterns: tuple[str, ...], topic: str, operation: AclOperation
) -> bool:
    """Check the sources of a dead-letter topic, and theirs. The engine's ``Grant`` does the same.

    A right that ends in ``.dead`` or an ACL with the topic's name is meant for dead letters, so it
    needs no right on their sources. Reading the sources suffices for every operation but Write.
    """
    named = [one for one in patterns if has_outcome_suffix(one)]
    indexes, readable = [one.index for one in principal.acls], principal.read + principal.fetch
    pending, seen = [topic], {topic}
    while pending:
        name = pending.pop()
        is_named = any(pattern_covers(one, name) for one in named)
        if is_named or acls_name_topic(indexes, name, operation):
            continue
        for source in set(principal.policy.dead_letter_sources(name)) - seen:
            if not _allows_name(principal, patterns, source, operation) and (
                operation == AclOperation.WRITE
                or not _allows_name(principal, readable, source, AclOperation.READ)
            ):
                return False
            seen.add(source)
            pending.append(source)
    return True


def _allows_name(
    principal: Principal, patterns: tuple[str, ...], topic: str, operation: AclOperation
) -> bool:
    if (verdict := check_acls(principal, ResourceType.TOPIC, topic, operation)) is not None:
        return verdict
    return any(pattern_covers(granted, topic) for granted in patterns)


def _allows_subscription(
    principal: Principal,
    patterns: tuple[str, ...],
    name: str,
    topics: Iterable[str],
    operation: AclOperation,
) -> bool:
    # The checks of consumer groups pass no topics.
    if principal.acls and (topics := tuple(topics)):
        is_allowed = check_subscription_acls(principal, name, operation)
    else:
        is_allowed = check_acls(principal, ResourceType.GROUP, name, operation)
    if is_allowed is None:
        is_allowed = bool(patterns) and (
            not principal.subscriptions or owns_subscription(principal, name)
        )
    return is_allowed and all(_allows_topic(principal, patterns, one, operation) for one in topics)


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
