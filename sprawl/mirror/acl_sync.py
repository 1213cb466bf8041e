"""Copy ACLs without granting anything that the source denies."""

from typing import Final

from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    ResourcePatternType,
    ResourceType,
)

from sprawl.errors import NotAllowed
from sprawl.mirror.kafka_cluster import TIMEOUT_S, KafkaCluster, collect_results
from sprawl.mirror.plan import plan_row
from sprawl.mirror.problems import Problems
from sprawl.mirror.target import Fields

# librdkafka calls the cluster resource BROKER.
_RESOURCE_TYPES: Final = ("TOPIC", "GROUP", "BROKER", "TRANSACTIONAL_ID")
_ALL_USERS: Final = "User:*"


class AclSync:
    """Creates the source's bindings in the target, and deletes those that leave the source."""

    def __init__(self, source: KafkaCluster, target: KafkaCluster, problems: Problems) -> None:
        self._source, self._target, self._problems = source, target, problems
        self._copied: set[AclBinding] = set()

    async def sync(self) -> None:
        """Apply the changes since the previous call. Raise SprawlError."""
        bindings = await _list_bindings(self._source)
        errors = _find_unsupported(bindings)
        denials = set(filter(_is_denial, bindings))
        errors |= await self._create(denials - errors.keys())
        errors |= _find_unsafe(bindings, errors)
        obsolete = self._copied - (bindings - errors.keys())
        await self._delete({one for one in obsolete if not _is_denial(one)})
        await self._delete(set(filter(_is_denial, obsolete)))
        errors |= await self._create(bindings - errors.keys())
        for binding, error in errors.items():
            self._problems.warn(f"ACL {_describe(binding)} is not copied: {error}")

    async def _create(self, bindings: set[AclBinding]) -> dict[AclBinding, str]:
        if not (missing := list(bindings - self._copied)):
            return {}
        self._target.admin.poll(0)
        futures = self._target.admin.create_acls(missing, request_timeout=TIMEOUT_S)
        errors = {one: error for one, error in (await collect_results(futures)).items() if error}
        self._copied |= bindings - errors.keys()
        return errors

    async def _delete(self, bindings: set[AclBinding]) -> None:
        if not bindings:
            return
        filters = [
            AclBindingFilter(
                *(one.restype, one.name, one.resource_pattern_type, one.principal, one.host),
                *(one.operation, one.permission_type),
            )
            for one in bindings
        ]
        futures = self._target.admin.delete_acls(filters, request_timeout=TIMEOUT_S)
        for binding, result in (await collect_results(futures)).items():
            if isinstance(result, str):
                raise NotAllowed(f"cannot delete ACL {_describe(binding)}: {result}")
        self._copied -= bindings


async def plan_acls(source: KafkaCluster) -> list[Fields]:
    """Return a row of the plan for each binding."""
    bindings = await _list_bindings(source)
    errors = _find_unsupported(bindings)
    errors |= _find_unsafe(bindings, errors)
    return [
        plan_row(_describe(one), "acl", "reject" if one in errors else "copy", errors.get(one))
        for one in sorted(bindings, key=_describe)
    ]


async def _list_bindings(cluster: KafkaCluster) -> set[AclBinding]:
    anything = (None, ResourcePatternType.ANY, None, None, AclOperation.ANY, AclPermissionType.ANY)
    futures = {
        kind: cluster.admin.describe_acls(
            AclBindingFilter(ResourceType[kind], *anything), request_timeout=TIMEOUT_S
        )
        for kind in _RESOURCE_TYPES
    }
    bindings: set[AclBinding] = set()
    for found in (await collect_results(futures)).values():
        if isinstance(found, str):
            raise NotAllowed(f"cannot read the source's ACLs: {found}")
        bindings.update(found)
    return bindings


def _find_unsupported(bindings: set[AclBinding]) -> dict[AclBinding, str]:
    return {
        one: "Sprawl supports only User principals and the host *"
        for one in bindings
        if one.host != "*" or not one.principal.startswith("User:")
    }


def _find_unsafe(bindings: set[AclBinding], errors: dict[AclBinding, str]) -> dict[AclBinding, str]:
    """Return the ALLOW bindings that a DENY binding in ``errors`` may restrict."""
    return {
        one: f"it may be restricted by {_describe(denial)}, which is not copied"
        for denial in filter(_is_denial, errors)
        for one in bindings
        if not _is_denial(one) and _may_overlap(one, denial)
    }


def _may_overlap(allowed: AclBinding, denied: AclBinding) -> bool:
    def covers(one: AclBinding, other: AclBinding) -> bool:
        if one.resource_pattern_type == ResourcePatternType.PREFIXED:
            return bool(other.name.startswith(one.name))
        return one.name in {"*", other.name}

    users = {allowed.principal, denied.principal} - {_ALL_USERS}
    return (
        (len(users) < 2 or not denied.principal.startswith("User:"))
        and allowed.restype == denied.restype
        and (covers(allowed, denied) or covers(denied, allowed))
    )


def _is_denial(binding: AclBinding) -> bool:
    return bool(binding.permission_type == AclPermissionType.DENY)


def _describe(one: AclBinding) -> str:
    kind = "cluster" if one.restype == ResourceType.BROKER else one.restype.name.lower()
    name = one.name + ("*" if one.resource_pattern_type == ResourcePatternType.PREFIXED else "")
    host = "" if one.host == "*" else f" from {one.host}"
    return f"{one.principal} {one.permission_type.name} {one.operation.name} {kind} {name}{host}"
