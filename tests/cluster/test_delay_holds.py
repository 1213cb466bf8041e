"""A delayed message at the start of a partition does not make its limits remove more."""

import time

import pytest

from tests.support.api.calls import call
from tests.support.api.jobs import publish
from tests.support.api.subscriptions import pull, respond, subscribe, texts
from tests.support.polling import until

pytestmark = pytest.mark.long

COUNT_LIMIT = 10


def create_queue(node, topic):
    """Create a topic whose offsets jump after a crash, with a delayed first message."""
    call(node, "PUT", f"topics/{topic}", durability="memory", retention={"count": COUNT_LIMIT})
    subscribe(node, topic, name=topic)
    publish(node, topic, "delayed", delay_s=86_400)


def finish(node, topic, numbers):
    for number in numbers:
        publish(node, topic, f"{number:02}")
    respond(node, "ack", *pull(node, len(numbers), topic), name=topic)


def crash_when_synced(node):
    # A publish at `disk` syncs everything that precedes it in the log.
    call(node, "PUT", "topics/synced", durability="disk")
    time.sleep(1)
    publish(node, "synced", "marker")
    node.kill()
    node.start()


def replay(node, topic):
    """Return the numbers that a new subscription gets."""
    subscribe(node, topic, name="replay")
    found = call(node, "POST", "subscriptions/replay:pull", max=100, wait_s=1).json()["messages"]
    call(node, "DELETE", "subscriptions/replay")
    return sorted(map(int, texts(found)))


def test_offsets_that_a_crash_skipped_do_not_count_towards_a_limit(nodes):
    node = nodes.start("a")
    create_queue(node, "within")
    finish(node, "within", range(3))
    crash_when_synced(node)
    finish(node, "within", [3])
    create_queue(node, "exceeds")
    finish(node, "exceeds", range(5))
    crash_when_synced(node)
    finish(node, "within", [4])
    finish(node, "exceeds", range(5, COUNT_LIMIT + 2))

    def is_limit_applied():
        # The replaying subscription keeps the messages while it exists.
        time.sleep(1.5)
        return replay(node, "exceeds")[0] >= 2

    until(is_limit_applied)
    assert replay(node, "exceeds") == list(range(2, COUNT_LIMIT + 2))
    assert replay(node, "within") == list(range(5))
