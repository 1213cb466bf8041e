"""Scripted runs in which some of a leader's slots lose their quorum."""

import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from itertools import count
from pathlib import Path
from typing import Final

from sprawl._native import slot_of
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.calls import payloads


def _find_topic(deployment: Deployment, leader: str, accepts: Callable[[set[str]], bool]) -> str:
    """Return a name for a topic that ``leader`` leads, and whose replicas satisfy ``accepts``."""
    slots = {
        slot
        for row in deployment.call("GET", "/v1/slots")["slots"]
        if row["leader"] == leader and accepts(set(row["replicas"]))
        for slot in range(row["start"], row["end"])
    }
    assert slots, f"{leader} leads no such slot"
    return next(name for number in count() if slot_of(name := f"t{number}", 0) in slots)


def _begin_publish(node: SimulatedNode, topic: str) -> closing[HTTPConnection]:
    connection = HTTPConnection(node.address, node.port, timeout=10)
    connection.request("POST", f"/v1/topics/{topic}/messages", "m")
    time.sleep(0.05)
    return closing(connection)


def _lose_quorum(nodes: SimulatedNodes, _: Path, *, creates_topic: bool) -> None:
    """A publish that waits behind one to a slot without a quorum is acknowledged.

    It fails if that slot has an uncommitted topic record, on which any publish may depend.
    """
    deployment = Deployment(nodes, 5, None, 0)
    leader, *followers = deployment.nodes[0], *deployment.nodes[3:]
    follower_names = {node.name for node in followers}
    stalled = _find_topic(deployment, leader.name, follower_names.issubset)
    healthy = _find_topic(deployment, leader.name, follower_names.isdisjoint)
    for topic in [healthy] if creates_topic else [healthy, stalled]:
        deployment.call("PUT", f"/v1/topics/{topic}", {})
    # Unlike failed followers, stalled ones are not replaced.
    for node in followers:
        node.stall_syncs(20)
    with _begin_publish(leader, stalled) as first, _begin_publish(leader, healthy) as second:
        statuses = first.getresponse().status, second.getresponse().status
    assert statuses == (504, 504 if creates_topic else 201), statuses
    assert payloads(leader, healthy) == ["m"]


REPLICATION_SCENARIOS: Final = {
    "slot_without_quorum": partial(_lose_quorum, creates_topic=False),
    "topic_record_without_quorum": partial(_lose_quorum, creates_topic=True),
}
