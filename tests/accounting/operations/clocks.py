"""Step wall clocks. Delivery times must follow, and retention must not."""

import time
from datetime import UTC, datetime

from tests.accounting.context import Context
from tests.accounting.model import Violation
from tests.accounting.operations.faults import require_simulation
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.scratch import lasting_messages, restored_node, scratch_topic

_DAY_S = 86_400
# Shorter than the delays and grace periods of the model.
_FORWARD_S = 60
# A message that a backward step postpones is checked again after half of the step.
_BACKWARD_S = 8
# Delivery times follow a step within 2 s. Node time would follow it after 5 s.
_FOLLOWS_S = 2.5
# Node time jumps, and retention runs afterwards.
_JUMP_S = 10


@operation(1, Uses.CLUSTER, in_rollback_test=False)
def step_clocks(context: Context, *, is_forward: bool | None = None) -> None:
    """Step all clocks past a message's delivery time or away from it, and correct them again."""
    deployment = require_simulation(context)
    require_all_nodes(context)
    if is_forward is None:
        is_forward = context.choose([True, False])
    step_s = _FORWARD_S if is_forward else -_BACKWARD_S
    path = f"/v1/subscriptions/scratch-{context.step}"

    def is_delivered(wait_s: float = _FOLLOWS_S) -> bool:
        return bool(deployment.call("POST", f"{path}:pull", {"wait_s": wait_s})["messages"])

    with scratch_topic(context) as topic, context.scheduler.uninterrupted():
        deployment.call("PUT", path, {"topics": [topic], "from": "earliest"})
        due = datetime.fromtimestamp(time.time() + (step_s if is_forward else 2), UTC)
        headers = {"Sprawl-At": due.isoformat()}
        deployment.call("POST", f"/v1/topics/{topic}/messages", content="m", headers=headers)
        context.log(f"a message is due at {due:%T}, and the clocks step by {step_s} s")
        for node in deployment.running:
            node.step_clock(step_s)
        if is_delivered() != is_forward:
            raise Violation(f"a delivery time ignores a clock step of {step_s} s", "G15")
        for node in deployment.running:
            node.step_clock(-step_s)
        if not is_forward and not is_delivered(_BACKWARD_S / 2 + _FOLLOWS_S):
            raise Violation("a delivery time ignores the correction of a clock", "G15")
        deployment.call("DELETE", path, if_repeated=(404,))
        time.sleep(_FOLLOWS_S)


@operation(0.4, Uses.ALONE, in_rollback_test=False)
def step_restored_clock(context: Context) -> None:
    """Step a restored node's clock beyond an age limit. Node time never returns from there."""
    require_simulation(context)
    require_all_nodes(context)
    messages = lasting_messages(context)
    topic = context.choose([one.topic for one in messages if not one.topic.is_compacted])
    with restored_node(context) as client:
        client.call("PUT", f"{topic.path}?mode=update", {"retention": {"age_s": _DAY_S}})
        client.node.step_clock(context.random.uniform(2, 6) * _DAY_S)
        context.sleep(_JUMP_S)
        read = {one["id"] for one in client.read_all(f"{topic.path}/messages")}
    if deleted := [one.payload for one in messages if one.topic is topic and one.id not in read]:
        raise Violation(f"a clock step has deleted {deleted}", "G15")
