//! The offsets of the local partitions, and how many of them hold messages.
use super::LogPartitions;
use pyo3::prelude::*;
use sprawl_core::log::Bounds;

#[pymethods]
impl LogPartitions {
    fn count_messages(
        &self,
        partition_id: (u64, u16),
        ranges: Vec<(u64, u64)>,
        cloud_error: u64,
    ) -> (u64, u64) {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1);
        let (Some(handle), Some(first), Some(last)) = (handle, ranges.first(), ranges.last()) else {
            return (0, 0);
        };
        let messages = log.message_offsets(handle, cloud_error);
        let sum: Bounds = ranges.iter().map(|&(start, end)| messages.count(start..end)).sum();
        let most = sum.most.min(messages.count(first.0..last.1).most);
        (sum.least.min(most), most)
    }

    fn estimated_cloud_start(&self, partition_id: (u64, u16)) -> Option<u64> {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1)?;
        let start = log.partition(handle).retained_start;
        (start > 0 && !log.message_offsets(handle, 0).is_cloud_dense()).then_some(start)
    }

    fn bounds(&self, partition_id: (u64, u16)) -> Option<(u64, u64, u64)> {
        let log = &self.lock().edge.log;
        let partition = log.partition(log.topics().find_partition(partition_id.0, partition_id.1)?);
        Some((partition.start_offset(), partition.last_stable_offset(), partition.visible))
    }

    fn limits(&self, partition_id: (u64, u16)) -> Option<(u64, u64, i64, u64)> {
        let log = &self.lock().edge.log;
        let limits = log.partition_limits(log.topics().find_partition(partition_id.0, partition_id.1)?)?;
        Some((limits.count_max, limits.bytes_max, limits.cutoff_ns, limits.end))
    }

    fn offset_of_newest(&self, partition_id: (u64, u16), count: u64, jumps: Vec<(u64, u64)>) -> u64 {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1);
        handle.map_or(0, |handle| log.message_offsets(handle, 0).likely_offset_of_newest(count, &jumps))
    }

    fn batch_sizes(
        &self,
        partition_id: (u64, u16),
        offset: u64,
        count_max: usize,
    ) -> Option<Vec<(u64, u64, i64)>> {
        let log = &self.lock().edge.log;
        log.batch_sizes(log.topics().find_partition(partition_id.0, partition_id.1)?, offset, count_max)
    }

    fn is_needed(&self, topic_id: u64, partition: u16, end: u64) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().is_needed(topic_id, partition, end, log.topics())
    }

    fn has_cloud_prefix(&self, topic_id: u64, partition: u16) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().has_cloud_prefix(topic_id, partition, log.topics())
    }

    fn uploaded_ranges(&self, until_ns: i64) -> Vec<(String, (u64, u16), u64, u64)> {
        let inner = self.lock();
        let ranges = inner.edge.log.uploaded_ranges(until_ns);
        ranges.map(|(name, id, offsets)| (name.to_owned(), id, offsets.start, offsets.end)).collect()
    }
}
