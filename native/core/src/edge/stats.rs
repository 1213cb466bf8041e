//! Request and byte counters, and the histogram of publish latency.

/// Monotonic counters of the edge.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    /// Bytes received.
    pub bytes_in: u64,
    /// Bytes sent in responses and streams.
    pub bytes_out: u64,
    /// Publish requests of any form.
    pub publish_requests: u64,
    /// Fetch requests of any form.
    pub fetch_requests: u64,
    /// Requests handed to the driver.
    pub cold_requests: u64,
    /// Requests rejected on the fast path.
    pub rejected_requests: u64,
    /// Connections closed for malformed HTTP.
    pub malformed_requests: u64,
    /// Messages delivered to readers.
    pub delivered_messages: u64,
    /// Publishes rejected by a rate limit or because too many responses are held.
    pub limited_publishes: u64,
    /// Requests forwarded to another node.
    pub forwarded_requests: u64,
    /// Publish requests forwarded to another node.
    pub forwarded_publishes: u64,
    /// Requests that reached the hop limit without arriving at their leader.
    pub misrouted_requests: u64,
}

const BUCKETS_COUNT: usize = 40;

/// Publishes that started together and complete together.
#[derive(Clone, Copy, Debug)]
pub struct Publishes {
    /// Node time at which they were read.
    pub started_ns: i64,
    /// Number of requests.
    pub count: u64,
}

/// Nanoseconds from parsing a publish until its response may be sent. It uses the times that the
/// driver passes in and reads no clock.
pub struct PublishLatency {
    /// Bucket `i` counts the durations with `2^(i-1) <= d < 2^i`. The last has no upper bound.
    pub counts: [u64; BUCKETS_COUNT],
    /// The sum of all durations.
    pub sum_ns: u128,
    in_tick: Vec<Publishes>,
}

impl Default for PublishLatency {
    fn default() -> Self {
        Self { counts: [0; BUCKETS_COUNT], sum_ns: 0, in_tick: Vec::new() }
    }
}

impl PublishLatency {
    /// Records publishes that completed or timed out at `now_ns`.
    pub fn complete(&mut self, publishes: Publishes, now_ns: i64) {
        let elapsed_ns = u64::try_from(now_ns - publishes.started_ns).unwrap_or(0);
        let bucket = elapsed_ns.bit_width() as usize;
        self.counts[bucket.min(BUCKETS_COUNT - 1)] += publishes.count;
        self.sum_ns += u128::from(elapsed_ns) * u128::from(publishes.count);
    }

    /// Registers publishes that wait for no commit. They complete when the tick ends.
    pub fn complete_with_tick(&mut self, publishes: Publishes) {
        match self.in_tick.last_mut() {
            Some(last) if last.started_ns == publishes.started_ns => last.count += publishes.count,
            _ => self.in_tick.push(publishes),
        }
    }

    /// Records the publishes of [`PublishLatency::complete_with_tick`].
    pub fn end_tick(&mut self, now_ns: i64) {
        while let Some(publishes) = self.in_tick.pop() {
            self.complete(publishes, now_ns);
        }
    }
}
