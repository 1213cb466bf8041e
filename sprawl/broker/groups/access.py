"""The access rules of consumer groups. The checks run on the group's coordinator.

A group's topics decide who may use it. A group without topics, such as Kafka Connect's, is limited
to its owner and to the credentials that were granted its name. Offsets in deleted topics do not
count as topics of the group.

A group belongs to the credential that creates it, even an admin or a copier. A group from an earlier
release, or from before authentication was on, may have no owner. A reader can become its owner by
joining or committing, but cannot delete or reset it before that.

A Kafka ACL on the group replaces ownership and reserved names. HTTP responses include the group's
topics, so their callers still need rights on all of them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager

from sprawl.delivery.groups.consumer_protocol import CONSUMER
from sprawl.delivery.groups.names import group_subscription_name
from sprawl.delivery.groups.table import Groups
from sprawl.errors import NotAllowed
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal, without_acls


def may_describe_group(principal: Principal | None, groups: Groups, name: str) -> bool:
    """Return True if the caller may see the group, which includes seeing all of its topics."""
    if principal is None or principal.admin:
        return True

    def may_see(*topics: str) -> bool:
        return rights.may_describe_subscription(principal, name, topics)

    if not may_see():
        return False
    is_covered = _covers_topics(groups, name, may_see)
    if is_covered is None:
        has_acl = rights.check_acls(principal, ResourceType.GROUP, name, AclOperation.DESCRIBE)
        return has_acl or _is_owner_or_grantee(principal, groups, name) or may_see(">")
    return is_covered


def require_describe_group(principal: Principal | None, groups: Groups, name: str) -> None:
    """Raise NotAllowed unless the caller may see the group, or the name is unused."""
    if may_describe_group(principal, groups, name):
        return
    if not (rights.may_describe_subscription(principal, name, ()) and _is_unused(groups, name)):
        raise rights.forbidden(principal, f"see consumer group {name[:256]!r}")


def may_use_group(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    groups: Groups,
    name: str,
    topics: Iterable[str] = (),
) -> bool:
    """Return True if the caller may use the group, and add ``topics`` to it."""
    if principal is None or principal.admin:
        return True
    if not rights.may_consume(principal, name, ()):
        return False
    is_covered = _covers_topics(groups, name, lambda topic: rights.may_read(principal, topic))
    if rights.check_acls(principal, ResourceType.GROUP, name, AclOperation.READ):
        return is_covered is not False
    owner = groups.memberships.stored(name).owner_credential
    if rules is not None and rules.is_granted_to_others(principal, name):
        if _is_protected_without_owner(principal, groups, name):
            return False
        # The caller may have used the group since before the name was granted. A further topic
        # could lock the grantee out.
        is_unchanged = groups.all_topics(name).issuperset(topics)
        return bool(is_covered) and owner in ("", principal.name) and is_unchanged
    is_foreign = owner not in ("", principal.name) and not rights.owns_subscription(principal, name)
    if is_foreign and not _is_unused(groups, name):
        return False
    if is_covered is None:
        # A group that formed without authentication gets its owner with the next heartbeat.
        return (
            not owner or _is_owner_or_grantee(principal, groups, name) or _is_unused(groups, name)
        )
    return is_covered


def require_group(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    groups: Groups,
    name: str,
    topics: Collection[str] = (),
) -> None:
    """Raise NotAllowed unless the caller may use the group, and add ``topics`` to it.

    Without ``topics``, a missing group passes, so that the operation can report that it is missing.
    """
    if not topics and not groups.exists(name) and rights.may_consume(principal, name, ()):
        return
    if not may_use_group(principal, rules, groups, name, topics):
        raise group_denial(principal, name)


def group_denial(principal: Principal | None, name: str) -> NotAllowed:
    """Return the error for a caller that may not use a group."""
    hint = "; another credential's group needs a matching --subscription or an ACL"
    return rights.forbidden(principal, f"use consumer group {name[:256]!r}{hint}")


def require_delete_group(
    principal: Principal | None, rules: RuleAuthenticator | None, groups: Groups, name: str
) -> None:
    """Raise NotAllowed unless the caller may delete the group."""
    verdict = rights.check_acls(principal, ResourceType.GROUP, name, AclOperation.DELETE)
    if verdict is None:
        principal = without_acls(principal)
        require_group(principal, rules, groups, name)
        if _must_acquire_first(principal, groups, name):
            raise _unowned_denial(principal, "delete", name)
    elif not verdict:
        raise rights.forbidden(principal, f"delete consumer group {name[:256]!r}")


def require_reset_group(principal: Principal | None, groups: Groups, name: str) -> None:
    """Raise NotAllowed if a caller that may use the group may not reset its offsets yet."""
    has_acl = rights.check_acls(principal, ResourceType.GROUP, name, AclOperation.READ)
    if not has_acl and _must_acquire_first(principal, groups, name):
        raise _unowned_denial(principal, "reset", name)


def may_participate(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    groups: Groups,
    name: str,
    topics: Iterable[str] = (),
    operation: AclOperation = AclOperation.READ,
) -> bool:
    """Like ``may_use_group``, for the Kafka APIs, which check each topic of a request separately.

    The owner keeps its group if it loses the right to a topic, or another member adds one.
    """
    if (verdict := rights.check_acls(principal, ResourceType.GROUP, name, operation)) is not None:
        return verdict
    if operation != AclOperation.READ:
        # A Read ACL must not allow the other operations that the read right includes.
        principal = without_acls(principal)
    if operation == AclOperation.DELETE and _must_acquire_first(principal, groups, name):
        return False
    is_owner = (
        principal is not None
        and groups.memberships.stored(name).owner_credential == principal.name
        and rights.may_consume(principal, name, ())
        and not (rules is not None and rules.is_granted_to_others(principal, name))
    )
    return is_owner or may_use_group(principal, rules, groups, name, topics)


def next_owner(
    principal: Principal | None, rules: RuleAuthenticator | None, groups: Groups, name: str
) -> str:
    """Return the owner that the group has once the caller is a member."""
    owner = groups.memberships.stored(name).owner_credential
    if principal is None or owner == principal.name:
        return owner
    if rules is not None and rules.is_granted_to_others(principal, name):
        return owner
    return principal.name if not owner or _is_unused(groups, name) else owner


def owner_after_write(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    groups: Groups,
    name: str,
    *,
    is_copier: bool = False,
) -> str | None:
    """Return the new owner of a group whose offsets the caller sets, or None if it stays the same.

    An admin or a copier becomes the owner only of a new group, because it would lock out the
    application that uses an existing one. If the group already has a shared subscription, its creator
    is that application.
    """
    if principal is None:
        return None
    previous = groups.memberships.stored(name).owner_credential
    if previous == principal.name or groups.memberships.members_count(name):
        return None
    if principal.admin or is_copier:
        if previous:
            return None
        if (
            shared := principal.policy.find_subscription(group_subscription_name(name))
        ) is not None:
            return shared.creator or None
        if not _is_unused(groups, name):
            return None
    owner = next_owner(principal, rules, groups, name)
    return None if owner == previous else owner


@contextmanager
def acquire_group(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    groups: Groups,
    name: str,
    *,
    is_copier: bool = False,
) -> Iterator[None]:
    """Store the owner of a group after a block that has set its offsets or its definition."""
    previous = groups.memberships.stored(name).owner_credential
    owner = owner_after_write(principal, rules, groups, name, is_copier=is_copier)
    yield
    # While the block waited, the group may have moved or gained another owner.
    if (
        owner is not None
        and groups.memberships.stored(name).owner_credential == previous
        and (groups.offsets.topics(name) or groups.definitions.names.get(name) is not None)
    ):
        groups.memberships.set_owner(name, owner)


def _covers_topics(groups: Groups, name: str, is_allowed: Callable[[str], bool]) -> bool | None:
    """Return whether all topics of the group are allowed, or None if it has no topics."""
    listed, is_covered = groups.listed_topics(name), None
    for topic in listed | groups.offsets.topics(name):
        if is_allowed(topic):
            is_covered = True
        elif topic in listed or groups.offsets.in_topic(name, topic):
            return False
    return is_covered


def _is_owner_or_grantee(principal: Principal, groups: Groups, name: str) -> bool:
    owner = groups.memberships.stored(name).owner_credential
    return owner == principal.name or rights.is_granted_name(principal, name)


def _is_protected_without_owner(principal: Principal, groups: Groups, name: str) -> bool:
    """Return True if the group has state but no owner, and the caller is only its reader.

    A caller that manages all topics of the group, as a mirror's copier does, could also purge them.
    """
    return (
        not groups.memberships.stored(name).owner_credential
        and not _is_unused(groups, name)
        and not _covers_topics(groups, name, lambda topic: rights.may_manage(principal, topic))
    )


def _must_acquire_first(principal: Principal | None, groups: Groups, name: str) -> bool:
    """Return True if the caller must become the group's owner before it deletes or resets it."""
    return (
        principal is not None
        and not rights.owns_subscription(principal, name)
        and _is_protected_without_owner(principal, groups, name)
    )


def _unowned_denial(principal: Principal | None, action: str, name: str) -> NotAllowed:
    return rights.forbidden(
        principal,
        f"{action} consumer group {name[:256]!r}, which has no owner yet; that needs a matching "
        "--subscription, an ACL, or --manage on its topics",
    )


def _is_unused(groups: Groups, name: str) -> bool:
    """Return True if the group has no state to protect.

    A group of another protocol keeps its name while its members restart.
    """
    return (
        groups.memberships.stored(name).protocol_type in ("", CONSUMER)
        and not groups.memberships.members_count(name)
        and groups.definitions.names.get(name) is None
        and not any(groups.offsets.in_topic(name, topic) for topic in groups.offsets.topics(name))
    )
