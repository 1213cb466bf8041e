"""``python -m bench.anomalies --wsd DIR --microsoft DIR``: compare the detector with z-scores.

The directories are clones of two public data sets, labelled by their publishers:

- github.com/alumik/AnoTransfer-data has 210 per-minute web service series (WSD).
- github.com/microsoft/cloud-monitoring-dataset has 60 per-minute and hourly series.

The detector was tuned on every seventh WSD series, four Microsoft domains and three synthetic
loads. The rest is held out, except WSD series that share data with a tuning series. Without the
directories, only the synthetic loads are evaluated.

Each value counts as one minute. Labels at most 10 minutes apart form one incident. An alarm is true
from the start of an incident until 10 minutes after its end. ``z-score`` raises an alarm at the
start of each run of values more than five standard deviations from the previous day's mean.
``z-score-grouped`` also groups its alarms as Sprawl does.
"""

import argparse
import csv
import datetime as dt
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from bench.peers.machine import describe
from bench.results import RESULTS, save_result
from sprawl.predictor.anomalies import INCIDENT_GAP_MINUTES, Detector
from sprawl.predictor.models import Flags, Floats
from sprawl.predictor.resources import RESOURCES
from sprawl.system.clock import SECOND_NS

DAY = 1_440
DAYS = 14
INJECTED_COUNT = 28
LATE = 10
SEED = 11
TUNING_DOMAINS = {
    "application-crash-rate-1",
    "consumer-purchase-rate",
    "ecommerce-api-incoming-rps",
    "mongodb-application-rps",
}

Alarms = Callable[["Labelled"], list[int]]


@dataclass(frozen=True)
class Labelled:
    """A series with anomaly labels and the detector thresholds ``least`` and ``share``."""

    group: str
    values: Floats
    is_unusual: Flags
    least: float = 0.0
    share: float = 0.0

    def spans(self) -> list[tuple[int, int]]:
        """Return the incidents as half-open index ranges."""
        marked = np.flatnonzero(self.is_unusual)
        runs = np.split(marked, np.flatnonzero(np.diff(marked) > LATE) + 1)
        return [(int(run[0]), int(run[-1]) + 1) for run in runs if run.size]


def read_series(path: Path, group: str) -> Labelled:
    """Read a CSV file of timestamp, value and label, skipping rows with empty cells."""
    with path.open(newline="") as file:
        _, *rows = csv.reader(file)
    values, labels = np.array([row[1:3] for row in rows if all(row)], dtype=float).T
    return Labelled(group, values, labels > 0)


def microsoft(clone: Path) -> Iterator[Labelled]:
    """Yield the Microsoft series, split by domain."""
    for domain in sorted((clone / "data").iterdir()):
        split = "tuning" if domain.name in TUNING_DOMAINS else "held out"
        for path in sorted(domain.glob("*.csv")):
            yield read_series(path, f"Microsoft, {split}")


def wsd(clone: Path) -> Iterator[Labelled]:
    """Yield the WSD series. Some overlap, so those that repeat tuning data are left out."""
    paths = [clone / "real-world" / f"{number}.csv" for number in range(210)]
    tuned: set[int] = set()
    for path in paths[::7]:
        series = read_series(path, "WSD, tuning")
        tuned.update(_fingerprints(series, step=1))
        yield series
    for path in paths:
        series = read_series(path, "WSD, held out")
        if path not in paths[::7] and tuned.isdisjoint(_fingerprints(series, step=60)):
            yield series


def _fingerprints(series: Labelled, step: int) -> Iterator[int]:
    """Yield a hash of each hour of values that is not nearly constant."""
    values = series.values.round(3).tolist()
    hours = (tuple(values[start : start + 60]) for start in range(0, len(values) - 60, step))
    return (hash(hour) for hour in hours if len(set(hour)) > 5)


