//! Advances a partition's start offset through its cloud, disk and in-memory data.

use super::Storage;
use crate::envelope::ENVELOPE_LEN;
use crate::log::partitions::cloud_range::ColdRange;
use crate::log::partitions::expiry_schedule::Expiring;
use crate::log::partitions::partition::{IndexEntry, Tier};
use crate::log::partitions::stored_batch::{Lifespans, StoredBatch};
use crate::log::replication::Replication;

impl Storage {
    /// Removes the in-memory records below offset `to`, and returns the size of the dropped batches.
    pub(crate) fn retire_below(&mut self, handle: u32, to: u64, replication: &mut Replication) -> u64 {
        let is_below = |entry: &IndexEntry| {
            entry.base + u64::from(self.memory.envelope_at(*entry).0.records_count) <= to
        };
        let count = (0..).map_while(|at| self.partitions[handle].index.get(at)).take_while(is_below).count();
        let mut bytes = 0;
        for _ in 0..count {
            let (live, total) = self.drop_oldest(handle, replication);
            self.partitions.counters.retired_records += live;
            bytes += total;
        }
        self.partitions.counters.retired_records += self.raise_start_offset(handle, to, replication);
        bytes
    }

    /// Advances the start offset within the oldest batch. Returns the number of readable records
    /// removed.
    pub(crate) fn raise_start_offset(&mut self, handle: u32, to: u64, replication: &mut Replication) -> u64 {
        let part = &self.partitions[handle];
        let offsets = part.low..to;
        if offsets.is_empty() {
            return 0;
        }
        let live = if self.partitions.expiry.unreadable_count(handle) > 0 {
            part.index.get(0).map_or(0, |entry| {
                let (envelope, total, bytes) = self.memory.stored_at(entry.position);
                self.partitions
                    .unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &offsets, &self.topics)
                    .live
            })
        } else {
            to - part.low
        };
        self.partitions[handle].low = to;
        self.partitions.count_trimmed(handle, offsets.end - offsets.start, live, &self.topics);
        self.mark_start_offset_dirty(handle, replication);
        live
    }

    /// Marks a partition's start offset as needing to be persisted and, on its leader, replicated.
    pub(crate) fn mark_start_offset_dirty(&mut self, handle: u32, replication: &mut Replication) {
        self.disk.mark_start_dirty(handle);
        if replication.has_replicas() {
            replication.propose_start(handle, self.partitions[handle].low, self);
        }
        // Retention continues in memory when nothing older is readable, so it may have passed the
        // cloud data.
        let part = &self.partitions[handle];
        if part.cold.as_ref().is_some_and(|cold| cold.end <= part.low) {
            self.partitions.drop_cloud_prefix(handle, &self.topics);
        }
    }

    /// Advances the log start offset past all cloud-only data. Returns the number of readable
    /// records removed.
    fn trim_cloud(&mut self, handle: u32, replication: &mut Replication) -> u64 {
        let (low, end) = (self.partitions[handle].low, self.partitions[handle].cold_end());
        let live = self.partitions.drop_cloud_prefix(handle, &self.topics);
        if end > low {
            self.partitions[handle].low = end;
            self.partitions.count_trimmed(handle, end - low, live, &self.topics);
            self.mark_start_offset_dirty(handle, replication);
        }
        live
    }

    /// Advances the log start offset to `to`, within or at the end of the oldest cloud range.
    /// Returns the number of readable records removed.
    pub(crate) fn trim_cloud_range(
        &mut self,
        handle: u32,
        range: &ColdRange,
        to: u64,
        replication: &mut Replication,
    ) -> u64 {
        let part = &self.partitions[handle];
        if part.cold.is_none() || to <= part.low {
            return 0;
        }
        if to >= part.cold_end() {
            return self.trim_cloud(handle, replication);
        }
        let live = self.partitions.cut_cloud_range(handle, range, to, &self.topics);
        self.mark_start_offset_dirty(handle, replication);
        self.partitions.mark_oldest_stale(handle, Tier::Cloud);
        live
    }

    /// Advances the start offset to `to`, within or at the end of the oldest disk batch, dropping
    /// cloud-only data first. Returns the number of readable records removed.
    pub(crate) fn trim_disk(
        &mut self,
        handle: u32,
        batch: &StoredBatch,
        lifespans: &Lifespans,
        to: u64,
        replication: &mut Replication,
    ) -> u64 {
        let cooled = self.trim_cloud(handle, replication);
        let low = self.partitions[handle].low;
        if to <= low {
            return cooled;
        }
        let weight = self.partitions.usage_of(handle, batch, lifespans, low, &self.topics);
        self.partitions.remove_disk_usage(handle, &weight, &self.topics);
        let rest = self.partitions.usage_of(handle, batch, lifespans, to, &self.topics);
        self.partitions.add_disk_usage(handle, &rest, batch.append_ns, &self.topics);
        let (span, live) = (to - low, weight.records - rest.records);
        // Also subtract batches that were counted but are missing from an index rebuilt after
        // corruption.
        let unnamed =
            span.saturating_sub(self.partitions.expiry.unreadable_count(handle)).saturating_sub(live);
        self.partitions.subtract_from_disk(handle, Expiring { records: unnamed, bytes: 0 }, &self.topics);
        let live = live + unnamed;
        self.partitions[handle].low = to;
        self.partitions.count_trimmed(handle, span, live, &self.topics);
        self.mark_start_offset_dirty(handle, replication);
        self.partitions.notify_if_trimmed(handle, low);
        cooled + live
    }

    /// Drops a partition's disk and cloud data from the totals when its topic is purged. Returns
    /// the number of readable records removed.
    pub(crate) fn trim_evicted(&mut self, handle: u32, replication: &mut Replication) -> u64 {
        let cooled = self.trim_cloud(handle, replication);
        cooled + self.partitions.drop_disk_totals(handle, &self.topics)
    }

    /// Advances the start offset past a batch regardless of retention, so that its window can be
    /// deleted. `oldest_ns` is the oldest remaining append time.
    pub fn discard_stored(
        &mut self,
        batch: &StoredBatch,
        lifespans: &Lifespans,
        oldest_ns: i64,
        replication: &mut Replication,
    ) {
        let Some(handle) = self.topics.find_partition(batch.topic_id, batch.partition) else { return };
        if batch.end() <= self.partitions[handle].low {
            return;
        }
        self.partitions.counters.evicted_records +=
            self.trim_disk(handle, batch, lifespans, batch.end(), replication);
        self.partitions[handle].moved.oldest_ns = oldest_ns;
        self.partitions.wake_readers(handle);
        self.partitions.mark_oldest_stale(handle, Tier::Disk);
    }

    /// Advances the start offset past a fully expired batch if it is the partition's oldest.
    pub fn skip_expired_batches(
        &mut self,
        batch: &StoredBatch,
        lifespans: &Lifespans,
        replication: &mut Replication,
    ) {
        let Some(handle) = self.topics.find_partition(batch.topic_id, batch.partition) else { return };
        let low = self.partitions[handle].low;
        if batch.base > low || batch.end() <= low {
            return;
        }
        if self.partitions.is_deletable(batch, lifespans, &self.topics, &self.clock) {
            self.trim_disk(handle, batch, lifespans, batch.end(), replication);
            self.partitions.mark_oldest_stale(handle, Tier::Disk);
        } else if self.partitions[handle].cold.is_none() {
            self.partitions[handle].moved.raise_oldest(batch.append_ns);
        }
    }
}
