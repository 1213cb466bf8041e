"""Scripted runs of subscriptions whose partitions have several leaders."""

import json
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from functools import partial
from http.client import HTTPConnection
from itertools import chain
from pathlib import Path
from typing import Any, Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.polling import until

_TOPIC: Final = "/v1/topics/orders"
_SUBSCRIPTION: Final = "/v1/subscriptions/work"
_PARTITIONS: Final = range(6)


class _Queue:
    """A subscription to a topic that has four messages of one key in each partition."""

    def __init__(self, nodes: SimulatedNodes, node_count: int, **options: object) -> None:
        self.deployment: Final = Deployment(nodes, node_count, None, 0)
        self.call: Final = self.deployment.call
        self.call("PUT", _TOPIC, {"partitions": len(_PARTITIONS)})
        leaders = {row["leader"] for row in self.call("GET", _TOPIC)["partitions"]}
        assert len(leaders) == node_count
        config = {"topics": ["orders"], "from": "earliest", "lease_s": 600, "retry": [0]}
        self.call("PUT", _SUBSCRIPTION, config | options)
        for number in range(4):
            for partition, payload in enumerate(_round(number)):
                path, headers = f"{_TOPIC}/messages?partition={partition}", {"Sprawl-Key": "k"}
                self.call("POST", path, content=payload, headers=headers)

    def pull(self, count: int, wait_s: float = 2) -> list[dict[str, Any]]:
        """Pull until ``count`` messages have arrived, or none has for ``wait_s``."""
        leased: list[dict[str, Any]] = []
        body = {"max": 100, "wait_s": wait_s}
        while len(leased) < count and (
            found := self.call("POST", f"{_SUBSCRIPTION}:pull", body)["messages"]
        ):
            leased += found
        return leased

    def expect(self, payloads: list[str], when: str) -> list[dict[str, Any]]:
        leased = self.pull(max(1, len(payloads)))
        found = sorted(one["payload"] for one in leased)
        assert found == payloads, f"{when}, the consumer gets {found} instead of {payloads}"
        return leased

    def ack(self, leased: list[dict[str, Any]]) -> None:
        body = {"ack_ids": [one["ack_id"] for one in leased]}
        results = self.call("POST", f"{_SUBSCRIPTION}:ack", body)["results"]
        assert set(results) == {"ok"}, f"the acks of valid leases are {results}"


def _round(number: int) -> list[str]:
    return [f"{partition}.{number}" for partition in _PARTITIONS]


def restarts_keep_progress(nodes: SimulatedNodes, _: Path, node_count: int = 3) -> None:
    """Acks, leases and key order survive the graceful restart of each node."""
    queue = _Queue(nodes, node_count, order="key")
    deployment = queue.deployment
    queue.ack(queue.expect(_round(0), "at first"))
    for number, node in enumerate(deployment.nodes, 1):
        leased = queue.expect(_round(number), "after an ack")
        deployment.stop(node, is_graceful=True)
        if deployment.running:
            queue.expect([], f"after {node.name} has stopped")
        deployment.start_stopped()
        queue.expect([], f"after {node.name} has restarted")
        queue.ack(leased)


def transfer_keeps_new_leases(nodes: SimulatedNodes, _: Path) -> None:
    """A leadership transfer keeps leases, although a pull responds before they are written."""
    queue = _Queue(nodes, 3, order="none")
    queue.expect(sorted(chain(*map(_round, range(4)))), "at first")
    queue.deployment.stop(queue.deployment.nodes[2], is_graceful=True)
    queue.expect([], "after a transfer")


def lease_expiry_wakes_a_pull(nodes: SimulatedNodes, _: Path) -> None:
    """A waiting pull gets the messages whose leases expire, whichever node leads them."""
    queue = _Queue(nodes, 3, order="key", lease_s=3)
    leased = queue.expect(_round(0), "at first")
    for attempt in range(2, 4):
        started_s = time.monotonic()
        again = {one["payload"] for one in queue.pull(len(leased), wait_s=20)}
        assert sorted(again) == _round(0), f"attempt {attempt} reaches only {again}"
        assert time.monotonic() < started_s + 5, f"attempt {attempt} is late"


