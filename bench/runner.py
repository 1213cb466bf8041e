"""Run the benchmarks that measure Sprawl alone, and save their results."""

import argparse
import datetime as dt
import json
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median

from bench.peers.machine import describe
from bench.peers.measure import Missing, build_load
from bench.peers.process import on_core
from bench.peers.systems import ROOT

RESULTS = ROOT / "perf" / "results"
Benchmark = tuple[str, str, Callable[[Path], dict[str, float]]]
"""A benchmark: title, unit, and a function that takes one sample in an empty directory."""


def run_benchmarks(
    program: str,
    description: str,
    figures: dict[str, Benchmark],
    words: Sequence[str] | None = None,
) -> int:
    """Run the benchmarks named on the command line (default: all); print and save results."""
    parser = argparse.ArgumentParser(prog=f"python -m {program}", description=description)
    parser.add_argument("figures", nargs="*", metavar="figure")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args(words)
    build_load()
    for name in options.figures or figures:
        title, unit, take = figures[name]
        samples = []
        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory(prefix="sprawl-bench-") as folder, on_core(1):
                try:
                    samples.append(take(Path(folder)))
                except Missing as error:
                    raise SystemExit(f"bench: {error}") from error
        now = dt.datetime.now(dt.UTC)
        values = [sample["value"] for sample in samples]
        middle = {key: median(sample[key] for sample in samples) for key in samples[0]}
        document = {
            "row": name,
            "title": title,
            "unit": unit,
            "systems": {"sprawl": {"median": middle, "samples": samples}},
            "date": now.isoformat(timespec="seconds"),
            "rounds": options.rounds,
            "reproduce": f"python -m {program} {name} --rounds {options.rounds}",
            "machine": describe(["sprawl"]),
        }
        options.results.mkdir(parents=True, exist_ok=True)
        text = json.dumps(document, indent=1, ensure_ascii=False).replace(str(ROOT), ".")
        (options.results / f"{now:%Y-%m-%d}-{name}.json").write_text(text + "\n")
        print(f"{name}: {title}: {median(values):,.2f} {unit}  {middle}", flush=True)
    return 0
