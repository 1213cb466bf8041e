"""Decide whether a soak run passed.

A node's memory and file descriptors may grow by 10% from the second 20 minutes to the last. Client
connections move at each failover, so they are counted for the whole cluster instead, and may grow
by half. The memory tier, the cloud read cache and the cloud worker's free heap may take 500 MiB
together.
"""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any

# The largest ratio of the last third's median to the middle third's. The first third is warm-up.
GROWTH_MAX = {
    "memory_mib": 1.1,
    "descriptors": 1.1,
    "disk_used_bytes": 1.5,
    "p99_ms": 1.5,
    "client_connections": 1.5,
}
TIERS = ("memory", "disk", "cloud")


def _growth(values: Sequence[float]) -> float:
    third = len(values) // 3
    return median(values[-third:]) / median(values[-2 * third : -third])


def growth(samples: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    """Return the growth of the p99, of all client connections, and of the worst node's resources."""
    nodes = list(zip(*(sample["nodes"] for sample in samples), strict=True))
    found = {
        name: max(_growth([sample[name] for sample in node]) for node in nodes)
        for name in ("memory_mib", "descriptors", "disk_used_bytes")
    }
    connections = [sum(node["client_connections"] for node in one["nodes"]) for one in samples]
    return found | {
        "p99_ms": _growth([sample["p99_ms"] for sample in samples]),
        "client_connections": _growth(connections),
    }


def failures(result: Mapping[str, Any]) -> list[str]:
    """Return a description of each failed check of a completed run."""
    nodes = result["samples"][-1]["nodes"]
    found = [
        f"{result[name]} acknowledged messages are {name}"
        for name in ("undelivered", "unreadable")
        if result[name]
    ]
    found += [f"{count} requests failed: {error}" for error, count in result["errors"].items()]
    found += [f"numbered stream, {kind}: {n}" for kind, n in result["sequence"]["faults"].items()]
    found += [f"JavaScript jobs, {kind}: {n}" for kind, n in result["javascript"]["faults"].items()]
    found += [f"no read of the {tier} tier" for tier in TIERS if not result["reads"].get(tier)]
    if not any(node["cloud_reads_total"] for node in nodes):
        found.append("no node read from the bucket")
    if not result["deleted"]:
        found.append("retention deleted no messages")
    if not all(node["disk_windows_dropped_total"] for node in nodes):
        found.append("a node reclaimed no disk space")
    if result["has_steady_state"]:
        found += [
            f"{name} grew {ratio:.2f}×, above the limit of {GROWTH_MAX[name]}×"
            for name, ratio in result["growth"].items()
            if ratio > GROWTH_MAX[name]
        ]
    return found
