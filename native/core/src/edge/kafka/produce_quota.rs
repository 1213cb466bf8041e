//! Applies a principal's publish quota to the Produce requests of one connection.
//!
//! As in Kafka (KIP-219), a request over the quota is appended at once. Its response has a throttle
//! time, for which the connection's next Produce request waits. Clients add that time to the
//! timeouts of their pipelined requests, which a silent delay would let expire.

use crate::access::Grant;

const MILLISECOND_NS: i64 = 1_000_000;
const SECOND_NS: i64 = 1_000_000_000;
/// The longest delay of a connection's first request. Without one, a client that connects for each
/// request would never be throttled.
const FIRST_DELAY_NS_MAX: i64 = 5 * SECOND_NS;
/// The overdraft at which every request waits. It is the longest default delivery timeout of clients.
const OVERDRAFT_NS_MAX: i64 = 300 * SECOND_NS;

#[derive(Default)]
pub(super) struct ProduceQuota {
    /// When the next request may start. `None` before the first request.
    muted_until_ns: Option<i64>,
    throttled_until_ns: i64,
}

impl ProduceQuota {
    /// Returns how long to pause before asking again, or 0 if a request may start.
    pub fn delay_ns(&mut self, grant: &Grant, now_ns: i64) -> i64 {
        let overdraft_ns = grant.charge_upload(0, now_ns);
        let muted_until_ns = *self.muted_until_ns.get_or_insert(now_ns + FIRST_DELAY_NS_MAX);
        let delay_ns = (muted_until_ns - now_ns).min(overdraft_ns).max(overdraft_ns - OVERDRAFT_NS_MAX);
        // Short pauses notice a raised quota.
        delay_ns.clamp(0, SECOND_NS)
    }

    /// Charges a request that starts now.
    pub fn charge(&mut self, grant: &Grant, bytes: usize, now_ns: i64) {
        self.throttled_until_ns = now_ns.saturating_add(grant.charge_upload(bytes as u64, now_ns));
        self.muted_until_ns = Some(self.throttled_until_ns);
    }

    /// Returns the throttle time for the response to the current request.
    pub fn throttle_ms(&self, now_ns: i64) -> i32 {
        let remaining_ns = (self.throttled_until_ns - now_ns).clamp(0, OVERDRAFT_NS_MAX);
        ((remaining_ns + MILLISECOND_NS - 1) / MILLISECOND_NS) as i32
    }
}