def stream_credit_spans_leaders(nodes: SimulatedNodes, _: Path) -> None:
    """A stream that acknowledges nothing gets as many messages as it has credit for."""
    node = _Queue(nodes, 3, order="none").deployment.nodes[0]
    received = []
    with closing(HTTPConnection(node.address, node.port, timeout=3)) as connection:
        headers = {"Accept": "application/x-ndjson"}
        connection.request("GET", f"{_SUBSCRIPTION}:pull?max=3", headers=headers)
        with suppress(TimeoutError):
            for line in connection.getresponse():
                received += [json.loads(line)] if b"ack_id" in line else []
    assert len(received) == 3, f"a stream with credit for 3 messages gets {len(received)}"


def readded_topic_starts_again(nodes: SimulatedNodes, _: Path) -> None:
    """The start position of a topic that is added again replaces its earlier progress."""
    queue = _Queue(nodes, 3, order="key")
    queue.ack(queue.expect(_round(0), "at first"))
    queue.call("PATCH", _SUBSCRIPTION, {"topics": ["other"]})
    queue.call("PATCH", _SUBSCRIPTION, {"topics": ["orders"], "from": "latest"})
    queue.expect([], "after a start at the latest offset")


def key_order_keeps_leases(nodes: SimulatedNodes, _: Path) -> None:
    """Leases of one key are still reported as leases after key order is turned on."""
    queue = _Queue(nodes, 1, order="none")
    leased = queue.expect(sorted(chain(*map(_round, range(4)))), "at first")
    queue.call("PATCH", _SUBSCRIPTION, {"order": "key"})
    # The first pull completes the replay of the restored progress.
    for _pull in range(2):
        paths = [f"{_SUBSCRIPTION}/messages/{one['id']}" for one in leased]
        assert {queue.call("GET", path)["state"] for path in paths} == {"leased"}
        listed = queue.call("GET", f"{_SUBSCRIPTION}/messages?state=leased")["messages"]
        assert len(listed) == queue.call("GET", _SUBSCRIPTION)["in_flight"] == len(leased)
        queue.expect([], "after the edit")
    queue.ack(leased)


def retention_hold_follows_acks(nodes: SimulatedNodes, _: Path) -> None:
    """Every replica keeps exactly the messages that a holding subscription has not settled."""
    queue = _Queue(nodes, 3, order="key", hold_retention=True)
    queue.call("PUT", f"{_TOPIC}?mode=update", {"retention": {"count": 1}})
    queue.ack(queue.expect(_round(0), "at first"))
    expected = sorted(_round(1) + _round(2) + _round(3))

    def stored_on(node: Any) -> list[str]:
        path = f"{_TOPIC}/messages?read=follower&from=earliest"
        return sorted(one["payload"] for one in queue.call("GET", path, node=node)["messages"])

    for node in queue.deployment.nodes:
        what = f"{node.name} removes only the settled messages"
        until(lambda node=node: stored_on(node) == expected, what, timeout_s=15, interval_s=1)


def _consume_for(queue: _Queue, duration_s: float) -> dict[str, list[tuple[float, str]]]:
    """Return the time and the payload of each key's deliveries. Jobs named "retry" fail once."""
    deliveries, until_s = defaultdict(list), time.monotonic() + duration_s
    while time.monotonic() < until_s:
        for one in queue.pull(1, wait_s=1):
            deliveries[one["key"]].append((time.monotonic(), one["payload"]))
            verb = "nack" if one["payload"] == "retry" and one["attempt"] == 1 else "ack"
            queue.call("POST", f"{_SUBSCRIPTION}:{verb}", {"ack_ids": [one["ack_id"]]})
    return deliveries


def _busiest_window(deliveries: list[tuple[float, str]]) -> int:
    times = [at_s for at_s, _ in deliveries]
    return max(sum(start_s <= at_s < start_s + 10 for at_s in times) for start_s in times)


