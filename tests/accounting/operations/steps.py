"""Store steps in leased jobs, and replay the earlier ones."""

import time

from sprawl.common.features import Feature
from tests.accounting.context import VERBS, Context
from tests.accounting.model import Delivery, Subscription, Violation
from tests.accounting.operations.registry import Uses, operation


@operation(2, Uses.CONSUMER)
def store_steps(context: Context) -> None:
    """Add a step to some jobs, and retry most of them. Each must still have its confirmed steps."""
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    for one in context.pull(subscription, context.random.randint(1, 4)):
        if not one.message.removable_by and not one.message.topic.is_deleted:
            _store_step(context, subscription, one)
        verb = context.choose(["nack", *VERBS]) if one.is_active else "ack"
        context.settle(subscription, one, verb)


def _store_step(context: Context, subscription: Subscription, delivery: Delivery) -> None:
    lease, message, name = delivery.lease, delivery.message, context.step_id
    assert lease is not None
    write = {"kind": "step", "name": name, "value": {"json": name}}
    body = {"jobs": [{"ack_id": lease.ack_id, "after": 0, "write": [write]}]}
    response = context.client.request("POST", f"{subscription.path}:steps", json=body)
    context.log(f"{subscription.name}: step of {message.payload}: {response.text}")
    if response.is_error:
        if context.deployment.call("GET", "/v1/cluster")["feature_level"] >= Feature.STEPS:
            raise Violation(f"storing a step of {message} failed: {response.text}")
        return
    (result,) = response.json()["results"]
    if result["result"] != "ok":
        context.observe_elections()
        if context.model.is_valid(lease, time.time()) and not context.client.was_retried:
            raise Violation(f"a step of the leased {message} is {result}", "Q3")
        return
    expected = subscription.steps.setdefault(message.id, set())
    expected.add(name)
    if missing := expected - {one["value"]["json"] for one in result["entries"]}:
        raise Violation(f"the confirmed steps {missing} of {message} are missing")
