//! Checks of the delivery state, which run only with debug assertions.
//!
//! Restored state is input, so its records are checked only once a replay has opened them.

use super::{DueIndex, KeyOrder, OpenRecords, Parked, Progress, Status};

/// The queues are not checked above this many records, which the callers do not otherwise visit.
const CHECKED_COUNT_MAX: u64 = 256;

impl Progress {
    /// Compares the counters and indexes with the records. Call it only from operations that visit
    /// every open record anyway.
    #[inline]
    pub(super) fn check_invariants(&self) {
        if !cfg!(debug_assertions) || self.open.is_paged() && self.tracked_count() > CHECKED_COUNT_MAX {
            return;
        }
        self.open.check_invariants(self.next);
        if self.tracked_count() <= CHECKED_COUNT_MAX {
            self.keys.check_invariants(&self.open, &self.parked);
        }
    }
}

impl KeyOrder {
    /// Checks that every queue can make progress, and that a restore would find its records.
    fn check_invariants(&self, records: &OpenRecords, parked: &DueIndex<Parked>) {
        assert!(self.early.keys().all(|offset| !records.contains(*offset)), "a record is open twice");
        for (offset, open) in &self.early {
            assert!(self.is_follower(records, *offset), "follower {offset} is not in its key's queue");
            assert!(!open.status.ignores_key(), "follower {offset} must be open");
        }
        for (offset, open) in records.iter().filter(|(_, open)| open.status == Status::Withheld) {
            assert!(
                self.leased_follower(records, open.key).is_some(),
                "nothing will release record {offset}"
            );
        }
        for (key, offset) in &self.blockers {
            let parked = parked.get(*offset).map(|(_, parked)| parked.key);
            let found = records.get(*offset).map(|open| open.key).or(parked);
            assert_eq!(found, Some(*key), "blocker {offset} is neither open nor parked");
        }
        for (key, queue) in self.queues.iter() {
            let blocker = self.blockers.get(&key);
            assert_eq!(queue.is_blocked, blocker.is_some(), "key {key:#x} has the wrong blocker");
            assert!(queue.held.iter().is_sorted_by_key(|held| held.offset), "key {key:#x} is out of order");
            let active = records.values().filter(|open| open.key == key && open.has_turn).count();
            assert_eq!(queue.active_count, active, "key {key:#x} has the wrong number of active records");
            assert!(
                queue
                    .due
                    .iter()
                    .chain(queue.delayed.iter().map(|(_, at)| at))
                    .chain(queue.demoted.iter().map(|(_, at)| at))
                    .all(|offset| parked.get(*offset).is_some()),
                "key {key:#x} lost a retry"
            );
            assert!(
                queue.is_blocked || queue.delayed.is_empty(),
                "key {key:#x} left a delayed record behind"
            );
            if let Some(backlog) = queue.backlog().filter(|_| !queue.is_stored) {
                let is_anchored = self.anchors.contains_key(&key) && queue.held.is_empty();
                let is_inferred =
                    |offset: &u64| *offset < backlog.first && !self.is_detached(records, *offset);
                assert!(blocker.is_some_and(is_inferred) || is_anchored, "a replay would miss key {key:#x}");
            }
        }
        assert!(self.anchors.keys().all(|key| self.queues.get(*key).is_some()), "an anchor has no backlog");
    }
}
