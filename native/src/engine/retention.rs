//! Applies TTLs and retention limits to the disk and cloud tiers.
use super::{Engine, cloud_range};
use crate::errors::to_py;
use crate::named_tuples::{CloudSpan, PartitionOverRetention};
use crate::reader::Page;
use crate::segment::from_range;
use crate::slice::View;
use crate::ttl_index::TtlIndex;
use pyo3::prelude::*;
use sprawl_core::log::{OverLimitPartition, StoredBatch, Tier};

/// Base offset, records, length, append time.
pub(super) type PyStored = (u64, u32, u32, i64);

/// Topic id, topic name, and partition numbers with their start offsets.
type PyAcknowledged = (u64, String, Vec<(u16, u64)>);

#[pymethods]
impl Engine {
    fn sweep(&self, now_ns: i64) -> bool {
        self.lock().edge.log.sweep(now_ns)
    }

    fn expire(&self) -> bool {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        log.expire(log.now_ns());
        log.partitions().has_expiry_backlog(&log.storage.clock)
    }

    fn take_expired_in_downtime(&self) -> Vec<(String, u64)> {
        let log = &mut self.lock().edge.log;
        let counts = log.storage.partitions.take_expired_in_downtime();
        let name_of = |id: u64| Some(log.topics().get(log.topics().find_id(id)?).name_str().to_owned());
        counts.into_iter().filter_map(|(id, count)| Some((name_of(id)?, count))).collect()
    }

    fn recheck_retention(&self) {
        self.lock().edge.log.retention.schedule.mark_all_due();
    }

    fn has_acknowledged_topic(&self, pattern: &str) -> bool {
        self.lock().edge.log.has_acknowledged_topic(pattern.as_bytes())
    }

    fn has_topic_without_acknowledged_retention(&self, pattern: &str) -> bool {
        self.lock().edge.log.has_topic_without_acknowledged_retention(pattern.as_bytes())
    }

    fn acknowledged_partitions(&self) -> Vec<PyAcknowledged> {
        let log = &mut self.lock().edge.log;
        let found = log.acknowledged_partitions();
        let describe = |partitions: &[(u32, u16, u64)]| {
            let topic = log.topics().get(partitions[0].0);
            let starts = partitions.iter().map(|&(_, number, start)| (number, start)).collect();
            (topic.id, topic.name_str().to_owned(), starts)
        };
        found.chunk_by(|one, next| one.0 == next.0).map(describe).collect()
    }

    fn revisit_acknowledged(&self, topic_id: u64) {
        self.lock().edge.log.revisit_acknowledged(topic_id);
    }

    #[pyo3(signature = (partition_id, offset, ranges = Vec::new()))]
    fn remove_acknowledged(&self, partition_id: (u64, u16), offset: u64, ranges: Vec<(u64, u64)>) {
        let ranges: Vec<_> = ranges.into_iter().map(|(start, end)| start..end).collect();
        self.lock().edge.log.remove_acknowledged(partition_id.0, partition_id.1, offset, &ranges);
    }

    fn overdue(&self, count_max: usize) -> Vec<PartitionOverRetention> {
        let mut inner = self.lock();
        let log = &mut inner.edge.log;
        let found = log.overdue(count_max, log.now_ns());
        let describe = |it: OverLimitPartition| PartitionOverRetention {
            partition: (it.topic_id, it.partition),
            start_offset: it.start_offset,
            memory_offset: it.end,
            cutoff_ns: it.before_ns,
            excess_bytes: it.bytes,
            excess_records: it.records,
            cloud_end: it.cloud_end,
        };
        found.into_iter().map(describe).collect()
    }

    fn retire(&self, partition_id: (u64, u16), batches: Vec<PyStored>, ttl_index: &TtlIndex) -> usize {
        let step = ttl_index.inner.step(stored_of(partition_id, batches).into_iter());
        if self.lock().edge.log.retire_stored(&step, &ttl_index.inner) { step.len() } else { 0 }
    }

