"""Measure the space that five storage nodes save by pruning, and its cost.

``python -m bench.cluster five-node-copies`` publishes 96 MiB round-robin to 96 topics, one message
per batch. One copy is a node's mean size before pruning, including the index. Other keys:

 - ``pages_*``, ``files_*``: bytes of used pages or of data files per payload byte.
 - ``read_kept``, ``read_shed``: one client's JSON read rate for retained or pruned topics.
 - ``refill_mib_s``: the rate at which four nodes restore payload after the fifth is removed.

All nodes and clients share two cores. A lost message invalidates the run.
"""

import http.client
import json
import random
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from bench.disk import MIB
from bench.failover import FAILOVER_TIMEOUT_S, Node, send_request, slots, until
from bench.scale_out import copies as replica_counts
from bench.scale_out import is_replicated
from sprawl._native import slot_of
from sprawl.cluster.history_placement import retained_slots_by_node
from sprawl.limits import PRUNE_CHECK_S, PRUNE_RETRY_S
from sprawl.log.store import DATA_NAME

NAMES = ("one", "two", "three", "four", "five")
TOPICS = tuple(f"t{number}" for number in range(96))
# Messages per topic; 96 MiB in total.
COUNT = 1_024
MESSAGE_BYTES = 1_024
CLIENTS = 16


def copies(folder: Path) -> dict[str, float]:
    """Publish, restart the nodes with an age that triggers pruning, read, and remove a node."""
    nodes = list[Node]()
    with ExitStack() as stack:
        for name in NAMES:
            seeds = ",".join(f"127.0.0.1:{node.cluster_port}" for node in nodes)
            nodes.append(Node(folder, name, seeds))
            stack.callback(nodes[-1].stop)
            nodes[-1].start()
        for count in range(3, len(nodes) + 1):
            # Allow a full timeout for each node.
            until(partial(has_storage_nodes, nodes[0], count))
        with ThreadPoolExecutor(CLIENTS) as clients:
            some = (TOPICS[number::CLIENTS] for number in range(CLIENTS))
            list(clients.map(partial(publish, nodes[0].port), some))
        for node in nodes:
            until(partial(has_all, node))
        before = sizes(nodes)
        for node in nodes:
            node.stop()
            node.start(SPRAWL_STORAGE_MEMORY_TO_DISK_AGE="1")
            until(partial(is_replicated, node, len(nodes)))
        until(partial(has_pruned, nodes))
        after = sizes(nodes)
        kept, pruned = read_rates(nodes)
        refill = refill_mib_s(nodes)
    return {
        "value": len(nodes) * after[0] / before[0],
        "pages_before": before[0],
        "pages_after": after[0],
        "files_before": before[1],
        "files_after": after[1],
        "read_kept": kept,
        "read_shed": pruned,
        "refill_mib_s": refill,
    }


def has_storage_nodes(node: Node, count: int) -> bool:
    """Return True if the node reports at least ``count`` storage nodes."""
    return any(is_replicated(node, found) for found in range(count, len(NAMES) + 1))


