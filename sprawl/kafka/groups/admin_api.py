"""Handle ListGroups, DescribeGroups and DeleteGroups."""

from typing import Final

from sprawl.broker.group_access import may_describe_group, require_group
from sprawl.broker.pacing import paced
from sprawl.delivery.groups import group_not_found
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.groups.access import (
    group_outcome,
    require_usable,
    require_visible,
    wait_and_audit,
)
from sprawl.kafka.groups.coordinator import GroupCoordinator

_GROUP_TYPE: Final = "classic"
# Earlier versions of DescribeGroups report an unknown group as dead, without an error.
_NOT_FOUND_VERSION: Final = 6


async def list_groups(call: Call) -> Fields:
    """List the groups that this node coordinates. Clients merge the lists of all brokers."""
    if _is_loading(call):
        return {"error_code": ErrorCode.coordinator_load_in_progress}
    groups = call.node.groups
    states = {state.strip().lower() for state in getattr(call.request, "states_filter", ())}
    types = {kind.strip().lower() for kind in getattr(call.request, "types_filter", ())}
    names = sorted(groups.names()) if not types or _GROUP_TYPE in types else []
    listed = []
    async for name in paced(names):
        if not (groups.exists(name) and may_describe_group(call.principal, groups, name)):
            continue
        group = groups.memberships.current(name)
        if not states or group.state.lower() in states:
            fields = {"protocol_type": group.protocol_type, "group_state": group.state}
            listed.append({"group_id": name, "group_type": _GROUP_TYPE, **fields})
    return {"error_code": ErrorCode.none, "groups": listed}


async def describe_groups(coordinator: GroupCoordinator, call: Call) -> Fields:
    """Return each group's state and members."""
    described = [
        {"group_id": name, "group_state": "Dead"}
        | await group_outcome(call, _describe(coordinator, call, name))
        async for name in paced(dict.fromkeys(call.request.groups))
    ]
    return {"groups": described}


async def delete_groups(coordinator: GroupCoordinator, call: Call) -> Fields:
    """Delete empty groups with their offsets."""

    async def delete(name: str) -> None:
        require_usable(coordinator, call, name)
        require_group(call.principal, call.node.authenticator, call.node.groups, name)
        call.node.groups.delete(name)
        await wait_and_audit(coordinator, call, "delete_group", name, {})

    names = paced(dict.fromkeys(call.request.groups_names))
    results = [{"group_id": name} | await group_outcome(call, delete(name)) async for name in names]
    return {"results": results}


def _is_loading(call: Call) -> bool:
    """Return True if this node leads a slot whose groups it has not loaded yet."""
    view, served = call.node.view, call.node.delivery.table.slots
    slots = enumerate(
        view.cluster.slots() if call.node.groups.in_slots else view.cluster.slots([0])
    )
    return any(slot.leader == view.node_id and number not in served for number, slot in slots)


async def _describe(coordinator: GroupCoordinator, call: Call, name: str) -> Fields:
    require_visible(coordinator, call, name)
    if not call.node.groups.exists(name):
        if call.version >= _NOT_FOUND_VERSION:
            raise group_not_found(name)
        return {}
    group = call.node.groups.memberships.current(name)
    is_stable = group.state == "Stable"
    return {
        "group_state": group.state,
        "protocol_type": group.protocol_type,
        "protocol_data": group.protocol if is_stable else "",
        "members": [
            {
                "member_id": one.member_id,
                "group_instance_id": one.instance_id,
                "client_id": one.client_id,
                "client_host": f"/{one.client_host}",
                "member_metadata": one.protocols[group.protocol] if is_stable else b"",
                "member_assignment": one.assignment if is_stable else b"",
            }
            for one in group.members
        ],
    }
