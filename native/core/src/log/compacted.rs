//! Selects the offsets that key compaction may process, and updates the totals afterwards.

use super::lifetimes::Expiring;
use super::partition::Tier;
use super::stored::{Lifespans, StoredBatch};
use super::time::{seconds, whole_second};
use super::topics::Config;
use super::{Log, LOST_TAIL_OFFSETS};

/// Added to a cloud prefix's generation number by each recount, to invalidate scheduled expiries.
const GENERATION_STEP: u64 = 1 << 44;

/// A partition of a topic that has, or once had, a compacting policy.
pub struct CompactedPartition {
    /// Topic id and partition number.
    pub id: (u64, u16),
    /// The slots of the partition and of its topic's record.
    pub slots: (u16, u16),
    /// Log start offset.
    pub low: u64,
    /// Records below this offset are committed, evicted and not held. 0 suspends compaction.
    pub end: u64,
    /// Offset after the cloud-only data, or 0.
    pub cold_end: u64,
    /// Later records are within the minimum compaction lag.
    pub cutoff_ns: i64,
    /// Tombstone retention that began by this time has ended.
    pub tombstone_cutoff_ns: i64,
    /// The longest time between two full passes, if the topic limits it.
    pub max_lag_s: Option<u64>,
}

impl Log {
    /// Returns whether compaction may have removed records from a topic.
    #[must_use]
    pub fn is_sparse(&self, topic: u32) -> bool {
        self.topics.get(topic).config.as_deref().is_some_and(Config::is_sparse)
    }

    /// Returns whether compaction explains `width` missing offsets. A gap as wide as the jump after
    /// a loss does not qualify if the log has had such a loss.
    pub(super) fn is_compaction_gap(&self, handle: u32, width: u64) -> bool {
        let topic = self.part(handle).topic;
        let (unclean_lsn, corrupt_lsn) = self.disk.as_ref().map_or((0, 0), |disk| disk.lost_lsns);
        let has_jumped =
            || corrupt_lsn > 0 || (unclean_lsn > 0 && self.level_of(topic) == super::durable::Level::Memory);
        self.is_sparse(topic) && (width <= LOST_TAIL_OFFSETS / 2 || !has_jumped())
    }

    /// Returns whether a restore from a bucket skipped the missing offsets `[from, to)`.
    #[must_use]
    pub fn is_restore_jump(&self, from: u64, to: u64) -> bool {
        // A restore marks positions inside the first envelope, where no corrupt range can end. The
        // other replicas of a restored log have no such marks.
        match self.disk.as_ref().map_or(0, |disk| disk.lost_lsns.1) {
            0 => to - from > LOST_TAIL_OFFSETS / 2,
            lsn => lsn <= crate::envelope::ENVELOPE_LEN as u64 && to >= LOST_TAIL_OFFSETS,
        }
    }

    /// Lists the partitions of all topics for which [`Log::is_sparse`] holds, including deleted ones.
    #[must_use]
    pub fn compacted_partitions(&self, now_ns: i64) -> Vec<CompactedPartition> {
        let live = self.retained.iter().filter(|index| self.topics.get(**index).deleted_ns == 0);
        let mut found = Vec::new();
        for &index in live.chain(&self.hidden).filter(|index| self.is_sparse(**index)) {
            let topic = self.topics.get(index);
            let (config, handles) = (topic.config(), topic.parts.as_slice());
            let is_active = self.compacts(index)
                && topic.deleted_ns == 0
                && self.knows_config(index)
                && !self.has_uncommitted_config(index);
            for &handle in handles {
                let part = self.part(handle);
                found.push(CompactedPartition {
                    id: (topic.id, part.number),
                    slots: (part.slot, self.part(handles[0]).slot),
                    low: part.low,
                    end: if is_active { part.memory_start().min(self.held_from(handle)) } else { 0 },
                    cold_end: part.cold_end(),
                    cutoff_ns: self.downtime.kept_since(now_ns, seconds(config.min_compaction_lag_s)),
                    tombstone_cutoff_ns: self
                        .downtime
                        .kept_since(now_ns, seconds(config.tombstone_retention_s)),
                    max_lag_s: config.kafka.as_ref().and_then(|kafka| kafka.max_compaction_lag_s),
                });
            }
        }
        found
    }

    /// Updates the disk totals after `batch` shrank to `length` bytes, which is 0 if it was removed.
    /// `before` and `after` come from its window's old and new index.
    pub fn recount_stored(
        &mut self,
        batch: &StoredBatch,
        length: u32,
        before: &Lifespans,
        after: &Lifespans,
    ) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        let (low, oldest_ns) = (self.part(handle).low, self.part(handle).moved.oldest_ns);
        let old = self.usage_of(handle, batch, before, low);
        let records = if length == 0 { 0 } else { batch.records };
        let new = self.usage_of(handle, &StoredBatch { records, length, ..*batch }, after, low);
        self.remove_disk_usage(handle, &old);
        self.add_disk_usage(handle, &new, oldest_ns);
        self.count_compacted(handle, old.records.saturating_sub(new.records), Tier::Disk);
    }

    /// Lowers a partition's cloud totals to `totals`: (expiry time or 0, records, bytes). Returns
    /// `false`, without a change, unless its cloud-only offsets are still `low..end`.
    pub fn recount_cold(&mut self, handle: u32, (low, end): (u64, u64), totals: &[(i64, u64, u64)]) -> bool {
        let expired_ns = self.lifetimes.moved_until_ns(handle);
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.as_mut().filter(|cold| (part.low, cold.end) == (low, end)) else {
            return false;
        };
        let live = || totals.iter().filter(|(at_ns, ..)| *at_ns == 0 || whole_second(*at_ns) > expired_ns);
        let removed = cold.held.records.saturating_sub(live().map(|total| total.1).sum());
        if removed == 0 {
            return true;
        }
        cold.number = cold.number.wrapping_add(GENERATION_STEP).max(1);
        for &(at_ns, records, bytes) in live().filter(|(at_ns, ..)| *at_ns != 0) {
            self.lifetimes.schedule_evicted(
                whole_second(at_ns),
                handle,
                cold.number,
                Expiring { records, bytes },
            );
        }
        let bytes = live().map(|total| total.2).sum();
        part.bytes = part.bytes - cold.held.bytes + bytes;
        cold.held.bytes = bytes;
        cold.held.records -= removed;
        if self.topics.get(part.topic).deleted_ns == 0 {
            self.cold_records -= removed;
        }
        self.count_compacted(handle, removed, Tier::Cloud);
        true
    }

    fn count_compacted(&mut self, handle: u32, count: u64, tier: Tier) {
        let count = count.min(self.readable(handle));
        self.lifetimes.add_unreadable(handle, count);
        self.counters.retired_records += count;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records -= count;
        }
        self.mark_oldest_stale(handle, tier);
    }
}
