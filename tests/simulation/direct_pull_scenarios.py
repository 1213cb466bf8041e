"""Scripted runs in which nodes other than a subscription's owner serve its pulls and acks."""

import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path
from typing import Any, Final

from sprawl._native import slot_of
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import slot_rows

_TOPIC: Final = "/v1/topics/orders"
_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_PARTITIONS: Final = 12
_LEASE_S: Final = 600


class _Backlog:
    """A subscription with ``rounds`` messages for each key. A payload is its index in its key."""

    def __init__(
        self,
        nodes: SimulatedNodes,
        node_count: int,
        keys_count: int,
        rounds: int,
        **options: object,
    ) -> None:
        self.deployment: Final = Deployment(nodes, node_count, None, 0)
        self.call: Final = self.deployment.call
        self.call("PUT", _TOPIC, {"partitions": _PARTITIONS})
        config = {"topics": ["orders"], "lease_s": _LEASE_S}
        self.call("PUT", _SUBSCRIPTION, config | options)
        for number in range(rounds):
            self.publish((f"k{key}" for key in range(keys_count)), number)
        rows = slot_rows(self.deployment.nodes[0])
        self.leaders: Final = [rows[slot_of("orders", at)]["leader"] for at in range(_PARTITIONS)]
        owner = rows[slot_of("work", 0)]["leader"]
        (self.owner,) = (node for node in self.deployment.nodes if node.name == owner)
        self.other: Final = next(
            node for node in self.deployment.nodes if node.name in set(self.leaders) - {owner}
        )
        self._pull_ids: Final = count()

    def publish(self, keys: Iterable[str], number: int) -> None:
        body = "\n".join(json.dumps({"key": key, "payload": f"{number}"}) for key in keys)
        headers = {"Content-Type": "application/x-ndjson"}
        self.deployment.request("POST", f"{_TOPIC}/messages", content=body, headers=headers)

    def pull(self, node: NodeProcess, **fields: object) -> Any:
        headers = {"Pull-Id": f"{next(self._pull_ids)}"}
        body = {"max": 1} | fields
        return self.call("POST", f"{_SUBSCRIPTION}:pull", body, node=node, headers=headers)

    def pull_directly(self, node: NodeProcess, pulls_count: int) -> list[dict[str, Any]]:
        """Send pulls, of which the node must serve a third or more."""
        before = self._forwarded_count(node)
        leased = [one for _ in range(pulls_count) for one in self.pull(node)["messages"]]
        forwarded = self._forwarded_count(node) - before
        assert forwarded < pulls_count * 2 / 3, f"{forwarded} of {pulls_count} pulls are forwarded"
        return leased

    def _forwarded_count(self, node: NodeProcess) -> float:
        response = self.deployment.request(
            "GET", "/metrics", node, headers={"Accept": "text/plain"}
        )
        return float(re.findall(r"(?m)^sprawl_forwarded_requests_total (\S+)", response.text)[0])


def _run_in_key_order(backlog: _Backlog, jobs_count: int, disturb: Callable[[int], None]) -> None:
    """Run all jobs with one worker for each node. ``disturb`` is called before each turn."""
    deployment, done = backlog.deployment, Counter[str]()
    running: dict[str, list[dict[str, Any]]] = {node.name: [] for node in deployment.nodes}
    running[backlog.other.name] = backlog.pull_directly(backlog.other, 30)
    for turn in range(400):
        disturb(turn)
        for at, name in enumerate(running):
            node = deployment.running[at % len(deployment.running)]
            finished, running[name] = running[name], []
            ack_ids = [one["ack_id"] for one in finished]
            done.update(one["key"] for one in finished)
            response = backlog.pull(node, max=3, **{"ack_ids": ack_ids} if ack_ids else {})
            assert deployment.was_retried or set(response.get("results", ())) <= {"ok"}, response
            leased_keys = {one["key"] for jobs in running.values() for one in jobs}
            for one in response["messages"]:
                assert one["key"] not in leased_keys, f"two jobs with the key of {one} run at once"
                assert one["payload"] == f"{done[one['key']]}", f"{one} is out of order"
            running[name] = response["messages"]
        if done.total() == jobs_count:
            assert backlog.call("GET", _SUBSCRIPTION)["backlog"] == 0
            return
        if not any(running.values()):
            time.sleep(0.1)
    raise AssertionError(f"only {done.total()} jobs have run")


def direct_pulls_keep_key_order(nodes: SimulatedNodes, _: Path) -> None:
    """Each key's jobs run once and in order, although a delegate and then the owner crash."""
    keys_count, rounds = 200, 4
    backlog = _Backlog(nodes, 4, keys_count, rounds)
    victims = {12: backlog.other, 30: backlog.owner}

    def crash(turn: int) -> None:
        if (victim := victims.get(turn)) is not None:
            backlog.deployment.start_stopped()
            backlog.deployment.stop(victim, is_graceful=False)

    _run_in_key_order(backlog, keys_count * rounds, crash)


