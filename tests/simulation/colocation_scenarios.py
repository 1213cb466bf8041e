"""Scripted runs in which a busy subscription's owner moves to the leader of its partition."""

import json
import socket
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any, Final

import httpx

from sprawl._native import slot_of
from sprawl.limits import COLOCATION_CHECK_S
from tests.accounting.deployment import Deployment
from tests.simulation.http import Parser, encode_request
from tests.simulation.nodes import SimulatedNodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import slot_rows

_TOPIC: Final = "orders"
_KEYS_COUNT: Final = 4
_INTERVAL_S: Final = 0.05
# A move follows two full intervals with traffic.
_MOVE_S: Final = 3 * COLOCATION_CHECK_S + 1

type _Row = dict[str, Any]


class _Worker:
    """Keeps one long poll open at a node. Each poll acknowledges the job of the previous one."""

    _pull_ids: Final = count()

    def __init__(self, node: NodeProcess, subscription: str) -> None:
        self._url = httpx.URL(f"{node.url}/v1/subscriptions/{subscription}:pull")
        self._socket: Any = socket.create_connection((self._url.host, self._url.port))
        self._pull([])

    def _pull(self, ack_ids: list[str]) -> None:
        body = {"max": 1, "wait_s": 0.5} | ({"ack_ids": ack_ids} if ack_ids else {})
        headers = {"Pull-Id": f"{next(self._pull_ids)}"}
        request = httpx.Request("POST", self._url, json=body, headers=headers)
        self._socket.sendall(encode_request(request))

    def _read_jobs(self) -> list[_Row]:
        response = Parser(self._socket).read_response()
        assert response.status_code == 200, response.read()
        response.read()
        assert set(response.json().get("results", ())) <= {"ok"}, response.text
        return response.json()["messages"]

    def take_jobs(self) -> list[_Row]:
        if not self._socket.is_readable:
            return []
        jobs = self._read_jobs()
        self._pull([job["ack_id"] for job in jobs])
        return jobs

    def stop(self) -> None:
        assert not self._read_jobs()
        self._socket.close()


class _Queue:
    """A subscription whose slot's row satisfies ``is_wanted``, given the row of its partition."""

    def __init__(
        self, nodes: SimulatedNodes, node_count: int, is_wanted: Callable[[_Row, _Row], bool]
    ) -> None:
        self.deployment: Final = Deployment(nodes, node_count, None, 0)
        rows = slot_rows(self.deployment.nodes[0])
        names = (f"work-{number}" for number in count())
        partition = rows[slot_of(_TOPIC, 0)]
        self.name: Final = next(one for one in names if is_wanted(rows[slot_of(one, 0)], partition))
        self.deployment.call("PUT", f"/v1/topics/{_TOPIC}", {"partitions": 1})
        config = {"topics": [_TOPIC], "lease_s": 600}
        self.deployment.call("PUT", f"/v1/subscriptions/{self.name}", config)
        self._published_count = 0

    def leaders(self) -> tuple[str, str]:
        """Return the subscription's owner and the leader of partition 0."""
        rows = slot_rows(self.deployment.running[0])
        return rows[slot_of(self.name, 0)]["leader"], rows[slot_of(_TOPIC, 0)]["leader"]

    def run_jobs(self, seconds: float = _MOVE_S) -> None:
        """Run jobs with two workers on each node. None may fail, repeat or overtake its key."""
        workers = [_Worker(node, self.name) for node in self.deployment.running * 2]
        first, done = self._published_count, list[_Row]()
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s or first + len(done) < self._published_count:
            if time.monotonic() < until_s:
                self._publish()
            assert time.monotonic() < until_s + 5, f"only {len(done)} jobs have run"
            time.sleep(_INTERVAL_S)
            done += (job for worker in workers for job in worker.take_jobs())
        for worker in workers:
            worker.stop()
        assert {job["attempt"] for job in done} == {1}
        for key in range(_KEYS_COUNT):
            numbers = [int(job["payload"]) for job in done if job["key"] == f"k{key}"]
            published = range(first, self._published_count)
            assert numbers == [number for number in published if number % _KEYS_COUNT == key]
        assert self.deployment.call("GET", f"/v1/subscriptions/{self.name}")["backlog"] == 0

    def _publish(self) -> None:
        number = self._published_count
        body = json.dumps({"key": f"k{number % _KEYS_COUNT}", "payload": f"{number}"})
        headers = {"Content-Type": "application/x-ndjson"}
        self.deployment.call("POST", f"/v1/topics/{_TOPIC}/messages", content=body, headers=headers)
        self._published_count += 1


def _can_follow(owner: _Row, partition: _Row) -> bool:
    return partition["leader"] in set(owner["replicas"]) - {owner["leader"]}


def owner_follows_its_partition(nodes: SimulatedNodes, _: Path) -> None:
    """The owner follows the partition's leader through a failover, unnoticed by its workers."""
    queue = _Queue(nodes, 3, _can_follow)
    deployment, (_owner, leader) = queue.deployment, queue.leaders()
    queue.run_jobs()
    assert queue.leaders() == (leader, leader)

    deployment.stop(next(one for one in deployment.nodes if one.name == leader), is_graceful=False)
    time.sleep(10)
    queue.run_jobs()
    owner, successor = queue.leaders()
    assert owner == successor != leader

    deployment.start_stopped()
    queue.run_jobs()
    assert queue.leaders() == (leader, leader)

    # The owner served these pulls without its shard client, and now needs it again.
    deployment.call("PUT", f"/v1/topics/{_TOPIC}", {"partitions": 6})
    queue.run_jobs(3)


def owner_and_partition_move_to_a_common_replica(nodes: SimulatedNodes, _: Path) -> None:
    """The partition's leader does not store the owner's slot, so the partition moves too."""

    def is_apart(owner: _Row, partition: _Row) -> bool:
        return not {partition["leader"]} & {*owner["replicas"]} and (
            owner["leader"] not in partition["replicas"]
        )

    queue = _Queue(nodes, 5, is_apart)
    before = queue.leaders()
    queue.run_jobs()
    owner, leader = queue.leaders()
    assert owner == leader and owner not in before


def owner_stays_with_the_other_users_of_its_slot(nodes: SimulatedNodes, _: Path) -> None:
    """A slot does not move while it has another subscription in use, or a partition."""
    queue = _Queue(nodes, 3, _can_follow)
    deployment, before = queue.deployment, queue.leaders()
    names = (f"other-{number}" for number in count())
    other = next(one for one in names if slot_of(one, 0) == slot_of(queue.name, 0))
    deployment.call("PUT", f"/v1/subscriptions/{other}", {"topics": ["unused"]})
    url = httpx.URL(f"{deployment.nodes[0].url}/v1/subscriptions/{other}:pull")
    stream = socket.create_connection((url.host, url.port))
    request = httpx.Request("GET", url, headers={"Accept": "text/event-stream"})
    stream.sendall(encode_request(request))
    queue.run_jobs()
    assert queue.leaders() == before

    deployment.call("PUT", f"/v1/topics/{other}", {"partitions": 1})
    deployment.call("DELETE", f"/v1/subscriptions/{other}")
    stream.close()
    queue.run_jobs()
    assert queue.leaders() == before


COLOCATION_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        owner_follows_its_partition,
        owner_and_partition_move_to_a_common_replica,
        owner_stays_with_the_other_users_of_its_slot,
    )
}
