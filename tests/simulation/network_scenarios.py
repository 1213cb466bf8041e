"""Scripted runs in which gossip or one peer link fails, and the rest of the network works."""

import json
import time
from functools import partial
from pathlib import Path
from typing import Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.calls import ask, payloads, store
from tests.support.polling import until

_SILENT: Final = "is connected but does not respond to gossip"
_RETURNED: Final = "responds to gossip again"


def _are_all_alive(observers: list[SimulatedNode]) -> bool:
    members = (member for node in observers for member in ask(node, "/v1/cluster")["members"])
    return all(member["liveness"] == "alive" for member in members)


def _is_silent(node: SimulatedNode, observer: SimulatedNode) -> bool:
    log = observer.log.read_text()
    return log.rfind(f"Node {node.name} {_SILENT}") > log.rfind(f"Node {node.name} {_RETURNED}")


def node_without_gossip(nodes: SimulatedNodes, _: Path) -> None:
    """A node whose datagrams are all lost stays alive while it is connected, and others can join."""
    deployment = Deployment(nodes, 1, None, 0)
    first, muted = deployment.nodes[0], deployment.add_node()
    until(muted.is_ready)
    nodes.network.datagram_loss[muted.name] = 1
    third = deployment.add_node()
    deployment.wait_until_settled()
    for node in first, third:
        until(partial(_is_silent, muted, node), interval_s=0.5)
    until(lambda: _are_all_alive([first, third]))
    assert [one["voter"] for one in ask(first, "/v1/cluster")["members"]] == [True] * 3
    store(muted, "t", "0")
    assert "failing over its slots" not in first.log.read_text()


def lossy_gossip(nodes: SimulatedNodes, _: Path) -> None:
    """Slow, duplicated and lost datagrams cause no false suspicion, and a return is seen in 10 s."""
    network, loss = nodes.network, nodes.network.datagram_loss
    network.has_datagram_jitter = True
    loss.update(dict.fromkeys(["n0", "n1", "n2"], 0.05))
    deployment = Deployment(nodes, 3, None, 0)
    cluster, sent = deployment.nodes, [str(number) for number in range(12)]

    def have_all_returned() -> bool:
        is_any_silent = any(_is_silent(one, other) for one in cluster for other in cluster)
        return not is_any_silent and _are_all_alive(cluster)

    for number, payload in enumerate(sent):
        store(cluster[number % 3], "t", payload)
        time.sleep(10)
    for node in cluster:
        assert _SILENT not in node.log.read_text()

    for muted in cluster * 2:
        others = [node for node in cluster if node is not muted]
        loss.update(dict.fromkeys(loss, 0.05) | {muted.name: 1})
        for node in others:
            until(partial(_is_silent, muted, node), interval_s=0.5)
        assert _are_all_alive(others)
        loss.update(dict.fromkeys(loss, 0.3))
        until(have_all_returned, timeout_s=10, interval_s=0.5)
    for node in cluster:
        assert "was declared dead" not in node.log.read_text()
        assert payloads(node, "t") == sent


def _missing_link(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """``sprawlctl doctor`` reports that two other nodes have no link."""
    first, *_, last = Deployment(nodes, count, None, 0).nodes

    def problems() -> set[tuple[str, str]]:
        done = nodes.run_ctl("doctor", "-n", first.url, "-o", "json")
        found = {
            (row["check"], row["node"]) for row in json.loads(done.stdout) if row.get("action")
        }
        assert bool(done.returncode) == bool(found), done.stdout
        return found

    until(lambda: not problems(), problems, interval_s=2)
    nodes.network.blocked_links.add(frozenset({"n1", last.name}))
    until(lambda: ("link_down", "n1") in problems(), problems, interval_s=2)
    nodes.network.heal()
    until(lambda: not problems(), problems, interval_s=2)


NETWORK_SCENARIOS: Final = {
    "node_without_gossip": node_without_gossip,
    "lossy_gossip": lossy_gossip,
    "missing_link_of_three_nodes": partial(_missing_link, count=3),
    "missing_link_of_four_nodes": partial(_missing_link, count=4),
}
