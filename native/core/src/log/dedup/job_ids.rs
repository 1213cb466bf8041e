//! Keeps the idempotency keys of messages that may be unsettled, beyond their deduplication window.
//!
//! The driver reports each partition's *settled offset*, below which all of its subscriptions have
//! settled every message. Keys from that offset on are kept, and all keys while it is unknown. This
//! only decides what to remember: a publish that matches such a key waits for a check of its job.
//!
//! Job ids count towards their topic's capacity for keys, and are never evicted. The exception is
//! [evictable](EVICTABLE_DELAY_S) ones, which have their own limit and cause no rejection.

use super::checks::PartitionId;
use super::indexed::IndexedKeys;
use crate::batch::EVICTABLE_DELAY_S;
use crate::disk::KeyEntry;
use crate::log::Log;
use crate::log::clock::seconds;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeMap;
use std::ops::Bound;

/// Seconds for which a report that a partition has no subscription also covers later messages.
const UNSUBSCRIBED_S: u64 = 3;
/// Seconds by which the sweep may lag behind the expiry of a key.
const SWEEP_LAG_S: u64 = 60;

#[derive(Clone, Copy, Default)]
struct Settled {
    offset: u64,
    /// Until this time, the partition is known to have no subscription.
    unsubscribed_until_ns: i64,
}

/// The settled offsets of the partitions that have had job ids, by handle.
#[derive(Default)]
pub(super) struct SettledOffsets(BTreeMap<u32, Settled>);

impl SettledOffsets {
    /// Returns whether a message may be unsettled. The driver reports on its partition from now on.
    pub(super) fn may_be_unsettled(&mut self, handle: u32, offset: u64, now_ns: i64) -> bool {
        let settled = self.0.entry(handle).or_default();
        offset >= settled.offset && now_ns >= settled.unsubscribed_until_ns
    }

    pub(super) fn get(&self, handle: u32) -> u64 {
        self.0.get(&handle).map_or(0, |settled| settled.offset)
    }
}

/// The checkpoint from which a restart loads the job ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobIdsCheckpoint {
    /// No key that was appended earlier is needed.
    pub since_ns: i64,
    /// Keys that were appended earlier are needed only in `partitions`.
    pub listed_before_ns: i64,
    /// Partitions with their settled offsets.
    pub partitions: Vec<(PartitionId, u64)>,
}

/// Fingerprints whose groups are removed once all of their jobs are settled.
struct JobIdTable {
    /// A group's expiry time is its last append time. It only orders eviction.
    indexed: IndexedKeys,
    /// By group number, the last offset in each partition.
    last_offsets: HashMap<u16, HashMap<u32, u64>>,
}

impl JobIdTable {
    fn new() -> Self {
        Self { indexed: IndexedKeys::new(), last_offsets: HashMap::new() }
    }

    fn insert(&mut self, (source, handle): (u64, u32), entry: &KeyEntry) {
        let group = self.indexed.insert(source, entry, 0, entry.append_ns.max(1));
        let last = self.last_offsets.entry(group).or_default().entry(handle).or_default();
        *last = entry.offset.max(*last);
    }

    /// Removes the oldest groups until at most `count_max` keys are left. Returns the number removed.
    fn evict(&mut self, count_max: usize) -> usize {
        let count_before = self.indexed.count();
        while self.indexed.count() > count_max {
            let group = self.indexed.first_to_expire().expect("the keys are in a group");
            self.last_offsets.remove(&group);
            self.indexed.remove_group(group);
        }
        count_before - self.indexed.count()
    }

    fn remove_settled(&mut self, settled: &SettledOffsets) {
        self.last_offsets.retain(|group, last_offsets| {
            last_offsets.retain(|handle, last| *last >= settled.get(*handle));
            if last_offsets.is_empty() {
                self.indexed.remove_group(*group);
            }
            !last_offsets.is_empty()
        });
        self.indexed.purge_removed();
    }
}

/// The fingerprints of the job ids that are indexed on disk.
pub struct JobIds {
    /// Whether the driver reports settled offsets and runs key checks.
    pub is_enabled: bool,
    /// Evictable ids that were dropped for lack of capacity, although their jobs may be unsettled.
    pub evicted_count: u64,
    kept: JobIdTable,
    evictable: JobIdTable,
    pub(super) settled: SettledOffsets,
    /// The partition that the driver was asked about last.
    last_reported: u32,
    /// During recovery, `since_ns` and `listed_before_ns` of the checkpoint, and its partitions.
    restored: Option<(i64, i64, HashSet<u32>)>,
}

impl JobIds {
    pub(super) fn new() -> Self {
        Self {
            is_enabled: false,
            evicted_count: 0,
            kept: JobIdTable::new(),
            evictable: JobIdTable::new(),
            settled: SettledOffsets::default(),
            last_reported: 0,
            restored: None,
        }
    }

    /// Returns the ids that count towards the capacity for keys.
    pub(super) fn kept(&self) -> &IndexedKeys {
        &self.kept.indexed
    }

    /// Returns all fingerprints. Search them with a time of 0, because they do not expire.
    pub(super) fn tables(&self) -> impl Iterator<Item = &IndexedKeys> {
        [&self.kept.indexed, &self.evictable.indexed].into_iter()
    }

    /// Returns the number of job ids.
    #[must_use]
    pub fn count(&self) -> usize {
        self.tables().map(IndexedKeys::count).sum()
    }

