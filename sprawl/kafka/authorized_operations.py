"""Express a caller's rights as the bit sets of ACL operations in Metadata and DescribeCluster."""

from typing import Final

from sprawl.security import rights
from sprawl.security.principal import Principal

_READ: Final = 1 << 3
_WRITE: Final = 1 << 4
_CREATE: Final = 1 << 5
_DELETE: Final = 1 << 6
_ALTER: Final = 1 << 7
_DESCRIBE: Final = 1 << 8
_CLUSTER_ACTION: Final = 1 << 9
_DESCRIBE_CONFIGS: Final = 1 << 10
_ALTER_CONFIGS: Final = 1 << 11
_IDEMPOTENT_WRITE: Final = 1 << 12


def topic_operations(principal: Principal | None, topic: str) -> int:
    """Return the operations that the caller may perform on a topic."""
    return (
        rights.may_fetch(principal, topic) * _READ
        | rights.may_publish(principal, topic) * _WRITE
        | rights.may_describe(principal, topic) * (_DESCRIBE | _DESCRIBE_CONFIGS)
        | rights.may_manage(principal, topic) * (_CREATE | _DELETE | _ALTER | _ALTER_CONFIGS)
    )


def cluster_operations(principal: Principal | None) -> int:
    """Return the operations that the caller may perform on the cluster."""
    admin = _CREATE | _ALTER | _CLUSTER_ACTION | _DESCRIBE_CONFIGS | _ALTER_CONFIGS
    return _DESCRIBE | _IDEMPOTENT_WRITE | rights.is_admin(principal) * admin
