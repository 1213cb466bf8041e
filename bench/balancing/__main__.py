"""``python -m bench.balancing [name …]``: measure what load balancing and forecasts gain and cost.

All rows but ``balancing-irregular`` run three nodes under CPU quotas, which need write access to
cgroups. Keys with ``base`` describe the variant without the feature.

Logs are on tmpfs, and a node shares its quota with its predictor's worker. Publishes are 128 bytes.
In the latency rows, the balancing timers and the forecaster's minutes run twelve times faster than
usual. Leadership transfers do not, so their pauses affect twelve times the usual share of
publishes.

``balancing-irregular`` runs the production balancer and models in a load model, without nodes:
three runs of four hours, in which two slots burst at random.
"""

import sys
from pathlib import Path

from bench.balancing.bursts import bursts
from bench.balancing.cost import predictor_cost
from bench.balancing.latency import skew
from bench.runner import Benchmark, run_benchmarks
from tests.support.fakes.burst_loads import irregular, model_forecast, no_forecast, simulate

SEEDS = 3
MINUTES = range(240)


def irregular_bursts(_folder: Path) -> dict[str, float]:
    """Count the slots that move in the load model, starting without a history."""
    loads = [irregular(seed) for seed in range(SEEDS)]
    base = sum(simulate(load, no_forecast, MINUTES).moved_count for load in loads)
    moved = sum(simulate(load, model_forecast(), MINUTES).moved_count for load in loads)
    return {"value": moved / base, "moved": moved, "base_moved": base}


FIGURES: dict[str, Benchmark] = {
    "balancing-skew": ("publish p99 under a skewed load", "× without balancing", skew),
    "balancing-bursts": ("publish p99 under recurring bursts", "× without forecasts", bursts),
    "balancing-irregular": (
        "moves under irregular bursts",
        "× without forecasts",
        irregular_bursts,
    ),
    "predictor-throughput": ("throughput lost to the predictor", "%", predictor_cost),
}

if __name__ == "__main__":
    sys.exit(
        run_benchmarks(
            "bench.balancing",
            __doc__ or "",
            FIGURES,
            uses_load_generator=False,
            default_rounds={"balancing-bursts": 3},
        )
    )
