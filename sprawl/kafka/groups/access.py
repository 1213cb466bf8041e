"""The checks, error codes and audit records that all consumer group requests share."""

from collections.abc import Awaitable, Iterable, Mapping
from typing import Final

from sprawl.broker.group_access import may_participate, require_describe_group
from sprawl.errors import SprawlError
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.coordinator import GroupCoordinator
from sprawl.kafka.rejection import Rejected, outcome
from sprawl.limits import GROUP_NAME_LENGTH_MAX
from sprawl.security import audit, rights

_CODES: Final = {
    "forbidden": ErrorCode.group_authorization_failed,
    "group_not_found": ErrorCode.group_id_not_found,
    "group_not_empty": ErrorCode.non_empty_group,
    "too_many_requests": ErrorCode.policy_violation,
    "no_leader": ErrorCode.not_coordinator,
}


async def group_outcome(call: Call, operation: Awaitable[Fields | None]) -> Fields:
    """Return an operation's fields and error code. Temporary failures make the client retry."""

    def code_of(error: SprawlError) -> ErrorCode:
        if error.code == "forbidden":
            call.deny(error.detail)
        if error.retryable:
            return _CODES.get(error.code, ErrorCode.coordinator_not_available)
        return _CODES.get(error.code, ErrorCode.unknown_server_error)

    return await outcome(operation, code_of)


def require_visible(coordinator: GroupCoordinator, call: Call, name: str) -> None:
    """Raise unless this node coordinates the group and the caller may see it."""
    coordinator.require_serving(name)
    require_describe_group(call.principal, call.node.groups, name)


def may_use(call: Call, name: str, topics: Iterable[str] = ()) -> bool:
    """Return True if the caller may use the group, and add ``topics`` to it."""
    return may_participate(call.principal, call.node.authenticator, call.node.groups, name, topics)


def require_usable(
    coordinator: GroupCoordinator, call: Call, name: str, topics: Iterable[str] = ()
) -> None:
    """Raise unless this node coordinates the group and ``may_use`` is true."""
    if not 0 < len(name) <= GROUP_NAME_LENGTH_MAX or "/" in name:
        raise Rejected(ErrorCode.invalid_group_id)
    coordinator.require_serving(name)
    if not may_use(call, name, topics):
        raise rights.forbidden(call.principal, f"use consumer group {name!r}")


async def prepare_write(coordinator: GroupCoordinator, call: Call, name: str) -> None:
    """Like ``require_usable``, for a request that may create the cluster's first group."""
    require_usable(coordinator, call, name)
    if call.node.upgrade is not None and not call.node.groups.in_slots:
        # This moves groups from the leader of slot 0 to their own slots' leaders.
        await call.node.upgrade.begin_if_unused()
        require_usable(coordinator, call, name)


async def wait_and_audit(
    coordinator: GroupCoordinator, call: Call, action: str, name: str, details: Mapping[str, object]
) -> None:
    """Wait until a change to a group is durable, and record it whatever the outcome."""
    api = type(call.request).__name__.removesuffix("Request")
    fields = audit.request_fields(call.user, call.client_host, "KAFKA", api)
    result = "unknown"
    try:
        await coordinator.wait_durable()
        result = "ok"
    finally:
        node_id = call.node.view.node_id
        audit.record(action, result, {**fields, "node": node_id, "group": name, **details})
