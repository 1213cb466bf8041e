//! Gives idle consumers time to take a burst before `drop_oldest` discards any of it.
//!
//! `drop_oldest` keeps the newest `max_in_flight` unsettled records, delivered or not. Counting only the
//! delivered ones would never let a slow consumer catch up. Without a grace period, a burst would therefore
//! be dropped even if the consumers keep up.

use crate::delivery::progress::{Policy, Progress};
use crate::log::Log;

/// How long a burst may wait for consumers, from the append of its first record.
const GRACE_NS: i64 = 1_000_000_000;

/// Whether the consumers of a partition keep up with it. Used only with `drop_oldest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Burst {
    /// They are behind, or no pull has shown otherwise.
    Behind,
    /// The last pull found nothing more to deliver.
    Idle,
    /// Nothing is dropped before this time.
    Until(i64),
}

impl Burst {
    pub fn is_active(self) -> bool {
        matches!(self, Self::Until(_))
    }

    /// Returns when the burst ends; [`i64::MAX`] if there is none.
    pub fn due_ns(self) -> i64 {
        if let Self::Until(ns) = self { ns } else { i64::MAX }
    }

    /// Ends a burst whose time is over. Returns `true` if it did.
    pub fn expire(&mut self, now_ns: i64) -> bool {
        let is_over = self.due_ns() <= now_ns;
        if is_over {
            *self = Self::Behind;
        }
        is_over
    }

    /// Starts a burst if records have arrived while the consumers were idle.
    pub fn begin(&mut self, log: &Log, handle: u32, next: u64, now_ns: i64) {
        let partition = log.partition(handle);
        if *self == Self::Idle && next < partition.last_stable_offset() {
            let first = log.partitions().committed_batches(handle, next, &log.storage.memory).next();
            // Evicted records are not recent.
            let first = first.filter(|_| next >= partition.memory_start());
            *self = first.map_or(Self::Behind, |it| Self::Until(it.envelope.append_ns + GRACE_NS));
            self.expire(now_ns);
        }
    }

    /// Notes whether a pull that could have taken more has left the consumers idle.
    pub fn note_pull(&mut self, log: &Log, handle: u32, progress: &Progress, policy: &Policy) {
        if policy.drops_oldest
            && progress.next() >= log.partition(handle).last_stable_offset()
            && progress.open.first_ready(0).is_none()
            && progress.is_below_drop_limit(policy)
        {
            *self = Self::Idle;
        }
    }
}
