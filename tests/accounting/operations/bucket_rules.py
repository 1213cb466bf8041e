"""Do to the bucket what lifecycle rules and access policies do."""

from pathlib import Path

from tests.accounting.bucket_contents import cluster_objects
from tests.accounting.context import Context, NotApplicable
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.accounting.operations.tiers import flush_to_cloud


@operation(0.7, Uses.CLUSTER, Needs.BUCKET, in_rollback_test=False)
def expire_control_objects(context: Context) -> None:
    """Delete or archive the history marker, and delete older objects. The marker must return."""
    bucket = _require_simulated_bucket(context)
    flush_to_cloud(context)
    markers, archived = (
        cluster_objects(bucket, "_sprawl/history"),
        context.deployment.buckets.archived,
    )
    # A restore of a backup leaves a second prefix, whose node has stopped.
    marker = context.choose([one for one in markers if _key_of(one).startswith(_prefix(context))])
    content = marker.read_bytes()
    generations = sorted(marker.parent.glob("owner/0*"))
    for path in generations[: context.random.randrange(max(1, len(generations)))]:
        path.unlink()
    if context.choose([True, False]):
        archived.add(_key_of(marker))
    else:
        marker.unlink()
    context.wait_until(
        "the history marker is written again",
        lambda: marker.exists() and not archived and marker.read_bytes() == content,
        invariant="G9",
    )


@operation(0.5, Uses.ALONE, Needs.BUCKET, in_rollback_test=False)
def archive_segments(context: Context) -> None:
    """Archive all segments for a while. No message may be skipped, and uploads must continue."""
    bucket = _require_simulated_bucket(context)
    flush_to_cloud(context)
    archived = context.deployment.buckets.archived
    archived.update(map(_key_of, cluster_objects(bucket, "data/*/*.parquet")))
    try:
        context.sleep(context.random.uniform(1, 25))
        flush_to_cloud(context)
    finally:
        archived.clear()


@operation(0.5, Uses.CLUSTER, Needs.BUCKET | Needs.CLUSTER, in_rollback_test=False)
def deny_bucket_writes(context: Context) -> None:
    """Let one node only read the bucket. The others must upload its slots."""
    _require_simulated_bucket(context)
    deployment = context.deployment
    if len(deployment.running) < 3:
        raise NotApplicable
    name = context.choose(deployment.running).name
    context.log(name)
    deployment.buckets.read_only_nodes.add(name)
    try:
        flush_to_cloud(context)
    finally:
        deployment.buckets.read_only_nodes.clear()
    deployment.wait_until_settled()
    context.record_handover()


def _require_simulated_bucket(context: Context) -> Path:
    require_all_nodes(context)
    if context.deployment.bucket is None or not context.deployment.is_simulated:
        raise NotApplicable
    return context.deployment.bucket


def _prefix(context: Context) -> str:
    return str(context.deployment.call("GET", "/v1/tiers")["tiers"][-1]["prefix"])


def _key_of(path: Path) -> str:
    return "sprawl/" + str(path).rpartition("/sprawl/")[2]
