//! Finds the stored records that can never be read again. A full compaction erases them.

use super::stored_batch::{StoredBatch, TtlIndex};
use crate::log::storage::Storage;
use std::ops::Range;

impl Storage {
    /// Returns the log start offset and the expired offsets of an evicted batch, if the batch is
    /// retained but has records to erase.
    #[must_use]
    pub fn erasable_records(&self, batch: &StoredBatch, ttls: &TtlIndex) -> Option<(u64, Vec<Range<u64>>)> {
        let (topics, partitions, clock) = (&self.topics, &self.partitions, &self.clock);
        let handle = topics.find_partition(batch.topic_id, batch.partition)?;
        let start_offset = partitions[handle].retained_start;
        if batch.end() <= start_offset {
            return None;
        }
        let expired: Vec<_> = ttls
            .of(batch.topic_id, batch.partition, &(batch.base..batch.end()))
            // Runs without an append time stand for markers and compacted offsets.
            .filter(|run| run.append_ns != 0)
            .filter(|run| {
                let expiry_ns = partitions.run_expiry_ns(handle, run, topics);
                expiry_ns <= partitions.expiry.evicted_until_ns(handle)
                    && clock.downtime.kept_until(run.append_ns, expiry_ns) <= clock.now_ns()
            })
            .map(|run| run.first..run.end())
            .collect();
        (batch.base < start_offset || !expired.is_empty()).then_some((start_offset, expired))
    }
}
