"""A bounded history of samples, with one series per name."""

from array import array
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sprawl.broker.operations.requests.monitoring import ActivitySeries
from sprawl.limits import ACTIVITY_SAMPLES_MAX, ACTIVITY_SERIES_MAX


class Sample(NamedTuple):
    """One value per metric. Access to ``topics`` decides who may see a subscription's series."""

    values: Sequence[float]
    topics: Sequence[str] = ()


@dataclass(slots=True)
class _Series:
    values: array[float] = field(default_factory=lambda: array("d"))
    """The values of all samples, oldest sample first."""
    topics: Sequence[str] = ()
    zero_samples_count: int = 0
    """The number of most recent samples whose values are all zero."""


class History:
    """The latest samples of ``metrics_count`` metrics. A series of only zeros is not stored."""

    def __init__(self, metrics_count: int) -> None:
        self._metrics_count: Final = metrics_count
        self._zero_sample: Final = Sample((0.0,) * metrics_count)
        self._series: Final[dict[str, _Series]] = {}
        self.is_truncated = False
        """Whether the latest sample had activity that no series contains."""

    def append(self, samples: Mapping[str, Sample], repeats: int, *, is_truncated: bool) -> None:
        """Append each sample ``repeats`` times, and zeros to the series that have no sample."""
        active = {name: sample for name, sample in samples.items() if any(sample.values)}
        new_names = [name for name in active if name not in self._series]
        free_count = ACTIVITY_SERIES_MAX - len(self._series)
        self.is_truncated = is_truncated or len(new_names) > free_count
        self._series.update((name, _Series()) for name in new_names[:free_count])
        for name, series in tuple(self._series.items()):
            sample = active.get(name, self._zero_sample)
            series.topics = sample.topics or series.topics
            series.values.extend(tuple(sample.values) * repeats)
            del series.values[: -ACTIVITY_SAMPLES_MAX * self._metrics_count]
            series.zero_samples_count = 0 if name in active else series.zero_samples_count + repeats
            if series.zero_samples_count >= ACTIVITY_SAMPLES_MAX:
                del self._series[name]

    def latest(self, count: int, name: str | None = None) -> list[ActivitySeries]:
        """Return up to ``count`` samples of every series, or of one. Omit series of only zeros."""
        width = self._metrics_count
        found = []
        for one in self._series if name is None else self._series.keys() & {name}:
            if (series := self._series[one]).zero_samples_count < count:
                values = series.values[-count * width :]
                columns = [values[metric::width].tolist() for metric in range(width)]
                found.append(ActivitySeries(one, list(series.topics), columns))
        return found
