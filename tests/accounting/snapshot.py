"""Read everything that the public API reports about the model's topics and subscriptions."""

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from tests.accounting.client import Client
from tests.accounting.model import Message, Model

Json = dict[str, Any]


@dataclass
class Snapshot:
    """API responses, which are not taken atomically."""

    topics: list[Json]
    deleted_topics: list[Json]
    reads: dict[str, list[Json]]
    """The messages of each topic that is not deleted, by topic id."""
    stats: dict[str, Json]
    """``GET /v1/subscriptions/NAME``, by name."""
    dead_letters: dict[str, list[Json]]
    explanations: dict[str, Json]
    """``:explain`` responses, including error responses, by payload."""
    taken_s: float


def take_snapshot(client: Client, model: Model, explained: Iterable[Message]) -> Snapshot:
    """Query the nodes without consuming anything."""
    get, read_all = client.call, client.read_all
    return Snapshot(
        topics=get("GET", "/v1/topics")["topics"],
        deleted_topics=get("GET", "/v1/topics?deleted=true")["topics"],
        reads={one.id: read_all(f"/v1/topics/{one.name}/messages") for one in model.live_topics},
        explanations={
            one.payload: client.request("GET", f"/v1/messages/{one.id}:explain").json()
            for one in explained
        },
        stats={one.name: get("GET", one.path) for one in model.subscriptions},
        dead_letters={
            one.name: read_all(f"{one.path}/dead-letters") for one in model.subscriptions
        },
        taken_s=time.time(),
    )
