"""Validate the bindings and filters in ACL requests, and find the bindings that a filter matches."""

from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, Final

from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import GROUP_NAME_LENGTH_MAX
from sprawl.security.acls import (
    CLUSTER_NAME,
    AclBinding,
    AclOperation,
    PatternType,
    Permission,
    ResourceType,
)
from sprawl.security.users import UserRecord

USER_PREFIX: Final = "User:"
ALL_HOSTS: Final = "*"

_ANY: Final = 1
_MATCH: Final = 2
_SCAN_BATCH: Final = 50


def parse_creation(creation: Any) -> tuple[str, AclBinding]:
    """Return the user and the binding of an entry in CreateAcls. Raises Rejected."""
    name = creation.resource_name
    binding = AclBinding(
        _parse(ResourceType, creation.resource_type),
        _parse(PatternType, creation.resource_pattern_type),
        name,
        _parse(AclOperation, creation.operation),
        _parse(Permission, creation.permission_type),
    )
    if not (name.isprintable() and 0 < len(name.encode()) <= GROUP_NAME_LENGTH_MAX):
        raise _invalid(
            f"a resource name must have 1 to {GROUP_NAME_LENGTH_MAX} bytes of printable text"
        )
    if binding.resource_type == ResourceType.CLUSTER and name != CLUSTER_NAME:
        raise _invalid(f"the cluster resource is named {CLUSTER_NAME}, not {name[:64]!r}")
    if not creation.principal.startswith(USER_PREFIX):
        raise _invalid(f"principal {creation.principal[:64]!r} must have the form User:NAME")
    if creation.host != ALL_HOSTS:
        raise _invalid(f"ACLs cannot be limited to the host {creation.host[:64]!r}; use *")
    return creation.principal.removeprefix(USER_PREFIX), binding


class AclFilter:
    """The filter of DescribeAcls, or one of DeleteAcls. Raises Rejected for an unknown code."""

    def __init__(self, request: Any) -> None:
        self._is_match: Final = request.pattern_type_filter == _MATCH
        pattern_type = _ANY if self._is_match else request.pattern_type_filter
        self._pattern_types: Final = _selected(PatternType, pattern_type)
        self._resource_types: Final = _selected(ResourceType, request.resource_type_filter)
        self._operations: Final = _selected(AclOperation, request.operation)
        self._permissions: Final = _selected(Permission, request.permission_type)
        self._name: Final[str | None] = request.resource_name_filter
        self._principal: Final[str | None] = request.principal_filter
        self._host: Final[str | None] = request.host_filter

    def scan(self, users: Mapping[str, UserRecord]) -> Iterator[tuple[str, list[AclBinding]]]:
        """Yield the matching bindings with their user, in small batches that may be empty."""
        if self._host not in (None, ALL_HOSTS):
            return
        if self._principal is None:
            records = list(users.values())
        else:
            record = users.get(self._principal.removeprefix(USER_PREFIX))
            records = [record] if record and self._principal.startswith(USER_PREFIX) else []
        for record in records:
            for start in range(0, len(record.acls) or 1, _SCAN_BATCH):
                batch = record.acls[start : start + _SCAN_BATCH]
                yield record.name, list(filter(self._matches, batch))

    def _matches(self, binding: AclBinding) -> bool:
        return (
            binding.resource_type in self._resource_types
            and binding.pattern_type in self._pattern_types
            and binding.operation in self._operations
            and binding.permission in self._permissions
            and (self._name is None or self._matches_name(binding, self._name))
        )

    def _matches_name(self, binding: AclBinding, name: str) -> bool:
        if not self._is_match:
            return binding.name == name
        if binding.pattern_type == PatternType.PREFIXED:
            return name.startswith(binding.name)
        return binding.name in (name, "*")


def _selected[Code: IntEnum](kind: type[Code], code: int) -> tuple[Code, ...]:
    return tuple(kind) if code == _ANY else (_parse(kind, code),)


def _parse[Code: IntEnum](kind: type[Code], code: int) -> Code:
    try:
        return kind(code)
    except ValueError as error:
        raise _invalid(str(error)) from None


def _invalid(reason: str) -> Rejected:
    return Rejected(ErrorCode.invalid_request, reason)
