//! Serves pulls by visiting the partitions with deliverable records in round-robin order.

use super::Subscription;
use super::local_partition::Unwritten;
use super::page_reader::{Purpose, Read};
use super::requests_and_stats::{PullRequest, Pulled};
use super::scan::Scan;
use crate::delivery::ack_id::AckKeys;
use crate::delivery::progress::Totals;
use crate::limits::{PULL_PARTITIONS_MAX, READ_SCAN_BYTES_MAX};
use crate::log::{Feature, Log, Replaced};
use crate::read::encode::Form;
use crate::read::encode_cache::EncodeCache;
use crate::time_format::Clock;
use std::collections::BTreeSet;

/// Maximum log changes to examine individually before marking all remote slots as updated.
const UPDATES_MAX: usize = 1_024;

/// The request of a scan that leases nothing.
pub(super) const DRY_RUN: PullRequest = PullRequest {
    messages_max: 1,
    bytes_max: usize::MAX,
    lease_ns: 0,
    form: Form::Json,
    consumer: 0,
    is_prefetch: false,
    is_sqs_receive: false,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanKind {
    Pull,
    /// Only finds the keys for fair delivery.
    LookAhead,
    /// Only updates the counts.
    DryRun,
}

/// The state that the scans of one pull share.
pub(super) struct Pass<'a> {
    clock: &'a mut Clock,
    encoded: &'a mut EncodeCache,
    keys: &'a AckKeys,
    request: &'a PullRequest,
    now_ns: i64,
    out: &'a mut Vec<u8>,
    /// The length of `out` before the pull.
    start: usize,
    scanned_bytes: usize,
    pub delivered: Pulled,
}

