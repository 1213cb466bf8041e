//! Applies the delivery rules of SQS queues, and leases several records of a key to a receive from a FIFO queue.
//!
//! A FIFO queue's delay is applied here and is not stored in each message, because a change of the setting
//! would then reorder a group. In a standard queue, a late ack of any delivery settles the record. Otherwise
//! a job that outlasts its visibility timeout would run forever.

use super::{Scan, Unwritten, key_hash};
use crate::batch::RecordRef;
use crate::delivery::LEASE_S_MIN;
use crate::limits::READ_SCAN_BYTES_MAX;

/// A receive scans ahead until this many keys have a ready record, to find more records of the first ones.
const READY_KEYS_MAX: usize = 100;
/// A lease of at most this duration stands for a visibility timeout of 0.
const INSTANT_LEASE_NS: i64 = (LEASE_S_MIN * 1e9) as i64;

impl Scan<'_> {
    /// Like [`Scan::deliver_available`], for a pull that leases as many records of a key as it can before those
    /// of the next key. It therefore scans before it leases.
    pub(super) fn deliver_batches(&mut self) -> bool {
        loop {
            let is_rescanned = self.rescan();
            let is_rescan_paused = self.source.progress.keys.rescan_from().is_some();
            let is_scanned = self.new_records() && is_rescanned;
            let was_ahead = self.is_far_ahead();
            // The scan may have used the whole budget.
            let budget = std::mem::replace(&mut self.budget_bytes, self.scanned_bytes + READ_SCAN_BYTES_MAX);
            let is_delivered = self.deliver_ready();
            self.budget_bytes = budget;
            if !is_delivered || !is_scanned {
                return false;
            }
            let starts_rescan = !is_rescan_paused && self.source.progress.keys.rescan_from().is_some();
            if !starts_rescan && (!was_ahead || self.is_far_ahead()) {
                return true;
            }
        }
    }

    /// Returns `true` if the scan of [`Scan::deliver_batches`] must pause.
    pub(super) fn is_far_ahead(&self) -> bool {
        let progress = &self.source.progress;
        (progress.open.ready_count() >= READY_KEYS_MAX || !progress.has_room(self.policy))
            && !self.waits_for_restored_leases()
    }

    /// Leases the records that follow a leased one with its key, up to the first that has to wait or be read.
    pub(super) fn deliver_followers(&mut self, mut previous: u64) {
        while !self.is_full()
            && !self.is_over_budget()
            && self.source.progress.leases().may_grant(self.policy)
            && let Some((key, offset)) = self.find_follower(previous)
        {
            let mut must_wait = true;
            self.read_record(offset, |scan, found| {
                must_wait = found.is_some_and(|(batch, record)| {
                    scan.policy.is_within_delay(batch.append_ns, scan.now_ns)
                        || scan.log.storage.clock.delivery_ns(record.headers, batch.append_ns).is_some()
                });
                if !must_wait {
                    scan.source.progress.open_follower(key, offset);
                    must_wait = scan.deliver_found(offset, found);
                    scan.source.progress.close_follower(offset);
                }
                must_wait
            });
            if must_wait {
                return;
            }
            if self.source.progress.is_leased(offset) {
                previous = offset;
            }
        }
    }

    fn find_follower(&mut self, previous: u64) -> Option<(u64, u64)> {
        if self.source.progress.load_followers(previous) {
            self.rescan();
        }
        self.source.progress.next_follower(self.policy, previous)
    }

    /// Returns `true` if a FIFO queue leases nothing, because the replay may yet find a lease with any key.
    #[inline]
    pub(super) fn waits_for_restored_leases(&self) -> bool {
        self.policy.is_fifo_queue() && !self.is_dry_run && self.source.progress.leases().has_unreplayed()
    }

    /// Returns `false` if a ready record waits for the leases of its key, or becomes dead instead of being leased.
    pub(super) fn is_receivable(&mut self, record: &RecordRef<'_>, offset: u64) -> bool {
        let progress = &mut self.source.progress;
        if self.policy.by_key && progress.withhold_for_followers(offset, key_hash(record)) {
            return false;
        }
        let is_dead = progress.fail_if_exhausted(self.policy, offset);
        if is_dead {
            self.unwritten = Unwritten::Settled;
        }
        !is_dead
    }

    /// Returns `true` if the pull's leases end before its consumer can acknowledge them.
    #[inline]
    pub(super) fn has_instant_leases(&self) -> bool {
        self.policy.is_sqs_queue && self.request.lease_ns <= INSTANT_LEASE_NS
    }
}