def publish(port: int, topics: Sequence[str]) -> None:
    """Publish ``COUNT`` messages to each topic, round-robin."""
    with closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=FAILOVER_TIMEOUT_S)
    ) as connection:

        def try_publish(topic: str, key: str) -> bool:
            body = random.randbytes(MESSAGE_BYTES // 2).hex()
            connection.request(
                "POST", f"/v1/topics/{topic}/messages", body, {"Idempotency-Key": key}
            )
            with connection.getresponse() as response:
                response.read()
                return response.status in {200, 201}

        for number in range(COUNT):
            for topic in topics:
                until(partial(try_publish, topic, f"{topic}-{number}"))


def tiers(node: Node) -> list[dict[str, Any]]:
    """Return the node's tier statistics."""
    found: list[dict[str, Any]] = json.loads(
        send_request(node.port, "GET", "/v1/tiers", timeout_s=FAILOVER_TIMEOUT_S)[1]
    )["tiers"]
    return found


def has_all(node: Node) -> bool:
    """Request eviction from memory and return True if every message is in the disk tier."""
    send_request(
        node.port,
        "POST",
        "/store/tiers",
        json.dumps({"topic": TOPICS[0], "tier": "disk"}),
        timeout_s=FAILOVER_TIMEOUT_S,
    )
    return bool(tiers(node)[1]["messages"] == COUNT * len(TOPICS))


def sizes(nodes: Sequence[Node]) -> tuple[float, float]:
    """Return the bytes of used pages and of data files per payload byte."""
    disks, payload_bytes = [tiers(node)[1] for node in nodes], len(TOPICS) * COUNT * MESSAGE_BYTES
    files = sum((Path(disk["path"]) / DATA_NAME).stat().st_size for disk in disks)
    return sum(disk["stored_bytes"] for disk in disks) / payload_bytes, files / payload_bytes


def retained_topics(name: str, nodes: Sequence[Node]) -> set[str]:
    """Return the topics that node ``name`` retains in a cluster of ``nodes``."""
    bits = retained_slots_by_node(frozenset(node.name for node in nodes))[name]
    return {topic for topic in TOPICS if bits >> slot_of(topic, 0) & 1}


def has_pruned(nodes: Sequence[Node]) -> bool:
    """Return True if every node has pruned its surplus and a further round prunes nothing."""
    found = [tiers(node)[1]["shed_bytes"] for node in nodes]
    surplus = (len(TOPICS) - len(retained_topics(node.name, nodes)) for node in nodes)
    if any(
        size < count * COUNT * MESSAGE_BYTES for size, count in zip(found, surplus, strict=True)
    ):
        return False
    time.sleep(PRUNE_RETRY_S + PRUNE_CHECK_S)
    return found == [tiers(node)[1]["shed_bytes"] for node in nodes]


def read_rates(nodes: Sequence[Node]) -> tuple[float, float]:
    """Return the read rates of topics that their leader retains and has pruned."""
    by_name, rows = {node.name: node for node in nodes}, slots(nodes[0])
    took: dict[bool, list[float]] = {True: [], False: []}
    for topic in TOPICS:
        leader = next(row["leader"] for row in rows if slot_of(topic, 0) < row["end"])
        took[topic in retained_topics(leader, nodes)].append(read_s(by_name[leader], topic))
    return COUNT / fmean(took[True]), COUNT / fmean(took[False])


def read_s(node: Node, topic: str) -> float:
    """Return the total request time needed to read a topic."""
    place, count, took_s = "earliest", 0, 0.0
    while count < COUNT:
        began_s = time.perf_counter()
        path = f"/v1/topics/{topic}/messages?from={place}&limit=1000"
        status, data = send_request(node.port, "GET", path, timeout_s=FAILOVER_TIMEOUT_S)
        took_s += time.perf_counter() - began_s
        page = json.loads(data) if status == 200 else {}
        if not page.get("messages") or page.get("gaps"):
            raise SystemExit(f"bench: {topic} ends after {count} messages: {status} {data[:200]!r}")
        place, count = f"cursor:{page['cursor']}", count + len(page["messages"])
    return took_s


def refill_mib_s(nodes: Sequence[Node]) -> float:
    """Remove the last node and return the rate at which the others restore its data."""
    *left, gone = nodes
    count = sum(
        len(retained_topics(node.name, left) - retained_topics(node.name, nodes)) for node in left
    )
    path = f"/v1/cluster/members/{gone.name}:remove"
    until(lambda: send_request(left[0].port, "POST", path, timeout_s=FAILOVER_TIMEOUT_S)[0] == 200)
    began_s = time.perf_counter()
    for node in left:
        until(
            lambda: len(replica_counts(node)) == len(left) and not tiers(node)[1]["lacking_slots"]  # noqa: B023 # called within the iteration
        )
    return count * COUNT * MESSAGE_BYTES / MIB / (time.perf_counter() - began_s)
