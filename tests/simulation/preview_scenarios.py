"""Scripted runs that compare the effects of a change with what it then removes."""

import time
from functools import partial
from itertools import product
from pathlib import Path
from typing import Final

from tests.accounting.deployment import Deployment
from tests.accounting.operations.limits import RELEASES, check_limit
from tests.accounting.runner import run
from tests.simulation.nodes import SimulatedNodes
from tests.support.api.calls import payloads

_TOPIC: Final = "/v1/topics/orders"


def _each_limit(node_count: int, nodes: SimulatedNodes, directory: Path) -> None:
    """Lower each limit, and release each kind of hold."""
    cases = product(("count", "bytes", "age_s"), (None, *RELEASES))

    def step(limit, release):
        def check_one_limit(context):
            check_limit(context, limit, release)

        return check_one_limit

    run(nodes, node_count, directory / "bucket", 0, [step(*one) for one in cases])


def age_after_downtime(nodes: SimulatedNodes, _: Path) -> None:
    """Neither an age limit nor its preview counts the time for which the node was stopped."""
    deployment = Deployment(nodes, 1, None, 0)
    (node,) = deployment.nodes
    deployment.call("PUT", _TOPIC, {})
    deployment.call("PUT", "/v1/subscriptions/billing", {"topics": ["orders"]})
    for _ in range(5):
        deployment.call("POST", f"{_TOPIC}/messages", content="job")
    deployment.stop(node, is_graceful=True)
    time.sleep(180)
    deployment.start_stopped()
    (effect,) = deployment.call("PUT", _TOPIC, {"retention": {"age_s": 120}})["effects"]
    assert "5 unread messages of subscription billing within 2m" in effect["text"], effect
    time.sleep(60)
    assert len(payloads(node, "orders")) == 5
    time.sleep(62)
    assert not payloads(node, "orders")


PREVIEW_SCENARIOS: Final = {
    "limits_on_one_node": partial(_each_limit, 1),
    "limits_on_four_nodes": partial(_each_limit, 4),
    "age_after_downtime": age_after_downtime,
}
