//! Measures the size and age of a backlog for metrics, in steps of bounded cost.
//!
//! A delayed record ages from its due time, and a suspended job from the end of its wait, and any other
//! record from its append time.

use super::local_partition::{Source, UnreadScan};
use super::{PartitionId, Subscription};
use crate::delivery::progress::{Policy, Progress, UnreadDelays};
use crate::log::Log;
use crate::{batch, delay};

/// Scanned bytes that cost as much as visiting one partition.
const BYTES_PER_COST: usize = 1_024;
/// The cost of decoding one record, in scanned bytes.
const RECORD_BYTES: usize = 64;
/// Bytes after which the scan of a partition pauses until the next measurement.
const SCAN_BYTES_MAX: usize = 256 * 1_024;

/// The backlog in consecutive partitions.
#[derive(Clone, Copy, Debug)]
pub struct Lag {
    /// Number of unsettled records.
    pub backlog: u64,
    /// The earliest time from which one of them is deliverable; [`i64::MAX`] if there is none.
    pub due_ns: i64,
    /// Index of the first partition that was not measured.
    pub next: usize,
    /// The work done, in partition visits.
    pub cost: usize,
}

impl UnreadScan {
    /// Continues through the records in memory, and returns the number of bytes scanned.
    fn advance(&mut self, log: &Log, (handle, id): (u32, PartitionId), progress: &Progress) -> usize {
        let is_settled =
            |offset| progress.cancelled.contains(offset) || log.storage.replaced.contains(id, offset);
        let mut bytes = 0;
        for batch in log.partitions().committed_batches(handle, self.to, &log.storage.memory) {
            let (append_ns, mut inflated) = (batch.envelope.append_ns, Vec::new());
            let from = std::mem::replace(&mut self.to, batch.end());
            for record in batch::records(batch.bytes, &mut inflated).into_iter().flatten().flatten() {
                bytes += RECORD_BYTES;
                if record.offset as u64 >= from && !is_settled(record.offset as u64) {
                    let due_ns = delay::due_ns(record.headers, append_ns);
                    self.due_ns = self.due_ns.min(due_ns.unwrap_or(append_ns));
                    if progress.delays.is_promoted(record.offset as u64) {
                        // The time of the promotion is not stored.
                        self.due_ns = self.due_ns.min(log.now_ns());
                    }
                    if due_ns.is_none() {
                        self.to = u64::MAX;
                        break;
                    }
                }
            }
            bytes += inflated.len();
            if self.to == u64::MAX || bytes >= SCAN_BYTES_MAX {
                break;
            }
        }
        bytes
    }
}

fn due_count(source: &mut Source, log: &Log, policy: &Policy, now_ns: i64) -> u64 {
    let (from, progress) = (unread_from(source, log), &source.progress);
    let unread = progress.delays.unread.as_ref().filter(|it| it.from == from);
    let unread_count = unread.map_or(0, |it| it.count_after(now_ns));
    let not_due = progress.not_due_count(policy, now_ns)
        + unread_count.max(unread_within_delay_count(source, log, policy, now_ns));
    let due = source.backlog(log).saturating_sub(not_due);
    if due == 0 || progress.exceeds_age_scan() {
        return due;
    }
    match oldest_due_ns(source, log, &mut 0) {
        oldest_ns if oldest_ns > now_ns => 0,
        // Only leases from before an edit of the delay can be due.
        oldest_ns if policy.is_within_delay(oldest_ns, now_ns) => {
            due.min(source.progress.open.leased_count() as u64)
        }
        _ => due,
    }
}

/// Counts the unread records in memory that the delay of their queue withholds.
fn unread_within_delay_count(source: &Source, log: &Log, policy: &Policy, now_ns: i64) -> u64 {
    if policy.delay_ns == 0 {
        return 0;
    }
    let partition = log.partition(source.handle);
    let end = partition.last_stable_offset();
    let first = log.storage.first_since(source.handle, now_ns - policy.delay_ns + 1, &log.replication);
    let from = first.max(unread_from(source, log)).min(end);
    end - from - partition.hidden_count(from..end)
}

fn unread_from(source: &Source, log: &Log) -> u64 {
    source.progress.unread_from().max(log.partition(source.handle).start_offset())
}

