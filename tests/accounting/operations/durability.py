"""Stall and fail the syncs of the log, and check that no response precedes them."""

import time
from collections.abc import Callable

from tests.accounting.context import Context
from tests.accounting.kafka_client import KafkaClient
from tests.accounting.model import Violation
from tests.accounting.operations.faults import require_simulation
from tests.accounting.operations.jobs import lease_some
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.scratch import scratch_topic
from tests.support.nodes.process import NodeProcess

Write = Callable[[], object]
"""Sends a durable write. Its result is false if the broker had nothing to store."""

# Well below the 2.5 s after which a leader gives up its slots.
_STALL_S = 0.4
_EXIT_S = 20
# The levels that keep the promise of each one.
_SUFFICIENT_LEVELS = {
    "memory": {"memory", "disk", "quorum", "quorum-disk"},
    "disk": {"disk", "quorum-disk"},
    "quorum": {"quorum", "quorum-disk"},
    "quorum-disk": {"quorum-disk"},
}


def prepare_publish(context: Context) -> Write:
    topic = context.choose(context.model.live_topics)
    context.make_writable(topic)
    return lambda: context.publish(topic)


def prepare_ack(context: Context) -> Write:
    subscription = context.choose([one for one in context.model.subscriptions if one.active])
    lease_some(context, subscription)
    active = [one for one in subscription.leased if one.is_active]
    leased = context.random.sample(active, min(1, len(active)))

    def acknowledge() -> bool:
        for one in leased:
            context.settle(subscription, one, "ack")
        return any(one.state == "acknowledged" for one in leased)

    return acknowledge


def prepare_transaction(context: Context) -> Write:
    drafts = context.draft_transaction()
    return lambda: context.commit_transaction(drafts) or True


def prepare_kafka_commit(context: Context) -> Write:
    topic, producer = (
        context.choose(context.model.live_topics),
        KafkaClient(context, context.step_id),
    )
    context.make_writable(topic)
    producer.init_producer()
    batch = producer.draft_batch(topic)
    offset = producer.produce(batch)

    def commit() -> bool:
        producer.end_transaction(is_commit=True)
        producer.record(batch, offset)
        return True

    return commit


WRITES = prepare_publish, prepare_ack, prepare_transaction, prepare_kafka_commit


@operation(2, Uses.USER | Uses.NODES, in_rollback_test=False)
def stall_syncs(context: Context) -> None:
    """Send a durable write while at most one node of a cluster can sync."""
    deployment, prepare = require_simulation(context), context.choose(WRITES)
    spared = context.choose(deployment.running) if deployment.is_cluster else None
    check_write_waits(context, prepare, spared)
    if prepare is prepare_kafka_commit:
        # The partition applies a commit after its response.
        newest = max(context.model.messages, key=lambda one: one.published_s)
        KafkaClient(context).read(newest.topic, newest.partition, newest.offset)


def check_write_waits(
    context: Context, prepare: Callable[[Context], Write], spared: NodeProcess | None
) -> None:
    """Check that a write's response waits for the sync of a node other than ``spared``."""
    with context.scheduler.uninterrupted():
        write = prepare(context)
        context.log(f"{prepare.__name__}; only {spared and spared.name} syncs")
        resumes_s = _stall(context, spared)
        if write() and time.monotonic() < resumes_s:
            raise Violation(f"the write of {prepare.__name__} succeeded before its sync", "G4")


@operation(1, Uses.NODES, in_rollback_test=False)
def publish_at_level(context: Context) -> None:
    """Publish at each durability level while the syncs that it needs are stalled."""
    deployment = require_simulation(context)
    with scratch_topic(context) as topic, context.scheduler.uninterrupted():
        for level in _SUFFICIENT_LEVELS:
            needs_majority = deployment.is_cluster and level == "quorum-disk"
            for spared in deployment.running if needs_majority else [None]:
                _check_level(context, topic, level, _stall(context, spared))


def _check_level(context: Context, topic: str, level: str, resumes_s: float) -> None:
    deployment, path = context.deployment, f"/v1/topics/{topic}/messages"
    response = deployment.request("POST", path, content="m", headers={"Sprawl-Durability": level})
    if level.startswith("quorum") and not deployment.is_cluster and response.status_code == 422:
        return
    reached = response.json().get("durability", {}).get("reached")
    if reached not in _SUFFICIENT_LEVELS[level]:
        raise Violation(f"a publish at level {level} got {response.text}", "G14")
    if reached.endswith("disk") and time.monotonic() < resumes_s:
        raise Violation(f"a publish reached {reached} before its sync", "G14")


def _stall(context: Context, spared: NodeProcess | None) -> float:
    """Stall the syncs of all other nodes, and return the time at which they resume."""
    for node in context.deployment.running:
        node.stall_syncs(0 if node is spared else _STALL_S)
    return time.monotonic() + _STALL_S


@operation(1, Uses.CLUSTER, in_rollback_test=False)
def fail_sync(context: Context) -> None:
    """Fail a node's next fsync. A cluster runs the next steps without that node."""
    deployment = require_simulation(context)
    require_all_nodes(context)
    node = context.choose(deployment.running)
    context.log(node.name)
    with scratch_topic(context) as topic, context.scheduler.uninterrupted():
        node.fail_next_sync()
        response = deployment.try_once("POST", f"/v1/topics/{topic}/messages", node, 1, content="m")
        if response is not None and response.is_success and not deployment.is_cluster:
            raise Violation("a publish succeeded although its fsync failed", "G4")
        # A node of a large cluster may store nothing in that time.
        if not node.awaits_failing_sync:
            what = f"{node.name} stops after a failed fsync"
            context.wait_until(what, lambda: not node.is_running(), _EXIT_S, "G4")
        deployment.stop(node, is_graceful=False)
        if not deployment.running:
            deployment.start_stopped()
        context.record_crash()
