"""Flip bits in log files and bucket objects, and read the affected messages."""

import mmap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sprawl.log.store.files.layout import FILES_FOLDER_NAME
from tests.accounting.client import Client
from tests.accounting.context import Context
from tests.accounting.model import Topic, Violation
from tests.accounting.operations.faults import require_simulation
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.accounting.operations.retention import read_extents
from tests.accounting.scratch import lasting_messages, leader_of, restored_node, scratch_topic
from tests.support.nodes.process import NodeProcess


@operation(1, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def corrupt_replica(context: Context) -> None:
    """Corrupt a message on its leader's disk. A read must get it from another replica."""
    deployment = require_simulation(context)
    require_all_nodes(context)
    context.choose(deployment.running if deployment.is_cluster else [])
    with scratch_topic(context) as topic, context.scheduler.uninterrupted():
        path, payloads = f"/v1/topics/{topic}/messages", [f"<{topic}#{at}>" for at in range(3)]
        for payload in payloads:
            deployment.call("POST", path, content=payload, headers={"Idempotency-Key": payload[-2]})
        leader, victim = leader_of(context, topic, 0), context.choose(payloads)
        deployment.call("POST", "/store/tiers", {"topic": topic, "tier": "disk"}, node=leader)
        if not _corrupt_payload(context, leader, victim):
            raise Violation(f"no log file of {leader.name} has {victim} after a move to disk", "G9")
        if (found := [one["payload"] for one in context.admin.read_all(path)]) != payloads:
            raise Violation(f"a read of {payloads} returns {found}", "G10")


@operation(0.5, Uses.ALONE, in_rollback_test=False)
def corrupt_restored_node(context: Context) -> None:
    """Corrupt the only copy of some messages. Each must be intact, or in a reported gap."""
    deployment = require_simulation(context)
    require_all_nodes(context)
    messages = lasting_messages(context)
    victim = context.choose(messages)
    from_bucket = deployment.has_bucket and context.choose([True, False])
    with restored_node(context, from_bucket=from_bucket) as client:
        client.call("POST", "/store/tiers", {"topic": victim.topic.name, "tier": "disk"})
        _corrupt_payload(context, client.node, victim.payload)
        if from_bucket:
            copy = Path(client.node.settings["SPRAWL_S3_ENDPOINT"].removeprefix("file://"))
            for path in sorted(copy.rglob("*.parquet")):
                _flip_bit(context, path, context.random.randrange(path.stat().st_size))
        pages = list(_read_pages(client, victim.topic, victim.partition))
    read = {one["offset"]: one for page in pages for one in page["messages"]}
    gaps = [gap for page in pages for gap in page.get("gaps", [])]
    context.log(f"gaps: {gaps}")
    for message in messages:
        if (message.topic, message.partition) != (victim.topic, victim.partition):
            continue
        if (found := read.get(message.offset)) is None:
            if not any(gap["from"] <= message.offset < gap["to"] for gap in gaps):
                raise Violation(f"a read omits {message} without a gap", "G10")
        elif (found.get("payload"), found.get("key")) != (message.payload, message.key):
            raise Violation(f"{message} is read as {found}", "G10")


def _read_pages(client: Client, topic: Topic, partition: int) -> Iterator[dict[str, Any]]:
    page: dict[str, Any] = {}
    while not page.get("up_to_date"):
        start = f"cursor:{page['cursor']}" if page else "earliest"
        query = {"partition": partition, "from": start}
        yield (page := client.call("GET", f"{topic.path}/messages", params=query))


def _corrupt_payload(context: Context, node: NodeProcess, payload: str) -> bool:
    """Flip a bit of a payload in a node's log files. Return False if none has it."""
    is_found = False
    for path in sorted(node.directory.rglob(f"{FILES_FOLDER_NAME}/*")):
        for start, data in list(read_extents(path)):
            if (position := data.find(payload.encode())) >= 0:
                _flip_bit(context, path, start + position + context.random.randrange(len(payload)))
                is_found = True
    return is_found


def _flip_bit(context: Context, path: Path, position: int) -> None:
    context.log(f"corrupt byte {position} of {path}")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        data[position] ^= 1 << context.random.randrange(8)
