//! Skips replaced records, and withholds a replacing record until no earlier one of its job can run. A redriven
//! copy is withheld until its job is known to have no replacement.

use super::{Scan, Unwritten, key_hash};
use crate::batch::{self, RecordRef, copied_job};
use crate::delivery::progress::{LeasedJob, LogUpdate, RemoteWait};
use crate::delivery::subscription::requests_and_stats::MS_NS;
use crate::log::{RemoteAction, RemoteRequest, Waiter};
use crate::replacement::Replacement;

/// The time after which a record checks again whether its predecessor is listed as replaced.
const COMMIT_RECHECK_NS: i64 = 10 * MS_NS;
/// The same for the end of its predecessor's lease, and for a repeated request to another partition.
const LEASE_RECHECK_NS: i64 = 100 * MS_NS;
/// The time for which a record's first request to another partition keeps an empty pull waiting.
const RESPONSE_WAIT_NS: i64 = 250 * MS_NS;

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
        if let Some((id, marker)) = replacement_of(record) {
            self.apply_marker(record, id, &marker);
        }
    }

    #[inline(never)]
    fn apply_marker(&mut self, record: &RecordRef<'_>, id: &[u8], marker: &Replacement) {
        if let Some(previous) = marker.previous {
            self.request_mark(previous, record);
            self.source.progress.settle_held_as_replaced(previous, key_hash(record));
        }
        // Without a delay, the record would queue behind the key of a started job that is retried.
        if let Some(started) = marker.started.filter(|started| self.source.progress.was_delivered(*started))
            && crate::delay::due_ns(record.headers, 0).is_none()
        {
            self.request_mark(started, record);
        }
        if !self.is_replaced(record.offset as u64) {
            let moved = RemoteRequest::of_marker(self.source.topic_id, id, marker);
            self.source.progress.replacements.remote_requests.extend(moved);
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

    /// Postpones a ready record and returns `true` if it may be replaced, or if an earlier record of its job is
    /// leased or could still be.
    #[inline]
    pub(super) fn waits_for_job(&mut self, record: &RecordRef<'_>, offset: u64) -> bool {
        if self.reports_starts && self.log.is_being_replaced(self.source.handle, offset) {
            self.source.progress.postpone(offset, self.now_ns + COMMIT_RECHECK_NS);
            return true;
        }
        if self.source.is_redrive {
            return self.postpone_copy(record, offset);
        }
        replacement_of(record)
            .is_some_and(|(id, marker)| self.postpone_replacing(record, offset, id, &marker))
    }

    /// Postpones a redriven copy and returns `true`, unless its job is known to have no replacement.
    #[inline(never)]
    fn postpone_copy(&mut self, record: &RecordRef<'_>, offset: u64) -> bool {
        let Some((id, origin)) =
            copied_job(record).filter(|_| self.log.replication.features.replaces_remotely())
        else {
            return false;
        };
        let mut requests = [None; 2];
        for (request, partition) in
            requests.iter_mut().zip(self.log.topics().partitions_of_job(origin, record.key, id))
        {
            let Some(partition) = partition else { continue };
            let needed = RemoteRequest::new(RemoteAction::FindReplacement, partition, id, origin);
            match self.log.find_replacement_now(&needed, self.now_ns) {
                None => *request = Some(needed),
                Some(false) => {}
                Some(true) => {
                    self.source.progress.replacements.log_updates.push(LogUpdate::Replaced(offset));
                    self.source.progress.postpone(offset, self.now_ns + COMMIT_RECHECK_NS);
                    return true;
                }
            }
        }
        self.postpone_until_cleared(offset, &requests)
    }

    /// Sends the first of `requests` that has not cleared a record, and postpones that record. Returns `false`
    /// if there is none.
    fn postpone_until_cleared(&mut self, offset: u64, requests: &[Option<RemoteRequest>]) -> bool {
        let (position, replacements) = ((self.source.id(), offset), &mut self.source.progress.replacements);
        let cleared = replacements.remote_waits.get(&offset).map(|wait| wait.cleared_count);
        let mut remaining = (0..).zip(requests).skip(cleared.unwrap_or(0).into());
        let Some((step, request)) = remaining.find_map(|(step, request)| Some((step, (*request)?))) else {
            return false;
        };
        let waiter = Some(Waiter { subscription: self.subscription, position, step });
        replacements.remote_requests.push(RemoteRequest { waiter, ..request });
        // The response ends the wait. A remote owner, however, polls only at the deadline that it has received.
        let until_ns = self.now_ns + if cleared.is_some() { LEASE_RECHECK_NS } else { COMMIT_RECHECK_NS };
        let extends_pulls_until_ns = self.now_ns + RESPONSE_WAIT_NS;
        let first = RemoteWait { cleared_count: 0, extends_pulls_until_ns, postponed_until_ns: until_ns };
        replacements.remote_waits.entry(offset).or_insert(first).postponed_until_ns = until_ns;
        self.source.progress.postpone(offset, until_ns);
        true
    }

    #[inline(never)]
    fn postpone_replacing(
        &mut self,
        record: &RecordRef<'_>,
        offset: u64,
        id: &[u8],
        marker: &Replacement,
    ) -> bool {
        let mut is_unmarked = false;
        // A slower subscription may still need a job that this one has finished.
        let started = marker.started.filter(|started| !self.source.progress.has_finished(*started));
        for earlier in [marker.previous, started].into_iter().flatten() {
            is_unmarked |= self.request_mark(earlier, record);
        }
        let wait_ns = if is_unmarked {
            COMMIT_RECHECK_NS
        } else if self.has_leased_predecessor(offset, batch::key_hash(id)) {
            LEASE_RECHECK_NS
        } else {
            let moved = RemoteRequest::of_marker(self.source.topic_id, id, marker);
            let copies = self.redrive_topic.and_then(|name| self.log.partition_with_copies(name)).map(|it| {
                RemoteRequest::new(RemoteAction::WithdrawCopies, it, id, (self.source.id(), offset))
            });
            return self.postpone_until_cleared(offset, &[moved, copies]);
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
