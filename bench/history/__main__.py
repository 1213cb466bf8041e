"""``python -m bench.history``: compare a node's costs with a long history and with one day of it.

The default is a year of light traffic on 200 partitions. ``--bulk-gb 10000`` adds the metadata of
10 TB, and needs a file system with sparse files. The bucket is a directory whose requests are
delayed. A node restores it, restarts, and runs the steps. ``--check`` instead generates the bulk
traffic twice, as real data and as metadata, and compares the buckets.
"""

import argparse
import json
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.history.generator import History, write_bucket
from bench.history.measure import STEPS, Measurement


def main() -> None:
    """Run the benchmark and print its table."""
    parser = argparse.ArgumentParser(prog="python -m bench.history", description=__doc__)
    parser.add_argument("--days", type=int, default=365)
    parser.add_argument("--bulk-gb", type=float, default=0, help="bulk traffic in all days")
    parser.add_argument("--idle-topics", type=int, default=0)
    parser.add_argument("--delay-ms", type=float, default=50)
    parser.add_argument("--steps", nargs="*", choices=STEPS, default=STEPS)
    parser.add_argument(
        "--baseline-days", type=int, default=1, help="use 30 to compare the retention step"
    )
    parser.add_argument("--no-baseline", action="store_true", help="omit the short history")
    parser.add_argument("--check", action="store_true")
    parser.add_argument("--keep", type=Path, help="a new directory for the buckets and the nodes")
    parser.add_argument("--output", type=Path, help="a file for the results as JSON")
    options = parser.parse_args()
    history = History(
        days=options.days,
        idle_topics=options.idle_topics,
        bulk_bytes_per_day=int(options.bulk_gb * 1e9 / options.days),
    )
    days = options.days if options.check else options.baseline_days
    baseline = replace(history, days=days, is_real=options.check)
    results: dict[str, dict[str, float]] = {}
    runs = {} if options.no_baseline else {"real" if options.check else "baseline": baseline}
    for name, one in (runs | {"history": history}).items():
        with TemporaryDirectory(prefix="sprawl-bench-") as scratch:
            folder = Path(options.keep or scratch, name).absolute()
            bucket = write_bucket(folder / "bucket", one)
            measurement = Measurement(folder, one, bucket, options.delay_ms)
            measurement.run([] if options.check else [s for s in STEPS if s in options.steps])
            results[name] = measurement.results
    print(" " * 24 + "".join(f"{name:>12}" for name in (*results, "ratio")))
    for name in results["history"]:
        values = [one[name] for one in results.values()]
        ratio = f"{values[-1] / values[0]:12.2f}" if runs and values[0] else ""
        print(f"{name:24}" + "".join(f"{value:12.5g}" for value in values) + ratio)
    if options.output:
        options.output.write_text(json.dumps(results, indent=1) + "\n")


if __name__ == "__main__":
    main()
