"""Scripted runs of the limits and overrides of keys, with partitions on several leaders."""

import json
import time
from collections import Counter
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.polling import until

_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_TOPICS: Final = ("orders", "refunds")
_PARTITIONS_COUNT: Final = 3


class _Tenants:
    """A subscription to two topics, with a record of the messages that its consumers hold."""

    def __init__(self, nodes: SimulatedNodes, node_count: int, **options: object) -> None:
        self.deployment: Final = Deployment(nodes, node_count, None, 0)
        self.call: Final = self.deployment.call
        for topic in _TOPICS:
            self.call("PUT", f"/v1/topics/{topic}", {"partitions": _PARTITIONS_COUNT})
        self.call("PUT", _SUBSCRIPTION, {"topics": _TOPICS, "lease_s": 600, **options})
        self.held: list[dict[str, Any]] = []
        self._pulls_count = 0

    def publish(self, key: str, rounds: int = 1) -> int:
        """Put messages with a key in every partition, and return their number."""
        for topic in _TOPICS * rounds:
            for partition in range(_PARTITIONS_COUNT):
                path = f"/v1/topics/{topic}/messages?partition={partition}"
                self.call("POST", path, content="job", headers={"Sprawl-Key": key})
        return len(_TOPICS) * _PARTITIONS_COUNT * rounds

    def set_key(self, key: str, **settings: object) -> None:
        self.call("PATCH", f"{_SUBSCRIPTION}/keys", {"key": key, **settings})

    def pull(self, wait_s: float = 1) -> list[dict[str, Any]]:
        self._pulls_count += 1
        body, headers = {"max": 100, "wait_s": wait_s}, {"Pull-Id": f"{self._pulls_count:032}"}
        found = self.call("POST", f"{_SUBSCRIPTION}:pull", body, headers=headers)["messages"]
        self.held += found
        return list(found)

    def expect(self, counts: dict[str, int], when: str) -> None:
        """Lease all that is available, and check what each key then has."""
        while self.pull():
            pass
        found = Counter(one["key"] for one in self.held)
        assert found == counts, f"{when}, the keys have {dict(found)} leases instead of {counts}"

    def settle(self, verb: str = "ack") -> None:
        body = {"ack_ids": [one["ack_id"] for one in self.held]}
        assert set(self.call("POST", f"{_SUBSCRIPTION}:{verb}", body)["results"]) == {"ok"}
        self.held = []


def key_has_one_allowance(nodes: SimulatedNodes, _: Path, node_count: int = 3) -> None:
    """Topics, added partitions and a redrive give a key no further leases, nor does a crash."""
    queue = _Tenants(nodes, node_count, max_in_flight_per_key=2)
    for key in ("a", "b", "c"):
        queue.publish(key, 2)
    queue.set_key("b", max_in_flight=5)
    queue.set_key("c", paused=True)
    limits = {"a": 2, "b": 5}
    queue.expect(limits, "at first")
    queue.settle("term")
    until(lambda: queue.call("GET", _SUBSCRIPTION)["dead_letters"] == 7)
    queue.expect(limits, "after a termination")
    queue.call("PUT", "/v1/topics/orders?mode=update", {"partitions": 9})
    for partition in range(_PARTITIONS_COUNT, 9):
        path = f"/v1/topics/orders/messages?partition={partition}"
        queue.call("POST", path, content="job", headers={"Sprawl-Key": "a"})
    queue.call("POST", f"{_SUBSCRIPTION}:redrive", {})
    time.sleep(3)
    queue.expect(limits, "after a redrive")
    assert queue.call("GET", _SUBSCRIPTION)["due"] == 7
    for node in queue.deployment.nodes:
        queue.deployment.stop(node, is_graceful=False)
        if queue.deployment.running:
            queue.expect(limits, f"after {node.name} has crashed")
        queue.deployment.start_stopped()
        queue.expect(limits, f"after {node.name} has restarted")
    queue.call("PATCH", _SUBSCRIPTION, {"max_attempts": 5})
    queue.expect(limits, "after an edit")
    queue.set_key("a", max_in_flight=0)
    queue.set_key("c", paused=False)
    queue.expect({"a": 18, "b": 5, "c": 2}, "after a change of the overrides")
    while queue.held:
        queue.settle()
        while queue.pull():
            pass
    assert queue.call("GET", _SUBSCRIPTION)["backlog"] == 0


def concurrent_pulls_keep_key_limits(nodes: SimulatedNodes, _: Path) -> None:
    """Pulls that wait at three nodes get exactly the leases that an ack frees at any leader."""
    queue = _Tenants(nodes, 3, max_in_flight_per_key=2)
    total = sum(queue.publish(key, 5) for key in "ab")
    body, headers = json.dumps({"max": 1, "wait_s": 1}), {"Content-Type": "application/json"}
    for number in range(total // 4):
        with ExitStack() as stack:
            connections = [
                stack.enter_context(closing(HTTPConnection(node.address, node.port, timeout=9)))
                for node in queue.deployment.nodes * 3
            ]
            for connection in connections:
                connection.request("POST", f"{_SUBSCRIPTION}:pull", body, headers)
            time.sleep(number % 2 * 0.3)
            if queue.held:
                queue.settle()
            for connection in connections:
                queue.held += json.load(connection.getresponse())["messages"]
        found = Counter(one["key"] for one in queue.held)
        assert found == {"a": 2, "b": 2}, f"in round {number}, the keys get {dict(found)}"


def override_makes_delivery_fair(nodes: SimulatedNodes, _: Path) -> None:
    """A key of a subscription without `fair` can be paused, and keeps its leases meanwhile."""
    queue = _Tenants(nodes, 3, order="none")
    count = queue.publish("a")
    queue.expect({"a": count}, "at first")
    queue.set_key("a", paused=True)
    for key in "ab":
        queue.publish(key)
    queue.expect({"a": count, "b": count}, "during the pause")
    queue.settle()
    queue.expect({}, "after the acks")
    assert queue.call("GET", _SUBSCRIPTION)["due"] == 0
    queue.set_key("a", paused=False, max_rate=0.001)
    queue.expect({"a": 1}, "with a rate limit")
    queue.set_key("a", max_rate=None)
    queue.expect({"a": count}, "without an override")


def deleted_topic_delays_no_key(nodes: SimulatedNodes, _: Path) -> None:
    """Restored leases in a deleted topic, whose keys cannot be read, do not stop the other topic."""
    queue = _Tenants(nodes, 3, order="none")
    count = queue.publish("a")
    queue.expect({"a": count}, "at first")
    queue.call("DELETE", "/v1/topics/refunds")
    queue.call("PATCH", _SUBSCRIPTION, {"max_in_flight_per_key": 1})
    for key in "ab":
        queue.call("POST", "/v1/topics/orders/messages", content="job", headers={"Sprawl-Key": key})
    queue.expect({"a": count, "b": 1}, "after the edit")


TENANT_SCENARIOS: Final = {
    "one_node_gives_a_key_one_allowance": partial(key_has_one_allowance, node_count=1),
    "four_nodes_give_a_key_one_allowance": partial(key_has_one_allowance, node_count=4),
} | {
    scenario.__name__: scenario
    for scenario in (
        concurrent_pulls_keep_key_limits,
        override_makes_delivery_fair,
        deleted_topic_delays_no_key,
    )
}
