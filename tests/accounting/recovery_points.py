"""Check a node that was restored from an earlier or an incomplete state of the deployment."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any

from tests.accounting.client import Client
from tests.accounting.context import Context
from tests.accounting.model import Message, Model, Topic, Violation
from tests.support.nodes.process import NodeProcess


def check_recovery_point(context: Context, node: NodeProcess, report: dict[str, Any]) -> None:
    """Check the messages before the recovery point in ``report``, and that no id can be reused."""
    point_s = _seconds(report["recovery_point"]) if report["recovery_point"] else 0
    client = replace(context.admin, node=node)
    names = {one["topic_id"]: one["name"] for one in client.call("GET", "/v1/topics")["topics"]}
    deleted = client.call("GET", "/v1/topics?deleted=true")["topics"]
    for model in context.models:
        for topic in model.live_topics:
            due = [one for one in topic.readable if _is_due(model, one, point_s)]
            if topic.id in names:
                path = f"/v1/topics/{names[topic.id]}"
                _check_offsets(client, path, topic)
                if report.get("recovery_point_exact", True):
                    _check_messages(client, path, topic, due, report.get("skipped_objects", 0) > 0)
            elif due and topic.id not in {one["topic_id"] for one in deleted}:
                raise Violation(f"the restore lacks the topic of {due[0]}", "state")


def _is_due(model: Model, message: Message, point_s: float) -> bool:
    """Return whether a message was committed before the recovery point."""
    if message.removable_by or message.record is None or message.topic.imported_ends is not None:
        return False
    # A transaction commits, and a Kafka batch is appended, after its messages get their timestamps.
    has_early_timestamp = model.has_transactions or message.has_producer_timestamp
    is_committed = not has_early_timestamp or message.published_s < point_s
    # The timestamp is rounded down to a millisecond.
    return is_committed and _seconds(message.record["timestamp"]) + 0.001 < point_s


def _check_offsets(client: Client, path: str, topic: Topic) -> None:
    found = client.call("GET", path)
    if found["config"].get("mirror"):
        # The source assigned its offsets, so the restore cannot bound those that it lacks.
        return
    ends = {row["partition"]: row["high_offset"] for row in found["partitions"]}
    for message in topic.messages:
        if message.offset >= ends.get(message.partition, message.offset + 1):
            raise Violation(f"the restored node would reuse the id of {message}", "state")


def _check_messages(
    client: Client, path: str, topic: Topic, due: list[Message], has_skipped: bool
) -> None:
    pages = list(_read_pages(client, f"{path}/messages"))
    payloads = {one["id"]: one.get("payload") for page in pages for one in page["messages"]}
    gaps = [gap for page in pages for gap in page.get("gaps", ())] if has_skipped else []
    for message in due:
        is_reported = any(
            gap["partition"] == message.partition and gap["from"] <= message.offset < gap["to"]
            for gap in gaps
        )
        # A reader cannot tell a missing segment from compaction.
        is_reported |= has_skipped and topic.is_compacted
        if payloads.get(message.id) != message.payload and not is_reported:
            raise Violation(f"{message} is before the recovery point, but missing", "state")


def _read_pages(client: Client, path: str) -> Iterator[dict[str, Any]]:
    page = client.call("GET", path, params={"from": "earliest"})
    yield page
    while not page["up_to_date"]:
        page = client.call("GET", path, params={"from": f"cursor:{page['cursor']}"})
        yield page


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()
