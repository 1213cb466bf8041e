"""No schedule hangs or stops a node, whether it is new or loaded at startup."""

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


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 4])
def test_nodes_survive_a_clock_change_and_a_failing_schedule(nodes, size):
    cluster = []
    for number in range(size):
        cluster.append(node := nodes.make(f"n{number}", *cluster[:1]))
        node.program = "backdated-schedules"
        node.start()
    if size > 1:
        until_settled(cluster)
    for name in ("broken", "chatham"):
        call(cluster[0], "PUT", f"schedules/{name}", topic=name, **CHATHAM)
    check_schedules(cluster[-1])
    for node in cluster:
        assert node.stop() == 0
        node.start()
    check_schedules(cluster[0])
    call(cluster[0], "DELETE", "schedules/broken")
