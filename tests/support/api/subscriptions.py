"""Create a subscription in a cluster, pull from it and acknowledge, retrying during failovers."""

from typing import Any

import httpx

from tests.support.api.calls import retry_unavailable
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


def subscribe(node: NodeProcess, *topics: str, name: str = "work", **settings: object) -> None:
    body = {"topics": topics, "from": "earliest", "order": "none"} | settings
    url = f"{node.url}/v1/subscriptions/{name}"
    response = retry_unavailable(lambda: httpx.put(url, json=body, timeout=60))
    assert response.status_code == 201, response.text


def pull(node: NodeProcess, count: int, name: str = "work") -> list[dict[str, Any]]:
    """Pull the given number of messages and return them by payload."""
    found: list[dict[str, Any]] = []

    def is_all() -> bool:
        url = f"{node.url}/v1/subscriptions/{name}:pull"
        try:
            response = httpx.post(url, json={"wait_s": 1}, timeout=60)
        except httpx.TransportError:
            return False
        assert response.status_code in {200, 503, 504}, response.text
        found.extend(response.json().get("messages", ()))
        return len(found) >= count

    until(is_all)
    return sorted(found, key=lambda message: str(message["payload"]))


def respond(node: NodeProcess, verb: str, *messages: dict[str, Any], name: str = "work") -> None:
    ids = {"ack_ids": [message["ack_id"] for message in messages]}
    url = f"{node.url}/v1/subscriptions/{name}:{verb}"
    response = retry_unavailable(lambda: httpx.post(url, json=ids, timeout=60))
    assert response.json() == {"results": ["ok"] * len(messages)}


def texts(messages: list[dict[str, Any]]) -> list[str]:
    return [message["payload"] for message in messages]