/// Continues the search for delayed records among the unread ones in memory. Returns the bytes scanned.
fn find_unread_delays(source: &mut Source, log: &Log) -> usize {
    let (partition, from, now_ns) = (log.partition(source.handle), unread_from(source, log), log.now_ns());
    let progress = &mut source.progress;
    let known = progress.delays.unread.take().filter(|it| it.from == from);
    let held_from = log.delay_hold(source.handle);
    if from.max(held_from) >= partition.last_stable_offset() {
        return 0;
    }
    let mut unread = known.unwrap_or_else(|| Box::new(UnreadDelays::new(from)));
    let first = unread.to.max(held_from).max(partition.memory_start());
    let (room, mut found, mut bytes) = (unread.make_room(now_ns), Vec::new(), 0);
    for batch in log.partitions().committed_batches(source.handle, first, &log.storage.memory) {
        if bytes >= SCAN_BYTES_MAX || found.len() >= room {
            break;
        }
        let (append_ns, mut inflated) = (batch.envelope.append_ns, Vec::new());
        for record in batch::records(batch.bytes, &mut inflated).into_iter().flatten().flatten() {
            bytes += RECORD_BYTES;
            let offset = record.offset as u64;
            let is_replaced = log.storage.replaced.contains((source.topic_id, source.number), offset);
            if offset >= first
                && !is_replaced
                && !progress.cancelled.contains(offset)
                && !progress.delays.is_promoted(offset)
            {
                let due_ns = log.storage.clock.reported_due_ns(record.headers, append_ns);
                found.extend(due_ns.filter(|ns| *ns > now_ns));
            }
        }
        bytes += inflated.len();
        unread.to = batch.end();
    }
    unread.extend(found);
    progress.delays.unread = Some(unread);
    bytes
}

fn oldest_due_ns(source: &mut Source, log: &Log, cost: &mut usize) -> i64 {
    let (partition, progress) = (log.partition(source.handle), &source.progress);
    let (due_ns, from) = progress.oldest_due(partition.retained_start, |offset, delivered| {
        if source.woken.0 != (offset, delivered) {
            source.woken = ((offset, delivered), log.now_ns());
        }
        source.woken.1
    });
    let Some(from) = from else { return due_ns };
    let (from, unread) = (source.skip_cancelled(log, from), &mut source.unread);
    if unread.from != from {
        *unread = UnreadScan::new(from);
    }
    if unread.to < partition.memory_start() {
        // The record is not in memory, so use a lower bound for its append time.
        let tier = if unread.to < partition.cloud_end() { partition.in_cloud() } else { partition.on_disk };
        let append_ns =
            tier.oldest_ns.max(progress.position_ns()).max(log.topics().get(source.topic).created_ns);
        return due_ns.min(unread.due_ns).min(append_ns);
    }
    if unread.to < partition.last_stable_offset() {
        *cost +=
            unread.advance(log, (source.handle, (source.topic_id, source.number)), progress) / BYTES_PER_COST;
    }
    due_ns.min(unread.due_ns)
}

impl Subscription {
    /// Measures partitions from index `first` until the cost reaches `cost_max`.
    pub fn measure_lag(&mut self, log: &Log, first: usize, cost_max: usize) -> Lag {
        let mut lag = Lag { backlog: 0, due_ns: i64::MAX, next: first, cost: 0 };
        while let Some(source) = self.partitions.get_mut(lag.next).filter(|_| lag.cost < cost_max) {
            lag.next += 1;
            lag.cost += 1;
            let backlog = if source.is_deleted(log) { 0 } else { source.backlog(log) };
            if backlog > 0 {
                lag.backlog += backlog;
                let due_ns = oldest_due_ns(source, log, &mut lag.cost).saturating_add(self.policy.delay_ns);
                lag.due_ns = lag.due_ns.min(due_ns);
                lag.cost += find_unread_delays(source, log) / BYTES_PER_COST;
            }
        }
        lag
    }

    /// Counts the unsettled records whose delay or retry time has passed, in `count` partitions starting at
    /// index `first`. Unread records count as due until [`Subscription::measure_lag`] has examined them.
    pub fn due_count(&mut self, log: &Log, first: usize, count: usize, now_ns: i64) -> u64 {
        let sources = self.partitions.iter_mut().skip(first).take(count);
        let known = sources.filter(|source| !source.is_deleted(log));
        known.map(|source| due_count(source, log, &self.policy, now_ns)).sum()
    }
}
