//! The state of a partition's replaced records. See `replaced`.

use crate::log::{RemoteRequest, Replaced, STARTED_RANGES_MAX};
use crate::offset_set::OffsetSet;
use std::collections::BTreeMap;

/// The change of a record that a pull must report to the log.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LogUpdate {
    /// It was delivered.
    Started { subscription: u64, offset: u64, until_ns: i64 },
    /// A scanned record replaces it, but the log does not list it yet.
    Replaced(u64),
}

/// The state of the idempotency key of a leased record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeasedJob {
    Unread,
    Id(u128),
    /// The record is gone, so it may belong to any job.
    Removed,
}

/// A record's progress through the requests that it needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RemoteWait {
    /// The number of requests that have cleared it.
    pub cleared_count: u8,
    /// Until this time, a pull waits for the responses even if it would otherwise return at once.
    pub extends_pulls_until_ns: i64,
    /// The time until which it was last postponed. A record that waits until another time was nacked.
    pub postponed_until_ns: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Replacements {
    /// The version of the replaced offsets that was last applied.
    pub(super) version: u64,
    /// The replaced records that are leased. Their successors wait for them.
    pub leased: BTreeMap<u64, LeasedJob>,
    /// Recent deliveries, if the log tracks those of the partition.
    pub(super) started: OffsetSet,
    pub log_updates: Vec<LogUpdate>,
    pub remote_requests: Vec<RemoteRequest>,
    /// The undelivered records that have needed a request to another partition.
    pub remote_waits: BTreeMap<u64, RemoteWait>,
}

impl Replacements {
    /// Returns whether `Progress::settle_replaced` may have work to do.
    #[inline]
    pub(crate) fn is_behind(&self, replaced: &Replaced) -> bool {
        self.version != replaced.version() || !self.leased.is_empty()
    }

    /// Remembers a delivery for `Progress::has_finished`. All records below `floor` are settled.
    pub(crate) fn note_started(&mut self, offset: u64, floor: u64) {
        let started = &mut self.started;
        started.remove_ranges_below(if started.range_count() < STARTED_RANGES_MAX {
            floor
        } else {
            u64::MAX
        });
        started.insert(offset..offset + 1);
    }
}
