"""Sample the resources and counters of the nodes."""

from contextlib import suppress
from pathlib import Path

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
    metrics = node.metrics()
    return {
        "memory_mib": anonymous_bytes([node.server]) / MIB,
        "node_memory_mib": node.server.first_bytes() / MIB,
        "descriptors": descriptors,
        "cpu_s": cpu_seconds([node.server]),
        **{name: metrics[name] for name in METRICS},
    }
