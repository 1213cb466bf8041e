"""What a model says, and what is known about it.

In: answers of the worker process. Out: plain values. Invariant: a step is one minute.
"""

from collections.abc import Mapping, Sequence
from typing import Self

from msgspec import Struct


class Learnt(Struct, frozen=True, kw_only=True):
    """One model: ``points`` it was trained on, ``step_s`` seconds apart.

    ``confidence`` is 0 to 1: the share of back-tested forecasts that were close, less for a short history.
    ``error`` and ``naive_error`` are mean absolute errors of the back-test, of the model and of the newest
    value taken for the next hour, over ``origins`` starts; 0 origins: nothing could be tried.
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
    def read(cls, about: Mapping[str, str]) -> Self:
        """From what the model carries."""
        return cls(
            model=about["model"],
            trained_ns=int(about["trained_ns"]),
            step_s=int(about["step_s"]),
            points=int(about["points"]),
            confidence=float(about["confidence"]),
            error=float(about["error"]),
            naive_error=float(about["naive_error"]),
            origins=int(about["origins"]),
        )


class Forecast(Struct, frozen=True, kw_only=True):
    """The next hour of one resource, minute by minute, made at ``made_ns``."""

    resource: str
    made_ns: int
    values: Sequence[float]
    lower: Sequence[float]
    upper: Sequence[float]
    learnt: Learnt

    @property
    def peak(self) -> float:
        """The highest value that is expected."""
        return max(self.values)