    /// Returns the append time of the oldest key that is needed.
    pub(super) fn oldest_ns(&self) -> Option<i64> {
        let indexed = self.tables().filter_map(|keys| keys.oldest_ns(None));
        indexed.chain(self.restored.as_ref().map(|it| it.0)).min()
    }

    /// Adds a key if its job may be unsettled, and returns whether it did.
    pub(super) fn insert(
        &mut self,
        (source, handle): (u64, u32),
        entry: &KeyEntry,
        evictable_max: usize,
        now_ns: i64,
    ) -> bool {
        let Some(delay_s) = entry.job_delay_s.filter(|_| self.is_enabled) else { return false };
        let was_dropped = self.restored.as_ref().is_some_and(|(_, listed_before_ns, listed)| {
            entry.append_ns < *listed_before_ns && !listed.contains(&handle)
        });
        if was_dropped || !self.settled.may_be_unsettled(handle, entry.offset, now_ns) {
            return false;
        }
        if delay_s == EVICTABLE_DELAY_S {
            self.evictable.insert((source, handle), entry);
            self.evicted_count += self.evictable.evict(evictable_max) as u64;
        } else {
            self.kept.insert((source, handle), entry);
        }
        true
    }

    /// Removes the groups whose jobs are all settled.
    pub(super) fn remove_settled(&mut self) {
        self.restored = None;
        self.kept.remove_settled(&self.settled);
        self.evictable.remove_settled(&self.settled);
    }

    /// Forgets purged or dropped partitions.
    pub(super) fn forget(&mut self, handles: &HashSet<u32>) {
        self.settled.0.retain(|handle, _| !handles.contains(handle));
        for last_offsets in
            self.kept.last_offsets.values_mut().chain(self.evictable.last_offsets.values_mut())
        {
            last_offsets.retain(|handle, _| !handles.contains(handle));
        }
    }
}

impl Log {
    fn partition_id(&self, handle: u32) -> PartitionId {
        let scope = self.storage.key_scope(handle);
        (scope.topic_id, scope.partition)
    }

    /// Returns up to `count_max` partitions whose settled offsets the driver must report. Each call
    /// continues after the previous one.
    pub fn partitions_with_job_ids(&mut self, count_max: usize) -> Vec<PartitionId> {
        let jobs = &self.storage.dedup.job_ids;
        let later = jobs.settled.0.range((Bound::Excluded(jobs.last_reported), Bound::Unbounded));
        let all = later.chain(jobs.settled.0.range(..=jobs.last_reported));
        let handles: Vec<u32> = all.map(|(handle, _)| *handle).take(count_max).collect();
        let mut partitions = Vec::new();
        for handle in handles {
            let (id, dedup) = (self.partition_id(handle), &mut self.storage.dedup);
            dedup.job_ids.last_reported = handle;
            if dedup.has_keys_of(id.0) {
                partitions.push(id);
            } else {
                dedup.job_ids.settled.0.remove(&handle);
            }
        }
        partitions
    }

    /// Records a partition's settled offset. `None` means that it has no subscription. A topic
    /// without a deduplication window needs no job ids either.
    pub fn set_settled_offset(&mut self, (topic_id, number): PartitionId, offset: Option<u64>, now_ns: i64) {
        let Some(handle) = self.storage.topics.find_partition(topic_id, number) else { return };
        let partition = &self.storage.partitions[handle];
        let deduplicates = self.storage.topics.get(partition.topic).dedup_window_s() > 0;
        let settled = match offset.filter(|_| deduplicates) {
            Some(offset) => {
                Settled { offset: offset.max(partition.start_offset()), unsubscribed_until_ns: 0 }
            }
            None => {
                Settled { offset: partition.end, unsubscribed_until_ns: now_ns + seconds(UNSUBSCRIBED_S) }
            }
        };
        self.storage.dedup.job_ids.settled.0.insert(handle, settled);
    }

    /// Returns the state to save for a restart, or `None` if the node keeps no job ids. An older
    /// checkpoint is also correct, but makes recovery read more.
    #[must_use]
    pub fn job_ids_checkpoint(&self, now_ns: i64) -> Option<JobIdsCheckpoint> {
        let (dedup, clock) = (&self.storage.dedup, &self.storage.clock);
        if !dedup.job_ids.is_enabled {
            return None;
        }
        // Keys stay in memory for at least this long, unless they are indexed first.
        let listed_before_ns = dedup.dedup_window_start_ns(now_ns, clock) - seconds(SWEEP_LAG_S);
        let settled = dedup.job_ids.settled.0.iter();
        Some(JobIdsCheckpoint {
            since_ns: dedup.keys_needed_since_ns(now_ns, clock).min(listed_before_ns),
            listed_before_ns,
            partitions: settled.map(|(handle, it)| (self.partition_id(*handle), it.offset)).collect(),
        })
    }

    /// Applies a checkpoint in recovery, after the topics and before the keys are loaded.
    pub fn restore_job_ids(&mut self, checkpoint: &JobIdsCheckpoint) {
        let (topics, jobs) = (&self.storage.topics, &mut self.storage.dedup.job_ids);
        for &((topic_id, number), offset) in &checkpoint.partitions {
            if let Some(handle) = topics.find_partition(topic_id, number) {
                jobs.settled.0.insert(handle, Settled { offset, unsubscribed_until_ns: 0 });
            }
        }
        let listed = jobs.settled.0.keys().copied().collect();
        jobs.restored = Some((checkpoint.since_ns, checkpoint.listed_before_ns, listed));
        jobs.is_enabled = true;
    }
}
