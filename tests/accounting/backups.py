"""Restore a backup or the bucket of the deployment on a new node."""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sprawl._native import SegmentManifest, topic_id_text
from sprawl.cloud.commit.inventory import decode_inventory
from sprawl.cloud.commit.metadata import METADATA_KEY, decode_metadata
from sprawl.cloud.store.layout import (
    HISTORY_KEY,
    INVENTORY_PREFIX,
    MANIFESTS_PREFIX,
    TOPICS_PREFIX,
    is_merge_record_key,
    manifest_key,
)
from tests.accounting.context import Context, NotApplicable
from tests.support.nodes.process import NodeProcess


def restore_backup(context: Context) -> NodeProcess:
    """Run ``backup create`` and ``backup restore``, and return the new node, which is stopped."""
    deployment = context.deployment
    node = deployment.make_separate_node(f"restored-{context.step}")
    backup = node.directory.with_suffix(".backup")
    # Each backup but the first is incremental, and outlives its base.
    base = next(backup.parent.glob("*.backup"), None)
    source = "-n", context.choose(deployment.running).url
    token = ("--token", deployment.admin.token) if deployment.admin else ()
    deployment.sprawlctl(
        "backup", "create", backup, *source, *token, *(["--base", base] if base else [])
    )
    if base:
        shutil.rmtree(base)
    endpoint = node.settings.get("SPRAWL_S3_ENDPOINT")
    target = "--path", node.directory, "--bindPort", node.bind_port
    deployment.sprawlctl(
        "backup",
        "restore",
        backup,
        *target,
        "--take-over",
        *(["--s3-endpoint", endpoint] if endpoint else []),
    )
    return node


def restore_bucket(context: Context) -> NodeProcess:
    """Upload everything, run ``tier verify`` and ``tier restore``, and return the new node.

    Both use a copy of the bucket, because the running cluster would fence the restored node.
    """
    deployment, bucket = context.deployment, context.deployment.bucket
    assert bucket is not None
    # The bucket has the subscriptions' progress as of the last sealed window.
    deployment.call("POST", "/store/tiers", {"topic": "ticks", "tier": "cloud"})
    started_ns, offsets = time.time_ns(), list(_required_offsets(context))
    node = deployment.make_separate_node(f"restored-{context.step}")
    copy = node.directory.with_suffix(".bucket")
    prefix = Path("sprawl-messages/sprawl", deployment.call("GET", "/v1/cluster")["cluster_id"])

    def is_copied() -> bool:
        if _copy_if_unchanged(bucket / prefix, copy / prefix) and _is_up_to_date(
            offsets, copy / prefix, started_ns
        ):
            return True
        deployment.call("POST", "/store/tiers", {"topic": "ticks", "tier": "cloud"})
        return False

    context.wait_until("the bucket has every message", is_copied)
    endpoint = node.settings["SPRAWL_S3_ENDPOINT"] = f"file://{copy}"
    deployment.sprawlctl("tier", "verify", "--s3-endpoint", endpoint)
    target = "--path", node.directory, "--bindPort", node.bind_port
    deployment.sprawlctl(
        "tier",
        "restore",
        "--s3-endpoint",
        endpoint,
        *target,
        "--take-over",
        "--hide-partial-transactions",
    )
    return node


def rehearse_last_backup(context: Context) -> tuple[NodeProcess, dict[str, Any]]:
    """Restore the backup that ``restore_backup`` has left. Return the node and the report."""
    node = context.deployment.make_separate_node(f"restored-{context.step}")
    if (backup := next(node.directory.parent.glob("*.backup"), None)) is None:
        raise NotApplicable
    return node, _rehearse(context, node, "backup", "restore", backup)


def rehearse_bucket(context: Context) -> tuple[NodeProcess, dict[str, Any]]:
    """Restore a copy of the bucket as it is now. Return the node and the report."""
    deployment, bucket = context.deployment, context.deployment.bucket
    assert bucket is not None
    if deployment.is_simulated:
        # Each leader's uploads are due at other times.
        time.sleep(context.random.choice([0, 1, 5, 20]))
    node = deployment.make_separate_node(f"restored-{context.step}")
    copy = node.directory.with_suffix(".bucket")
    prefix = Path("sprawl-messages/sprawl", deployment.call("GET", "/v1/cluster")["cluster_id"])
    if not (bucket / prefix / HISTORY_KEY).exists():
        raise NotApplicable
    context.wait_until(
        "the bucket is copied", lambda: _copy_if_unchanged(bucket / prefix, copy / prefix)
    )
    inventories = sorted((copy / prefix / INVENTORY_PREFIX).glob("*"))
    keys = [key for path in inventories for key in decode_inventory(path.read_bytes())]
    options = ["--s3-endpoint", f"file://{copy}", "--hide-partial-transactions"]
    if keys and context.random.random() < 0.3:
        context.log(f"deleting {(key := context.random.choice(keys))}")
        for name in (key, manifest_key(key)):
            (copy / prefix / name).unlink(missing_ok=True)
        options.append("--skip-damaged")
    node.settings["SPRAWL_S3_ENDPOINT"] = f"file://{copy}"
    return node, _rehearse(context, node, "tier", "restore", *options)


def _rehearse(context: Context, node: NodeProcess, *words: object) -> dict[str, Any]:
    target = "--path", node.directory, "--bindPort", node.bind_port
    done = context.deployment.sprawlctl(*words, *target, "--rehearse", "-o", "json")
    return json.loads(done.stdout)


def _copy_if_unchanged(source: Path, target: Path) -> bool:
    """Copy a directory. Return False if it changed meanwhile."""

    def list_files() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in source.rglob("*")}

    shutil.rmtree(target, ignore_errors=True)
    try:
        before = list_files()
        shutil.copytree(source, target)
        return list_files() == before
    except FileNotFoundError, shutil.Error:
        return False


def _required_offsets(context: Context) -> Iterator[tuple[str, int, int]]:
    """Yield the topic id, partition and offset of each message, dead letter and redriven copy."""
    for model in context.models:
        ids = [
            one.id for topic in model.live_topics for one in topic.readable if not one.removable_by
        ]
        for subscription in model.subscriptions:
            ids += [one.id for one in subscription.listed if one.id]
            for row in context.admin.call("GET", subscription.path)["partitions"]:
                if row["topic"].startswith("~redrive") and row["backlog"]:
                    yield row["topic_id"], row["partition"], row["end"] - 1
        for topic_id, partition, offset in (one.split("-") for one in ids):
            yield topic_id, int(partition), int(offset)


def _is_up_to_date(offsets: list[tuple[str, int, int]], prefix: Path, since_ns: int) -> bool:
    """Return whether every offset, and metadata from after ``since_ns``, is uploaded."""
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
    metadata = decode_metadata(file.read_bytes())
    # The checkpoints of redrives are messages too, but no response has their offsets.
    point_ns = min(metadata.transaction_recovery_point_ns, metadata.recovery_point_ns or 0)
    return point_ns > since_ns and all(
        offset < ends.get((topic_id, partition), 0) for topic_id, partition, offset in offsets
    )
