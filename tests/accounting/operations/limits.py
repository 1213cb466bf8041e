"""Make a retention limit remove messages of uneven sizes, and compare that with the change's effects."""

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.accounting.announced import Effect, announced_count
from tests.accounting.context import Context
from tests.accounting.model import Violation
from tests.accounting.operations.registry import Uses, operation

_SIZES = (1, 1, 30, 700, 20_000)
_AGE_S = 40
# Retention runs once a second, and a hold moves after the progress is durable.
_SETTLE_S = 3


@dataclass
class _Queue:
    """A topic outside the model. Subscription ``first`` is changed, and ``second`` looks on."""

    context: Context
    name: str
    ids: list[str] = field(default_factory=list)
    unread: dict[str, set[str]] = field(default_factory=dict)

    @property
    def path(self) -> str:
        return f"/v1/topics/{self.name}"

    def subscription(self, role: str) -> str:
        return f"{self.context.step_id}-{role}"

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        return self.context.admin.call(method, path, body, **options)

    def subscribe(self, role: str, **config: object) -> None:
        body = {"topics": [self.name], "order": "none", "from": "earliest", **config}
        self.call("PUT", f"/v1/subscriptions/{self.subscription(role)}", body)
        self.unread[self.subscription(role)] = set(self.ids)

    def publish(self, count: int, **fields: object) -> None:
        """Publish a few batches."""
        random = self.context.random
        while count > 0:
            numbers = range(len(self.ids), len(self.ids) + random.randint(1, count))
            messages = [
                {"payload": "x" * random.choice(_SIZES), "idempotency_key": f"{self.name}.{at}"}
                | {"key": f"{at}", **fields}
                for at in numbers
            ]
            headers = {"Content-Type": "application/x-ndjson"}
            lines = "".join(f"{json.dumps(one)}\n" for one in messages)
            path = f"{self.path}/messages"
            response = self.context.admin.request("POST", path, content=lines, headers=headers)
            self.ids += [json.loads(one)["id"] for one in response.text.splitlines()]
            count -= len(messages)

    def acknowledge_some(self, role: str) -> None:
        """Leave a subscription with gaps in its backlog, and without failures."""
        path, name = f"/v1/subscriptions/{self.subscription(role)}", self.subscription(role)
        leased = self.call("POST", f"{path}:pull", {"max": len(self.ids) // 2, "lease_s": 3_600})
        if some := [one for one in leased["messages"] if self.context.random.random() < 0.7]:
            found = self.call("POST", f"{path}:ack", {"ack_ids": [one["ack_id"] for one in some]})
            results = zip(some, found["results"], strict=True)
            self.unread[name] -= {one["id"] for one, result in results if result == "ok"}

    def stored(self) -> set[str]:
        return {one["id"] for one in self.context.admin.read_all(f"{self.path}/messages")}


_Change = Callable[[_Queue], Any]


def _delete(queue: _Queue) -> Any:
    del queue.unread[name := queue.subscription("first")]
    return queue.call("DELETE", f"/v1/subscriptions/{name}", if_repeated=(404,))


def _seek(queue: _Queue) -> Any:
    del queue.unread[name := queue.subscription("first")]
    return queue.call("POST", f"/v1/subscriptions/{name}:seek", {"from": "latest"})


def _end_hold(queue: _Queue) -> Any:
    path = f"/v1/subscriptions/{queue.subscription('first')}"
    return queue.call("PATCH", path, {"hold_retention": False})


def _remove_topic(queue: _Queue) -> Any:
    del queue.unread[name := queue.subscription("first")]
    return queue.call("PATCH", f"/v1/subscriptions/{name}", {"topics": [f"{queue.name}.other"]})


def _cancel(queue: _Queue) -> Any:
    for unread in queue.unread.values():
        unread.discard(queue.ids[0])
    return queue.call("POST", f"/v1/messages/{queue.ids[0]}:cancel")


RELEASES: tuple[_Change, ...] = (_delete, _seek, _end_hold, _remove_topic, _cancel)
"""The changes that let a limit pass a hold."""


@operation(1.5, Uses.USER | Uses.CLUSTER, in_rollback_test=False)
def exceed_limit(context: Context) -> None:
    """Lower a limit, or release the hold at which it has stopped."""
    random = context.random
    limits = ["count", "bytes", *["age_s"] * context.deployment.is_simulated]
    check_limit(context, random.choice(limits), random.choice([None, None, *RELEASES]))


def check_limit(context: Context, limit: str, release: _Change | None) -> None:
    queue, random = _Queue(context, context.user.qualify(f"limited.{context.step}")), context.random
    context.deployment.await_kills()
    queue.call(
        "PUT", queue.path, {"partitions": 1 if release is _cancel else random.choice([1, 2])}
    )
    _fill(queue, limit, release)
    queue.subscribe("first", hold_retention=release not in {None, _cancel})
    queue.subscribe("second")
    queue.acknowledge_some("second")
    value = {"count": random.randint(1, 6), "bytes": random.choice([500, 30_000]), "age_s": _AGE_S}
    body = {"retention": {limit: value[limit]}}
    context.log(f"{queue.name}: {body}, {release and release.__name__}")
    _check_change(queue, lambda _: queue.call("PUT", queue.path, body))
    if release is not None:
        _check_change(queue, release)
    for role in ("first", "second"):
        context.admin.request("DELETE", f"/v1/subscriptions/{queue.subscription(role)}")
    queue.call("DELETE", queue.path, if_repeated=(404,))
    queue.call("POST", f"{queue.path}:purge", {}, if_repeated=(404,))


def _fill(queue: _Queue, limit: str, release: _Change | None) -> None:
    """Publish messages to several tiers, and sometimes leave empty offsets among them."""
    context, random = queue.context, queue.context.random
    if release is _cancel:
        queue.publish(1, delay_s=86_400)
    queue.publish(random.randint(3, 12))
    if has_holes := random.random() < 0.3:
        queue.publish(random.randint(1, 4), ttl_s=1)
        queue.publish(random.randint(1, 4))
    tiers = ["memory", "disk", *["cloud"] * context.deployment.has_bucket]
    if (tier := random.choice(tiers)) != "memory":
        context.deployment.call("POST", "/store/tiers", {"topic": queue.name, "tier": tier})
    context.sleep(_AGE_S + 1 if limit == "age_s" else 2 * (has_holes or tier != "memory"))
    queue.publish(random.randint(3, 12))


def _check_change(queue: _Queue, change: _Change) -> None:
    """Apply a change. It must remove what it has reported as exact, and no more than a bound."""
    context, before = queue.context, queue.stored()
    response = change(queue)
    effects: list[Effect] = response.get("effects", []) if response else []
    context.log(str(effects))
    if context.admin.was_retried or any(one["kind"] == "unknown" for one in effects):
        context.sleep(_SETTLE_S)
        return
    # The messages that are within an age limit stay for longer than this step.
    due = [one for one in effects if one["kind"] == "delete" and " within " not in one["text"]]
    due = [one for one in due if " that old " not in one["text"]]
    watched = {name: unread & before for name, unread in queue.unread.items()}
    bounds = {name: _bounds(due, name) for name in watched}
    # The effect on the topic is omitted if that on a subscription has the same figure.
    least, most = _bounds(due, queue.name)
    bounds[queue.name] = least, most + sum(high for _, high in bounds.values())
    watched[queue.name] = before

    def lost() -> dict[str, int]:
        stored = queue.stored()
        return {name: len(ids - stored) for name, ids in watched.items()}

    def is_removed() -> bool:
        return all(count >= bounds[name][0] for name, count in lost().items())

    context.wait_until(f"{due} take effect", is_removed, 30, "preview")
    context.sleep(_SETTLE_S)
    for name, count in lost().items():
        if count > bounds[name][1]:
            raise Violation(f"{name} has lost {count} messages after {effects}", "preview")


def _bounds(effects: list[Effect], name: str) -> tuple[int, int]:
    exact = (one for one in effects if "up to" not in one["text"])
    return announced_count(exact, name, "delete"), announced_count(effects, name, "delete")
