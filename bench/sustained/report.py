"""Format sustained results for the terminal, and save them."""

import datetime as dt
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from bench.peers.machine import describe
from bench.peers.systems import SYSTEMS
from bench.results import format_round_ratios, save_result
from perf import compare

# The heading, metric, scale and decimals of each column.
COLUMNS = (
    ("messages/s", "value", 1, 0),
    ("MB/s", "mb_per_s", 1, 1),
    ("p99 ms", "p99_us", 1e-3, 2),
    ("CPU µs/msg", "cpu_us", 1, 3),
    ("CPU s/GB", "cpu_s_per_gb", 1, 2),
    ("peak MiB", "peak_mib", 1, 0),
    ("server %", "server_cpu_share", 100, 0),
    ("load gen %", "generator_cpu_share", 100, 0),
)
# The phrase for each further metric, shown unless the metric is zero.
REMARKS = {
    "verified": "{:,.0f} messages read back",
    "deleted": "{:,.0f} deleted by retention",
    "latency_rate": "end-to-end latency at {:,.0f} messages/s",
    "rejected": "{:,.0f} rejected",
    "generator_limited": "limited by the load generator",
    "disk_read_share": "{:.2f} bytes read from disk per byte delivered",
    "compiler_share": "{:.1%} of the CPU time in the JIT compiler",
    "relay_cpu_share": "{:.2f} cores for the network delay",
    "copy_mb_per_s": "copies at {:.0f} MB/s",
    "idle_percent": "{:.2f}% of a core per node",
    "busiest_percent": "{:.2f}% on the busiest",
    "disk_limits": "{:.1f} times the disk limit",
    "throttled_s": "throttled for {:.1f} s",
    "fetched_share": "{:.2f} bytes downloaded per byte delivered",
    "upload_mb_per_s": "uploads at {:.0f} MB/s",
}


def _remarks(entry: Mapping[str, Any]) -> str:
    median = entry["median"]
    found = [text.format(median[name]) for name, text in REMARKS.items() if median.get(name)]
    if median.get("space_reclaimed") == 0:
        found.append("LITTLE OR NO DISK SPACE RECLAIMED")
    return "; ".join([entry["durability"], *found])


def table(result: Mapping[str, Any]) -> str:
    """Format the medians of a row, followed by each system's durability and checks."""
    heading = " " * 18 + "".join(f"{column[0]:>12}" for column in COLUMNS)
    lines, remarks = [f"{result['row']}: {result['title']}", heading], []
    for name, entry in result["systems"].items():
        if "median" not in entry:
            remarks.append(f"  {name}: no result: {entry['note']}")
            continue
        cells = (
            f"{entry['median'][metric] * scale:,.{decimals}f}" if metric in entry["median"] else "-"
            for _, metric, scale, decimals in COLUMNS
        )
        lines.append(f"  {name:16}" + "".join(f"{cell:>12}" for cell in cells))
        remarks.append(f"  {name}: {_remarks(entry)}")
        if "withheld" in entry:
            remarks.append(f"  against {name}: no ratio: {entry['withheld']}")
    return "\n".join(lines + remarks + format_round_ratios(result))


def against_targets(results: Iterable[Mapping[str, Any]]) -> str:
    """Format each row's ratios beside its targets."""
    budgets, spread_max = compare.read_budgets((compare.HERE / "budgets.toml").read_text())
    return compare.table(
        [
            compare.judge(budget, result, spread_max)
            for result in results
            for budget in budgets
            if budget.row == result["row"]
        ]
    )


class ResultFile:
    """A row's result file. It records the date and the machine as of its creation."""

    def __init__(self, directory: Path, row: str, systems: Iterable[str]) -> None:
        now = dt.datetime.now(dt.UTC)
        programs = sorted({name.removesuffix("-always") for name in systems} & set(SYSTEMS))
        self._context = {"date": now.isoformat(timespec="seconds"), "machine": describe(programs)}
        self._directory, self._row = directory, row

    def write(self, result: Mapping[str, Any]) -> None:
        """Replace the row's result."""
        save_result(self._directory, {"row": self._row, **result, **self._context})
