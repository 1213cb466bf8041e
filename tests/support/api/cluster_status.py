"""Read the slot table and the member list as one node sees them."""

from tests.support.api.calls import ask
from tests.support.nodes.process import NodeProcess


def leaders(node: NodeProcess) -> set[str]:
    """Return the leaders in this node's slot table."""
    return {row["leader"] for row in ask(node, "/v1/slots")["slots"] if row["leader"]}


def replicas(node: NodeProcess) -> set[int]:
    """Return the replica count in this node's slot table."""
    return {len(row["replicas"]) for row in ask(node, "/v1/slots")["slots"]}


def stored(node: NodeProcess) -> int:
    """Return the number of messages on the node's disk."""
    count: int = ask(node, "/store")["disk"]["stored_messages"]
    return count


def starts(node: NodeProcess) -> dict[str, int]:
    """Return each member's latest start count as this node sees it."""
    return {member["node_id"]: member["starts"] for member in ask(node, "/v1/cluster")["members"]}


def coordinator(node: NodeProcess) -> str | None:
    """Return the leader of slot 0 as this node sees it."""
    leader: str | None = ask(node, "/v1/slots")["slots"][0]["leader"]
    return leader
