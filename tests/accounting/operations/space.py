"""Run many large jobs through a queue, and check that its stored bytes follow its live bytes."""

from tests.accounting.context import Context
from tests.accounting.model import Violation
from tests.accounting.operations.registry import Uses, operation

_JOB_BYTES = 128 << 10
_BATCH_JOBS = 8
_WINDOW_BYTES_MAX = 64 << 20
# The other topics of a run, with the state records of all.
_OTHER_BYTES = 2 << 20


@operation(0.7, Uses.USER | Uses.TIERS, in_rollback_test=False)
def churn_jobs(context: Context) -> None:
    """Finish jobs around a few delayed ones, in a queue that the model does not contain."""
    client, user = context.client, context.user
    name = user.qualify(f"bulk.{context.step}")
    topic, subscription = f"/v1/topics/{name}", f"/v1/subscriptions/{context.step_id}"
    client.call("PUT", topic, {"retention": {"acknowledged": True}})
    client.call("PUT", subscription, {"topics": [name], "order": "none", "from": "earliest"})
    delayed = {}
    for number in range(context.random.choice([3, 20])):
        jobs = [context.random.randbytes(_JOB_BYTES // 2).hex() for _ in range(_BATCH_JOBS)]
        for at, payload in enumerate(jobs):
            is_delayed = at == 0 and number % 4 == 0
            headers = {
                "Idempotency-Key": f"{name}.{number}.{at}",
                "Sprawl-Delay": f"{86_400 * is_delayed}",
            }
            receipt = client.call("POST", f"{topic}/messages", content=payload, headers=headers)
            if is_delayed:
                delayed[receipt["id"]] = payload
        _finish_jobs(context, subscription, len(delayed))
    _await_space(context, topic, len(delayed) * _JOB_BYTES)
    for message_id, payload in delayed.items():
        if client.call("GET", f"/v1/messages/{message_id}")["payload"] != payload:
            raise Violation(f"the pending job {message_id} has changed", "G9")
    if (lost := client.call("GET", subscription)["lost"]) != 0:
        raise Violation(f"the queue {name} has lost={lost}", "counts")
    client.call("DELETE", subscription, if_repeated=(404,))
    client.call("DELETE", topic, if_repeated=(404,))
    client.call("POST", f"{topic}:purge", {}, if_repeated=(404,))


def _finish_jobs(context: Context, subscription: str, delayed_count: int) -> None:
    def are_finished() -> bool:
        client = context.client
        found = client.call("POST", f"{subscription}:pull", {"max": _BATCH_JOBS, "lease_s": 5})
        if ack_ids := [one["ack_id"] for one in found["messages"]]:
            client.call("POST", f"{subscription}:ack", {"ack_ids": ack_ids})
        return client.call("GET", subscription)["backlog"] == delayed_count

    context.wait_until("only the delayed jobs are pending", are_finished, invariant="G1")


def _await_space(context: Context, topic: str, live_bytes: int) -> None:
    """Wait until every node's log is under twice its live bytes plus two windows."""
    excess: dict[str, int] = {}

    def is_bounded() -> bool:
        excess.clear()
        for node in context.deployment.running:
            found = context.deployment.call("GET", "/v1/tiers", node=node)
            tiers = {one["tier"]: one for one in found["tiers"]}
            window_bytes = min(_WINDOW_BYTES_MAX, tiers["memory"]["capacity_bytes"] // 4)
            bytes_max = 2 * (live_bytes + window_bytes) + _OTHER_BYTES
            if (stored_bytes := tiers["disk"]["stored_bytes"]) > bytes_max:
                excess[node.name] = stored_bytes
        return not excess

    try:
        context.wait_until(f"{topic} frees its finished jobs", is_bounded, 60, "space")
    finally:
        context.log(f"{live_bytes} live bytes; logs above the bound: {excess}")
