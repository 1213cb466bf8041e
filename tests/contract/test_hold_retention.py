"""``hold_retention`` keeps messages past topic retention in every tier until they are settled."""

from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.api.tiers import (
    WAIT_S,
    Start,
    ask,
    metric,
    offsets,
    partition,
    post,
    publish,
    put,
    to_disk,
)
from tests.support.cloud.tier import settings_of, to_cloud
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

IN_MEMORY = {"SPRAWL_STORAGE_DISK_ENABLED": "false"}
COUNT = 6


def _subscribe(node: NodeProcess, name: str, **config: object) -> None:
    body = {"topics": ["jobs"], "from": "earliest", "order": "none", "hold_retention": True}
    url = f"{node.url}/v1/subscriptions/{name}?replace=true"
    response = httpx.put(url, json=body | config, timeout=WAIT_S)
    assert response.status_code in (200, 201), response.text


def _pull(node: NodeProcess, name: str) -> list[dict[str, Any]]:
    response = post(node, f"/v1/subscriptions/{name}:pull", {"wait_s": WAIT_S})
    assert response.status_code == 200, response.text
    messages = response.json()["messages"]
    assert isinstance(messages, list)
    return messages


def _ack(node: NodeProcess, name: str, messages: list[dict[str, Any]]) -> None:
    ids = [message["ack_id"] for message in messages]
    response = post(node, f"/v1/subscriptions/{name}:ack", {"ack_ids": ids})
    assert response.json() == {"results": ["ok"] * len(ids)}


def _retained(node: NodeProcess, topic: str) -> None:
    """Wait for a retention pass, detected when a topic without a hold is trimmed to two messages."""
    publish(node, topic, 3)
    end = partition(node, topic)["high_offset"]
    until(lambda: offsets(node, topic) == [end - 2, end - 1], f"{topic} has two messages")


@pytest.mark.parametrize("tier", ["memory", "disk", "cloud"])
@pytest.mark.long
def test_retention_removes_only_settled_messages(tier: str, start: Start, tmp_path: Path) -> None:
    settings = {
        "memory": IN_MEMORY,
        "disk": {},
        "cloud": settings_of(f"file://{tmp_path}/objects", "held"),
    }[tier]
    node = start(**settings)
    _subscribe(node, "work")
    for topic in ("jobs", "free"):
        put(node, topic, retention={"count": 2})
        publish(node, topic, COUNT)
        if tier != "memory":
            {"disk": to_disk, "cloud": to_cloud}[tier](node, topic)
    every = list(range(COUNT))
    until(lambda: offsets(node, "free") == every[-2:], "the topic without a hold is trimmed")
    assert offsets(node, "jobs") == every
    if tier != "memory":
        node.kill()
        node.start()
        _retained(node, "free")
        assert offsets(node, "jobs") == every
    messages = _pull(node, "work")
    assert [message["offset"] for message in messages] == every
    _ack(node, "work", [messages[at] for at in (0, 1, 3, 5)])
    until(lambda: offsets(node, "jobs") == every[2:], "the first two messages are removed")
    if tier != "memory":
        node.kill()
        node.start()
        _retained(node, "free")
        assert offsets(node, "jobs") == every[2:]
        assert post(node, "/v1/subscriptions/work:pull", {}).json()["messages"] == []
    _ack(node, "work", [messages[at] for at in (2, 4)])
    until(lambda: offsets(node, "jobs") == every[-2:], "two are left")
    assert ask(node, "/v1/subscriptions/work")["lost"] == 0


@pytest.mark.medium
def test_hold_survives_pause_and_is_released_by_delete_or_update(start: Start) -> None:
    node = start(**IN_MEMORY)
    put(node, "jobs", retention={"count": 2})
    put(node, "free", retention={"count": 2})
    for name in ("deleted", "changed", "paused"):
        _subscribe(node, name)
    assert post(node, "/v1/subscriptions/paused:pause", {}).status_code == 200
    publish(node, "jobs", COUNT)
    every = list(range(COUNT))
    _ack(node, "deleted", _pull(node, "deleted")[:3])
    url = f"{node.url}/v1/subscriptions/deleted"
    assert httpx.delete(url, timeout=WAIT_S).status_code == 204
    _ack(node, "changed", _pull(node, "changed")[:1])
    _retained(node, "free")
    assert offsets(node, "jobs") == every, "a paused subscription must keep its hold"
    assert post(node, "/v1/subscriptions/paused:seek", {"from": "latest"}).status_code == 200
    until(lambda: offsets(node, "jobs") == every[1:], "the fully settled message is removed")
    _subscribe(node, "changed", hold_retention=False)
    until(lambda: offsets(node, "jobs") == every[-2:], "the hold is released")


@pytest.mark.medium
def test_hold_overrides_age_retention_but_not_ttl(start: Start) -> None:
    node = start()
    put(node, "jobs", retention={"age_s": 3600})
    _subscribe(node, "work")
    _subscribe(node, "other", hold_retention=False)
    publish(node, "jobs", 1)

    def time_to_loss_s(name: str) -> Any:
        return ask(node, f"/v1/subscriptions/{name}")["time_to_loss_s"]

    assert 0 < time_to_loss_s("other") <= 3600 and time_to_loss_s("work") is None
    # The setting applies to messages published afterward.
    put(node, "jobs", retention={"age_s": 3600}, ttl_s=2)
    publish(node, "jobs", 1)
    until(lambda: offsets(node, "jobs") == [0], "the message expires")


@pytest.mark.medium
def test_lagging_subscription_is_flagged_before_retention_removes_messages(start: Start) -> None:
    node = start()
    put(node, "jobs", retention={"count": 100})
    _subscribe(node, "held")
    _subscribe(node, "work", hold_retention=False)
    publish(node, "jobs", 60)
    name = "sprawl_subscription_time_to_loss_seconds"
    until(lambda: metric(node, "sprawl_subscriptions_near_loss") == 1, "the near-loss gauge is set")
    assert 0 < metric(node, name + '{subscription="work"}') <= 1_800
    assert 0 < ask(node, "/v1/subscriptions/work")["time_to_loss_s"] <= 1_800
    assert ask(node, "/v1/subscriptions/held")["time_to_loss_s"] is None
    assert b"subscription work is behind" in node.log.read_bytes()
    _ack(node, "work", _pull(node, "work"))
    until(lambda: metric(node, "sprawl_subscriptions_near_loss") == 0, "the near-loss gauge clears")
    assert ask(node, "/v1/subscriptions/work")["time_to_loss_s"] is None
