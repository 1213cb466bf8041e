//! Checks of the delivery state, which run only with debug assertions.
//!
//! Restored state is input, so its records are checked only once a replay has opened them.

use super::{Policy, Progress, Status, RESTORED_CONSUMER};

/// The queues are not checked above this many records, which the callers do not otherwise visit.
const CHECKED_COUNT_MAX: u64 = 256;

impl Progress {
    /// Returns whether one more lease stays within the in-flight limit.
    pub(crate) fn is_below_lease_limit(&self, policy: &Policy) -> bool {
        self.leased_count < policy.in_flight_max
    }

    /// Compares the counters and indexes with the records. Call it only from operations that visit
    /// every open record anyway.
    #[inline]
    pub(super) fn check_invariants(&self) {
        if !cfg!(debug_assertions) {
            return;
        }
        self.check_open_records();
        if self.tracked_count() <= CHECKED_COUNT_MAX {
            self.check_queues();
        }
    }

    fn check_open_records(&self) {
        let mut ready = self.ready.iter();
        let (mut leased, mut inherited, mut waiting, mut fenced, mut dead) = (0, 0, 0, 0, 0);
        for (offset, open) in &self.open {
            assert!(*offset < self.next, "open record {offset} was not scanned");
            assert!(self.due_ns <= open.status.until_ns(), "record {offset} times out before the next check");
            assert!(
                open.attempts.untried <= open.attempts.delivered,
                "record {offset} has negative attempts"
            );
            match open.status {
                Status::Ready => assert_eq!(ready.next(), Some(offset), "wrong set of ready records"),
                Status::InFlight { consumer, .. } => {
                    leased += 1;
                    inherited += usize::from(consumer == RESTORED_CONSUMER);
                }
                Status::Waiting { .. } => waiting += 1,
                Status::Fenced => fenced += 1,
                Status::Dead(_) => dead += 1,
                Status::Suspect => {}
            }
        }
        assert_eq!(ready.next(), None, "wrong set of ready records");
        assert_eq!(self.leased_count, leased, "wrong number of leases");
        assert_eq!(self.inherited_count, inherited, "wrong number of restored leases");
        assert_eq!(self.waiting.len(), waiting, "wrong number of retries");
        assert_eq!(self.fenced_count, fenced, "wrong number of fenced records");
        assert_eq!(self.dead_count, dead, "wrong number of dead records");
    }

    /// Checks that every queue can make progress, and that a restore would find its records.
    fn check_queues(&self) {
        for (key, offset) in &self.blockers {
            let parked = self.parked.get(*offset).map(|(_, parked)| parked.key);
            let found = self.open.get(offset).map(|open| open.key).or(parked);
            assert_eq!(found, Some(*key), "blocker {offset} is neither open nor parked");
        }
        for (key, queue) in self.queues.iter() {
            let blocker = self.blockers.get(&key);
            assert_eq!(queue.is_blocked, blocker.is_some(), "key {key:#x} has the wrong blocker");
            assert!(queue.held.iter().is_sorted_by_key(|held| held.offset), "key {key:#x} is out of order");
            let active = self.open.values().filter(|open| open.key == key && open.has_turn).count();
            assert_eq!(queue.active_count, active, "key {key:#x} has the wrong number of active records");
            assert!(
                queue.due.iter().all(|offset| self.parked.get(*offset).is_some()),
                "key {key:#x} lost a retry"
            );
            if let Some(backlog) = queue.backlog().filter(|_| !queue.is_stored) {
                let is_anchored = self.anchors.contains_key(&key) && queue.held.is_empty();
                let is_inferred = |offset: &u64| *offset < backlog.first && !self.is_detached(*offset);
                assert!(blocker.is_some_and(is_inferred) || is_anchored, "a replay would miss key {key:#x}");
            }
        }
        assert!(self.anchors.keys().all(|key| self.queues.get(*key).is_some()), "an anchor has no backlog");
    }
}
