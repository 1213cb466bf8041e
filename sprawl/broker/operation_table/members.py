"""The administration of the cluster's members and leaders."""

from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final, TypedDict

from msgspec import Meta

from sprawl.broker.operation_table.row import Audit, Execution, Http, Row
from sprawl.broker.operations.requests.base import Operation
from sprawl.cluster.balance import MoveRecord, Plan
from sprawl.common.features import SUPPORTED_FEATURE_LEVEL
from sprawl.errors import Conflict, NotAvailable, NotFound

if TYPE_CHECKING:
    from sprawl.cluster.membership.admin.operations import Admin
    from sprawl.cluster.membership.admin.removal import Removal

_MEMBER_PATH: Final = "/v1/cluster/members/{id}"


class RemoveMember(Operation["Removal"], frozen=True):
    """Remove a member permanently. It can rejoin only as a new node."""

    id: str
    is_forced: bool


class DrainMember(Operation[None], frozen=True):
    """Transfer all leadership away from a member until it restarts."""

    id: str


class DecommissionMember(Operation[None], frozen=True):
    """Start moving all replicas off a member, or cancel that."""

    id: str
    is_cancelled: bool


class AcceptDataLoss(Operation[set[int]], frozen=True):
    """Let the slots that wait for corrupt logs elect a leader, and return them."""


class ListLeaderMoves(Operation[Sequence[MoveRecord]], frozen=True):
    """Return the recent leader moves of load balancing, newest first."""


class Rebalance(Operation[Plan], frozen=True):
    """Plan leadership transfers on the coordinator, and start them unless ``is_dry``."""

    is_dry: bool


class Upgrade(TypedDict):
    """The result of finalizing an upgrade. `status` is `finished`, or `pending` in a dry run."""

    status: str
    changed: bool
    feature_level: Annotated[int, Meta(ge=0)]


class FinalizeUpgrade(Operation[Upgrade], frozen=True):
    """Raise every member to this version's feature level."""

    dry_run: Annotated[bool, Meta(description="Only check that every node is ready.")]


def _admin_of(it: Execution, node_id: str) -> Admin:
    """Return the administration for an operation on a member. Raises on a standalone node."""
    if (parts := it.peers.joined()) is not None:
        return parts.admin
    if node_id == it.broker.view.node_id:
        raise Conflict(f"{node_id} is the only member", code="last_replica")
    raise NotFound(f"{node_id} is not a member", code="member_not_found")


async def _remove(it: Execution, op: RemoveMember) -> Removal:
    return await _admin_of(it, op.id).remover.remove(op.id, is_forced=op.is_forced)


async def _decommission(it: Execution, op: DecommissionMember) -> None:
    await _admin_of(it, op.id).decommission(op.id, is_cancelled=op.is_cancelled)


async def _accept_data_loss(it: Execution, _: AcceptDataLoss) -> set[int]:
    if (parts := it.peers.joined()) is None:
        return set()
    if parts.replication is None:
        raise NotAvailable("this node stores no slots: send the request to a storage node")
    return await parts.replication.log_repair.accept_loss()


def _rebalance(it: Execution, op: Rebalance) -> Plan:
    if (parts := it.peers.joined()) is None:
        return Plan("this node is alone")
    return parts.admin.rebalance(is_dry=op.is_dry)


async def _finalize(it: Execution, op: FinalizeUpgrade) -> Upgrade:
    was_pending = await it.peers.finalize_upgrade(is_dry=op.dry_run)
    return {
        "status": "pending" if was_pending and op.dry_run else "finished",
        "changed": was_pending and not op.dry_run,
        "feature_level": SUPPORTED_FEATURE_LEVEL,
    }


_change: Final = partial(Row[Any], route=None, is_host_only=True)

ROWS: Final[tuple[Row[Any], ...]] = (
    _change(
        RemoveMember,
        handler=_remove,
        audit=Audit("remove_member", "POST", f"{_MEMBER_PATH}:remove"),
    ),
    _change(
        DrainMember,
        handler=lambda it, op: _admin_of(it, op.id).drain(op.id),
        audit=Audit("drain_member", "POST", f"{_MEMBER_PATH}:drain"),
    ),
    _change(
        DecommissionMember,
        handler=_decommission,
        audit=Audit("decommission_member", "POST", f"{_MEMBER_PATH}:decommission"),
    ),
    _change(
        AcceptDataLoss,
        handler=_accept_data_loss,
        audit=Audit("accept_data_loss", "POST", "/v1/cluster:accept-data-loss"),
    ),
    _change(
        Rebalance, handler=_rebalance, audit=Audit("rebalance", "POST", "/v1/cluster:rebalance")
    ),
    _change(
        FinalizeUpgrade,
        handler=_finalize,
        audit=Audit("finish_upgrade", "POST", "/v1/cluster:upgrade"),
        http=Http(
            "Finalize an upgrade, which ends the option to roll it back. Host-only without authentication.",
            (
                "forbidden",
                "invalid_parameter",
                "no_leader",
                "older_version",
                "operation_in_progress",
            ),
        ),
    ),
    Row(
        ListLeaderMoves,
        None,
        lambda it, _: it.peers.leader_moves(),
        permission="monitor",
        audit=Audit("list_leader_moves", "GET", "/v1/cluster/moves"),
    ),
)
