# cython: language_level=3, freethreading_compatible=True
"""The node clock and latency histograms."""

cimport cython


cdef class NodeTime:
    """A node's clock: it advances with the monotonic clock and slews toward the wall clock.

    It starts at the wall clock and is adjusted by ``sprawl.node.timekeeper``. It never goes
    backwards between two calls of ``steer``.
    """

    def __cinit__(self):
        self.steer(read_clock(CLOCK_MONOTONIC), read_clock(CLOCK_REALTIME), 0, 1)

    def now_ns(self):
        """Return nanoseconds since the Unix epoch."""
        return self.now()

    def at(self, long long monotonic_ns):
        """Convert a monotonic reading taken since the last ``steer`` to node time."""
        return self.value(monotonic_ns)

    def steer(self, long long monotonic_ns, long long node_ns, long long behind_ns, long long part):
        """Set the clock to ``node_ns`` as of ``monotonic_ns``.

        The clock then gains ``behind_ns`` (or loses it, if negative) at a rate of 1 ns per ``part``
        ns.
        """
        assert part > 0, "the slew divisor must be positive"
        self.since_ns = monotonic_ns
        self.then_ns = node_ns
        self.behind_ns = behind_ns
        self.part = part

    cdef long long now(self) noexcept:
        return self.value(read_clock(CLOCK_MONOTONIC))

    @cython.cdivision(True)
    cdef long long value(self, long long monotonic_ns) noexcept:
        cdef long long elapsed = monotonic_ns - self.since_ns
        cdef long long most = elapsed // self.part
        return self.then_ns + elapsed + max(-most, min(most, self.behind_ns))


cdef class Histogram:
    """A histogram of durations in ns. Bucket *i* counts 2**(i-1) <= d < 2**i."""

    def __cinit__(self):
        for at in range(40):
            self.counts[at] = 0
        self.total = 0

    cdef void add(self, long long elapsed_ns) noexcept:
        cdef int at = 0
        cdef unsigned long long rest = <unsigned long long>elapsed_ns if elapsed_ns > 0 else 0
        self.total += rest
        while rest and at < 39:
            rest >>= 1
            at += 1
        self.counts[at] += 1

    def snapshot(self):
        """Return the cumulative count of each bucket and the sum of all durations in ns."""
        return [self.counts[at] for at in range(40)], self.total
