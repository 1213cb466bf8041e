"""Measure synced single publishes at rising rates: ``python -m bench.sustained.curve``.

The servers are those of the ``synced-single`` row. The load is open-loop on 64 connections, and
latency counts from the scheduled send time. Each point uses a fresh server. A system's curve ends
at the first rate that it does not sustain. ``bench.sustained.plot`` draws the result.
"""

import argparse
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from bench.cloud import NAP_US
from bench.peers.measure import Overloaded, Sample, build_load
from bench.results import RESULTS
from bench.sustained.meter import FULL_RUN_S
from bench.sustained.report import ResultFile
from bench.sustained.rows import SYNCED, SYNCED_SINGLES
from bench.sustained.runner import exit_on_sigterm, take_sample

ROW = "synced-single-curve"
RATES = (5_000, 10_000, 20_000, 40_000, 80_000, 160_000, 320_000)
# The least share of the offered rate that counts as sustained.
SUSTAINED_SHARE = 0.98


def measure_point(name: str, rate: int, seconds: float) -> Sample | None:
    """Return the sample at ``rate``, or None if the system does not sustain it."""
    take = SYNCED_SINGLES[name]
    load = take.keywords["load"]
    load = replace(load, arguments=f"{load.arguments} --rate {rate} --nap {NAP_US}")
    try:
        sample = take_sample(partial(take, load=load), seconds)
    except Overloaded:
        return None
    return sample | {"offered": rate} if sample["value"] >= SUSTAINED_SHARE * rate else None


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.sustained.curve", description=__doc__)
    parser.add_argument("--seconds", type=float, default=FULL_RUN_S, help="measured time per point")
    parser.add_argument("--rates", type=int, nargs="+", default=RATES)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    exit_on_sigterm()
    build_load()
    systems: dict[str, dict[str, Any]] = {
        name: {"durability": SYNCED, "points": []} for name in SYNCED_SINGLES
    }
    for rate in sorted(options.rates):
        for name, entry in systems.items():
            if "overloaded_at" in entry:
                continue
            if point := measure_point(name, rate, options.seconds):
                entry["points"].append(point)
            else:
                entry["overloaded_at"] = rate
            outcome = f"p99 {point['p99_us'] / 1e3:.2f} ms" if point else "not sustained"
            print(f"{name} at {rate:,}/s: {outcome}", flush=True)
    rates = " ".join(map(str, options.rates))
    result = {
        "row": ROW,
        "systems": systems,
        "seconds": options.seconds,
        "reproduce": f"{parser.prog} --seconds {options.seconds:g} --rates {rates}",
    }
    ResultFile(options.results, ROW, systems).write(result)


if __name__ == "__main__":
    main()
