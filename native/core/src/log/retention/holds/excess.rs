//! Describes what a partition's limits would remove if no record were held.
//!
//! `sprawl/broker/claims/excess.py` finds the offsets for the age and size limits from the batch sizes, and
//! the offset jumps that the count limit must ignore.

use crate::log::Log;
use crate::log::clock::seconds;

/// The limits of a led partition.
#[derive(Clone, Copy, Debug)]
pub struct PartitionLimits {
    /// The count limit, or 0.
    pub count_max: u64,
    /// The size limit, or 0.
    pub bytes_max: u64,
    /// The age limit allows the removal of batches that were appended before this time; 0 without one.
    pub cutoff_ns: i64,
    /// No limit applies from this offset on.
    pub end: u64,
}

impl Log {
    /// Returns `None` unless this node applies a limit to the partition.
    #[must_use]
    pub fn partition_limits(&self, handle: u32) -> Option<PartitionLimits> {
        let (topic, clock) = (self.topics().get(self.partition(handle).topic), &self.storage.clock);
        let config = topic.config.as_deref().filter(|_| self.applies_limits(handle))?;
        let age_s = config.retention_age_s;
        Some(PartitionLimits {
            count_max: config.retention_count,
            bytes_max: config.retention_bytes,
            cutoff_ns: if age_s > 0 { clock.downtime.kept_since(clock.now_ns(), seconds(age_s)) } else { 0 },
            end: self.removable_end(handle),
        })
    }

    /// Returns the highest offset from which a partition has `count` records, or 0 if it has fewer.
    /// `jumps` are disjoint ranges without records, such as those that a recovery has skipped.
    #[must_use]
    pub fn offset_of_newest(&self, handle: u32, count: u64, jumps: &[(u64, u64)]) -> u64 {
        if self.storage.partitions.readable(handle) <= count {
            return 0;
        }
        let partition = self.partition(handle);
        let end = partition.last_stable_offset();
        // Markers and aborted records do not count either.
        let unhidden_count = |from: u64, to: u64| {
            let from = from.min(to);
            (to - from).saturating_sub(partition.hidden_count(from..to))
        };
        let has_enough = |from: u64| {
            let jumped = jumps.iter().map(|&(first, to)| unhidden_count(first.max(from), to.min(end)));
            unhidden_count(from, end).saturating_sub(jumped.sum::<u64>()) >= count
        };
        let (mut low, mut high) = (0, end);
        while low < high {
            let middle = high - (high - low) / 2;
            (low, high) = if has_enough(middle) { (middle, high) } else { (low, middle - 1) };
        }
        low
    }

    /// Returns the end offset, size and append time of up to `count_max` committed batches that end after
    /// `offset`, or `None` if that offset was evicted from memory. A gap before a batch is an entry of size 0.
    #[must_use]
    pub fn batch_sizes(&self, handle: u32, offset: u64, count_max: usize) -> Option<Vec<(u64, u64, i64)>> {
        (offset >= self.partition(handle).memory_start()).then(|| {
            let batches = self.partitions().committed_batches(handle, offset, &self.storage.memory);
            let size = |bytes: &[u8]| (crate::envelope::ENVELOPE_LEN + bytes.len()) as u64;
            let (mut sizes, mut end) = (Vec::new(), offset);
            for batch in batches.take(count_max) {
                if batch.base > end {
                    sizes.push((batch.base, 0, 0));
                }
                end = batch.end();
                sizes.push((end, size(batch.bytes), batch.envelope.append_ns));
            }
            sizes
        })
    }
}
