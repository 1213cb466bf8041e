//! Gives idle consumers time to take a burst before `drop_oldest` discards any of it.

use super::local_partition::Source;
use crate::delivery::progress::Policy;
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
}

impl Source {
    /// Starts a burst if records have arrived while the consumers were idle.
    pub(super) fn begin_burst(&mut self, log: &Log, now_ns: i64) {
        let (partition, next) = (log.partition(self.handle), self.progress.next());
        if self.burst == Burst::Idle && next < partition.last_stable_offset() {
            let first = log.partitions().committed_batches(self.handle, next, &log.storage.memory).next();
            // Evicted records are not recent.
            let first = first.filter(|_| next >= partition.memory_start());
            self.burst = first.map_or(Burst::Behind, |it| Burst::Until(it.envelope.append_ns + GRACE_NS));
            self.burst.expire(now_ns);
        }
    }

    /// Notes whether a pull that could have taken more has left the consumers idle.
    pub(super) fn note_pull(&mut self, log: &Log, policy: &Policy) {
        let progress = &self.progress;
        if policy.drops_oldest
            && progress.next() >= log.partition(self.handle).last_stable_offset()
            && progress.first_ready(0).is_none()
            && progress.is_below_drop_limit(policy)
        {
            self.burst = Burst::Idle;
        }
    }
}