impl<'a> Pass<'a> {
    pub fn new(
        (clock, encoded, keys): (&'a mut Clock, &'a mut EncodeCache, &'a AckKeys),
        request: &'a PullRequest,
        now_ns: i64,
        out: &'a mut Vec<u8>,
    ) -> Self {
        let (start, delivered) = (out.len(), Pulled::default());
        Self { clock, encoded, keys, request, now_ns, out, start, scanned_bytes: 0, delivered }
    }
}

impl Subscription {
    /// Leases records and encodes them into `out` up to the request's limits. Within a partition,
    /// redeliveries come before new records.
    #[allow(clippy::too_many_arguments)] // the log and the encoder state are borrowed separately
    pub fn pull(
        &mut self,
        log: &mut Log,
        clock: &mut Clock,
        encoded: &mut EncodeCache,
        keys: &AckKeys,
        request: &PullRequest,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Pulled {
        let mut pass = Pass::new((clock, encoded, keys), request, now_ns, out);
        self.take_updates(log);
        self.set_clock_lag(log.storage.clock.behind_wall_ns);
        self.confirm_commits(log, now_ns);
        self.expire(now_ns);
        self.reads.cancel_deleted(log, &mut self.partitions, &mut self.ready);
        self.isolation.release_suspect(log, &mut self.partitions, &mut self.ready);
        if !self.fences.is_empty() && self.fences.is_check_due(now_ns) {
            self.fences.release(log, &mut self.partitions, &mut self.ready, now_ns);
        }
        let mut visits = 0;
        while self.ready.len() > 0 || self.release_withheld(log, now_ns) {
            if visits == PULL_PARTITIONS_MAX {
                pass.delivered.more = true;
                break;
            }
            visits += 1;
            let Some(at) = self.ready.pop() else { break };
            let source = &mut self.partitions[at];
            if source.is_deleted(log) {
                // Undeleting the topic queues the partition again.
                self.isolation.cancel_trial_in(&self.partitions, at);
                self.skip_key_leases(at);
                continue;
            }
            self.settle_below_start(log, at);
            let source = &mut self.partitions[at];
            let has_new = source.progress.next() < log.partition(source.handle).last_stable_offset();
            let is_behind = source.progress.keys.rescan_from().is_some() || source.progress.has_deferred();
            let has_fenced = source.progress.open.fenced_count() > 0;
            if !has_new && !is_behind && !has_fenced && source.progress.open.first_ready(0).is_none() {
                source.burst.note_pull(log, source.handle, &source.progress, &self.policy);
                continue;
            }
            source.burst.begin(log, source.handle, source.progress.next(), now_ns);
            let (is_done, _) = self.scan(log, at, &mut pass, ScanKind::Pull);
            let source = &mut self.partitions[at];
            source.update_log(log);
            if is_done {
                source.burst.note_pull(log, source.handle, &source.progress, &self.policy);
            }
            let has_more = source.progress.next() < log.partition(source.handle).last_stable_offset();
            let is_blocked = !source.progress.has_room(&self.policy) && has_more
                || self.policy.is_fair
                    && source.progress.keys.has_unblocked_keys()
                    && source.progress.is_full(&self.policy);
            self.counts.blocked += u64::from(is_blocked);
            if !is_done {
                // The next pull begins with the next partition, so that a busy one does not starve the others.
                self.ready.push(at);
                pass.delivered.more = true;
                break;
            }
        }
        self.was_idle = pass.delivered.messages == 0 && !pass.delivered.more;
        self.reads.choose_next(&self.partitions, &self.policy, pass.delivered.messages > 0);
        pass.delivered
    }

    /// Returns `true` if [`Subscription::scan_ahead`] has work to do.
    #[must_use]
    pub fn has_unscanned(&self) -> bool {
        self.unscanned.len() > 0
    }

    /// With fair delivery, continues the search for new keys that a pull has left unfinished, in one
    /// partition. If that needs a read, [`super::PageReader::want`] requests it.
    pub fn scan_ahead(&mut self, log: &Log, encoder: (&mut Clock, &mut EncodeCache, &AckKeys), now_ns: i64) {
        let Some(at) = self.unscanned.pop() else { return };
        let source = &self.partitions[at];
        if !source.is_deleted(log) {
            self.settle_below_start(log, at);
            let mut out = Vec::new();
            let mut pass = Pass::new(encoder, &DRY_RUN, now_ns, &mut out);
            if !self.scan(log, at, &mut pass, ScanKind::LookAhead).0 {
                self.unscanned.push(at);
            }
            self.ready.push(at);
        }
        self.reads.cancel_deleted(log, &mut self.partitions, &mut self.ready);
        self.reads.choose_next(&self.partitions, &self.policy, false);
    }

    /// Runs a scan of one partition and applies its effects. Returns whether it stayed within the
    /// limits of the pass, and whether the progress has changed.
    pub(super) fn scan(&mut self, log: &Log, at: u32, pass: &mut Pass<'_>, kind: ScanKind) -> (bool, bool) {
        self.fences.locks.refresh(&mut self.partitions);
        self.settle_replaced(log, at);
        if self.key_limits.is_enabled() {
            self.refresh_key_limits();
        }
        let partitions_count = self.partitions.len();
        let source = &mut self.partitions[at];
        if source.progress.is_invalid() {
            return (true, false);
        }
        // The commit of those records queues the partition again.
        if source.is_ahead_of_commit(log) {
            if source.has_deliverable(log) && !self.withheld.contains(&at) {
                self.withheld.push(at);
            }
            return (true, false);
        }
        let (partition_id, is_redrive, next) = (source.id(), source.is_redrive, source.progress.next());
        self.reads.index.remove_below(partition_id, || source.progress.floor());
        source.progress.filter_history = source.progress.filter_history.of(self.selector.filter_id);
        source.progress.is_compacted = log.topics().may_have_compacted(source.topic);
        let (fence_from_ns, lock_before_ns) = self.fences.bounds_ns(log, source.topic, source.topic_id);
        let leases_batches = pass.request.is_sqs_receive
            && self.policy.is_fifo_queue()
            && !(self.policy.is_fair || self.policy.drops_oldest)
            && log.replication.features.supports(Feature::FIFO_BATCHES);
        let before = pass.out.len();
        let mut scan = Scan {
            outcomes: &mut self.outcomes,
            job_stats: &mut self.job_stats,
            subscription: self.id,
            policy: &self.policy,
            filter: self.selector.filter_for(log, source),
            page: self.reads.page.as_ref(),
            index: &mut self.reads.index,
            cache: &mut self.reads.cache,
            partitions_count,
            show_topic: is_redrive || self.selector.is_multi_topic(),
            fence_from_ns,
            lock_before_ns,
            locks: &self.fences.locks,
            key_limits: &mut self.key_limits,
            key_rates: &mut self.key_rates,
            sequence: self.counts.delivered,
            is_dry_run: kind == ScanKind::DryRun,
            leases_batches,
            replaced: log.storage.replaced.of(partition_id).map(Replaced::offsets),
            has_settled_replaced: false,
            reports_starts: log.storage.replaced.tracks_starts(partition_id),
            redrive_topic: self.selector.redrive_topic.as_deref(),
            source,
            log,
            clock: pass.clock,
            encoded: pass.encoded,
            keys: pass.keys,
            request: pass.request,
            now_ns: pass.now_ns,
            until_ns: pass.now_ns.saturating_add(pass.request.lease_ns),
            start: pass.start,
            scanned_bytes: pass.scanned_bytes,
            budget_bytes: READ_SCAN_BYTES_MAX,
            is_behind: false,
            totals: Totals::default(),
            redelivered: 0,
            gaps: &mut self.gaps,
            unwritten: Unwritten::Nothing,
            want: None,
            want_records: None,
            delivered: pass.delivered,
            out: pass.out,
        };
        let is_done = match kind {
            ScanKind::Pull => scan.run(),
            ScanKind::LookAhead => scan.look_ahead(),
            ScanKind::DryRun => scan.dry_run(),
        };
        let Scan { want, want_records, unwritten, totals, redelivered, is_behind, .. } = scan;
        let added = scan.sequence - self.counts.delivered;
        pass.scanned_bytes = scan.scanned_bytes;
        pass.delivered.messages += added;
        pass.delivered.needs_commit = scan.delivered.needs_commit;
        if added > 0 {
            self.in_flight.add(pass.request.consumer, partition_id, added, (pass.out.len() - before) as u64);
        }
        self.counts.delivered += added;
        self.counts.redelivered += redelivered;
        self.partitions[at].in_flight += added;
        self.tally(at, totals);
        self.schedule(at, unwritten);
        let source = &mut self.partitions[at];
        if let Some(read) = want_records {
            self.reads.enqueue(at, source, Purpose::Records, read);
        }
        if let Some(want) = want {
            self.reads.enqueue(at, source, Purpose::Scan, Read::Page(want));
        }
        if is_behind {
            self.unscanned.push(at);
        }
        if !source.progress.replacements.remote_waits.is_empty() && !self.withheld.contains(&at) {
            self.withheld.push(at);
        }
        (is_done, unwritten != Unwritten::Nothing || source.progress.next() != next)
    }

    /// Makes records ready that were waiting for other partitions. Returns `true` if there were any.
    fn release_withheld(&mut self, log: &mut Log, now_ns: i64) -> bool {
        self.isolation.release_suspect(log, &mut self.partitions, &mut self.ready)
            || !self.fences.is_empty()
                && self.fences.release(log, &mut self.partitions, &mut self.ready, now_ns)
    }

    /// Queues the partitions that gained visible records since the last call.
    fn take_updates(&mut self, log: &mut Log) {
        let unsealed: Vec<u32> = log.unsealed().collect();
        for handle in unsealed {
            if self.partitions.at(log, handle).is_some() {
                log.seal_partition(handle);
            }
        }
        match log.partitions().visibility_feed().since(self.seen) {
            // A needless request to another node costs more than examining many changes.
            Some(handles)
                if handles.len()
                    < self
                        .partitions
                        .all_count()
                        .max(self.partitions.remote_slots().next().map_or(0, |_| UPDATES_MAX)) =>
            {
                for handle in handles {
                    if let Some(at) = self.partitions.at(log, handle) {
                        self.ready.push(at);
                    } else if let Some(scope) = &mut self.partitions.scope {
                        let partition = log.partition(handle);
                        scope.mark_updated((log.topics().get(partition.topic).id, partition.number));
                    }
                }
            }
            _ if self.seen == log.partitions().visibility_feed().end() => {}
            _ => {
                self.partitions.indexes().for_each(|at| self.ready.push(at));
                self.partitions.scope.iter_mut().for_each(|scope| scope.mark_all_updated());
            }
        }
        self.seen = log.partitions().visibility_feed().end();
    }

    /// Returns the remote slots that gained records or became remote since the last call.
    pub fn take_remote_updates(&mut self, log: &mut Log) -> BTreeSet<u16> {
        self.take_updates(log);
        self.partitions.scope.as_mut().map_or_default(|scope| scope.take_updates())
    }

    /// Takes the unreported gaps as (topic id, partition, start, exclusive end, reason). The reason
    /// is `dropped` or one of those of a reader's gap.
    pub fn take_gaps(&mut self) -> Vec<(u64, u16, u64, u64, &'static str)> {
        let gaps = std::mem::take(&mut self.gaps).into_iter();
        gaps.map(|((topic_id, partition, why), (from, to))| (topic_id, partition, from, to, why)).collect()
    }
}
