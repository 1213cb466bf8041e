"""Express a caller's rights as the bit sets of ACL operations in Metadata and DescribeCluster."""

from typing import Final

from sprawl.security import rights
from sprawl.security.acls import AclOperation
from sprawl.security.principal import Principal

# Whether each operation needs the admin right of a caller without ACLs.
_CLUSTER_OPERATIONS: Final = {
    AclOperation.CREATE: True,
    AclOperation.ALTER: True,
    AclOperation.DESCRIBE: False,
    AclOperation.CLUSTER_ACTION: True,
    AclOperation.DESCRIBE_CONFIGS: True,
    AclOperation.ALTER_CONFIGS: True,
    AclOperation.IDEMPOTENT_WRITE: False,
}


def topic_operations(principal: Principal | None, topic: str) -> int:
    """Return the operations that the caller may perform on a topic."""
    return sum(
        rights.may_use_topic(principal, topic, one) << one for one in rights.TOPIC_OPERATIONS
    )


def cluster_operations(principal: Principal | None) -> int:
    """Return the operations that the caller may perform on the cluster, if it may describe it."""
    allowed = sum(
        rights.may_use_cluster(principal, one, needs_right=needs_right) << one
        for one, needs_right in _CLUSTER_OPERATIONS.items()
    )
    return allowed if allowed & 1 << AclOperation.DESCRIBE else 0
