//! Checks of the delivery state, which run only with debug assertions.
//!
//! Restored state is input, so its records are checked only once a replay has opened them.

use super::{Policy, Progress, Status, RESTORED_CONSUMER};

/// Key order is not checked above this many held records, which the callers do not otherwise visit.
const CHECKED_HELD_MAX: usize = 256;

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
        self.check_overflows();
        if self.held.len() <= CHECKED_HELD_MAX {
            self.check_key_order();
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
        assert_eq!(self.waiting_count, waiting, "wrong number of retries");
        assert_eq!(self.fenced_count, fenced, "wrong number of fenced records");
        assert_eq!(self.dead_count, dead, "wrong number of dead records");
    }

    /// Checks that each key's records form one ascending list, in which all but the first are held.
    fn check_key_order(&self) {
        let (mut keys_count, mut held_total) = (0, 0);
        for (&first, open) in &self.open {
            let Some(newest) = self.newest.get(&open.key) else { continue };
            let (mut last, mut later, mut held_count) = (first, open.later, 0);
            while later != 0 {
                let held = self.held.get(&later).expect("the later records of a key are held");
                assert!(last < later && held.key == open.key, "record {later} must not follow {last}");
                (last, later, held_count) = (later, held.later, held_count + 1);
            }
            assert_eq!(newest.offset, last, "wrong newest record for the key of record {first}");
            assert_eq!(newest.held_count, held_count, "wrong number of records held by record {first}");
            keys_count += 1;
            held_total += held_count;
        }
        assert_eq!(self.newest.len(), keys_count, "each key must have one record that is not held");
        assert_eq!(self.held.len(), held_total, "a held record has no predecessor");
        assert_eq!(
            self.early_count,
            self.held.range(..self.keyed_from).count(),
            "wrong number of held records that predate key order"
        );
    }

    fn check_overflows(&self) {
        let (mut evicted, mut rescans, mut free) = (0, 0, 0);
        for (key, overflow) in &self.overflows {
            let is_free = !self.newest.contains_key(key);
            assert!(!is_free || overflow.after.is_some(), "key {key:#x} has no open record and no rescan");
            evicted += overflow.count;
            rescans += usize::from(overflow.after.is_some());
            free += usize::from(is_free);
        }
        assert_eq!(self.overflow_count, evicted, "wrong number of evicted records");
        assert_eq!(self.rescan_count, rescans, "wrong number of keys in the rescan");
        assert_eq!(self.free_count, free, "wrong number of keys without an open record");
        assert_eq!(self.rescan_from.is_some(), rescans > 0, "a rescan runs exactly while it has keys");
    }
}
