"""Pure quorum checks, with error text that names the missing nodes and the remedy.

The HTTP layer appends whether reads still work, which depends on the request.
"""

from collections.abc import Collection, Mapping

from sprawl.cluster.addresses import format_address
from sprawl.cluster.control import ClusterState
from sprawl.common.model import short_id


def missing_quorum(state: ClusterState, linked: Collection[str]) -> str | None:
    """Explain why publishes must be rejected for lack of a quorum, or return None.

    ``linked`` lists the peers that this node is connected to.
    """
    if state.leader_id is not None:
        return _missing_copy(state, linked)
    if state.voters <= {state.node_id} or state.node_id not in state.members:
        return None
    is_storage_node = state.node_id in state.storage_nodes
    if len(state.voters) == 1:
        # The second of two nodes becomes a replica shortly before it becomes a voter.
        return (missing_majority(state, linked) or None) if is_storage_node else None
    if not is_storage_node:
        # A proxy node only forwards requests, and those can wait if an election is possible.
        return missing_majority(state, linked) or None
    reachable, count = len(state.voters & {state.node_id, *linked}), len(state.voters)
    return missing_majority(state, linked) or (
        f"{reachable} of {count} voters of the cluster are electing a leader; try again in a second"
    )


def is_isolated(state: ClusterState, unresponsive: Collection[str]) -> bool:
    """Return True if neither a majority of voters nor a remote Raft leader responds to this node.

    This detects one-way partitions, in which the node still receives from the leader. A closed link
    counts only once its peer is ``unresponsive``, because it may reconnect at once.
    """
    if state.leader_id not in (None, state.node_id, *unresponsive):
        return False
    responsive = state.voters.difference(unresponsive)
    return responsive != state.voters and not _is_majority(responsive, state.voters)


def unroutable_nodes(
    disconnected: Collection[str], unresponsive: Collection[str], relays: Mapping[str, str]
) -> set[str]:
    """Return the disconnected or unresponsive nodes that have no responsive relay.

    A dead link can stay open for seconds, and requests forwarded on it would hang that long.
    ``relays`` maps an unreachable node to the peer that forwards requests to it.
    """
    relayed = {node_id for node_id, relay in relays.items() if relay not in unresponsive}
    return {*disconnected, *unresponsive} - relayed


def missing_majority(state: ClusterState, linked: Collection[str]) -> str:
    """Explain why no Raft leader can be elected, or return "" if there is or can be one.

    ``linked`` lists the peers that this node is connected to.
    """
    missing = sorted(state.voters - {state.node_id, *linked})
    count = len(state.voters)
    if state.leader_id is not None or count - len(missing) > count // 2:
        return ""
    advice = "Restart the missing nodes"
    if count > 2:
        advice += " or, if they are permanently lost, remove each of them by force"
    elif state.node_id in state.voters:
        advice = (
            f"Restart it or, if it is permanently lost, run on this host: sprawlctl cluster remove "
            f"{missing[0]} --force -n http://localhost:{state.members[state.node_id].http_port}"
            "; use https:// if the node has TLS"
        )
    return (
        f"{count - len(missing)} of {count} voters of the cluster can be reached, a majority is "
        f"{count // 2 + 1}; missing: {missing_voters(state, linked)}. {advice}"
    )


def _missing_copy(state: ClusterState, linked: Collection[str]) -> str | None:
    """Explain why publishes fail if this sole voter's only other storage node is down.

    Return None in every other case. ``linked`` lists the connected peers.
    """
    if state.voters != {state.node_id}:
        return None
    storage_nodes = state.storage_nodes
    gone = storage_nodes - state.voters - {*linked}
    if len(storage_nodes) != 2 or not gone:
        return None
    (node_id,) = gone
    return (
        f"each message has to be on two nodes, and {_describe_node(state, node_id)} cannot be reached. "
        f"Restart it or, if it is permanently lost, run: sprawlctl cluster remove {node_id}"
    )


def removal_blocker(state: ClusterState, gone: str, linked: Collection[str]) -> str:
    """Explain why removing a member would cost Raft or a slot its majority, or return "".

    ``gone`` is the member to remove, and ``linked`` lists the connected peers.
    """
    reachable = {state.node_id, *linked}
    groups = {state.voters}
    if state.table is not None:
        names = state.table.members
        groups |= {
            frozenset(names[at] for at in replicas)
            for (_, _, replicas, _), _ in state.table.groups()
        }
    missing: set[str] = set()
    for group in groups:
        rest = group - {gone}
        if (
            rest
            and _is_majority(group & reachable, group)
            and not _is_majority(rest & reachable, rest)
        ):
            missing |= rest - reachable
    if not missing:
        return ""
    named = ", ".join(_describe_node(state, node_id) for node_id in sorted(missing))
    return (
        f"{named} cannot be reached, and without {short_id(gone)} publishes would be rejected: "
        "restart or remove the missing nodes first"
    )


def _is_majority(some: Collection[str], group: Collection[str]) -> bool:
    return 2 * len(some) > len(group)


def missing_voters(state: ClusterState, linked: Collection[str]) -> str:
    """List the unreachable voters as text; return "" if there are none or there is a leader.

    ``linked`` lists the peers that this node is connected to.
    """
    if state.leader_id is not None:
        return ""
    missing = sorted(state.voters - {state.node_id, *linked})
    return ", ".join(_describe_node(state, node_id) for node_id in missing)


def _describe_node(state: ClusterState, node_id: str) -> str:
    member = state.members.get(node_id)
    where = f" at {format_address(member.host, member.port)}" if member else ""
    return f"node {short_id(node_id)}{where}"
