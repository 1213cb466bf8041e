"""Whether a node may take publishes, and what it says when it may not.

In: what was agreed on, who can be reached. Out: a sentence, or None; whether reads go on depends on the request
and is added to it (``native/core/src/edge/publish.rs``). Invariant: it names who is missing and what can be done. Source: docs/design/cluster.md.
"""

from collections.abc import Collection, Mapping

from sprawl.cluster.control import ClusterState
from sprawl.model import short_id


def missing_quorum(state: ClusterState, reached: Collection[str]) -> str | None:
    """Why publishes are refused while nobody leads the agreement; None when they are not.

    ``reached`` are the nodes to which there is a link.
    """
    if state.leader_id is not None:
        return _missing_copy(state, reached)
    if state.voters <= {state.node_id} or state.node_id not in state.members:
        return None
    is_holder = state.node_id in state.holders
    if len(state.voters) == 1:
        # The second of two holds slots a moment before it votes.
        return (missing_majority(state, reached) or None) if is_holder else None
    if not is_holder:
        # It only passes requests on, and these may wait for an election, if there can be one.
        return missing_majority(state, reached) or None
    there, count = len(state.voters & {state.node_id, *reached}), len(state.voters)
    return missing_majority(state, reached) or (
        f"{there} of {count} voters of the cluster are electing a leader; try again in a second"
    )


def is_cut_off(state: ClusterState, unanswering: Collection[str]) -> bool:
    """Whether neither a majority nor another node that leads hears this one, though it may hear them and know who leads.

    A link that has just ended says nothing until its node is ``unanswering``: it may be back at once, and an election has a moment.
    """
    if state.leader_id not in (None, state.node_id, *unanswering):
        return False
    answering = state.voters.difference(unanswering)
    return answering != state.voters and not _is_majority(answering, state.voters)


def unreached(
    lost: Collection[str], unheard_by: Collection[str], relays: Mapping[str, str]
) -> set[str]:
    """To whom no request is passed on: who was ``lost``, or does not hear this node, unless its relay does.

    A link that carries nothing any more may last for seconds, and what is given to it would not be refused until then.
    """
    relayed = {node_id for node_id, relay in relays.items() if relay not in unheard_by}
    return {*lost, *unheard_by} - relayed


def missing_majority(state: ClusterState, reached: Collection[str]) -> str:
    """Why nobody can be elected, and what can be done; empty while somebody leads, or can be."""
    missing = sorted(state.voters - {state.node_id, *reached})
    count = len(state.voters)
    if state.leader_id is not None or count - len(missing) > count // 2:
        return ""
    ways = "Start what is missing again"
    if count == 2 and state.node_id in state.voters:
        ways = (
            f"Start it again or, when it is lost for good, say on this host: sprawlctl cluster remove "
            f"{missing[0]} --force -n http://localhost:{state.members[state.node_id].http_port}"
        )
    return (
        f"{count - len(missing)} of {count} voters of the cluster can be reached, a majority is "
        f"{count // 2 + 1}; missing: {missing_voters(state, reached)}. {ways}"
    )


def _missing_copy(state: ClusterState, reached: Collection[str]) -> str | None:
    """The same where this node leads the agreement alone, and a second one is gone that holds everything since a moment ago."""
    if state.voters != {state.node_id}:
        return None
    holders = state.holders
    gone = holders - state.voters - {*reached}
    if len(holders) != 2 or not gone:
        return None
    (node_id,) = gone
    return (
        f"each message has to be on two nodes, and {_named(state, node_id)} cannot be reached. Start it again or, when it "
        f"is lost for good: sprawlctl cluster remove {node_id}"
    )


def left_without(state: ClusterState, gone: str, reached: Collection[str]) -> str:
    """Why a member cannot leave: those that stay would have no majority for what has one now. Empty when it can."""
    there = {state.node_id, *reached}
    groups = {state.voters}
    if state.table is not None:
        names = state.table.members
        groups |= {
            frozenset(names[at] for at in held) for (_, _, held, _), _ in state.table.groups()
        }
    missing: set[str] = set()
    for group in groups:
        rest = group - {gone}
        if rest and _is_majority(group & there, group) and not _is_majority(rest & there, rest):
            missing |= rest - there
    if not missing:
        return ""
    named = ", ".join(_named(state, node_id) for node_id in sorted(missing))
    return (
        f"{named} cannot be reached, and without {short_id(gone)} publishes would be refused until then: start what is "
        f"missing again, or remove that first"
    )


def _is_majority(some: Collection[str], group: Collection[str]) -> bool:
    return 2 * len(some) > len(group)


def missing_voters(state: ClusterState, reached: Collection[str]) -> str:
    """Without whom nobody can be elected, as far as this node knows; empty while somebody leads, or everybody is there."""
    if state.leader_id is not None:
        return ""
    missing = sorted(state.voters - {state.node_id, *reached})
    return ", ".join(_named(state, node_id) for node_id in missing)


def _named(state: ClusterState, node_id: str) -> str:
    member = state.members.get(node_id)
    where = f" at {member.host}:{member.port}" if member else ""
    return f"node {short_id(node_id)}{where}"
