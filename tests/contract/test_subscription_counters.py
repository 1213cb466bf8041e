"""A subscription counts each removed message once, also while no consumer pulls."""

from typing import Any

import httpx
import pytest

from tests.support.api.tiers import (
    WAIT_S,
    Start,
    ask,
    metric,
    partition,
    post,
    publish_lines,
    put,
    to_disk,
)
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

PATH = "/v1/subscriptions/work"


def subscribe(node: NodeProcess, **config: object) -> None:
    body = {"topics": ["jobs"], "from": "earliest", **config}
    response = httpx.put(f"{node.url}{PATH}?replace=true", json=body, timeout=WAIT_S)
    assert response.is_success, response.text


def publish(node: NodeProcess, count: int, **fields: object) -> None:
    for _ in range(count):
        publish_lines(node, "jobs", [{"payload": "x", **fields}])


def pull(node: NodeProcess, count: int = 100) -> list[dict[str, Any]]:
    return post(node, f"{PATH}:pull", {"max": count}).json()["messages"]


def counts(node: NodeProcess) -> tuple[int, int, int] | None:
    """Return ``backlog``, ``in_flight`` and ``lost``, or None while they are estimates."""
    stats = ask(node, PATH)
    is_exact = "backlog" not in stats["estimated"]
    return (stats["backlog"], stats["in_flight"], stats["lost"]) if is_exact else None


def until_readable(node: NodeProcess, count: int) -> None:
    until(lambda: ask(node, "/v1/topics/jobs")["messages"] == count, f"{count} messages remain")


@pytest.mark.medium
def test_retention_is_counted_without_a_consumer_and_a_purge_is_not(start: Start) -> None:
    node = start()
    subscribe(node)
    publish(node, 5)
    assert len(pull(node, 4)) == 4
    put(node, "jobs", retention={"count": 3})
    until(lambda: metric(node, "sprawl_subscription_lost_messages_total") == 2, "the metric grows")
    assert counts(node) == (3, 2, 2)
    assert post(node, "/v1/topics/jobs:purge", {}).is_success
    assert counts(node) == (0, 0, 2)


@pytest.mark.medium
@pytest.mark.parametrize("is_on_disk", [False, True], ids=["memory", "disk"])
def test_unread_messages_that_expire_are_lost(start: Start, *, is_on_disk: bool) -> None:
    node = start()
    subscribe(node)
    publish(node, 1)
    post(node, f"{PATH}:ack", {"ack_ids": [pull(node)[0]["ack_id"]]})
    publish(node, 3, ttl_s=1)
    if is_on_disk:
        to_disk(node, "jobs")
    until_readable(node, 1)
    until(lambda: counts(node) == (0, 0, 3), "they are counted")


@pytest.mark.medium
def test_backlog_is_an_estimate_until_a_pull_reaches_the_expired_messages(start: Start) -> None:
    node = start()
    publish(node, 2, ttl_s=1)
    until_readable(node, 0)
    # The subscription does not lose what expired before its start.
    subscribe(node)
    publish(node, 1)
    publish(node, 1, ttl_s=1)
    until_readable(node, 1)
    assert counts(node) is None
    (message,) = pull(node)
    post(node, f"{PATH}:ack", {"ack_ids": [message["ack_id"]]})
    until(lambda: counts(node) == (0, 0, 1), "it is counted")


@pytest.mark.medium
def test_counts_of_a_removed_topic_outlast_a_crash_and_its_return(start: Start) -> None:
    node = start()
    subscribe(node, topics=["jobs", "other"])
    for expected in (2, 4):
        publish(node, 2)
        post(node, f"{PATH}:term", {"ack_ids": [one["ack_id"] for one in pull(node)]})
        until(lambda expected=expected: ask(node, PATH)["dead_letters"] == expected)
        subscribe(node, topics=["other"])
        node.kill()
        node.start()
        assert ask(node, PATH)["dead_letters"] == expected
        subscribe(node, topics=["jobs", "other"], **{"from": "latest"})
        assert ask(node, PATH)["dead_letters"] == expected


def test_held_messages_are_counted_after_a_restart(start: Start) -> None:
    node = start()
    subscribe(node, retry=[600])
    publish(node, 4, key="a")
    (first,) = pull(node)
    post(node, f"{PATH}:nack", {"ack_ids": [first["ack_id"]]})
    node.kill()
    node.start()
    until(lambda: counts(node) == (4, 0, 0), "they are counted")
    assert (ask(node, PATH)["held"], pull(node)) == (3, [])


@pytest.mark.medium
def test_a_loss_is_not_counted_again_after_a_restart(start: Start) -> None:
    node = start()
    subscribe(node, lease_s=600)
    publish(node, 4)
    ack_ids = [message["ack_id"] for message in pull(node)]
    post(node, f"{PATH}:ack", {"ack_ids": [ack_ids.pop(2)]})
    post(node, f"{PATH}:nack", {"ack_ids": ack_ids, "delay_s": 0})
    node.kill()
    node.start()
    put(node, "jobs", retention={"count": 2})
    until(lambda: partition(node, "jobs")["low_offset"] == 2, "two are removed")
    assert ask(node, PATH)["lost"] == 2
    node.stop()
    node.start()
    assert [message["offset"] for message in pull(node)] == [3]
    assert ask(node, PATH)["lost"] == 2


def test_lost_messages_stay_removed_after_retention_is_raised_and_a_crash(start: Start) -> None:
    node = start()
    subscribe(node)
    publish(node, 3)
    put(node, "jobs", retention={"count": 1})
    until_readable(node, 1)
    put(node, "jobs", retention={"count": None})
    node.kill()
    node.start()
    assert (partition(node, "jobs")["low_offset"], counts(node)) == (2, (1, 0, 2))
