//! Resolves and bounds the queued outcomes, and removes those that their destinations have stored.

use super::local_partition::{Source, Unwritten};
use super::outcome_router::{Ending, Report};
use super::{PartitionId, Subscription};
use crate::batch;
use crate::delivery::outcomes::{
    BOUNDED, Charge, Destination, HistoryEncoder, Job, JobSource, Outcome, OutcomeKind, PendingOutcomes,
    StoredOutcome,
};
use crate::delivery::progress::{Policy, Timeout};
use crate::delivery::subscription::message_lookup::{Location, locate};
use crate::log::page::{Page, Want};
use crate::log::{Feature, Log, Options};
use crate::problem::Code;
use std::collections::BinaryHeap;

/// One step resolves outcomes until it has taken this many, or has decoded this many bytes.
const RESOLVED_COUNT_MAX: usize = 4_096;
const RESOLVED_BYTES_MAX: usize = 4 * 1024 * 1024;

impl Source {
    pub(super) fn job_source<'a>(&self, log: &'a Log, has_history: bool) -> JobSource<'a> {
        let records_generated_keys =
            log.records_generated_keys && log.replication.features.supports(Feature::JOB_PUBLISHERS);
        let topic = &log.topics().get(self.topic).name;
        let records_tasks = log.replication.features.supports(Feature::TASK_NAMES);
        JobSource { topic, is_redrive: self.is_redrive, has_history, records_generated_keys, records_tasks }
    }

    /// Describes an unsettled record, unless its outcome is known to have no destination.
    ///
    /// `is_leased` means that its latest delivery has not ended with a nack.
    #[inline]
    pub(super) fn ending_of(&self, policy: &Policy, offset: u64, is_leased: bool) -> Option<Ending> {
        let progress = &self.progress;
        let job = progress.outcomes.jobs.get(&offset);
        let is_plain = || is_leased && !policy.has_history && progress.open.was_delivered_here(offset);
        if !policy.has_outcomes || job.is_none() && is_plain() {
            return None;
        }
        Some(Ending { offset, job: job.cloned(), attempt: progress.latest_attempt(offset) })
    }
}

impl Subscription {
    /// Queues the outcome of a lease that has just timed out.
    pub(super) fn add_timeout(&mut self, at: u32, timeout: &Timeout, now_ns: i64) {
        let is_cancelled = self.partitions[at].progress.cancelled.contains(timeout.offset);
        // A lease that was never started is not an attempt.
        if is_cancelled || !timeout.is_unstarted {
            self.job_stats.get_or_insert_default().failed += u64::from(!is_cancelled);
            let ending = self.partitions[at].ending_of(&self.policy, timeout.offset, true);
            let ending = ending.map(|ending| Ending { attempt: timeout.attempt, ..ending });
            let kind = if is_cancelled { OutcomeKind::Cancelled } else { OutcomeKind::Expired };
            self.outcomes.add((at, &mut self.partitions[at]), ending, kind, Report::default(), now_ns);
        }
    }

    /// Removes outcomes that their destination has stored. Losing this change only repeats them.
    pub fn remove_outcomes(&mut self, pending: &PendingOutcomes) {
        for run in pending.stored.chunk_by(|one, next| one.0 == next.0) {
            let Some(at) = self.partitions.index_of(run[0].0) else { continue };
            for (_, stored) in run {
                let progress = &mut self.partitions[at].progress;
                progress.outcomes.remove(&mut progress.pages, stored);
            }
            self.schedule(at, Unwritten::Delivered);
        }
    }

    /// Drops the history records and replies that exceed the subscription's part of the node's budget.
    ///
    /// Call it before the progress is written. The newest outcomes are dropped, so they never reach the disk.
    #[inline]
    pub fn limit_outcomes(&mut self, log: &mut Log) {
        for (index, destination) in BOUNDED.into_iter().enumerate() {
            self.outcomes.charges[index] = Charge::default();
            let bytes_of = |at| self.partitions[at].progress.outcomes.bytes_for(destination);
            let bytes: usize = self.outcomes.queued.iter().map(bytes_of).sum();
            if bytes > 0 {
                let kept_bytes = self.drop_excess_outcomes(log, destination, bytes);
                self.outcomes.charges[index] = log.outcome_budget.charge(destination, kept_bytes);
            }
        }
    }

    /// Shrinks the queues of a destination, whose size is `bytes`, and returns their new size.
    fn drop_excess_outcomes(&mut self, log: &mut Log, destination: Destination, mut bytes: usize) -> usize {
        let bytes_max = log.outcome_budget.allowance(destination, &log.storage);
        if bytes <= bytes_max {
            return bytes;
        }
        let newest_of = |sources: &[Source], at: u32| {
            Some((sources[at as usize].progress.outcomes.newest_ns(destination)?, at))
        };
        let partitions = self.outcomes.queued.iter();
        let mut newest: BinaryHeap<_> = partitions.filter_map(|at| newest_of(&self.partitions, at)).collect();
        let mut count = 0;
        while bytes > bytes_max
            && let Some((_, at)) = newest.pop()
        {
            let progress = &mut self.partitions[at].progress;
            bytes -= progress.outcomes.drop_newest(&mut progress.pages, destination);
            count += 1;
            self.schedule(at, Unwritten::Delivered);
            newest.extend(newest_of(&self.partitions, at));
        }
        if destination == Destination::History {
            self.outcomes.dropped_count += count;
        }
        log.outcome_budget.count_dropped(destination, count, log.storage.clock.now_ns());
        bytes
    }

