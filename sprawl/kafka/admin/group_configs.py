"""Describe and change the configs of consumer groups.

Clients send these requests to any broker, which runs them on the group's coordinator.
"""

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from sprawl.broker.operations.requests.groups import ConfigureGroup, DescribeGroupConfig
from sprawl.delivery.groups.configs import GroupConfig
from sprawl.delivery.groups.names import is_name_too_long
from sprawl.errors import NotAllowed
from sprawl.kafka.api import Call
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected
from sprawl.limits import GROUP_NAME_LENGTH_MAX

_FIELDS: Final = {
    "consumer.heartbeat.interval.ms": "heartbeat_interval_ms",
    "consumer.session.timeout.ms": "session_timeout_ms",
}


async def group_overrides(call: Call, group: str) -> dict[str, str]:
    """Return the configs that are set on a group."""
    config = await _run(call, DescribeGroupConfig(group))
    values = {name: getattr(config, field) for name, field in _FIELDS.items()}
    return {name: str(value) for name, value in values.items() if value is not None}


def require_group_admin(call: Call, group: str) -> None:
    """Apply the access rule of a change early, so that it also covers a dry run."""
    try:
        call.authorize(ConfigureGroup(group, {}))
    except NotAllowed as error:
        raise Rejected(ErrorCode.group_authorization_failed, error.detail) from error


async def change_group_configs(call: Call, group: str, changes: Mapping[str, str | None]) -> None:
    """Set parsed values, or only validate them if the request asks to. None removes a value."""
    fields = {_FIELDS[name]: None if text is None else int(text) for name, text in changes.items()}
    if call.request.validate_only:
        replace(await _run(call, DescribeGroupConfig(group)), **fields).validate()
    else:
        await _run(call, ConfigureGroup(group, fields))


async def _run(call: Call, operation: DescribeGroupConfig | ConfigureGroup) -> GroupConfig:
    if not operation.group:
        raise Rejected(ErrorCode.invalid_request, "groups have no default configs; name a group")
    if is_name_too_long(operation.group):
        detail = f"a group id has at most {GROUP_NAME_LENGTH_MAX} bytes"
        raise Rejected(ErrorCode.invalid_group_id, detail)
    # A dry run is authorized already, and does not show the configs that it reads.
    caller = (
        None if call.principal and getattr(call.request, "validate_only", False) else call.caller
    )
    try:
        return await call.node.operations.run(operation, caller)
    except NotAllowed as error:
        raise Rejected(ErrorCode.group_authorization_failed, error.detail) from error