    fn retire_cloud(&self, spans: Vec<CloudSpan>) -> bool {
        let ranges: Vec<_> = spans.into_iter().map(|span| cloud_range(&from_range(span))).collect();
        self.lock().edge.log.retire_cloud(&ranges)
    }

    fn skip_cloud_ranges(&self, spans: Vec<CloudSpan>) {
        let ranges: Vec<_> = spans.into_iter().map(|span| cloud_range(&from_range(span))).collect();
        self.lock().edge.log.skip_cloud_ranges(&ranges);
    }

    fn discard(&self, partition_id: (u64, u16), batches: Vec<PyStored>, ttl_index: &TtlIndex) {
        let log = &mut self.lock().edge.log;
        for batch in stored_of(partition_id, batches) {
            log.storage.discard_stored(&batch, &ttl_index.inner, batch.append_ns, &mut log.replication);
        }
    }

    fn stored_expiry(&self, partition_id: (u64, u16), batch: PyStored, ttl_index: &TtlIndex) -> Option<i64> {
        let log = &self.lock().edge.log;
        log.partitions().stored_expiry(
            &stored_of(partition_id, vec![batch])[0],
            &ttl_index.inner,
            log.topics(),
            &log.storage.clock,
        )
    }

    fn last_expiry(&self, bytes: View) -> PyResult<Option<i64>> {
        let log = &self.lock().edge.log;
        log.partitions().last_expiry(&bytes, log.topics(), &log.storage.clock).map_err(to_py)
    }

    fn has_cloud_prefix(&self, topic_id: u64, partition: u16) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().has_cloud_prefix(topic_id, partition, log.topics())
    }

    fn is_needed(&self, topic_id: u64, partition: u16, end: u64) -> bool {
        let log = &self.lock().edge.log;
        log.partitions().is_needed(topic_id, partition, end, log.topics())
    }

    fn take_oldest_lookups(&self, is_cloud: bool, count_max: usize) -> Vec<(u64, u16, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let taken =
            log.storage.partitions.take_oldest_lookups(tier(is_cloud), count_max, &log.storage.topics);
        taken.iter().map(|found| (found.topic_id, found.partition, found.from, found.end)).collect()
    }

    fn requeue_oldest_lookup(&self, topic_id: u64, partition: u16, is_cloud: bool) {
        let log = &mut self.lock().edge.log;
        log.storage.partitions.requeue_oldest_lookup(
            topic_id,
            partition,
            tier(is_cloud),
            &log.storage.topics,
        );
    }

    fn find_on_disk(&self, partition_id: (u64, u16), batches: Vec<PyStored>, ttl_index: &TtlIndex) -> bool {
        let log = &mut self.lock().edge.log;
        log.storage.partitions.find_on_disk(
            &stored_of(partition_id, batches),
            &ttl_index.inner,
            &log.storage.topics,
        )
    }

    fn find_in_cloud(&self, page: &Page) -> bool {
        let (topic_id, partition) = page.inner.partition_id();
        let log = &mut self.lock().edge.log;
        log.storage.partitions.find_in_cloud(
            topic_id,
            partition,
            page.inner.all(),
            page.inner.end(),
            &log.storage.topics,
        )
    }
}

/// Converts one partition's batch tuples. `end_lsn` is unused and left at 0.
pub(super) fn stored_of((topic_id, partition): (u64, u16), batches: Vec<PyStored>) -> Vec<StoredBatch> {
    let stored = |(base, records, length, append_ns)| StoredBatch {
        topic_id,
        partition,
        base,
        records,
        length,
        append_ns,
        end_lsn: 0,
    };
    batches.into_iter().map(stored).collect()
}

fn tier(is_cloud: bool) -> Tier {
    if is_cloud { Tier::Cloud } else { Tier::Disk }
}