def key_has_one_rate(nodes: SimulatedNodes, _: Path, order: str = "none") -> None:
    """A key's new, delayed, retried and redriven jobs share its rate, also in added partitions."""
    queue = _Queue(nodes, 3, order="none")
    queue.ack(queue.pull(4 * len(_PARTITIONS)))
    keys = [f"tenant-{number}" for number in range(4)]

    def publish(payload: str, count: int, **headers: str) -> None:
        for key in keys * count:
            path = f"{_TOPIC}/messages"
            queue.call("POST", path, content=payload, headers={"Sprawl-Key": key, **headers})

    publish("redriven", 6)
    ack_ids = [one["ack_id"] for one in queue.pull(6 * len(keys))]
    queue.call("POST", f"{_SUBSCRIPTION}:term", {"ack_ids": ack_ids})
    until(lambda: queue.call("GET", _SUBSCRIPTION)["dead_letters"] == len(ack_ids))
    queue.call("PATCH", _SUBSCRIPTION, {"fair": True, "max_rate_per_key": 2, "order": order})
    publish("retry", 5)
    publish("delayed", 6, **{"Sprawl-Delay": "2"})
    publish("old", 12)
    queue.call("PUT", f"{_TOPIC}?mode=update", {"partitions": 11})
    publish("new", 12)
    queue.call("POST", f"{_SUBSCRIPTION}:redrive", {})
    deliveries = _consume_for(queue, 30)
    expected = {"redriven": 6, "retry": 10, "delayed": 6, "old": 12, "new": 12}
    for key in keys:
        found = deliveries[key]
        assert Counter(payload for _, payload in found) == expected, f"{key} gets {found}"
        assert 18 <= _busiest_window(found) <= 22, f"{key} gets {found}"
        first = [payload for _, payload in found[:24]]
        assert "redriven" in first, f"the backlog of {key} starves its copies: {first}"


def failover_adds_one_burst(nodes: SimulatedNodes, _: Path) -> None:
    """A key in the partitions of three nodes keeps its rate when each of them is killed."""
    queue = _Queue(nodes, 3, order="none", fair=True, max_rate_per_key=0.5, lease_s=5)
    deliveries = _consume_for(queue, 3)["k"]
    for node in queue.deployment.nodes:
        queue.deployment.stop(node, is_graceful=False)
        deliveries += _consume_for(queue, 10)["k"]
        queue.deployment.start_stopped()
    deliveries += _consume_for(queue, 30)["k"]
    assert {payload for _, payload in deliveries} == set(chain(*map(_round, range(4))))
    assert _busiest_window(deliveries) <= 5 + 2, f"the key gets {deliveries}"


def seek_keeps_acks_of_lost_leases(nodes: SimulatedNodes, _: Path) -> None:
    """A job stays acknowledged after a seek, although a crash lost the record of its lease."""
    queue = _Queue(nodes, 1, order="none")
    leased = queue.call("POST", f"{_SUBSCRIPTION}:pull", {"max": 100})["messages"]
    queue.deployment.stop(queue.deployment.nodes[0], is_graceful=False)
    queue.deployment.start_stopped()

    def states() -> list[str]:
        paths = (f"/v1/messages/{one['id']}:explain" for one in leased)
        return [queue.call("GET", path)["subscriptions"][0]["state"] for path in paths]

    assert set(states()) == {"waiting"}, f"the crash did not lose the leases: {states()}"
    queue.ack(leased[1::2])
    queue.call("POST", f"{_SUBSCRIPTION}:seek", {"from": "latest"})
    assert states() == ["skipped", "acknowledged"] * 12, f"after the seek, the jobs are {states()}"


def seek_skips_restored_delays(
    nodes: SimulatedNodes, _: Path, node_count: int = 3, *, deletes_topic: bool = False
) -> None:
    """A seek after a restart tells the pending delayed jobs from the finished ones among them."""
    queue = _Queue(nodes, node_count, order="none")
    queue.ack(queue.pull(4 * len(_PARTITIONS)))
    receipts = [
        queue.call("POST", f"{_TOPIC}/messages?partition={at}", content="m", headers=headers)
        for at in _PARTITIONS
        for headers in ({"Sprawl-Delay": "7200"}, {"Sprawl-Delay": "1"}, {}) * 2
    ]
    queue.ack(queue.pull(4 * len(_PARTITIONS)))
    queue.call("POST", "/store/tiers", {"topic": "orders", "tier": "disk"})
    for node in queue.deployment.running:
        queue.deployment.stop(node, is_graceful=False)
    queue.deployment.start_stopped()
    if deletes_topic:
        queue.call("DELETE", _TOPIC)
    queue.call("POST", f"{_SUBSCRIPTION}:seek", {"from": "latest"})
    if deletes_topic:
        queue.call("POST", f"{_TOPIC}:undelete")
    paths = (f"/v1/messages/{one['id']}:explain" for one in receipts)
    states = [queue.call("GET", path)["subscriptions"][0]["state"] for path in paths]
    expected = ["skipped", "acknowledged", "acknowledged"] * 2 * len(_PARTITIONS)
    assert states == expected, f"after the seek, the jobs are {states}"


