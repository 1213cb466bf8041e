"""Read all that a user can see and that only its own requests should change."""

import math
import time
from collections.abc import Iterator
from datetime import datetime

from tests.accounting.client import Client
from tests.accounting.listings import read_pages
from tests.accounting.model import Model, Subscription, Topic, Violation

VisibleState = dict[str, object]
"""Values by their place in the API. It omits the values that a timer or a documented loss may change."""

_JOB_FIELDS = ("timestamp", "key", "attempts", "last_error", "leased_at", "payload_bytes")
_STABLE_S = 90


def read_visible_state(client: Client, model: Model) -> VisibleState:
    """Read the state. The checks of the model cover the messages themselves."""
    state: VisibleState = {}
    if client.token:
        state["whoami"] = client.call("GET", "/v1/whoami") | {"usage": None, "kafka_address": None}
        for kind in ("topics", "subscriptions"):
            state[kind] = sorted(one["name"] for one in client.call("GET", f"/v1/{kind}")[kind])
    for topic in model.live_topics:
        state |= _topic_state(client, model, topic)
    for subscription in model.subscriptions:
        state |= _subscription_state(client, model, subscription)
    return state


def differences(before: VisibleState, after: VisibleState, invariant: str) -> Iterator[Violation]:
    for place, value in before.items():
        if after.get(place, value) != value:
            yield Violation(f"{place} changed from {value} to {after[place]}", invariant)


def _topic_state(client: Client, model: Model, topic: Topic) -> Iterator[tuple[str, object]]:
    found = client.call("GET", topic.path)
    yield f"{topic.name} config", found["config"] | {"replicas": None}
    yield f"{topic.name} identity", (found["topic_id"], found["created"])
    has_removals = any(one.removable_by for one in topic.messages)
    # A transaction's markers can arrive after everything else has converged.
    for row in () if client.allows_gaps or model.has_transactions else found["partitions"]:
        place = f"{topic.name}/{row['partition']}"
        yield f"{place} high_offset", row["high_offset"]
        if not has_removals:
            yield f"{place} range", (row["low_offset"], row["oldest"], row["newest"])
    if topic.group_offsets:
        for row in client.request("GET", topic.group_path).json().get("partitions", []):
            yield f"{topic.group}/{row['partition']}", (row["committed_offset"], row["committed"])


def _subscription_state(
    client: Client, model: Model, subscription: Subscription
) -> Iterator[tuple[str, object]]:
    name, found = subscription.name, client.call("GET", subscription.path)
    for field in ("paused", "config", "dead_letters", "dropped", "filtered", "partitions_count"):
        yield f"{name} {field}", found[field]
    yield f"{name} dead letters", client.read_all(f"{subscription.path}/dead-letters")
    if subscription.has_unknown_leases:
        return
    rows = {row["id"]: row for page in read_pages(client, subscription) for row in page["messages"]}
    for one in subscription.active:
        lease, row = one.lease, rows.get(one.message.id)
        is_stable = lease is None or (lease.epoch is None and lease.until_s > time.time() + 10)
        if row and is_stable and not (one.is_copy or one.message.removable_by):
            yield f"{name} job {one.message}", {field: row[field] for field in _JOB_FIELDS}
            if row["until"] and _seconds_until(row["until"]) > _STABLE_S:
                # Stored times are rounded up to a second.
                until_s = math.ceil(datetime.fromisoformat(row["until"]).timestamp())
                yield f"{name} job {one.message} until", (row["state"], until_s)


def _seconds_until(text: str) -> float:
    return datetime.fromisoformat(text).timestamp() - time.time()
