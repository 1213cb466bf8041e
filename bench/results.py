"""Save benchmark results. A directory keeps one result per row."""

import json
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
RESULTS = ROOT / "perf" / "results"
# A JVM that spends this share of its CPU time in the JIT compiler is not in its steady state.
COMPILER_SHARE_MAX = 0.05


def save_result(directory: Path, result: Mapping[str, Any]) -> None:
    """Write ``DATE-ROW.json`` atomically, and delete the row's earlier results."""
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / f"{result['date'][:10]}-{result['row']}.json"
    staged = path.with_suffix(".tmp")
    # Keep local paths out of the results.
    text = json.dumps(result, indent=1, ensure_ascii=False).replace(str(ROOT), ".")
    staged.write_text(text + "\n")
    staged.replace(path)
    for other in list(directory.glob(f"????-??-??-{result['row']}.json")):
        if other != path:
            other.unlink()


def withheld_reason(entry: Mapping[str, Any]) -> str:
    """Return why no ratio against a system may be published, or an empty string."""
    if (share := entry.get("median", {}).get("compiler_share", 0)) < COMPILER_SHARE_MAX:
        return ""
    return (
        f"the JIT compiler used {share:.0%} of its CPU time, and must use under "
        f"{COMPILER_SHARE_MAX:.0%}; raise --warmup-seconds"
    )


def round_ratios(systems: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the median and range of Sprawl's ratio within each round, by peer and metric."""
    samples = {
        name: entry["samples"]
        for name, entry in systems.items()
        if "median" in entry and "withheld" not in entry
    }
    if (ours := samples.pop("sprawl", None)) is None:
        return {}
    found: dict[str, dict[str, Any]] = {name: {} for name in samples}
    for name, theirs in samples.items():
        rounds = list(zip(ours, theirs, strict=True))
        for metric in ("value", "p50_us", "p99_us", "cpu_us", "cpu_s_per_gb", "idle_percent"):
            if all(metric in node and peer.get(metric) for node, peer in rounds):
                ratios = [node[metric] / peer[metric] for node, peer in rounds]
                found[name][metric] = {
                    "median": median(ratios),
                    "min": min(ratios),
                    "max": max(ratios),
                }
    return found


def format_round_ratios(result: Mapping[str, Any]) -> list[str]:
    """Format a result's ``round_ratios``, with one line per peer."""
    template = "{0} {median:.2f}× ({min:.2f} to {max:.2f})"
    return [
        f"  against {name}: "
        + ", ".join(template.format(key, **one) for key, one in metrics.items())
        for name, metrics in result.get("round_ratios", {}).items()
        if metrics
    ]
