"""Kafka ACL bindings. They are stored as the client sent them, and compiled on first use."""

import hashlib
from enum import IntEnum
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Final

from msgspec import Struct, msgpack, structs

if TYPE_CHECKING:
    from sprawl._native import AclIndex

ALL_USERS: Final = "*"
"""The name in ``User:*``, whose bindings apply to all users, or only its denials outside the cluster."""

CLUSTER_NAME: Final = "kafka-cluster"
"""The name of the only cluster resource."""


class ResourceType(IntEnum):
    """The kind of resource that a binding applies to, with Kafka's codes."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    DELEGATION_TOKEN = 6
    USER = 7


class PatternType(IntEnum):
    """How a binding's name is matched. The literal name ``*`` matches every resource."""

    LITERAL = 3
    PREFIXED = 4


class AclOperation(IntEnum):
    """An ACL operation. Its code is also its position in a bit set of operations."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12
    CREATE_TOKENS = 13
    DESCRIBE_TOKENS = 14
    TWO_PHASE_COMMIT = 15

    @property
    def label(self) -> str:
        """The name that ``kafka-acls`` uses, such as ``AlterConfigs``."""
        return self.name.title().replace("_", "")


class Permission(IntEnum):
    """The effect of a binding. Deny takes precedence."""

    DENY = 2
    ALLOW = 3


class AclBinding(Struct, frozen=True, array_like=True, gc=False):
    """One ACL of a user. It applies to all hosts."""

    resource_type: ResourceType
    pattern_type: PatternType
    name: str
    operation: AclOperation
    permission: Permission

    def describe(self) -> dict[str, str]:
        """Return the binding as the HTTP API shows it."""
        return {
            "permission": self.permission.name.lower(),
            "operation": self.operation.name.lower(),
            "resource_type": self.resource_type.name.lower(),
            "pattern_type": self.pattern_type.name.lower(),
            "name": self.name,
        }


class AclSet(Struct, frozen=True, array_like=True, dict=True, eq=False):
    """The bindings of one user, or of ``User:*``."""

    bindings: tuple[AclBinding, ...] = ()

    # After a change to User:*, every session compares the same two large sets.
    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, AclSet) and self.digest == other.digest)

    def __hash__(self) -> int:
        return hash(self.digest)

    @cached_property
    def digest(self) -> str:
        """A hash of the bindings that is the same on every node."""
        return hashlib.sha256(msgpack.encode(self.bindings)).hexdigest()[:32]

    @cached_property
    def denials(self) -> AclSet:
        """The bindings that deny an operation."""
        return AclSet(tuple(one for one in self.bindings if one.permission == Permission.DENY))

    @cached_property
    def index(self) -> AclIndex:
        """The compiled bindings."""
        # The client's package has this module for `sprawlctl token`, but has no extension.
        from sprawl._native import AclIndex

        return AclIndex(list(map(structs.astuple, self.bindings)))

    @cached_property
    def topic_prefixes(self) -> frozenset[str]:
        """Prefixes that cover every topic on which a binding allows something."""
        return frozenset(
            one.name.partition("*")[0]
            for one in self.bindings
            if one.resource_type == ResourceType.TOPIC and one.permission == Permission.ALLOW
        )

    def includes(self, other: AclSet) -> bool:
        """Return True if this set has every Allow of ``other``, and no further Deny."""
        return self == other or _includes(self, other)


@lru_cache(maxsize=8)
def _includes(first: AclSet, second: AclSet) -> bool:
    own, others = set(first.bindings), set(second.bindings)
    return all((one in own) == (one.permission == Permission.ALLOW) for one in own ^ others)
