//! The settings that the delivery state machine follows.

use super::attempt_counts::Attempts;
use super::open_record::Origin;
use crate::limits::{SUBSCRIPTION_HELD_MAX, SUBSCRIPTION_IN_FLIGHT_MAX};

/// Limits, ordering and retry rules for delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Maximum number of open records per partition, excluding held ones and those awaiting a retry.
    pub in_flight_max: usize,
    /// Maximum number of held records in memory per partition, beyond the first of each key.
    pub held_max: usize,
    /// Whether records with the same key are delivered one at a time.
    pub by_key: bool,
    /// Redelivery delay after each successive failure. The last entry repeats.
    pub retry_ns: Vec<i64>,
    /// Number of attempts before a record is dead-lettered; 0 means unlimited.
    pub attempts_max: u16,
    /// Whether a new record displaces the oldest open one at the in-flight limit.
    pub drops_oldest: bool,
    /// Whether dead records are exempt from `in_flight_max`, because their topic rejects them.
    pub parks_dead: bool,
    /// Whether keys take turns.
    pub is_fair: bool,
    /// With fair delivery, the maximum number of leases per key; 0 means unlimited.
    pub in_flight_per_key_max: usize,
    /// With fair delivery, the average time between the deliveries of one key; 0 means unlimited.
    pub key_interval_ns: i64,
    /// Retries that the progress record lists before they are parked, and changes that it carries
    /// before they become a page.
    pub listed_retries_max: usize,
    /// How far node time is behind the wall clock. Delayed records are released this much earlier.
    pub clock_lag_ns: i64,
    /// Whether outcomes are queued. The driver must then pass them to their destinations.
    pub has_outcomes: bool,
    /// Whether every outcome goes to a history topic.
    pub has_history: bool,
    /// Whether it is an SQS queue, in which a timeout makes no suspect and a repeated ack succeeds.
    pub is_sqs_queue: bool,
    /// How long after its append any record is first deliverable. The record keeps its key meanwhile.
    pub delay_ns: i64,
}

impl Default for Policy {
    fn default() -> Self {
        Self {
            in_flight_max: SUBSCRIPTION_IN_FLIGHT_MAX,
            held_max: SUBSCRIPTION_HELD_MAX,
            by_key: false,
            retry_ns: Vec::new(),
            attempts_max: 0,
            drops_oldest: false,
            parks_dead: false,
            is_fair: false,
            in_flight_per_key_max: 0,
            key_interval_ns: 0,
            listed_retries_max: 128,
            clock_lag_ns: 0,
            has_outcomes: false,
            has_history: false,
            is_sqs_queue: false,
            delay_ns: 0,
        }
    }
}

impl Policy {
    /// Returns `true` for a standard SQS queue, in which every receipt handle of a message deletes it.
    pub(crate) fn accepts_any_ack_id(&self) -> bool {
        self.is_sqs_queue && !self.by_key
    }

    /// Returns `true` for a FIFO queue, in which one receive may lease several records of a key.
    #[inline]
    pub(crate) fn is_fifo_queue(&self) -> bool {
        self.is_sqs_queue && self.by_key
    }

    /// Returns `true` if a record with this append time is within the delay of its queue.
    #[inline]
    pub(crate) fn is_within_delay(&self, append_ns: i64, now_ns: i64) -> bool {
        self.delay_ns > 0 && append_ns.saturating_add(self.delay_ns) > now_ns
    }

    /// Returns the end of a restored record's wait, which is earlier if an edit has shortened the queue's delay.
    pub(super) fn limit_wait(&self, until_ns: i64, origin: Origin, attempts: Attempts) -> i64 {
        let is_postponed = self.is_sqs_queue && attempts.delivered == 0;
        if is_postponed { until_ns.min(origin.since_ns.saturating_add(self.delay_ns)) } else { until_ns }
    }

    /// Returns the due time up to which delayed records are released. A pull postpones early ones.
    pub(super) fn release_until_ns(&self, now_ns: i64) -> i64 {
        now_ns.saturating_add(self.clock_lag_ns)
    }

    /// Returns how many cancellations the progress record lists before they move to pages.
    pub(super) fn listed_cancellations_max(&self) -> usize {
        4 * self.listed_retries_max
    }
}