def direct_pulls_follow_added_partitions(nodes: SimulatedNodes, _: Path) -> None:
    """Each key's jobs run in order, although it moves to another node during a delegation."""
    keys_count, rounds = 200, 2
    backlog = _Backlog(nodes, 4, keys_count, rounds)

    def grow(turn: int) -> None:
        if turn == 5:
            backlog.call("PUT", _TOPIC, {"partitions": _PARTITIONS + 7})
            backlog.publish((f"k{key}" for key in range(keys_count)), rounds)

    _run_in_key_order(backlog, keys_count * (rounds + 1), grow)


def direct_pulls_starve_no_shard(nodes: SimulatedNodes, _: Path) -> None:
    """Every partition leader gets a share of the pulls of workers that connect to one node."""
    backlog = _Backlog(nodes, 3, 1_500, 1)
    leased = backlog.pull_directly(backlog.other, 300)
    served = Counter(backlog.leaders[one["partition"]] for one in leased)
    assert len(leased) == 300
    assert all(served[leader] >= 30 for leader in backlog.leaders), served


def direct_pulls_find_new_messages(nodes: SimulatedNodes, _: Path) -> None:
    """A backlog at the workers' node does not hide what later arrives or is retried elsewhere."""
    backlog = _Backlog(nodes, 4, 0, 0, order="none")
    node, call = backlog.other, backlog.call
    busy = backlog.leaders.index(node.name)
    headers = {"Content-Type": "application/x-ndjson"}
    path, body = f"{_TOPIC}/messages?partition=", '{"payload":"busy"}\n' * 2_000
    backlog.deployment.request("POST", f"{path}{busy}", content=body, headers=headers)
    backlog.pull_directly(node, 60)

    def pull_other_partitions(count: int) -> list[dict[str, Any]]:
        found: list[dict[str, Any]] = []
        for _pull in range(300):
            found += [one for one in backlog.pull(node)["messages"] if one["partition"] != busy]
            if len(found) == count:
                return found
            time.sleep(0.005)
        raise AssertionError(f"only {len(found)} of {count} messages were delivered")

    others = [at for at in range(_PARTITIONS) if at != busy]
    for partition in others:
        call("POST", f"{path}{partition}", "new")
    ack_ids = [one["ack_id"] for one in pull_other_partitions(len(others))]
    call("POST", f"{_SUBSCRIPTION}:nack", {"ack_ids": ack_ids, "delay_s": 0.5}, node=node)
    assert {one["attempt"] for one in pull_other_partitions(len(others))} == {2}


def key_rate_ends_direct_pulls(nodes: SimulatedNodes, _: Path) -> None:
    """A key's rate limit applies to the next pull at every node, and a seek does too."""
    keys_count, rounds = 24, 40
    backlog = _Backlog(nodes, 4, keys_count, rounds, order="none")
    backlog.pull_directly(backlog.other, 30)
    backlog.call("PATCH", _SUBSCRIPTION, {"fair": True, "max_rate_per_key": 0.01})
    leased = Counter(
        one["key"]
        for node in backlog.deployment.nodes * 20
        for one in backlog.pull(node, max=2)["messages"]
    )
    assert (len(leased), leased.total()) == (keys_count, keys_count), leased
    backlog.call("PATCH", _SUBSCRIPTION, {"fair": False, "max_rate_per_key": 0})
    backlog.pull_directly(backlog.other, 30)
    backlog.call("POST", f"{_SUBSCRIPTION}:seek", {"from": "latest"})
    assert not any(backlog.pull(node)["messages"] for node in backlog.deployment.nodes * 5)


def limits_end_direct_pulls(nodes: SimulatedNodes, _: Path) -> None:
    """A rate limit applies to the next pull, and a pause also to a node that does not learn of it."""
    backlog = _Backlog(nodes, 3, 1_500, 1)
    deployment, node = backlog.deployment, backlog.other
    backlog.pull_directly(node, 30)
    backlog.call("PATCH", _SUBSCRIPTION, {"max_rate": 2})
    started_s = time.monotonic()
    leased_count = sum(len(backlog.pull(node, max=10)["messages"]) for _ in range(30))
    assert leased_count <= 2 + 2 * (time.monotonic() - started_s), f"{leased_count} exceed the rate"
    backlog.call("PATCH", _SUBSCRIPTION, {"max_rate": 0})
    path = f"{_SUBSCRIPTION}:pull"
    for _pull in range(20):
        # A pull without an id needs no other node.
        assert backlog.call("POST", path, {"max": 1}, node=node)["messages"]
    deployment.isolate(node)
    backlog.call("POST", f"{_SUBSCRIPTION}:pause", node=backlog.owner)
    response = deployment.try_once("POST", path, node, 2, json={"max": 1})
    assert response is None or response.is_error, f"a paused subscription delivers {response.text}"


DIRECT_PULL_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        direct_pulls_keep_key_order,
        direct_pulls_follow_added_partitions,
        direct_pulls_starve_no_shard,
        direct_pulls_find_new_messages,
        key_rate_ends_direct_pulls,
        limits_end_direct_pulls,
    )
}
