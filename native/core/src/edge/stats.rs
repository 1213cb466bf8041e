//! Request and byte counters of the edge.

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