    /// Reads the messages of some unresolved outcomes from memory or from `page`, and routes the outcomes.
    ///
    /// Returns their number, and the page that the others need.
    pub fn resolve_outcomes(&mut self, log: &Log, page: Option<&Page>) -> (usize, Option<Want>) {
        let pending = self.outcomes.pending(
            &self.partitions,
            Destination::Unresolved,
            RESOLVED_COUNT_MAX,
            RESOLVED_BYTES_MAX,
        );
        let position = |(id, stored): &(PartitionId, StoredOutcome)| {
            (*id, stored.decode().map_or(0, |outcome| outcome.offset))
        };
        let mut sorted: Vec<_> = pending.stored.iter().map(|it| (position(it), &it.1)).collect();
        sorted.sort_by_key(|(position, _)| *position);
        let (mut rest, mut inflated) = (&sorted[..], Vec::new());
        let (mut resolved_count, mut read_bytes, mut first_want) = (0, 0, None);
        while let Some(&(first, _)) = rest.first().filter(|_| read_bytes < RESOLVED_BYTES_MAX) {
            let at = self.partitions.index_of(first.0).expect("it has an outcome");
            let (batch, end) = match locate(log, &self.partitions, page, first, rest.get(1).map(|it| it.0)) {
                Location::Batch(_, batch) => (Some(batch), batch.end().max(first.1 + 1)),
                Location::Removed => (None, first.1 + 1),
                Location::Unavailable => {
                    rest = &rest[1..];
                    continue;
                }
                Location::Unread { want, .. } => {
                    first_want = first_want.or(Some(want));
                    rest = &rest[1..];
                    continue;
                }
            };
            let source = &self.partitions[at];
            let has_history = self.policy.has_history;
            let source = match batch {
                Some(_) => source.job_source(log, has_history),
                None => JobSource { is_redrive: source.is_redrive, has_history, ..JobSource::default() },
            };
            let records = batch.and_then(|batch| batch::records(batch.bytes, &mut inflated).ok());
            let mut records = records.into_iter().flatten().flatten().peekable();
            let (run, later) = rest.split_at(rest.partition_point(|(it, _)| *it < (first.0, end)));
            for ((_, offset), stored) in run {
                while records.next_if(|record| (record.offset as u64) < *offset).is_some() {}
                let job = match records.peek().filter(|record| record.offset as u64 == *offset).zip(batch) {
                    Some((record, batch)) => Job::of(record, batch.envelope.append_ns, source),
                    None => Some(Job::removed(source)),
                };
                let progress = &mut self.partitions[at].progress;
                progress.outcomes.remove(&mut progress.pages, stored);
                if let Some((outcome, job)) = stored.decode().zip(job) {
                    self.outcomes.route((at, &mut self.partitions[at]), Outcome { job, ..outcome });
                }
            }
            self.schedule(at, Unwritten::Delivered);
            (rest, resolved_count) = (later, resolved_count + run.len());
            read_bytes += batch.map_or(0, |batch| batch.bytes.len());
        }
        (resolved_count, first_want)
    }

    /// Handles the outcomes that need no I/O, so that the write of the progress that follows omits them.
    #[inline]
    pub fn store_local_outcomes(&mut self, log: &mut Log, now_ns: i64) {
        if self.outcomes.queued.len() == 0 {
            return;
        }
        // Only a write that follows a few outcomes pays for this.
        let bytes_of = |at| self.partitions[at].progress.outcomes.bytes_for(Destination::Unresolved);
        if (1..16 * 1024).contains(&self.outcomes.queued.iter().map(bytes_of).sum::<usize>()) {
            self.resolve_outcomes(log, None);
        }
        if let Some(history) = self.outcomes.local_history.take()
            && !log.replication.has_replicas()
            && self.append_history(log, &history, now_ns)
        {
            self.outcomes.local_history = Some(history);
        }
    }

    /// Appends the history records to the local log. Returns `false` if some are left.
    fn append_history(&mut self, log: &mut Log, (name, topic_id): &(String, u64), now_ns: i64) -> bool {
        let is_live = |index: &u32| !log.topics().is_deleted(*index, *topic_id);
        let Some(topic) = log.topics().find_id(*topic_id).filter(is_live) else {
            return false;
        };
        let mut pending =
            self.outcomes.pending(&self.partitions, Destination::History, usize::MAX, usize::MAX);
        let mut encoder = HistoryEncoder::new(self.id, name);
        log.storage.dedup.checks.begin_publish(Some(0));
        let options = Options { resend_age_s: u16::MAX, is_broker_record: true, ..Options::default() };
        let rejected = pending.stored.iter().position(|(partition_id, stored)| {
            let Some(outcome) = stored.decode().filter(|it| !it.is_purged(log, *partition_id)) else {
                return false;
            };
            encoder.encode(log, *partition_id, &outcome);
            let result = encoder.with_record(&outcome, |record| log.publish(topic, record, &options, now_ns));
            result.is_err_and(|problem| problem.code != Code::IdempotencyConflict)
        });
        // The records must precede the progress that no longer has their outcomes.
        for handle in log.topics().get(topic).handles.as_slice().to_vec() {
            log.seal_partition(handle);
        }
        pending.stored.truncate(rejected.unwrap_or(usize::MAX));
        self.remove_outcomes(&pending);
        rejected.is_none()
    }
}
