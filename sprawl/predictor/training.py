"""Train an ONNX model from an evenly spaced series.

The model forecasts in one-minute steps at any input resolution. Imported only in the worker
process.
"""

from collections.abc import Callable, Sequence

import numpy as np

from sprawl.errors import Conflict
from sprawl.limits import PREDICTOR_POINTS_MIN, PREDICTOR_STEPS_COUNT
from sprawl.predictor.models import Floats
from sprawl.predictor.onnx_model import serialize_model
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.selection import select_forecaster, warmup_forecaster


def train_model(
    resource: str,
    series: Floats,
    step_s: int,
    seasons: Sequence[int],
    now_ns: int,
    rest: Callable[[], None] = lambda: None,
) -> bytes:
    """Train and serialize a model, calling ``rest`` between units of work.

    ``series`` has one sample every ``step_s`` seconds, and ``seasons`` are the periods to try, in
    samples. Raises Conflict (``not_enough_points``) if there are fewer than three points.
    """
    kind = RESOURCES[resource]
    # Leading NaNs precede the series and do not count as gaps.
    points = np.flatnonzero(np.isfinite(series))
    if len(points) < PREDICTOR_POINTS_MIN:
        raise Conflict(
            f"need {PREDICTOR_POINTS_MIN} samples of {resource}, have {len(points)}",
            code="not_enough_points",
            members={"points": len(points), "needed": PREDICTOR_POINTS_MIN},
        )
    series = series[points[0] : points[-1] + 1]
    if step_s == 60 and len(series) > PREDICTOR_POINTS_MIN:
        mean = float(np.nanmean(series))
        tolerance = kind.tolerance * (1 if kind.highest else mean)
        found = select_forecaster(series, PREDICTOR_STEPS_COUNT, seasons, tolerance, rest)
    else:
        found = warmup_forecaster(series, PREDICTOR_STEPS_COUNT, 60 // step_s)
    metadata = {
        "resource": resource,
        "model": " + ".join(model.candidate.name for model in found.models),
        "trained_ns": str(now_ns),
        "step_s": str(step_s),
        "points": str(len(points)),
        "confidence": f"{max(0.01, found.close_share):.3f}",
        "error": repr(found.error),
        "naive_error": repr(found.naive_error),
        "origins": str(found.origin_count),
    }
    return serialize_model(found, (0.0, kind.highest or np.inf), metadata)
