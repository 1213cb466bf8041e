"""Row K1 for replicated work queues: the leaders of several subscriptions are killed in turn.

Consumers use every node while a consumer group commits. The checks match ``test_work_queue``.
"""

from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import httpx
import pytest

from sprawl._native import slot_of
from sprawl.cluster.placement import PlacedNode, placement_of
from tests.faults.cluster import Cluster
from tests.faults.consumers import Consumers
from tests.faults.faults import Kill9
from tests.faults.harness import per_form
from tests.support.nodes.process import NodeProcess

pytestmark = [
    pytest.mark.fault,
    pytest.mark.K1,
    pytest.mark.timeout(3_600),
    pytest.mark.needs("namespaces"),
]

KILLS: Final = per_form(1, 1, 30)
TOPIC: Final = "faults-0"
_NODE_IDS: Final = ("one", "three", "two")
_TARGETS: Final = placement_of(tuple(PlacedNode(name, "", "") for name in _NODE_IDS)).targets
# Their slots are far apart and have three different preferred leaders.
NAMES: Final = [
    next(
        name
        for name in map("work-{}".format, range(1_000))
        if _TARGETS[slot_of(name, 0)][0] == node_id and slot_of(name, 0) // 1_366 == third
    )
    for third, node_id in enumerate(_NODE_IDS)
]
_LEASE_S: Final = 3
# Acks required from each node between steps.
_ACKS: Final = 30


def _asked(cluster: Cluster, method: str, path: str, body: object = None) -> Any:
    """Return the first node's response once there is a leader."""
    responses: list[httpx.Response] = []

    def is_answered() -> bool:
        responses[:] = [httpx.request(method, cluster.nodes[0].url + path, json=body, timeout=60)]
        return responses[0].status_code not in {503, 504}

    cluster.wait_until(is_answered)
    return responses[0].raise_for_status().json()


def _leaders(cluster: Cluster) -> list[NodeProcess]:
    """Return the leaders of the subscriptions that have one."""
    rows = _asked(cluster, "GET", "/v1/slots")["slots"]
    slots = [slot_of(name, 0) for name in NAMES]
    names = [row["leader"] for row in rows for slot in slots if row["start"] <= slot < row["end"]]
    return [node for name in names for node in cluster.nodes if node.node_id == name]


def _has_settled(consumers: Consumers, end: int) -> bool:
    return consumers.settled() >= end


@pytest.mark.long
@pytest.mark.parametrize("program", ["sprawl", "transferring"][: per_form(1, 1, 2)])
def test_subscriptions_of_all_leaders_lose_nothing_by_kill_9(cluster: Cluster) -> None:
    cluster.begin(topics=1, partitions=1, readers=1, group="readers")
    if cluster.program == "sprawl":
        cluster.wait_until(lambda: len(set(_leaders(cluster))) == len(NAMES))
    config = {"topics": [TOPIC], "from": "earliest", "hold_retention": True}
    with ExitStack() as stack:
        asking = []
        for name in NAMES:
            _asked(cluster, "PUT", f"/v1/subscriptions/{name}", config)
            for node in cluster.nodes:
                consumers = Consumers(
                    node.url,
                    cluster.history,
                    subscription=name,
                    topic=TOPIC,
                    count=1,
                    pull_count=25,
                    lease_s=_LEASE_S,
                    name=f"{name}-at-{node.name}",
                )
                consumers.start()
                stack.callback(consumers.stop)
            asking.append(consumers)
        for _ in range(KILLS):
            cluster.wait_for(_ACKS)
            node = cluster.draw.choice(_leaders(cluster) or cluster.nodes)
            with Kill9(cluster.history).active(node):
                cluster.wait_for(_ACKS, cluster.others(node))
            cluster.start_all()
        cluster.rest()
        (partition,) = _asked(cluster, "GET", f"/v1/topics/{TOPIC}")["partitions"]
        for consumers in asking:
            cluster.wait_until(partial(_has_settled, consumers, partition["high_offset"]))
    report = cluster.check_history()
    assert report.is_good, report.lines()
    again = (
        report.figures["redelivered after a crash"]
        + report.figures["redelivered after lease expiry"]
    )
    title = "leaders of three subscriptions killed under their consumers"
    figures = {"given_again": again, "commits": report.figures["commits"]}
    cluster.note("K1-queues", title, report, times=KILLS, **figures, lost=0)
