//! Counts the unsettled records by state, and finds the leases and the retry that hold up a subscription.

use super::local_partition::Source;
use super::{PartitionId, Subscription};
use crate::delivery::progress::{DeliveryState, RecordState, StateCounts};
use crate::limits::{PARTITIONS_MAX, READ_SCAN_BYTES_MAX};
use crate::log::Log;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::Range;

/// A record that others with its key wait for.
#[derive(Clone, Copy, Debug)]
pub struct Blocker {
    /// Its partition and offset.
    pub position: (PartitionId, u64),
    /// Its delivery state.
    pub state: RecordState,
    /// The number of records that are known to wait for it.
    pub blocked_count: u64,
}

impl Blocker {
    fn rank(&self) -> (bool, u64) {
        (self.state.delivery_state() == Some(DeliveryState::Delayed), self.blocked_count)
    }
}

/// The leases of one consumer.
#[derive(Debug, Default)]
pub struct ConsumerLeases {
    /// Their number.
    pub count: u64,
    /// The start time, partition and offset of the oldest ones.
    pub oldest: BinaryHeap<(i64, PartitionId, u64)>,
}

/// The result of [`Subscription::summarize`].
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of waiting records, including the unread ones that were not examined.
    pub waiting: u64,
    /// The numbers of records in the other states.
    pub counts: StateCounts,
    /// The delayed records that a pull has yet to add to the schedule.
    pub unread_delayed: u64,
    /// Whether the state of some records is unknown.
    pub is_estimate: bool,
    /// The record that blocks the most others. One that waits for a retry takes precedence.
    pub blocker: Option<Blocker>,
    /// The leases by consumer id. Restored leases have id 0.
    pub consumers: BTreeMap<u32, ConsumerLeases>,
    /// By topic id, the latest known due time, and whether a restored record may be due later.
    pub last_due: BTreeMap<u64, (i64, bool)>,
    /// The keys that wait for their rate limit. A key counts once in each partition.
    pub throttled_keys: u64,
    /// Whether new keys must wait, because too many others have a backlog or have used their rate limit.
    pub has_too_many_keys: bool,
    scanned_bytes: usize,
}

impl Subscription {
    /// Summarizes the partitions with these indexes, with up to `leases_max` leases of each consumer.
    ///
    /// Unread records are examined only in memory, and within the budget of one pull.
    #[must_use]
    pub fn summarize(&self, log: &Log, partitions: Range<usize>, leases_max: usize, now_ns: i64) -> Summary {
        let scanned_bytes = if partitions.start < PARTITIONS_MAX as usize { 0 } else { READ_SCAN_BYTES_MAX };
        let has_too_many_keys = self.key_rates.is_full(now_ns);
        let mut summary = Summary { has_too_many_keys, scanned_bytes, ..Summary::default() };
        for source in self.partitions.live(log, partitions) {
            summary.is_estimate |= !source.is_counted(log);
            if source.progress.is_invalid() {
                summary.counts.blocked += source.backlog(log);
                continue;
            }
            summary.throttled_keys += source.progress.keys.throttled_count() as u64;
            summary.has_too_many_keys |= source.progress.keys.has_too_many_keys();
            self.count_partition(log, source, now_ns, &mut summary);
            let has_unloaded = std::mem::take(&mut summary.counts.has_unloaded);
            if let due_ns @ 1.. = std::mem::take(&mut summary.counts.last_due_ns) {
                let last = summary.last_due.entry(source.topic_id).or_default();
                *last = (last.0.max(due_ns), last.1 || has_unloaded);
            }
            for (consumer, leased_ns, offset) in source.progress.lease_holders() {
                let leases = summary.consumers.entry(consumer).or_default();
                leases.count += 1;
                leases.oldest.push((leased_ns, source.id(), offset));
                if leases.oldest.len() > leases_max {
                    leases.oldest.pop();
                }
            }
        }
        summary
    }

    fn count_partition(&self, log: &Log, source: &Source, now_ns: i64, summary: &mut Summary) {
        let (partition, progress) = (log.partition(source.handle), &source.progress);
        let (total_before, mut skipped_count) = (summary.counts.total(), 0);
        summary.is_estimate |= !progress.count_states(&self.policy, now_ns, &mut summary.counts);
        let mut blockers: BTreeMap<u64, u64> = progress.keys.blocked_backlogs().collect();
        let unread_from = progress.unread_from().max(partition.retained_start);
        let from = unread_from.max(partition.memory_start());
        summary.is_estimate |= unread_from < from;
        for batch in log.partitions().committed_batches(source.handle, from, &log.storage.memory) {
            if summary.scanned_bytes >= READ_SCAN_BYTES_MAX {
                summary.is_estimate = true;
                break;
            }
            summary.scanned_bytes +=
                self.visit_unsettled((log, source), &batch, from, now_ns, |_, state| match state {
                    None => skipped_count += 1,
                    Some(RecordState { blocker: Some(offset), .. }) => {
                        summary.counts.blocked += 1;
                        *blockers.entry(offset).or_default() += 1;
                    }
                    Some(state) if state.delivery_state() == Some(DeliveryState::Delayed) => {
                        summary.counts.add_delayed(1, state.until_ns);
                        summary.unread_delayed += 1;
                    }
                    Some(_) => {}
                });
        }
        summary.waiting +=
            source.backlog(log).saturating_sub(summary.counts.total() - total_before + skipped_count);
        // A suspended job keeps its key on purpose.
        for (offset, blocked_count) in blockers.into_iter().filter(|(at, _)| !progress.is_suspended(*at)) {
            let state = progress.state_of(&self.policy, offset, 0, None, now_ns);
            let blocker = Blocker { position: (source.id(), offset), state, blocked_count };
            if blocked_count > 0 && summary.blocker.is_none_or(|known| known.rank() < blocker.rank()) {
                summary.blocker = Some(blocker);
            }
        }
    }
}
