//! The in-memory state of one open record.

use super::Attempts;
use crate::delivery::fields::{read_delta, write_delta};
use crate::leb128;

/// Consumer id of restored leases.
pub(super) const RESTORED_CONSUMER: u32 = 0;

/// The delivery attempt has already ended, so the operation had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale;

/// The result of looking up a record in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// Key hash, or 0.
    pub key: u64,
    /// The append time, or the due time of a delayed record.
    pub since_ns: i64,
    pub was_delayed: bool,
    /// When its TTL ends; [`i64::MAX`] if it has none or this is not known yet.
    pub expiry_ns: i64,
}

impl Origin {
    pub(super) const fn appended(key: u64, append_ns: i64) -> Self {
        Self { key, since_ns: append_ns, was_delayed: false, expiry_ns: i64::MAX }
    }

    pub(super) const fn delayed(key: u64, due_ns: i64) -> Self {
        Self { key, since_ns: due_ns, was_delayed: true, expiry_ns: i64::MAX }
    }
}

/// Set in the consumer ids that are derived from a worker's name, and so mean the same on every node.
const WORKER_ID_BIT: u32 = 1 << 31;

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
    /// Waits until no follower of it is leased.
    Withheld,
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
            Self::Ready | Self::Fenced | Self::Withheld | Self::Suspect | Self::Dead(_) => i64::MAX,
        }
    }
}

/// Describes the latest lease of a record. Unknown fields are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LeaseInfo {
    pub leased_ns: i64,
    /// The consumer id, if it is that of a worker.
    pub worker: u32,
    /// Tells the lease from one with the same delivery number, which a crash kept from being stored.
    pub tag: u16,
}

impl LeaseInfo {
    pub(super) fn new(until_ns: i64, consumer: u32) -> Self {
        let worker = if consumer & WORKER_ID_BIT == 0 { 0 } else { consumer };
        Self { leased_ns: 0, worker, tag: Self::tag_of(until_ns.div_euclid(1_000_000) as u64) }
    }

    /// Returns the tag of the lease whose ack id has this expiry.
    pub(super) fn tag_of(until_ms: u64) -> u16 {
        (until_ms as u16).max(1)
    }

    pub(super) fn encode(self, out: &mut Vec<u8>, previous_ns: &mut i64) {
        write_delta(out, previous_ns, self.leased_ns);
        leb128::write(out, u64::from(self.worker) << 16 | u64::from(self.tag));
    }

    pub(super) fn decode(rest: &mut &[u8], previous_ns: &mut i64) -> Option<Self> {
        let (leased_ns, code) = (read_delta(rest, previous_ns)?, leb128::read(rest)?);
        Some(Self { leased_ns, worker: (code >> 16).try_into().ok()?, tag: code as u16 })
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    /// Key hash; 0 if the record has no key. That of a delayed record is 0 until a pull needs it.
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
    pub lease: LeaseInfo,
    /// Whether it no longer has to wait for other partitions.
    pub is_in_order: bool,
    /// Whether it was published with a delay.
    pub was_delayed: bool,
    /// Whether it is a delayed record that must lock its key from the other partitions.
    pub is_contender: bool,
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
            lease: LeaseInfo::default(),
            is_in_order: false,
            was_delayed: origin.was_delayed,
            is_contender: false,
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
