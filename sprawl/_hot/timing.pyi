"""The node clock and latency histograms."""

from typing_extensions import disjoint_base

@disjoint_base
class NodeTime:
    """A node's clock: it advances with the monotonic clock and slews toward the wall clock.

    It starts at the wall clock and is adjusted by ``sprawl.node.timekeeper``. It never goes
    backwards between two calls of ``steer``.
    """

    def now_ns(self) -> int:
        """Return nanoseconds since the Unix epoch."""

    def at(self, monotonic_ns: int) -> int:
        """Convert a monotonic reading taken since the last ``steer`` to node time."""

    def steer(self, monotonic_ns: int, node_ns: int, behind_ns: int, part: int) -> None:
        """Set the clock to ``node_ns`` as of ``monotonic_ns``.

        The clock then gains ``behind_ns`` (or loses it, if negative) at a rate of 1 ns per ``part``
        ns.
        """

@disjoint_base
class Histogram:
    """A histogram of durations in ns. Bucket *i* counts 2**(i-1) <= d < 2**i."""

    def snapshot(self) -> tuple[list[int], int]:
        """Return the cumulative count of each bucket and the sum of all durations in ns."""
