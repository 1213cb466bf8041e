"""List, create and delete the ACL bindings of a cluster."""

import hashlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgspec

from sprawl.errors import SprawlError, Unavailable
from sprawl.kafka.errors import ErrorCode
from sprawl.mirror.admin_client import apis
from sprawl.mirror.kafka_cluster import KafkaCluster, split
from sprawl.security.acls import AclOperation, PatternType, Permission, ResourceType

ALL_USERS: Final = "User:*"
_ANY: Final = 1
_MATCH_ALL: Final = dict.fromkeys(
    ("resource_type_filter", "pattern_type_filter", "operation", "permission_type"), _ANY
)
_CHANGES_PER_REQUEST: Final = 500
_PERMANENT_ERRORS: Final = (ErrorCode.invalid_request, ErrorCode.policy_violation)


class Acl(NamedTuple):
    """A binding, with the fields of CreateAcls. Its codes may be unknown to this version."""

    resource_type: int
    resource_name: str
    resource_pattern_type: int
    principal: str
    host: str
    operation: int
    permission_type: int

    def __str__(self) -> str:
        action = f"{_name(Permission, self.permission_type)} {_name(AclOperation, self.operation)}"
        name = self.resource_name + "*" * (self.resource_pattern_type == PatternType.PREFIXED)
        host = "" if self.host == "*" else f" from {self.host}"
        kind = _name(ResourceType, self.resource_type).lower()
        return f"{self.principal} {action} {kind} {name}{host}"

    @property
    def is_denial(self) -> bool:
        return self.permission_type != Permission.ALLOW

    @property
    def digest(self) -> str:
        """The hash under which the target remembers the binding."""
        return hashlib.sha256(msgspec.json.encode(self)).hexdigest()[:32]

    def matches(self, name: str) -> bool:
        """Return whether the binding's pattern matches a resource name."""
        if self.resource_pattern_type == PatternType.LITERAL:
            return self.resource_name in {"*", name}
        return name.startswith(self.resource_name)


async def list_acls(cluster: KafkaCluster) -> set[Acl]:
    """Return the bindings that one broker has. Only a Sprawl node's are always current.

    Raises SprawlError, which is NotAvailable without an authorizer.
    """
    with _reading(cluster):
        return _acls_of(await cluster.client.ask_any(apis.DESCRIBE_ACLS, _MATCH_ALL))


async def list_agreed_acls(cluster: KafkaCluster) -> set[Acl]:
    """Return the bindings if every broker has the same ones. Raise SprawlError otherwise."""

    async def attempt() -> set[Acl] | SprawlError:
        try:
            responses = await cluster.client.ask_all(apis.DESCRIBE_ACLS, _MATCH_ALL)
            first, *others = map(_acls_of, responses)
        except SprawlError as error:
            return error
        if disputed := {acl for other in others for acl in first ^ other}:
            cluster.client.change_broker()
            return Unavailable(
                f"only some of its brokers have {min(disputed)}, so one has stale metadata"
            )
        return first

    with _reading(cluster):
        result = await cluster.repeat(attempt, lambda it: isinstance(it, set) or not it.retryable)
        if isinstance(result, SprawlError):
            raise result
    return result


@contextmanager
def _reading(cluster: KafkaCluster) -> Iterator[None]:
    try:
        yield
    except SprawlError as error:
        raise apis.in_context(error, f"cannot read the ACLs of {cluster.description}") from None


def _acls_of(response: Any) -> set[Acl]:
    return {
        Acl(
            *(resource.resource_type, resource.resource_name, resource.pattern_type),
            *(one.principal, one.host, one.operation, one.permission_type),
        )
        for resource in apis.checked(response).resources
        for one in resource.acls
    }


async def create_acls(cluster: KafkaCluster, acls: Collection[Acl]) -> dict[Acl, str]:
    """Return the bindings that the cluster rejects as invalid. Raise SprawlError otherwise."""
    rejected = {}
    for part in split(sorted(acls), _CHANGES_PER_REQUEST):
        fields = {"creations": [one._asdict() for one in part]}
        results = (await cluster.client.ask_any(apis.CREATE_ACLS, fields, is_write=True)).results
        if len(results) != len(part):
            raise Unavailable("the CreateAcls response is incomplete")
        for acl, result in zip(part, results, strict=True):
            if error := apis.error_of(result):
                if result.error_code not in _PERMANENT_ERRORS:
                    raise apis.in_context(error, f"cannot create ACL {acl}")
                rejected[acl] = error.detail
    return rejected


async def delete_acls(cluster: KafkaCluster, acls: Collection[Acl]) -> None:
    """Delete exactly these bindings. Raise SprawlError."""
    names = ("resource_type", "resource_name", "pattern_type", "principal", "host")
    fields = (*(f"{name}_filter" for name in names), "operation", "permission_type")
    for part in split(sorted(acls), _CHANGES_PER_REQUEST):
        request = {"filters": [dict(zip(fields, one, strict=True)) for one in part]}
        response = await cluster.client.ask_any(apis.DELETE_ACLS, request, is_write=True)
        if len(response.filter_results) != len(part):
            raise Unavailable("the DeleteAcls response is incomplete")
        for acl, result in zip(part, response.filter_results, strict=True):
            for error in filter(None, map(apis.error_of, (result, *result.matching_acls))):
                raise apis.in_context(error, f"cannot delete ACL {acl}")


def _name(kind: type[IntEnum], code: int) -> str:
    return next((one.name for one in kind if one == code), str(code))
