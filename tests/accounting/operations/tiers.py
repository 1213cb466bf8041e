"""Move and merge stored data."""

from contextlib import suppress

from tests.accounting.bucket_contents import cluster_objects, find_payloads
from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Topic, Violation
from tests.accounting.operations.registry import Needs, Uses, operation


@operation(1, Uses.TIERS)
def move_to_disk(context: Context) -> None:
    move_to_tier(context, context.choose(context.model.live_topics), "disk")


@operation(1, Uses.TIERS, Needs.BUCKET)
def move_to_cloud(context: Context) -> None:
    if not context.deployment.has_bucket:
        raise NotApplicable
    move_to_tier(context, context.choose(context.model.live_topics), "cloud")


@operation(1, Uses.TIERS, Needs.BUCKET, in_rollback_test=False)
def flush_to_cloud(context: Context) -> None:
    """Upload as ``tier move`` does. Once that completes, the bucket must have every message."""
    deployment = context.deployment
    if deployment.bucket is None or not deployment.running:
        raise NotApplicable
    messages = [one for model in context.models for it in model.live_topics for one in it.readable]
    flush = {"id": ""}

    def is_completed() -> bool:
        flush.update(deployment.call("POST", "/v1/tiers/cloud:flush", {"id": flush["id"]}))
        return flush["state"] == "completed"

    try:
        context.wait_until("the upload completes", is_completed)
    finally:
        context.log(str(flush))
    # The files of real nodes change while they are read.
    if deployment.is_simulated:
        kept = {m.payload for m in messages if not (m.removable_by or m.topic.is_deleted)}
        segments = cluster_objects(deployment.bucket, "data/*/*.parquet")
        if missing := kept - find_payloads(segments, kept).keys():
            raise Violation(f"the bucket lacks {min(missing)} after an upload", "G9")


@operation(1.5, Uses.CLUSTER, Needs.BUCKET)
def merge(context: Context) -> None:
    _prepare_merge(context)
    context.deployment.merge_segments()


@operation(1, Uses.CLUSTER, Needs.BUCKET)
def interrupt_merge(context: Context) -> None:
    """Kill the coordinator during a merge. A cluster runs the next steps without it."""
    _prepare_merge(context)
    context.deployment.merge_segments(interrupt=True)
    if not context.deployment.running:
        context.deployment.start_stopped()
    context.record_crash()


def _prepare_merge(context: Context) -> None:
    if context.deployment.stopped:
        raise NotApplicable
    move_to_cloud(context)


def move_to_tier(context: Context, topic: Topic, tier: str) -> None:
    deployment = context.deployment
    deployment.call("POST", "/store/tiers", {"topic": topic.name, "tier": tier})
    context.log(f"{topic.name} to {tier}")

    def is_moved() -> bool:
        if topic.is_deleted:
            return True
        partitions = deployment.call("GET", topic.path)["partitions"]
        return sum(one["tiers"][tier]["messages"] for one in partitions) >= len(topic.readable)

    if tier == "cloud":
        # An upload that takes longer overlaps with the next steps, which is valid too.
        with suppress(Violation):
            context.wait_until("the upload ends", is_moved, seconds=5)
