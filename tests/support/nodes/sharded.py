"""Start clusters with default placement, and wait until replicas and leaders have settled."""

from collections.abc import Sequence

import httpx

from sprawl._native import slot_of
from sprawl.cluster.placement import PlacedNode, placement_of
from tests.support.api.calls import ask
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

SETTLE_S = 240


def start_sharded(
    nodes: Nodes,
    count: int = 5,
    program: str = "sprawl",
    *,
    headers: dict | None = None,
    **settings: str,
) -> list[NodeProcess]:
    """Start the nodes n0, n1 and so on, and wait until they have settled."""
    first = nodes.make("n0", **settings)
    cluster = [first, *(nodes.make(f"n{at}", first, **settings) for at in range(1, count))]
    for node in cluster:
        node.program = program
        node.spawn()
    until_settled(cluster, headers)
    return cluster


def until_settled(cluster: Sequence[NodeProcess], headers: dict | None = None) -> None:
    """Wait until exactly these nodes store slots, and all see the preferred leaders."""
    names = {node.name for node in cluster}

    def is_settled(node: NodeProcess) -> bool:
        try:
            listed = ask(node, "/v1/cluster", headers=headers)["members"]
        except httpx.TransportError:
            # A diskless node restarts itself when its first peer joins.
            return False
        members = [m for m in listed if m["replicas"] or m["incoming"]]
        if {m["node_id"] for m in members} != names or any(m["incoming"] for m in members):
            return False
        placed = tuple(PlacedNode(m["node_id"], m["zone"], m["host_label"]) for m in members)
        preferred = [target[0] for target in placement_of(placed).targets[1:]]
        # Releases without `preferred_leads` have no leader overrides either.
        is_spread = all(
            m["leads"] >= m.get("preferred_leads", preferred.count(m["node_id"])) for m in members
        )
        return is_spread and sum(m["leads"] for m in members) == 4_096

    for node in cluster:
        until(lambda node=node: node.is_ready() and is_settled(node), timeout_s=SETTLE_S)


def slot_rows(node: NodeProcess, headers: dict | None = None) -> list[dict]:
    """Return each slot's ``leader``, ``replicas`` and ``epoch``, indexed by slot."""
    rows = ask(node, "/v1/slots", headers=headers)["slots"]
    return [row for row in rows for _ in range(row["start"], row["end"])]


def partition_row(node: NodeProcess, topic: str, partition: int = 0) -> dict:
    """Return the slot table entry of a partition."""
    return slot_rows(node)[slot_of(topic, partition)]


def leader_first(
    cluster: Sequence[NodeProcess], topic: str, headers: dict | None = None
) -> list[NodeProcess]:
    """Wait until three or more nodes have settled, and list the leader of partition 0 first."""
    until_settled(cluster, headers)
    slot = slot_of(topic, 0)
    leader = until(lambda: slot_rows(cluster[0], headers)[slot]["leader"])
    return sorted(cluster, key=lambda node: node.name != leader)
