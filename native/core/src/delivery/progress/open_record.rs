//! The in-memory state of one open record.

use super::{Attempts, Origin};

/// Why a record is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It reached the maximum number of attempts.
    Attempts,
    /// A consumer terminated it.
    Terminated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    /// Deliverable now.
    Ready,
    /// Leased to a consumer.
    InFlight { until_ns: i64, consumer: u32 },
    /// Waiting for its retry delay to end.
    Waiting { until_ns: i64 },
    /// Waits for older records of its key in other partitions.
    Fenced,
    /// Waits to make its last attempt in isolation.
    Suspect,
    /// Waiting to be copied to the dead-letter topic.
    Dead(Cause),
}

impl Status {
    /// Returns when the status times out; [`i64::MAX`] if never.
    pub(super) fn until_ns(self) -> i64 {
        match self {
            Self::InFlight { until_ns, .. } | Self::Waiting { until_ns } => until_ns,
            Self::Ready | Self::Fenced | Self::Suspect | Self::Dead(_) => i64::MAX,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    /// Key hash; 0 if the record has no key. A delayed record has one only for fair delivery.
    pub key: u64,
    pub attempts: Attempts,
    /// Encoded size of the last delivery.
    pub size: u32,
    pub status: Status,
    /// The append time. For a delayed record, the due time, or the time of the restore if that is not
    /// known.
    pub since_ns: i64,
    /// When its TTL ends; [`i64::MAX`] if it has none or this is not known yet.
    pub expiry_ns: i64,
    /// Position of its last delivery among all deliveries of the subscription.
    pub sequence: u64,
    /// The time of that delivery; 0 if it preceded a restore.
    pub leased_ns: i64,
    /// Whether it no longer has to wait for other partitions.
    pub is_in_order: bool,
    /// Whether it was published with a delay.
    pub was_delayed: bool,
    /// Whether the progress record stores its [`Origin`], so that a restore need not read it.
    pub is_detached: bool,
    /// Whether it counts as active for its key in fair delivery.
    pub has_turn: bool,
}

impl Open {
    pub(super) fn with_origin(origin: Origin, attempts: Attempts, status: Status) -> Self {
        Self {
            key: origin.key,
            attempts,
            size: 0,
            status,
            since_ns: origin.since_ns,
            expiry_ns: origin.expiry_ns,
            sequence: 0,
            leased_ns: 0,
            is_in_order: false,
            was_delayed: origin.was_delayed,
            is_detached: false,
            has_turn: false,
        }
    }

    pub(super) fn origin(&self) -> Origin {
        Origin {
            key: self.key,
            since_ns: self.since_ns,
            was_delayed: self.was_delayed,
            expiry_ns: self.expiry_ns,
        }
    }
}
