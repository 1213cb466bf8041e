"""Restore a backup or the bucket of the deployment on a new node, and compare it with the model."""

import shutil
import time
from pathlib import Path

from sprawl._native import SegmentManifest, topic_id_text
from sprawl.cloud.commit.metadata import METADATA_KEY, decode_metadata
from sprawl.cloud.store.layout import MANIFESTS_PREFIX, TOPICS_PREFIX, is_merge_record_key
from tests.accounting.context import Context
from tests.accounting.model import Model, Violation
from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.calls import ask, payloads
from tests.support.nodes.process import NodeProcess


def check_backup(context: Context) -> None:
    """Check the result of ``backup create`` and ``backup restore``."""
    deployment = context.deployment
    node = deployment.make_separate_node(f"restored-{len(context.steps)}")
    backup = node.directory.with_suffix(".backup")
    # Each backup but the first is incremental, and outlives its base.
    base = next(backup.parent.glob("*.backup"), None)
    create_backup(context.choose(deployment.running), backup, *(["--base", base] if base else []))
    if base:
        shutil.rmtree(base)
    endpoint = node.settings.get("SPRAWL_S3_ENDPOINT")
    restore_and_start(node, backup, *(["--s3-endpoint", endpoint] if endpoint else []))
    _check_restored(context.model, node)


def check_bucket_restore(context: Context, bucket: Path) -> None:
    """Upload everything, and check the result of ``tier verify`` and ``tier restore``.

    Both use a copy of the bucket, because the running cluster would fence the restored node.
    """
    deployment, started_ns = context.deployment, time.time_ns()
    node = deployment.make_separate_node(f"restored-{len(context.steps)}")
    copy = node.directory.with_suffix(".bucket")
    prefix = Path("sprawl-messages/sprawl", deployment.call("GET", "/v1/cluster")["cluster_id"])

    def is_copied() -> bool:
        if _copy_if_unchanged(bucket / prefix, copy / prefix) and _is_up_to_date(
            context.model, copy / prefix, started_ns
        ):
            return True
        deployment.call("POST", "/store/tiers", {"topic": "ticks", "tier": "cloud"})
        return False

    context.wait_until("the bucket has every message", is_copied)
    endpoint = node.settings["SPRAWL_S3_ENDPOINT"] = f"file://{copy}"
    sprawlctl("tier", "verify", "--s3-endpoint", endpoint)
    target = "--path", node.directory, "--bindPort", node.bind_port
    sprawlctl("tier", "restore", "--s3-endpoint", endpoint, *target)
    node.start()
    _check_restored(context.model, node)


def _copy_if_unchanged(source: Path, target: Path) -> bool:
    """Copy a directory. Return False if it changed meanwhile."""

    def list_files() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in source.rglob("*")}

    shutil.rmtree(target, ignore_errors=True)
    try:
        before = list_files()
        shutil.copytree(source, target)
        return list_files() == before
    except (FileNotFoundError, shutil.Error):
        return False


def _is_up_to_date(model: Model, prefix: Path, since_ns: int) -> bool:
    """Return whether every readable message, and metadata from after ``since_ns``, is uploaded."""
    if not (file := prefix / METADATA_KEY).exists():
        return False
    ends: dict[tuple[str, int], int] = {}
    builds = {path.name for path in (prefix / TOPICS_PREFIX).glob("*/*")}
    for path in (prefix / MANIFESTS_PREFIX).glob("*/[!.]*"):
        is_manifest = not is_merge_record_key(str(path.relative_to(prefix)))
        if is_manifest and path.name.partition("-")[0] in builds:
            for span in SegmentManifest(path.read_bytes()).partitions:
                partition = topic_id_text(span.partition_id[0]), span.partition_id[1]
                ends[partition] = max(ends.get(partition, 0), span.last + 1)
    return decode_metadata(file.read_bytes()).transaction_recovery_point_ns > since_ns and all(
        one.removable_by or one.offset < ends.get((topic.id, one.partition), 0)
        for topic in model.live_topics
        for one in topic.readable
    )


def _check_restored(model: Model, node: NodeProcess) -> None:
    """Check that a node has every readable message, and none that was removed or aborted."""
    listed = {one["topic_id"] for one in ask(node, "/v1/topics")["topics"]}
    for topic in model.topics:
        if (topic.id in listed) == topic.is_deleted:
            raise Violation(f"the restored node lists {listed}, which is wrong about {topic}")
    for topic in model.live_topics:
        required = {one.payload for one in topic.readable if not one.removable_by}
        allowed = {
            one.payload for one in topic.messages if not one.removed_by or model.may_reappear(one)
        }
        found = payloads(node, topic.name)
        if len(set(found)) < len(found) or not required <= set(found) <= allowed:
            raise Violation(f"the restored {topic.name} has {found}, expected {sorted(required)}")
    node.kill()
