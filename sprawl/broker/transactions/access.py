"""The access rules of transactional ids. The checks run on the id's coordinator.

An id belongs to the credential that first used it. As with consumer groups, a name that the rules
grant explicitly is reserved for its grantees. Topics and groups in a transaction have their own rules.

A read-only credential can commit offsets in a transaction, but only under an id that is granted to it,
and it never takes an id from another credential. A Kafka ACL on the id replaces all of these rules.
"""

from sprawl.delivery.transactions.records import TransactionRecord
from sprawl.security import rights
from sprawl.security.acls import AclOperation, ResourceType
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.principal import Principal


def may_use_transactions(principal: Principal | None) -> bool:
    """Return True if the caller could add a partition or a group to a transaction."""
    if principal is None or principal.admin or principal.publish or principal.read:
        return True
    return rights.has_any_acl(principal, ResourceType.TRANSACTIONAL_ID, AclOperation.WRITE)


def check_id_acls(
    principal: Principal | None, transactional_id: str, operation: AclOperation = AclOperation.WRITE
) -> bool | None:
    """Return the verdict of the caller's ACLs on an id, or None if the other rules decide."""
    return rights.check_acls(principal, ResourceType.TRANSACTIONAL_ID, transactional_id, operation)


def may_find_coordinator(principal: Principal | None, transactional_id: str) -> bool:
    """Return True if the caller may look up the coordinator of an id."""
    if principal is None or principal.admin:
        return True
    if (verdict := check_id_acls(principal, transactional_id, AclOperation.DESCRIBE)) is not None:
        return verdict
    return principal.monitor or bool(principal.publish or principal.read)


def may_use_id(
    principal: Principal | None,
    rules: RuleAuthenticator | None,
    transactional_id: str,
    record: TransactionRecord | None,
) -> bool:
    """Return True if the caller may run transactions under an id, and fence its producer."""
    if principal is None or principal.admin:
        return True
    if (verdict := check_id_acls(principal, transactional_id)) is not None:
        return verdict
    if not (principal.publish or principal.read):
        return False
    owner = "" if record is None else record.owner
    if owner == principal.name:
        return True
    if not principal.publish:
        return record is None and _may_acquire_id(principal, transactional_id)
    if rights.is_granted_name(principal, transactional_id):
        return True
    if rules is None:
        return not owner
    if rules.is_granted_to_others(principal, transactional_id):
        return False
    return not owner or not _may_keep_id(rules.current_rights(owner), transactional_id)


def _may_keep_id(owner: Principal, transactional_id: str) -> bool:
    if (verdict := check_id_acls(owner, transactional_id)) is not None:
        return verdict
    # The claims of the owner's JWT are unknown, so a pattern such as {org} has become *.
    if owner.jwt_conditions and owner.read and "*" in owner.subscriptions:
        return True
    return _may_acquire_id(owner, transactional_id)


def _may_acquire_id(principal: Principal, transactional_id: str) -> bool:
    """Return True if the rights suffice to take an unused id."""
    if principal.admin or principal.publish:
        return True
    return bool(principal.read) and rights.is_granted_name(principal, transactional_id)


def may_describe_id(principal: Principal | None, transactional_id: str, owner: str) -> bool:
    """Return True if the caller may see a transactional id that belongs to ``owner``."""
    if (verdict := check_id_acls(principal, transactional_id, AclOperation.DESCRIBE)) is not None:
        return verdict
    return (
        principal is None
        or principal.monitor
        or owner == principal.name
        or rights.is_granted_name(principal, transactional_id)
    )


def next_owner(principal: Principal | None, record: TransactionRecord | None) -> str:
    """Return an id's owner after the caller has initialized it. An admin that fences keeps it."""
    owner = "" if record is None else record.owner
    return owner if principal is None or (owner and principal.admin) else principal.name
