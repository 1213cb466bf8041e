//! Looks up the delivery state of messages without changing it.

use super::{PartitionId, Subscription};
use crate::batch;
use crate::delivery::progress::RecordState;
use crate::limits::{PARTITIONS_MAX, READ_SCAN_BYTES_MAX};
use crate::log::Log;
use xxhash_rust::xxh3::xxh3_64;

impl Subscription {
    /// Counts the records that are not due and that no pull has scanned yet. Reads only from memory,
    /// and within the budget of one pull.
    #[must_use]
    pub fn count_unread_delayed(&self, log: &Log, now_ns: i64) -> u64 {
        let (mut count, mut scanned_bytes, mut scratch) = (0, 0, Vec::new());
        let sources = self.sources.iter().take(PARTITIONS_MAX as usize).filter(|_| !self.policy.drops_oldest);
        for source in sources.filter(|source| !log.topics().is_deleted(source.topic, source.topic_id)) {
            let partition = log.partition(source.handle);
            let from =
                source.progress.unread_from().max(partition.retained_start).max(partition.memory_start());
            for batch in log.partitions().committed_batches(source.handle, from, &log.storage.memory) {
                if scanned_bytes >= READ_SCAN_BYTES_MAX {
                    return count;
                }
                for record in batch::records(batch.bytes, &mut scratch).into_iter().flatten().flatten() {
                    let is_delayed =
                        log.storage.clock.due_ns(record.headers, batch.envelope.append_ns) > Some(now_ns);
                    let offset = record.offset as u64;
                    let is_pending = is_delayed && offset >= from && !source.progress.is_cancelled(offset);
                    count += u64::from(is_pending && self.filter.takes(&record));
                }
                scanned_bytes += batch.bytes.len() + scratch.len();
                scratch.clear();
            }
        }
        count
    }

    /// Returns `true` if a record with this due time is pending. [`Subscription::state_of`] cannot
    /// tell that from a settled record.
    #[must_use]
    pub fn is_delayed(&self, partition_id: PartitionId, offset: u64, due_ns: i64) -> bool {
        self.by_partition_id
            .get(&partition_id)
            .is_some_and(|at| self.sources[*at as usize].progress.is_delayed(offset, due_ns))
    }

    /// Returns the state of a record with this key, or `None` if its partition is not served here.
    /// `is_delayed` means that it was published with a delay.
    #[must_use]
    pub fn state_of(
        &self,
        partition_id: PartitionId,
        offset: u64,
        key: Option<&[u8]>,
        is_delayed: bool,
    ) -> Option<RecordState> {
        let source = &self.sources[*self.by_partition_id.get(&partition_id)? as usize];
        let key = key.map_or(0, |key| xxh3_64(key).max(1));
        Some(source.progress.state_of(&self.policy, offset, (!is_delayed).then_some(key)))
    }
}
