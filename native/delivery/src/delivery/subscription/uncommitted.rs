//! Leases records in the tick that appends them, so that one commit covers a job and its lease.
//!
//! The progress then refers to records that no reader can see yet. A scan would take them for lost, so the
//! partition is neither scanned nor expired until they are visible. The caller must withhold the messages
//! until then. See `docs/design/delivery.md#one-commit-per-job`.
//!
//! Only a plain queue qualifies. `fair`, `drop_oldest`, suspects and added partitions can settle or reorder
//! records, and a transaction in the partition may still abort.

use super::Subscription;
use super::local_partition::{Source, Uncommitted};
use super::pull::{Pass, ScanKind};
use super::requests_and_stats::{PullRequest, Pulled};
use crate::batch;
use crate::delivery::ack_id::AckKeys;
use crate::log::Log;
use crate::read::encode_cache::EncodeCache;
use crate::read::reader::Filter;
use crate::time_format::Clock;

/// How long successive commits may keep a partition ahead of its visible records.
const AHEAD_NS_MAX: i64 = 50_000_000;
/// Each subscription checks its filter against at most this many records. More of them share a commit anyway.
const FILTERED_RECORDS_MAX: u64 = 16;

impl Source {
    /// Marks restored progress that the subscription's previous instance has left ahead of the commit.
    pub(super) fn note_restored_ahead(&mut self, log: &Log) {
        let (partition, end) = (log.partition(self.handle), self.progress.unread_from());
        let is_ahead = partition.visible < end && end <= partition.end;
        self.uncommitted = is_ahead.then_some(Uncommitted { end, since_ns: 0 });
    }

    /// Returns whether the progress includes records that are still not visible.
    pub(super) fn is_ahead_of_commit(&mut self, log: &Log) -> bool {
        self.uncommitted.take_if(|it| it.end <= log.partition(self.handle).visible);
        self.uncommitted.is_some()
    }

    /// Returns whether a scan may find a visible record to deliver.
    pub(super) fn has_deliverable(&self, log: &Log) -> bool {
        self.progress.next() < log.partition(self.handle).visible
            || self.progress.open.first_ready(0).is_some()
    }

    /// Returns whether a filter is known to accept all sealed records that have not been scanned.
    fn accepts_unscanned(&self, log: &mut Log, filter: &Filter) -> bool {
        let from = self.progress.next();
        let is_few = log.partition(self.handle).end - from <= FILTERED_RECORDS_MAX;
        is_few
            && log.read_uncommitted(self.handle, |log| {
                let mut scratch = Vec::new();
                log.partitions().committed_batches(self.handle, from, &log.storage.memory).all(|batch| {
                    batch::records(batch.bytes, &mut scratch).is_ok_and(|mut records| {
                        records.all(|it| it.is_ok_and(|it| (it.offset as u64) < from || filter.takes(&it)))
                    })
                })
            })
    }

    /// Returns when to check again if an expiry now could reach a record that is not visible.
    pub(super) fn expiry_postponed_until_ns(&self, now_ns: i64) -> Option<i64> {
        self.uncommitted.filter(|it| now_ns >= it.since_ns + AHEAD_NS_MAX).map(|_| now_ns + AHEAD_NS_MAX)
    }
}

impl Subscription {
    /// Like [`Subscription::pull`], for the records that the open tick has appended to one partition.
    ///
    /// It leases nothing unless the subscription is a plain queue that has scanned all visible
    /// records, its filter accepts the others, and this node owns it and leads all its partitions. A node
    /// unloads a partition's progress before it can truncate that partition, so no lease outlives a
    /// truncated record.
    pub fn pull_uncommitted(
        &mut self,
        (log, handle): (&mut Log, u32),
        encoder: (&mut Clock, &mut EncodeCache, &AckKeys),
        request: &PullRequest,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Pulled {
        // A short lease could expire, and its record become dead, before the record can be read.
        if request.lease_ns <= AHEAD_NS_MAX || self.policy.delay_ns > 0 {
            return Pulled::default();
        }
        let Some(at) =
            self.partitions.at(log, handle).filter(|at| self.may_scan_uncommitted(log, *at, now_ns))
        else {
            return Pulled::default();
        };
        log.seal_partition(handle);
        let (source, end) = (&mut self.partitions[at], log.partition(handle).end);
        if end <= source.progress.next().max(log.partition(handle).visible) {
            return Pulled::default();
        }
        // A scan would settle the records that the filter rejects, and acknowledged retention could remove them.
        let filter = self.selector.filter_for(log, source);
        if !filter.is_empty() && !source.accepts_unscanned(log, filter) {
            return Pulled::default();
        }
        let since_ns = source.uncommitted.take().map_or(now_ns, |it| it.since_ns);
        let mut pass = Pass::new(encoder, request, now_ns, out);
        log.read_uncommitted(handle, |log| self.scan(log, at, &mut pass, ScanKind::Pull));
        self.partitions[at].uncommitted = Some(Uncommitted { end, since_ns });
        self.partitions[at].update_log(log);
        pass.delivered
    }

    fn may_scan_uncommitted(&mut self, log: &Log, at: u32, now_ns: i64) -> bool {
        // The progress must be in the slot of its partition, so that one quorum commits both.
        let is_plain = self.partitions.scope.is_some() == log.replication.has_replicas()
            && !(self.policy.is_fair
                || self.policy.drops_oldest
                || self.isolation.has_suspects(&self.partitions))
            && (self.partitions.scope.is_none() || self.is_self_contained())
            && self.fences.is_empty();
        let source = &mut self.partitions[at];
        let partition = log.partition(source.handle);
        source.is_ahead_of_commit(log);
        is_plain
            && partition.transactions.is_none()
            && !source.is_redrive
            && !source.is_deleted(log)
            && log.topics().growth_times(source.topic).next().is_none()
            && source.progress.next() >= partition.visible
            && !source.progress.is_replaying()
            && source.expiry_postponed_until_ns(now_ns).is_none()
    }

    /// Returns whether a pull has skipped deliverable records, which the next commit or the response of another
    /// partition releases.
    pub fn awaits_commit(&mut self, log: &Log, now_ns: i64) -> bool {
        let sources = &mut self.partitions;
        self.withheld.retain(|at| {
            sources
                .get_mut(*at as usize)
                .is_some_and(|it| it.is_ahead_of_commit(log) || it.progress.expects_response(now_ns))
        });
        !self.withheld.is_empty()
    }

    /// Lets [`Subscription::expire`] reach the partitions that are due, if their records are visible.
    pub fn confirm_commits(&mut self, log: &Log, now_ns: i64) {
        for (_, at) in self.due.iter().take_while(|(due_ns, _)| *due_ns <= now_ns) {
            self.partitions[*at].is_ahead_of_commit(log);
        }
    }
}
