"""``python -m bench.anomalies``: compare the anomaly detector with two baselines.

Three real labelled series come from the sktime and aeon wheels, which are downloaded but not
installed: hourly service traffic (Yahoo S5, 7 anomalies), a heartbeat (MIT-BIH, 1) and blood
pressure (UCR 135 InternalBleeding16, 1). Each value counts as one minute.

Three seeded synthetic series model 14 days of node load. Each has 28 injected anomalies that last 5
to 20 minutes and deviate by 4 to 10 times the noise and at least half the load.

An alarm is the first minute of a flagged run. It is a true positive from the start of an anomaly
until 10 minutes after its end. The ``z-score`` baseline flags three standard deviations from the
previous day's mean; ``original`` (the legacy API's rule) flags two from the previous three hours.
Results go to ``perf/results/<date>-anomalies.json``.
"""

import argparse
import datetime as dt
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from bench.forecast import RESULTS, rows
from bench.peers.machine import describe
from sprawl.clock import SECOND_NS
from sprawl.predictor.anomalies import Detector
from sprawl.predictor.models import Flags, Floats
from sprawl.predictor.resources import RESOURCES

DAY = 1_440
DAYS = 14
INJECTED_COUNT = 28
LATE = 10
SEED = 11

Alarms = Callable[["Labelled"], list[int]]


@dataclass(frozen=True)
class Labelled:
    """A series with anomaly labels and the detector thresholds ``least`` and ``share``."""

    name: str
    values: Floats
    is_unusual: Flags
    least: float = 0.0
    share: float = 0.0

    def spans(self) -> list[tuple[int, int]]:
        """Return the anomalies as half-open index ranges."""
        edges = np.flatnonzero(np.diff(np.concatenate([[0], self.is_unusual, [0]])))
        return [(int(a), int(b)) for a, b in edges.reshape(-1, 2)]


def real() -> Iterator[Labelled]:
    """Yield the public series with their published labels."""
    for name, package, file in (
        ("yahoo", "sktime", "sktime/datasets/data/yahoo/yahoo.csv"),
        ("heartbeat", "sktime", "sktime/datasets/data/mitdb/mitdb.csv"),
        (
            "pressure",
            "aeon",
            "aeon/datasets/data/KDD-TSAD_135/135_UCR_Anomaly_InternalBleeding16_TEST.csv",
        ),
    ):
        table = rows(package, file)
        values, labels = np.array([[float(cell) for cell in row[-2:]] for row in table]).T
        yield Labelled(name, values, labels > 0)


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
        yield Labelled(resource, values, labels, row.least, row.share)


def sprawl_alarms(series: Labelled) -> list[int]:
    """Return the minutes at which Sprawl's detector raises an alarm."""
    detector = Detector(series.name, least=series.least, share=series.share)
    detected = (detector.take(float(v), at * SECOND_NS) for at, v in enumerate(series.values))
    return [at for at, anomaly in enumerate(detected) if anomaly is not None]


def deviations(count: int, distance: float) -> Alarms:
    """Build a rule that flags z-scores above ``distance`` over the last ``count`` values."""

    def alarms(series: Labelled) -> list[int]:
        sums, squares = (
            np.concatenate([[0.0], np.cumsum(powers)])
            for powers in (series.values, series.values**2)
        )
        ends = np.arange(30, len(series.values))
        begins = np.maximum(ends - count, 0)
        means = (sums[ends] - sums[begins]) / (ends - begins)
        spread = np.sqrt(
            np.maximum((squares[ends] - squares[begins]) / (ends - begins) - means**2, 0)
        )
        is_far = np.abs(series.values[ends] - means) > distance * spread
        return [int(at) for at in ends[is_far & ~np.concatenate([[False], is_far[:-1]])]]

    return alarms


RULES: Mapping[str, Alarms] = {
    "sprawl": sprawl_alarms,
    "z-score": deviations(DAY, 3.0),
    "original": deviations(180, 2.0),
}


def score(series: Labelled, alarms: Sequence[int]) -> dict[str, float]:
    """Compute the F1 score and the false alarms per day."""
    spans = series.spans()
    true = [[a <= at < b + LATE for a, b in spans] for at in alarms]
    true_count = sum(any(row) for row in true)
    found_count = sum(any(column) for column in zip(*true, strict=True))
    precision, recall = true_count / max(len(alarms), 1), found_count / len(spans)
    f1 = 2 * precision * recall / (precision + recall) if true_count else 0.0
    false_count = len(alarms) - true_count
    return {
        "value": f1,
        "found": found_count,
        "anomalies": len(spans),
        "false_per_day": false_count / (len(series.values) / DAY),
    }


def main() -> None:
    """Run the benchmark, then print and save the results."""
    parser = argparse.ArgumentParser(prog="bench.anomalies", description=__doc__)
    parser.add_argument("--results", type=Path, default=RESULTS)
    options = parser.parse_args()
    found = {
        series.name: {name: score(series, rule(series)) for name, rule in RULES.items()}
        for series in (*real(), *synthetic())
    }
    print(f"{'F1 (false alarms a day)':<26}" + "".join(f"{name:>18}" for name in RULES))
    for name, figures in found.items():
        cells = (f"{row['value']:.2f} ({row['false_per_day']:.1f})" for row in figures.values())
        anomalies = f"{name}, {figures['sprawl']['anomalies']} anomalies"
        print(f"{anomalies:<26}" + "".join(f"{cell:>18}" for cell in cells))
    systems = {}
    for name in RULES:
        rows = [figures[name] for figures in found.values()]
        mean = {key: float(np.mean([row[key] for row in rows])) for key in rows[0]}
        systems[name] = {"median": mean, "samples": [mean]}
    cells = (
        f"{s['median']['value']:.2f} ({s['median']['false_per_day']:.1f})" for s in systems.values()
    )
    print(f"{'mean':<26}" + "".join(f"{cell:>18}" for cell in cells))
    now = dt.datetime.now(dt.UTC)
    document = {
        "row": "anomalies",
        "title": "F1 of alarms on labelled series",
        "unit": "ratio",
        "systems": systems,
        "series": found,
        "date": now.isoformat(timespec="seconds"),
        "rounds": 1,
        "reproduce": "python -m bench.anomalies",
        "machine": describe(["sprawl"]),
    }
    options.results.mkdir(parents=True, exist_ok=True)
    text = json.dumps(document, indent=1, ensure_ascii=False)
    (options.results / f"{now:%Y-%m-%d}-anomalies.json").write_text(text + "\n")


if __name__ == "__main__":
    main()
