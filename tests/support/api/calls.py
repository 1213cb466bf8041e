"""HTTP requests to a node in a cluster. Most retry while the node responds with 503."""

from collections.abc import Callable
from typing import Any

import httpx

from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

DEADLINE_S = 60


def ask(node: NodeProcess, path: str, **more: Any) -> Any:
    """GET a path and return the JSON body, retrying during leader changes."""
    response = retry_unavailable(lambda: httpx.get(node.url + path, timeout=60, **more))
    assert response.status_code == 200, response.text
    return response.json()


def retry_unavailable(request: Callable[[], httpx.Response]) -> httpx.Response:
    """Return the first response that is not a 503.

    A one-second stall triggers an election. A 503 means the request had no effect.
    """

    def answered() -> httpx.Response | None:
        response = request()
        return None if response.status_code == 503 else response

    response: httpx.Response = until(answered)
    return response


def loads(node: NodeProcess) -> list[dict[str, Any]]:
    """Return each member's load as this node reports it, once all members have responded."""

    def told() -> Any:
        found = [member["load"] for member in ask(node, "/v1/cluster?load=true")["members"]]
        return None if None in found else found

    found: list[dict[str, Any]] = until(told)
    return found


def publish(node: NodeProcess, topic: str, payload: str, **more: Any) -> httpx.Response:
    return httpx.post(f"{node.url}/v1/topics/{topic}/messages", content=payload, timeout=60, **more)


def store(node: NodeProcess, topic: str, payload: str, **more: Any) -> None:
    """Publish a message, retrying rejections until it is stored."""
    response = retry_unavailable(lambda: publish(node, topic, payload, **more))
    assert response.status_code == 201, response.text


def payloads(node: NodeProcess, topic: str) -> list[str]:
    """Read all payloads of the topic, following pagination."""
    found: list[str] = []
    place, is_more = "earliest", True
    while is_more:
        page = ask(node, f"/v1/topics/{topic}/messages?from={place}")
        found += [message["payload"] for message in page["messages"]]
        place, is_more = f"cursor:{page['cursor']}", not page["up_to_date"]
    return found


def call(node, method, path, **body):
    url = f"{node.url}/v1/{path}"
    response = retry_unavailable(lambda: httpx.request(method, url, json=body or None, timeout=60))
    assert response.is_success, response.text
    return response
