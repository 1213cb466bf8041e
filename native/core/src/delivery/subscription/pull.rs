//! Serves pulls by visiting the partitions with deliverable records in round-robin order.

use super::local_partition::Unwritten;
use super::redrive::NO_FILTER;
use super::requests_and_stats::{PullRequest, Pulled};
use super::scan::Scan;
use super::{has_pattern, Subscription};
use crate::delivery::ack_id::AckKeys;
use crate::delivery::progress::Totals;
use crate::edge::read::encode_cache::EncodeCache;
use crate::edge::read::page::{Page, Want};
use crate::limits::PULL_PARTITIONS_MAX;
use crate::log::Log;
use crate::time_format::Clock;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum log changes to examine individually before marking all remote slots as updated.
const UPDATES_MAX: usize = 1_024;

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
        let mut delivered = Pulled::default();
        let start = out.len();
        self.take_updates(log);
        self.expire(now_ns);
        self.pages.cancel_deleted(log, &mut self.sources, &mut self.ready);
        let mut scanned_bytes = 0;
        self.release_suspect(log);
        if !self.fences.is_empty() && self.fences.is_check_due(now_ns) {
            self.release_fenced(log, now_ns);
        }
        let mut visits = 0;
        while self.ready.len() > 0 || self.release_withheld(log, now_ns) {
            if visits == PULL_PARTITIONS_MAX {
                delivered.more = true;
                break;
            }
            visits += 1;
            let Some(at) = self.ready.pop() else { break };
            let source = &mut self.sources[at as usize];
            if log.topics().is_deleted(source.topic, source.topic_id) {
                // Undeleting the topic queues the partition again.
                self.cancel_trial_in(at);
                continue;
            }
            self.settle_below_start(log, at);
            let source = &mut self.sources[at as usize];
            let has_new = source.progress.next() < log.partition(source.handle).last_stable_offset();
            let is_behind = source.progress.rescan_from().is_some() || source.progress.has_delayed();
            let has_fenced = source.progress.fenced_count() > 0;
            if !has_new && !is_behind && !has_fenced && source.progress.first_ready(0).is_none() {
                continue;
            }
            let partition_id = (source.topic_id, source.number);
            let is_redrive = source.is_redrive(log);
            let mut scan = Scan {
                subscription: self.id,
                policy: &self.policy,
                filter: if is_redrive { &NO_FILTER } else { &self.filter },
                page: self.pages.page(),
                show_topic: is_redrive || self.patterns.len() > 1 || has_pattern(&self.patterns),
                fence_from_ns: self.fences.start_ns(log, source.topic, source.topic_id),
                sequence: self.counts.delivered,
                is_dry_run: false,
                source,
                log,
                clock,
                encoded,
                keys,
                request,
                now_ns,
                until_ns: now_ns.saturating_add(request.lease_ns),
                start,
                scanned_bytes,
                lost: 0,
                dropped: 0,
                redelivered: 0,
                gaps: &mut self.gaps,
                unwritten: Unwritten::Nothing,
                want: None,
                delivered,
                out,
            };
            let before = scan.out.len();
            let is_done = scan.run();
            let added = scan.delivered.messages - delivered.messages;
            if added > 0 {
                self.in_flight.add(request.consumer, partition_id, added, (scan.out.len() - before) as u64);
            }
            self.counts.redelivered += scan.redelivered;
            let (want, unwritten) = (scan.want, scan.unwritten);
            let totals = Totals { dead: 0, lost: scan.lost, dropped: scan.dropped };
            (delivered, scanned_bytes) = (scan.delivered, scan.scanned_bytes);
            self.tally(at, totals);
            let source = &self.sources[at as usize];
            let has_more = source.progress.next() < log.partition(source.handle).last_stable_offset();
            self.counts.blocked += u64::from(has_more && !source.progress.has_room(&self.policy));
            self.counts.delivered += added;
            self.sources[at as usize].in_flight += added;
            self.schedule(at, unwritten);
            if let Some(want) = want {
                self.pages.enqueue(at, &mut self.sources[at as usize], want);
            }
            if !is_done {
                // The next pull begins with the next partition, so that a busy one does not starve the others.
                self.ready.push(at);
                delivered.more = true;
                break;
            }
        }
        self.pages.choose_next(&self.sources, &self.by_partition_id, delivered.messages > 0);
        delivered
    }

    /// Makes records ready that were waiting for other partitions. Returns `true` if there were any.
    fn release_withheld(&mut self, log: &mut Log, now_ns: i64) -> bool {
        self.release_suspect(log) || !self.fences.is_empty() && self.release_fenced(log, now_ns)
    }

    /// Queues the partitions that gained visible records since the last call.
    fn take_updates(&mut self, log: &mut Log) {
        let unsealed: Vec<u32> = log.unsealed().collect();
        for handle in unsealed {
            if self.at(log, handle).is_some() {
                log.seal_partition(handle);
            }
        }
        match log.partitions().visibility_feed().since(self.seen) {
            // A needless request to another node costs more than examining many changes.
            Some(handles)
                if handles.len()
                    < self.all_count().max(self.remote_slots().next().map_or(0, |_| UPDATES_MAX)) =>
            {
                for handle in handles {
                    if let Some(at) = self.at(log, handle) {
                        self.ready.push(at);
                    } else if let Some(scope) = &mut self.scope {
                        let partition = log.partition(handle);
                        scope.mark_updated((log.topics().get(partition.topic).id, partition.number));
                    }
                }
            }
            _ if self.seen == log.partitions().visibility_feed().end() => {}
            _ => {
                (0..self.sources.len() as u32).for_each(|at| self.ready.push(at));
                self.scope.iter_mut().for_each(|scope| scope.mark_all_updated());
            }
        }
        self.seen = log.partitions().visibility_feed().end();
    }

    /// Returns the remote slots that gained records or became remote since the last call.
    pub fn take_remote_updates(&mut self, log: &mut Log) -> BTreeSet<u16> {
        self.take_updates(log);
        self.scope.as_mut().map(|scope| scope.take_updates()).unwrap_or_default()
    }

    /// Returns the disk read that the last pull needs in order to continue.
    #[must_use]
    pub fn want(&self) -> Option<Want> {
        self.pages.want()
    }

    /// Supplies the page that was read for [`Subscription::want`].
    pub fn feed(&mut self, log: &Log, page: Arc<Page>) {
        self.pages.clear_want();
        let Some(&at) = self.by_partition_id.get(&page.partition_id()) else { return };
        let source = &mut self.sources[at as usize];
        let (next, since_ns) = (source.progress.next(), source.progress.since_ns);
        // A page requested before the seek cannot resolve the seek's timestamp.
        let is_since = since_ns != 0 && page.since_ns() == since_ns;
        if is_since && page.covers(source.topic_id, source.number, next) {
            let in_memory = page.first_record() >= log.partition(source.handle).memory_start();
            let first = log.storage.first_since(source.handle, since_ns, &log.replication);
            source.progress.pass(if in_memory { first } else { page.first_record() });
            source.progress.since_ns = 0;
        }
        let page = page.committed(log.partition(source.handle));
        self.pages.complete(at, source, page);
        self.ready.push_first(at);
    }

    /// Returns `true` if a page is cached.
    #[must_use]
    pub fn has_page(&self) -> bool {
        self.pages.page().is_some()
    }

    /// Drops the cached page. The next pull requests it again if needed.
    pub fn release_page(&mut self) {
        self.pages.release_page();
    }

    /// Takes the unreported gaps as (topic id, partition, start, exclusive end, reason). The reason
    /// is `dropped` or one of those of a reader's gap.
    pub fn take_gaps(&mut self) -> Vec<(u64, u16, u64, u64, &'static str)> {
        let gaps = std::mem::take(&mut self.gaps).into_iter();
        gaps.map(|((topic_id, partition, why), (from, to))| (topic_id, partition, from, to, why)).collect()
    }
}
