"""Scripted runs with clocks that are a day ahead, and with schedules that are months behind."""

import time
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final
from unittest.mock import patch

from sprawl.broker.schedules import publisher
from sprawl.delivery.schedules.recurrence import occurrence_after
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.api.calls import ask, call, loads, payloads, store
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

_DAY_S: Final = 86_400
# On 6 April 2025, the clocks went back from 03:45 to 02:45.
_CHATHAM: Final = {"cron": "*/15 3 6 4 *", "timezone": "Pacific/Chatham", "missed": "all"}
_CHATHAM_TIMES: Final = ["13:15", "13:30", "13:45", "14:15", "14:30", "14:45", "15:00"]


def _is_ahead(node: SimulatedNode) -> bool:
    node_time = datetime.fromisoformat(ask(node, "/v1/node")["clock"]["node_time"])
    return node_time.timestamp() > time.time() + _DAY_S - 60


def _leaders(node: SimulatedNode) -> set[str | None]:
    return {row["leader"] for row in ask(node, "/v1/slots")["slots"]}


def joiner_with_a_wrong_clock(nodes: SimulatedNodes, _: Path) -> None:
    """The cluster reports the clock, and the joiner uses the cluster's time."""
    deployment = Deployment(nodes, 1, None, 0)
    first, second = deployment.nodes[0], deployment.add_node()
    second.kill()
    second.set_clock_offset(_DAY_S)
    second.start()
    until(lambda: " s ahead of the cluster's time" in second.log.read_text())

    def suspects() -> set[str]:
        problems = ask(first, "/v1/cluster?load")["problems"]
        return {one["node_id"] for one in problems if one["code"] == "clock_suspect"}

    until(lambda: suspects() == {second.name})
    assert all(abs(load["clock_ahead_s"]) < 5 for load in loads(first))
    store(second, "t", "0", headers={"Sprawl-TTL": "3600"})
    assert payloads(first, "t") == payloads(second, "t") == ["0"]


def leader_with_a_wrong_clock(nodes: SimulatedNodes, _: Path) -> None:
    """A leader adopts the cluster's time at a restart, and steps down if it takes a wrong one."""
    deployment = Deployment(nodes, 3, None, 0)
    wrong, *others = deployment.nodes
    for node in (*others, wrong):
        assert node.stop() == 0
    wrong.set_clock_offset(_DAY_S)
    wrong.spawn()
    time.sleep(2)
    for node in others:
        node.spawn()
    deployment.wait_until_settled()
    store(wrong, "t", "today")
    assert not any(map(_is_ahead, deployment.nodes))

    deployment.call("POST", "/v1/node/clock:accept", node=wrong)
    assert _is_ahead(wrong)
    until(lambda: _leaders(others[0]).isdisjoint({wrong.name, None}), timeout_s=20, interval_s=0.5)
    store(wrong, "t", "today")