def readded_topic_keeps_dead_letters(nodes: SimulatedNodes, _: Path) -> None:
    """``explain`` finds a job's dead letter after its topic was removed, added and read again."""
    queue = _Queue(nodes, 1, order="none")
    failed = queue.pull(4 * len(_PARTITIONS))[0]
    queue.call("POST", f"{_SUBSCRIPTION}:term", {"ack_ids": [failed["ack_id"]]})
    until(lambda: queue.call("GET", _SUBSCRIPTION)["dead_letters"])
    for topics in (["other"], ["orders"]):
        queue.call("PATCH", _SUBSCRIPTION, {"topics": topics})
    queue.call("POST", f"{_SUBSCRIPTION}:seek", {"from": "earliest"})
    queue.ack(queue.pull(4 * len(_PARTITIONS)))
    (found,) = queue.call("GET", f"/v1/messages/{failed['id']}:explain")["subscriptions"]
    assert found["dead_letter"], f"the job is {found}"


def key_order_delays_no_dead_letter(nodes: SimulatedNodes, _: Path) -> None:
    """A job that was leased before key order began fails at once, behind an unsettled one of its key."""
    queue = _Queue(nodes, 1, order="none")
    leased = {one["payload"]: one for one in queue.pull(4 * len(_PARTITIONS))}
    queue.call("PATCH", _SUBSCRIPTION, {"order": "key"})
    queue.expect([], "while all jobs are leased")
    queue.call("POST", f"{_SUBSCRIPTION}:term", {"ack_ids": [leased.pop("0.2")["ack_id"]]})
    until(lambda: queue.call("GET", _SUBSCRIPTION)["dead_letters"] == 1)
    queue.deployment.stop(queue.deployment.nodes[0], is_graceful=True)
    queue.deployment.start_stopped()
    queue.ack([*leased.values()])
    queue.expect([], "after all jobs are settled")
    until(lambda: queue.call("GET", _SUBSCRIPTION)["backlog"] == 0)


def first_crash_keeps_job_ids(nodes: SimulatedNodes, _: Path) -> None:
    """A node that crashes right after its first start keeps the id of a waiting job."""
    deployment = Deployment(nodes, 1, None, 0)
    deployment.call("PUT", _TOPIC, {"dedup_window_s": 1})
    deployment.call("PUT", _SUBSCRIPTION, {"topics": ["orders"]})
    job = {"content": "job", "headers": {"Idempotency-Key": "order-1"}}
    first = deployment.call("POST", f"{_TOPIC}/messages", **job)
    deployment.stop(deployment.nodes[0], is_graceful=False)
    deployment.start_stopped()
    time.sleep(5)
    second = deployment.call("POST", f"{_TOPIC}/messages", **job)
    assert second["offset"] == first["offset"], f"the job was stored as {first} and as {second}"


DELIVERY_SCENARIOS: Final = {
    "one_node_skips_restored_delays": partial(seek_skips_restored_delays, node_count=1),
    "seek_skips_deleted_delays": partial(seek_skips_restored_delays, deletes_topic=True),
    "restart_keeps_progress": partial(restarts_keep_progress, node_count=1),
    "ordered_key_has_one_rate": partial(key_has_one_rate, order="key"),
} | {
    scenario.__name__: scenario
    for scenario in (
        *(restarts_keep_progress, lease_expiry_wakes_a_pull, stream_credit_spans_leaders),
        *(transfer_keeps_new_leases, readded_topic_starts_again, retention_hold_follows_acks),
        *(key_order_keeps_leases, key_has_one_rate, failover_adds_one_burst),
        *(seek_keeps_acks_of_lost_leases, seek_skips_restored_delays),
        *(readded_topic_keeps_dead_letters, key_order_delays_no_dead_letter),
        first_crash_keeps_job_ids,
    )
}
