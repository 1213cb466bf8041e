"""Forecast results and model metadata. A forecast step is one minute."""

from collections.abc import Mapping, Sequence
from typing import Self

from msgspec import Struct


class ModelInfo(Struct, frozen=True, kw_only=True):
    """Metadata of a model trained on ``points`` samples spaced ``step_s`` seconds apart.

    ``confidence`` is the fraction of backtest forecasts within tolerance, discounted for a short
    history. ``error`` and ``naive_error`` are the mean absolute errors of the model and of the
    last-value forecast over ``origins`` forecast origins. ``origins`` is 0 without a backtest.
    """

    model: str
    trained_ns: int
    step_s: int
    points: int
    confidence: float
    error: float
    naive_error: float
    origins: int

    @classmethod
    def read(cls, metadata: Mapping[str, str]) -> Self:
        """Parse the metadata embedded in a model file."""
        return cls(
            model=metadata["model"],
            trained_ns=int(metadata["trained_ns"]),
            step_s=int(metadata["step_s"]),
            points=int(metadata["points"]),
            confidence=float(metadata["confidence"]),
            error=float(metadata["error"]),
            naive_error=float(metadata["naive_error"]),
            origins=int(metadata["origins"]),
        )


class Forecast(Struct, frozen=True, kw_only=True):
    """A per-minute forecast of one resource for the hour after ``made_ns``."""

    resource: str
    made_ns: int
    values: Sequence[float]
    lower: Sequence[float]
    upper: Sequence[float]
    model_info: ModelInfo

    @property
    def peak(self) -> float:
        """The highest forecast value."""
        return max(self.values)
