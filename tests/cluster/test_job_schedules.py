"""Schedules that catch up: none hangs or stops a node, and an edit repeats no occurrence."""

from datetime import datetime
from itertools import pairwise

import pytest

from tests.support.api.calls import ask, call
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until

# On 6 April 2025, the clocks went back from 03:45 to 02:45.
CHATHAM = {"cron": "*/15 3 6 4 *", "timezone": "Pacific/Chatham", "missed": "all"}
TIMES = ["13:15", "13:30", "13:45", "14:15", "14:30", "14:45", "15:00"]


def check_schedules(node):
    until(lambda: "OverflowError" in (ask(node, "/v1/schedules/broken")["error"] or ""))
    until(lambda: ask(node, "/v1/schedules/chatham")["published"] >= len(TIMES))
    messages = ask(node, "/v1/topics/chatham/messages?from=earliest")["messages"]
    found = [one["headers"]["schedule-time"] for one in messages[: len(TIMES)]]
    assert found == [f"2025-04-05T{time}:00Z" for time in TIMES]


def start_backdated(nodes, size):
    cluster = []
    for number in range(size):
        cluster.append(node := nodes.make(f"n{number}", *cluster[:1]))
        node.program = "backdated-schedules"
        node.start()
    if size > 1:
        until_settled(cluster)
    return cluster


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_nodes_survive_a_clock_change_and_a_failing_schedule(nodes, size):
    cluster = start_backdated(nodes, size)
    for name in ("broken", "chatham"):
        call(cluster[0], "PUT", f"schedules/{name}", topic=name, **CHATHAM)
    check_schedules(cluster[-1])
    for node in cluster:
        assert node.stop() == 0
        node.start()
    check_schedules(cluster[0])
    call(cluster[0], "DELETE", "schedules/broken")


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_changing_the_topic_or_key_stores_each_occurrence_once(nodes, size):
    node, topics = start_backdated(nodes, size)[0], ["first", "second"]
    for topic in topics:
        call(node, "PUT", f"topics/{topic}", partitions=4)
    for number in range(20):
        target = {"topic": topics[number // 2 % 2], "key": f"key-{number}"}
        edited = call(node, "PUT", "schedules/moving", every_s=60, missed="all", **target).json()
        # The schedule is behind, so it is publishing when the next edit arrives.
        count = edited["published"] + 2
        until(lambda count=count: ask(node, "/v1/schedules/moving")["published"] >= count)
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
