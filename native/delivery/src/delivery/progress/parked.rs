//! The records that wait for a retry outside the open records. See `parking`.
//!
//! Each takes about 50 bytes of memory, or 80 with a key.

use super::attempt_counts::Attempts;
use super::key_order::KeyOrder;
use super::open_record::{Origin, Status};
use crate::delivery::due_index::{Due, DueIndex};

/// The due time of a parked record that is due, and waits for its key's turn or blocker.
pub(super) const OVERDUE_NS: i64 = i64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Parked {
    /// Key hash; 0 if the record has no key.
    pub key: u64,
    /// The append time, or the due time of a delayed record.
    pub since_ns: i64,
    pub attempts: Attempts,
    pub was_delayed: bool,
}

impl Parked {
    pub(super) fn origin(self) -> Origin {
        Origin { was_delayed: self.was_delayed, ..Origin::appended(self.key, self.since_ns) }
    }

    /// Returns the key that orders the record across partitions, or 0.
    pub fn ordering_key(self) -> u64 {
        if self.was_delayed { 0 } else { self.key }
    }
}

impl Status {
    pub(super) fn of_parked(due: Due) -> Self {
        if matches!(due.ns, 0 | OVERDUE_NS) { Self::Ready } else { Self::Waiting { until_ns: due.ns } }
    }
}

impl DueIndex<Parked> {
    pub(super) fn set_due(&mut self, offset: u64, ns: i64) -> Parked {
        let (_, parked) = self.remove(offset).expect("the record is parked");
        self.insert(Due { ns, offset }, parked);
        parked
    }

    /// Makes a parked record releasable that became due while it was behind its key's blocker.
    pub(super) fn wake(&mut self, offset: u64) {
        if self.get(offset).is_some_and(|(due, _)| due.ns == OVERDUE_NS) {
            self.set_due(offset, 0);
        }
    }

    /// Returns `true` if a parked record was made releasable by something other than time.
    pub(crate) fn has_woken(&self) -> bool {
        self.earliest().is_some_and(|due| due.ns == 0)
    }
}

impl KeyOrder {
    /// Adds a parked record that is due to the queue of its key.
    pub(super) fn queue_parked(&mut self, parked: &mut DueIndex<Parked>, offset: u64) {
        let Parked { key, .. } = parked.set_due(offset, OVERDUE_NS);
        let is_blocked = self.blockers.contains_key(&key);
        self.queues.update(key, |queue| {
            queue.due.insert(offset);
            queue.is_blocked = is_blocked;
        });
    }

    /// Removes a parked record from the queue of its key, if it is there.
    pub(super) fn dequeue_parked(&mut self, due: Due, parked: Parked) {
        if due.ns == OVERDUE_NS {
            self.queues.update(parked.key, |queue| {
                queue.remove_due(due.offset);
                queue.delayed.remove(&(parked.since_ns, due.offset));
            });
        }
    }

    /// Returns the parked records that take part in key order.
    pub(super) fn parked_in_order<'a>(
        &self,
        parked: &'a DueIndex<Parked>,
    ) -> impl Iterator<Item = Parked> + 'a {
        // Without blockers, no parked record has a key.
        let from = if self.blockers.is_empty() { u64::MAX } else { 0 };
        parked.iter_from(from).map(|(_, parked)| parked).filter(|parked| parked.ordering_key() != 0)
    }
}
