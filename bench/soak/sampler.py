"""Sample the resources and counters of the nodes."""

from contextlib import suppress
from pathlib import Path

import psutil

from bench.sustained.meter import MIB, anonymous_bytes, cpu_seconds
from bench.sustained.sprawl_cluster import Node

METRICS = (
    "memory_bytes",
    "dedup_memory_bytes",
    "process_heap_objects",
    "disk_used_bytes",
    "disk_windows_dropped_total",
    "cloud_stored_bytes",
    "cloud_reads_total",
    "retired_messages_total",
)


def sample_node(node: Node) -> dict[str, float]:
    """Return a node's usage, including that of its worker processes."""
    descriptors = 0
    for pid in node.server.tree():
        with suppress(FileNotFoundError):
            descriptors += len(list(Path(f"/proc/{pid}/fd").iterdir()))
    clients_count = sum(
        one.status == psutil.CONN_ESTABLISHED
        and one.laddr[1:] in {(node.port,), (node.kafka_port,)}
        for one in psutil.Process(node.server.process.pid).net_connections("tcp")
    )
    metrics = node.metrics()
    return {
        "memory_mib": anonymous_bytes([node.server]) / MIB,
        "node_memory_mib": node.server.first_bytes() / MIB,
        # Clients move their connections to another node at each failover.
        "descriptors": descriptors - clients_count,
        "client_connections": clients_count,
        "cpu_s": cpu_seconds([node.server]),
        **{name: metrics[name] for name in METRICS},
    }
