"""Value transforms of the forecast models."""

import numpy as np
import pytest

from sprawl.predictor.models import inverse_transform, transform


def test_diverging_log_forecast_stays_finite_without_a_warning():
    with np.errstate(over="raise"):
        values = inverse_transform(np.array([1e3, 1e300]), 1.0)
        assert np.isfinite(values**2).all()
        assert np.isfinite(values.astype(np.float32)).all()


def test_log_transform_round_trips_any_real_load():
    values = np.array([0.0, 3.5, 1e15])
    assert inverse_transform(transform(values, 1.0), 1.0) == pytest.approx(values)
