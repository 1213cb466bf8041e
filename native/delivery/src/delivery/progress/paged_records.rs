//! Moves the open records to the progress pages while there are many, so that a write stores only the changes.
//!
//! A paged record is stored with its key, and so is every backlog. A restore therefore needs no replay.

use super::open_records::OpenRecords;
use super::page_format::PagedRecord;
use super::{Cause, Open, Policy, Progress, Saved, Status};

/// Limits in multiples of [`Policy::listed_retries_max`]. The progress record lists up to `LISTED_MAX` open
/// records, and leases from up to `LEASE_RUNS_MAX` pulls. It lists them again at `LISTED_AGAIN`.
const LISTED_MAX: usize = 32;
const LEASE_RUNS_MAX: usize = 4;
const LISTED_AGAIN: usize = 2;

impl Progress {
    /// Decides whether the next write lists the open records or pages them.
    pub(super) fn choose_record_storage(&mut self, policy: &Policy) {
        let (count, unit) = (self.unsettled_count(), policy.listed_retries_max);
        if self.open.is_paged() {
            if count <= LISTED_AGAIN * unit {
                self.note_open_records();
                self.open.set_paged(false);
            }
        } else if count > LEASE_RUNS_MAX * unit
            && !self.is_replaying()
            && (count > LISTED_MAX * unit || self.leases().runs().len() > LEASE_RUNS_MAX * unit)
        {
            self.open.set_paged(true);
            self.note_open_records();
            self.keys.store_backlogs();
        }
    }

    fn note_open_records(&mut self) {
        let offsets: Vec<u64> = self.open.iter().chain(&self.keys.early).map(|(offset, _)| *offset).collect();
        for offset in offsets {
            // This also notes the record as changed.
            self.find(offset).expect("it is open").is_detached = true;
        }
    }

    /// Applies a policy to the records that were restored from pages, as a replay does to listed ones.
    pub(super) fn adopt_paged_records(&mut self, policy: &Policy) {
        if !self.open.is_paged() {
            return;
        }
        let records: Vec<_> = self.open.iter().map(|(offset, open)| (*offset, *open)).collect();
        let mut changed = self.open.take_changed();
        self.open.clear();
        for (offset, mut open) in records {
            let (stored, is_last) = (open.status, open.attempts.are_used_up(policy));
            match stored {
                // On the last attempt, the consumer may finish even if leases are not inherited.
                Status::InFlight { .. } if self.resumed.inherits_leases || is_last => {}
                Status::InFlight { .. } if self.cancelled.contains(offset) => {}
                Status::InFlight { .. } => {
                    if open.attempts.is_unstarted() {
                        open.attempts.expire();
                    }
                    open.status = Status::Ready;
                }
                Status::Ready | Status::Waiting { .. } if is_last => {
                    open.status = Status::Dead(Cause::Attempts);
                }
                Status::Waiting { until_ns } => {
                    let until_ns = policy.limit_wait(until_ns, open.origin(), open.attempts);
                    open.status = Status::Waiting { until_ns };
                }
                _ => {}
            }
            if open.status != stored {
                changed.insert(offset);
            }
            if self.keys.reopen(&mut self.open, offset, open, policy.by_key)
                && matches!(open.status, Status::InFlight { .. })
            {
                self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
            }
        }
        self.open.take_changed();
        for offset in changed {
            self.open.note_changed(offset);
        }
    }
}

impl From<&Open> for PagedRecord {
    fn from(open: &Open) -> Self {
        Self { saved: Saved::new(open.attempts, open.status), origin: open.origin(), lease: open.lease }
    }
}

impl OpenRecords {
    /// Applies an entry of a page to freshly decoded state.
    pub(super) fn load(&mut self, offset: u64, record: Option<PagedRecord>) {
        self.remove(offset);
        let Some(PagedRecord { saved, origin, lease }) = record else { return };
        if let Some((status, attempts)) = saved.status() {
            self.insert(
                offset,
                Open { lease, is_detached: true, ..Open::with_origin(origin, attempts, status) },
            );
        }
    }
}