def synthetic() -> Iterator[Labelled]:
    """Yield synthetic loads with injected anomalies: daily cycle, hourly jobs, office hours."""
    rng, minutes = np.random.default_rng(SEED), np.arange(DAYS * DAY)
    wave = np.sin(2 * np.pi * minutes / DAY)
    jobs = 1 + 0.8 * (minutes % 60 < 10)
    office = (minutes % DAY > 480) & (minutes % DAY < 1_080)
    for resource, load, noise in (
        ("cpu", 35 + 15 * wave, 2.0),
        ("message_rate", (2_000 + 1_000 * wave) * jobs, 100.0),
        ("network", 200_000 + 800_000.0 * office, 30_000.0),
    ):
        values, labels = load + rng.normal(0, noise, minutes.size), np.zeros(minutes.size, bool)
        # Skip the first day, which the detector needs as a baseline.
        for begin in DAY + np.arange(INJECTED_COUNT) * (DAYS - 1) * DAY // INJECTED_COUNT:
            start = int(begin + rng.integers(0, DAY // 3))
            span = slice(start, start + int(rng.integers(5, 21)))
            size = max(rng.uniform(4, 10) * noise, rng.uniform(0.5, 1.5) * load[start])
            values[span] += size if rng.random() < 0.7 else -min(size, 0.9 * load[start])
            labels[span] = True
        row = RESOURCES[resource]
        yield Labelled("synthetic, tuning", values, labels, row.least, row.share)


def sprawl_alarms(series: Labelled) -> list[int]:
    """Return the minutes at which Sprawl's detector raises an alarm."""
    detector = Detector(series.group, least=series.least, share=series.share)
    detected = (detector.take(float(v), at * SECOND_NS) for at, v in enumerate(series.values))
    return [at for at, anomaly in enumerate(detected) if anomaly is not None]


def z_score_alarms(series: Labelled, gap: int) -> list[int]:
    """Return the minutes with a z-score above 5 and no other in the ``gap`` minutes before."""
    values = series.values - series.values[0]
    sums, squares = (np.concatenate([[0.0], np.cumsum(powers)]) for powers in (values, values**2))
    ends = np.arange(30, len(values))
    begins = np.maximum(ends - DAY, 0)
    means = (sums[ends] - sums[begins]) / (ends - begins)
    variances = (squares[ends] - squares[begins]) / (ends - begins) - means**2
    far = ends[np.abs(values[ends] - means) > 5 * np.sqrt(np.maximum(variances, 1e-18))]
    return [int(at) for at in far[np.diff(far, prepend=-DAY) > gap]]


RULES: Mapping[str, Alarms] = {
    "sprawl": sprawl_alarms,
    "z-score": partial(z_score_alarms, gap=1),
    "z-score-grouped": partial(z_score_alarms, gap=INCIDENT_GAP_MINUTES),
}


def score(series: Labelled, alarms: Sequence[int]) -> Counter[str]:
    """Count the incidents found and the false alarms."""
    spans = series.spans()
    true = [[a <= at < b + LATE for a, b in spans] for at in alarms]
    return Counter(
        series=1,
        minutes=len(series.values),
        incidents=len(spans),
        found=sum(any(column) for column in zip(*true, strict=True)),
        false=sum(not any(row) for row in true),
    )


def main() -> None:
    """Run the benchmark and print the results. Save them if both data sets were given."""
    parser = argparse.ArgumentParser(prog="bench.anomalies", description=__doc__)
    parser.add_argument("--wsd", type=Path)
    parser.add_argument("--microsoft", type=Path)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    found: dict[str, dict[str, Counter[str]]] = defaultdict(lambda: defaultdict(Counter))
    for series in (
        *synthetic(),
        *(microsoft(options.microsoft) if options.microsoft else ()),
        *(wsd(options.wsd) if options.wsd else ()),
    ):
        for name, rule in RULES.items():
            counts = score(series, rule(series))
            found[series.group][name].update(counts)
            if series.group.endswith("held out"):
                found["all held out"][name].update(counts)
    print(f"{'found / false alarms':<52}" + "".join(f"{name:>18}" for name in RULES))
    for group, rules in sorted(found.items()):
        title = "{}: {series} series, {incidents} incidents".format(group, **rules["sprawl"])
        cells = (f"{row['found']} / {row['false']}" for row in rules.values())
        print(f"{title:<52}" + "".join(f"{cell:>18}" for cell in cells))
    if not (options.wsd and options.microsoft):
        return
    systems = {}
    for name, row in found["all held out"].items():
        sample = {
            "value": row["found"] / row["incidents"],
            "false_per_day": row["false"] * DAY / row["minutes"],
        }
        systems[name] = {"median": sample, "samples": [sample]}
    now = dt.datetime.now(dt.UTC)
    document = {
        "row": "anomalies",
        "title": "Recall of incidents in held-out series",
        "unit": "ratio",
        "systems": systems,
        "series": found,
        "date": now.isoformat(timespec="seconds"),
        "rounds": 1,
        "reproduce": "python -m bench.anomalies --wsd DIR --microsoft DIR",
        "machine": describe(["sprawl"]),
    }
    save_result(options.results, document)


if __name__ == "__main__":
    main()