def majority_with_a_wrong_clock(nodes: SimulatedNodes, _: Path) -> None:
    """Retention deletes nothing when two of three nodes move the cluster's time a day ahead."""
    deployment = Deployment(nodes, 3, None, 0)
    deployment.call("PUT", "/v1/topics/kept", {"retention": {"age_s": _DAY_S // 2}})
    store(deployment.nodes[0], "kept", "here")
    for node in deployment.nodes[:2]:
        assert node.stop() == 0
        node.set_clock_offset(_DAY_S)
    for node in deployment.nodes[:2]:
        node.spawn()
    time.sleep(5)
    for number in range(12):
        deployment.call("POST", f"/v1/topics/other{number}/messages", content="from tomorrow")
    for node in deployment.nodes:
        until(partial(_is_ahead, node), node.name, interval_s=1)
        deployment.call("POST", "/store/compact", node=node)
        page = ask(node, "/v1/topics/kept/messages?from=earliest&read=follower")
        assert [message["payload"] for message in page["messages"]] == ["here"], node.name
    assert "to match another node" in deployment.nodes[2].log.read_text()


def _start_in_april_2025(nodes: SimulatedNodes, count: int) -> list[SimulatedNode]:
    offset_s = datetime(2025, 4, 1, tzinfo=UTC).timestamp() - time.time()
    for number in range(count):
        node = nodes.make(f"n{number}", *nodes.all[:1], SPRAWL_ENABLE_AI="false")
        node.set_clock_offset(offset_s)
        node.start()
    if count > 1:
        until_settled(nodes.all)
    return nodes.all


def _restart_after(cluster: list[SimulatedNode], downtime_s: float) -> None:
    for node in cluster:
        node.kill()
        node.step_clock(downtime_s)
    for node in cluster:
        node.spawn()
    for node in cluster:
        until(node.is_ready, interval_s=0.5)


def _missed_schedules(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """A schedule catches up across the end of daylight saving time, beside one that fails."""

    def fail_if_broken(config, time_s):
        if config.topic == "broken":
            raise OverflowError
        return occurrence_after(config, time_s)

    def check_schedules(node: SimulatedNode) -> None:
        until(lambda: "OverflowError" in (ask(node, "/v1/schedules/broken")["error"] or ""))
        until(lambda: ask(node, "/v1/schedules/chatham")["published"] >= len(_CHATHAM_TIMES))
        messages = ask(node, "/v1/topics/chatham/messages?from=earliest")["messages"]
        times = [one["headers"]["schedule-time"] for one in messages]
        assert times == [f"2025-04-05T{one}:00Z" for one in _CHATHAM_TIMES], times

    cluster = _start_in_april_2025(nodes, count)
    for name in ("broken", "chatham"):
        call(cluster[0], "PUT", f"schedules/{name}", topic=name, **_CHATHAM)
    # No valid schedule causes an internal error.
    with patch.object(publisher, "occurrence_after", fail_if_broken):
        for node in cluster[-1], cluster[0]:
            _restart_after(cluster, 10 * _DAY_S)
            check_schedules(node)
        call(cluster[0], "DELETE", "schedules/broken")
    errors = nodes.scheduler.errors
    errors[:] = [one for one in errors if "schedule broken has stopped" not in one]


def _edited_schedule(nodes: SimulatedNodes, _: Path, *, count: int) -> None:
    """A schedule that is catching up stores each occurrence once while its topic and key change."""
    cluster, topics = _start_in_april_2025(nodes, count), ["first", "second"]
    node = cluster[0]

    def edit(number: int) -> int:
        target = {"topic": topics[number // 2 % 2], "key": f"key-{number}"}
        edited = call(node, "PUT", "schedules/moving", every_s=60, missed="all", **target)
        return edited.json()["published"]

    for topic in topics:
        call(node, "PUT", f"topics/{topic}", partitions=4)
    edit(0)
    _restart_after(cluster, 300 * _DAY_S)
    for number in range(1, 21):
        # The schedule is behind, so it is publishing when the next edit arrives.
        goal = edit(number) + 2
        until(lambda goal=goal: ask(node, "/v1/schedules/moving")["published"] >= goal)
    call(node, "DELETE", "schedules/moving")
    times = sorted(
        datetime.fromisoformat(message["headers"]["schedule-time"]).timestamp()
        for topic in topics
        for message in ask(node, f"/v1/topics/{topic}/messages?from=earliest&limit=10000")[
            "messages"
        ]
    )
    assert len(times) >= 40
    assert {later - earlier for earlier, later in pairwise(times)} == {60}


CLOCK_SCENARIOS: Final = {
    "joiner_with_a_wrong_clock": joiner_with_a_wrong_clock,
    "leader_with_a_wrong_clock": leader_with_a_wrong_clock,
    "majority_with_a_wrong_clock": majority_with_a_wrong_clock,
    "missed_schedules_on_one_node": partial(_missed_schedules, count=1),
    "missed_schedules_on_four_nodes": partial(_missed_schedules, count=4),
    "edited_schedule_on_one_node": partial(_edited_schedule, count=1),
    "edited_schedule_on_four_nodes": partial(_edited_schedule, count=4),
}
