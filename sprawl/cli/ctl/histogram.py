"""A compact latency histogram whose quantiles are at most 1% above the true value."""

import math
from collections import Counter
from typing import Final

_GROWTH: Final = math.log(1.01)


class Histogram:
    """Counts values in logarithmic buckets."""

    def __init__(self) -> None:
        self.count = 0
        self.max_ns = 0
        self._buckets: Counter[int] = Counter()

    def add(self, value_ns: int, weight: int = 1) -> None:
        """Record ``value_ns`` ``weight`` times. Values below 1 count as 1."""
        value_ns = max(value_ns, 1)
        self._buckets[math.ceil(math.log(value_ns) / _GROWTH)] += weight
        self.count += weight
        self.max_ns = max(self.max_ns, value_ns)

    def quantile_ns(self, fraction: float) -> int:
        """Return the quantile for ``fraction`` (0 to 1), or 0 if the histogram is empty."""
        wanted = math.ceil(fraction * self.count)
        seen = 0
        for bucket in sorted(self._buckets):
            seen += self._buckets[bucket]
            if seen >= wanted:
                return min(math.ceil(math.exp(bucket * _GROWTH)), self.max_ns)
        return 0

    def milliseconds(self) -> dict[str, float]:
        """Return p50, p90, p99, p99.9 and the maximum in milliseconds."""
        fractions = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "p99.9": 0.999}
        found = {name: self.quantile_ns(fraction) / 1e6 for name, fraction in fractions.items()}
        return {
            name: round(value, 3) for name, value in (found | {"max": self.max_ns / 1e6}).items()
        }
