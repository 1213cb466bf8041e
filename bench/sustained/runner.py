"""Take the samples of a row and combine them into its result."""

import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from bench.peers.measure import Invalid, Missing, NotReady, Sample
from bench.peers.result import ratios, summary
from bench.results import round_ratios, withheld_reason
from bench.sustained.idle_disk import wait_for_idle_disk
from bench.sustained.meter import WARMUP_S_MAX, Run
from bench.sustained.rows import Row


def exit_on_sigterm() -> None:
    """Make SIGTERM stop the servers and delete their data, as Ctrl-C does."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def take_sample(
    take: Callable[[Run], Sample], seconds: float, warmup_s_max: float = WARMUP_S_MAX
) -> Sample:
    """Take one sample in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="sprawl-bench-") as directory:
        wait_for_idle_disk(Path(directory))
        return take(Run(seconds, Path(directory), warmup_s_max))


class Runner:
    """Measures rows. A sample that several rows need is taken once per round."""

    def __init__(self, seconds: float, rounds: int, warmup_s_max: float = WARMUP_S_MAX) -> None:
        self._warmup_s_max = warmup_s_max
        self._seconds = seconds
        self._rounds = rounds
        self._samples: dict[tuple[Callable[[Run], Sample], int], Sample] = {}

    def _sample(self, row: Row, name: str, round_index: int) -> Sample:
        side = row.sides[name]
        if (key := (side.take, round_index)) not in self._samples:
            print(f"{row.name}: {name}, round {round_index + 1}", file=sys.stderr, flush=True)
            self._samples[key] = take_sample(side.take, self._seconds, self._warmup_s_max)
        return self._samples[key][side.part] if side.part else self._samples[key]

    def measure(self, row: Row, names: Sequence[str]) -> dict[str, Any]:
        """Run every round, alternating the order. A system that fails gets a note and no median."""
        systems: dict[str, dict[str, Any]] = {
            name: {"durability": row.sides[name].durability, "samples": []} for name in names
        }
        for round_index in range(self._rounds):
            for name in reversed(names) if round_index % 2 else names:
                if "note" in systems[name]:
                    continue
                try:
                    systems[name]["samples"].append(self._sample(row, name, round_index))
                except (Invalid, Missing, NotReady, OSError) as error:
                    systems[name]["note"] = str(error) or repr(error)
        for entry in systems.values():
            if "note" not in entry:
                entry.update(summary(entry["samples"]))
            if reason := withheld_reason(entry):
                entry["withheld"] = reason
        options = f"--seconds {self._seconds:g} --rounds {self._rounds}"
        return {
            "row": row.name,
            "title": row.title,
            "unit": row.unit,
            "systems": systems,
            "ratios": ratios(systems),
            "round_ratios": round_ratios(systems),
            "seconds": self._seconds,
            "rounds": self._rounds,
            "reproduce": f"python -m bench.sustained {row.name} {options}",
        }
