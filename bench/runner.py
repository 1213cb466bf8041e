"""Run the benchmarks that need no load matrix, and save their results."""

import argparse
import datetime as dt
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median

from bench.peers.machine import describe
from bench.peers.measure import Missing, build_load
from bench.peers.process import on_core
from bench.results import RESULTS, format_round_ratios, round_ratios, save_result

Sampler = Callable[[Path], dict[str, float]]
Benchmark = tuple[str, str, Sampler]
"""A benchmark: title, unit, and a function that takes one sample in an empty directory."""
Comparison = tuple[str, str, Mapping[str, Sampler]]
"""A benchmark with one function per system. The order of the systems alternates between rounds."""


def run_benchmarks(
    program: str,
    description: str,
    figures: Mapping[str, Benchmark | Comparison],
    words: Sequence[str] | None = None,
    *,
    uses_load_generator: bool = True,
    default_rounds: Mapping[str, int] | None = None,
) -> int:
    """Run the benchmarks named on the command line (default: all); print and save results."""
    parser = argparse.ArgumentParser(prog=f"python -m {program}", description=description)
    parser.add_argument("figures", nargs="*", metavar="figure")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args(words)
    if uses_load_generator:
        build_load()
    for name in options.figures or figures:
        title, unit, take = figures[name]
        rounds = options.rounds or (default_rounds or {}).get(name, 1)
        takers = take if isinstance(take, Mapping) else {"sprawl": take}
        samples: dict[str, list[dict[str, float]]] = {system: [] for system in takers}
        for number in range(rounds):
            for system in list(takers)[:: -1 if number % 2 else 1]:
                with tempfile.TemporaryDirectory(prefix="sprawl-bench-") as folder, on_core(1):
                    try:
                        samples[system].append(takers[system](Path(folder)))
                    except Missing as error:
                        raise SystemExit(f"bench: {error}") from error
        command = f"python -m {program} {name} --rounds {rounds}"
        row = {"row": name, "title": title, "unit": unit, "reproduce": command}
        record_row(options.results, row, samples)
    return 0


def record_row(
    directory: Path,
    row: Mapping[str, str],
    samples: Mapping[str, Sequence[dict[str, float]]],
    versions_of: Sequence[str] = ("sprawl",),
) -> None:
    """Save and print each system's samples. ``row`` has its name, title, unit and command."""
    medians = {
        system: {key: median(sample[key] for sample in taken) for key in taken[0]}
        for system, taken in samples.items()
    }
    systems = {one: {"median": medians[one], "samples": samples[one]} for one in samples}
    rounds = max(map(len, samples.values()))
    document = {
        **row,
        "systems": systems,
        "round_ratios": round_ratios(systems),
        "date": dt.datetime.now(dt.UTC).isoformat(timespec="seconds"),
        "rounds": rounds,
        "machine": describe(versions_of),
    }
    save_result(directory, document)
    for system, middle in medians.items():
        label = row["title"] if len(medians) == 1 else f"{row['title']}, {system}"
        values = [sample["value"] for sample in samples[system]]
        spread = f" ({min(values):,.2f} to {max(values):,.2f})" if rounds > 1 else ""
        figure = f"{middle['value']:,.2f}{spread} {row['unit']}"
        metrics = {key: round(value, 3) for key, value in middle.items()}
        print(f"{row['row']}: {label}: {figure}  {metrics}", flush=True)
    for line in format_round_ratios(document):
        print(line, flush=True)
