//! Skips replaced records, and withholds a replacing record until no earlier one of its job can run.

use super::{Scan, Unwritten, key_hash};
use crate::batch::{self, RecordRef};
use crate::delivery::progress::{LeasedJob, LogUpdate};
use crate::delivery::subscription::requests_and_stats::MS_NS;
use crate::replacement::Replacement;

/// The time after which a record checks again whether its predecessor is listed as replaced.
const COMMIT_RECHECK_NS: i64 = 10 * MS_NS;
/// The same for the end of its predecessor's lease.
const LEASE_RECHECK_NS: i64 = 100 * MS_NS;

/// Returns a record's idempotency key and marker, if it replaces a job.
#[inline]
fn replacement_of<'a>(record: &RecordRef<'a>) -> Option<(&'a [u8], Replacement)> {
    Some((record.idempotency_key?, Replacement::of(record.headers)?))
}

impl Scan<'_> {
    #[inline]
    pub(super) fn is_replaced(&self, offset: u64) -> bool {
        self.replaced.is_some_and(|replaced| replaced.contains(offset))
    }

    /// Settles a ready record that is replaced.
    pub(super) fn settle_replaced(&mut self, offset: u64) {
        self.source.progress.settle_as_replaced(offset);
        self.unwritten = self.unwritten.max(Unwritten::Delivered);
        self.has_settled_replaced = true;
    }

    /// Applies the marker of a newly scanned record to the record that it replaces.
    #[inline]
    pub(super) fn follow_marker(&mut self, record: &RecordRef<'_>) {
        if let Some((_, Replacement { previous: Some(previous), .. })) = replacement_of(record) {
            self.request_mark(previous, record);
            self.source.progress.settle_held_as_replaced(previous, key_hash(record));
        }
    }

    /// Asks the log to list a predecessor of `record` as replaced. Returns `false` if that is not needed.
    fn request_mark(&mut self, offset: u64, record: &RecordRef<'_>) -> bool {
        let stored = self.log.partition(self.source.handle).start_offset()..record.offset as u64;
        let is_needed = stored.contains(&offset) && !self.is_replaced(offset);
        if is_needed {
            self.source.progress.replacements.log_updates.push(LogUpdate::Replaced(offset));
        }
        is_needed
    }

    /// Postpones a ready record and returns `true` if an earlier record of its job is leased or could still be.
    #[inline]
    pub(super) fn waits_for_predecessor(&mut self, record: &RecordRef<'_>, offset: u64) -> bool {
        replacement_of(record).is_some_and(|(id, marker)| self.postpone_replacing(record, offset, id, marker))
    }

    #[inline(never)]
    fn postpone_replacing(
        &mut self,
        record: &RecordRef<'_>,
        offset: u64,
        id: &[u8],
        marker: Replacement,
    ) -> bool {
        let mut is_unmarked = false;
        for earlier in [marker.previous, marker.started].into_iter().flatten() {
            is_unmarked |= self.request_mark(earlier, record);
        }
        let wait_ns = if is_unmarked {
            COMMIT_RECHECK_NS
        } else if self.has_leased_predecessor(offset, batch::key_hash(id)) {
            LEASE_RECHECK_NS
        } else {
            return false;
        };
        self.source.progress.postpone(offset, self.now_ns + wait_ns);
        true
    }

    /// Returns whether a replaced record below `offset` is leased, and may belong to the job `id`.
    fn has_leased_predecessor(&mut self, offset: u64, id: u128) -> bool {
        let leased = self.source.progress.replacements.leased.range(..offset);
        let candidates = leased.filter(|(_, job)| !matches!(job, LeasedJob::Id(other) if *other != id));
        let candidates: Vec<_> = candidates.map(|(at, job)| (*at, *job)).collect();
        candidates.into_iter().any(|(at, mut job)| {
            if job == LeasedJob::Unread {
                self.read_record(at, |_, found| {
                    let key = found.map(|(_, record)| record.idempotency_key.unwrap_or_default());
                    job = key.map_or(LeasedJob::Removed, |key| LeasedJob::Id(batch::key_hash(key)));
                    true
                });
                self.source.progress.replacements.leased.insert(at, job);
            }
            !matches!(job, LeasedJob::Id(other) if other != id)
        })
    }
}
