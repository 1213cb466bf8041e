//! Rebuilds the log's state from window indexes, checkpoints and manifests at startup.
use super::{LogRecovery, cloud_range};
use crate::disk::corrupt;
use crate::errors::to_py;
use crate::slice::View;
use crate::ttl_index::TtlIndex;
use pyo3::prelude::*;
use sprawl_core::disk;
use sprawl_core::disk::{PartitionEntries, SlotEntries};
use sprawl_core::log::{CloudRange, StoredBatch, TopicRecord};
use sprawl_core::problem::{Code, Problem};
use sprawl_core::segment::Manifest;

#[pymethods]
impl LogRecovery {
    fn restore_topics(&self, value: View) -> PyResult<()> {
        let entries = disk::state_entries(&value).map_err(corrupt)?;
        let mut inner = self.lock();
        for (key, state) in entries {
            let Some(state) = state.filter(|_| TopicRecord::has_key(key)) else { continue };
            let unknown =
                || Problem::new(Code::LogDamaged, "a topic record is invalid or has an unsupported version");
            let record = TopicRecord::decode(key, state).ok_or_else(|| to_py(unknown()))?;
            inner.edge.log.restore_topic(&record);
        }
        Ok(())
    }

    fn restore_topic(&self, key: View, state: View) -> PyResult<()> {
        let unknown =
            || Problem::new(Code::LogDamaged, "a topic record is invalid or has an unsupported version");
        let record = TopicRecord::decode(&key, &state).ok_or_else(|| to_py(unknown()))?;
        self.lock().edge.log.restore_topic(&record);
        Ok(())
    }

    fn restore_metadata(&self, key: View, value: View) {
        self.lock().edge.log.restore_metadata(&key, &value);
    }

    fn restore_start_offset(&self, topic_id: u64, partition: u16, start_offset: u64) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.restore_start_offset(
            topic_id,
            partition,
            start_offset,
            &log.storage.topics,
            &mut log.storage.partitions,
            &mut log.storage.disk,
        );
    }

    fn restore_batches(&self, first_lsn: u64, value: View, ttl_index: &TtlIndex) -> PyResult<()> {
        let entries = PartitionEntries::open(&value).map_err(corrupt)?;
        let log = &mut self.lock().edge.log;
        for at in 0..entries.len() {
            let batch = StoredBatch::of_entry(first_lsn, &entries.get(at));
            log.storage.recovered.restore_batch(
                &batch,
                &ttl_index.inner,
                &log.storage.topics,
                &mut log.storage.partitions,
                &mut log.storage.disk,
                &mut log.storage.clock,
            );
        }
        Ok(())
    }

    fn set_cloud(&self, is_on: bool) {
        self.lock().edge.log.storage.partitions.set_cloud(is_on);
    }

    fn restore_cloud(&self, manifest_part: View, partition_id: (u64, u16), end_lsn: u64) -> PyResult<()> {
        let manifest = Manifest::parse(&manifest_part).map_err(|error| to_py(error.into()))?;
        if let Some(index) = manifest.find(partition_id.0, partition_id.1) {
            let ranges: Vec<_> = manifest.spans(index).iter().map(cloud_range).collect();
            self.lock().edge.log.storage.restore_cloud(&ranges, end_lsn);
        }
        Ok(())
    }

    fn restore_cloud_totals(
        &self,
        partition_id: (u64, u16),
        offsets: (u64, u64),
        totals: (u64, u64),
        times_ns: (i64, i64),
        end_lsn: u64,
        due_ns: i64,
    ) {
        let range = CloudRange {
            topic_id: partition_id.0,
            partition: partition_id.1,
            first: offsets.0,
            end: offsets.1,
            records: totals.0,
            bytes: totals.1,
            oldest_ns: times_ns.0,
            newest_ns: times_ns.1,
            last_expiry_ns: 0,
        };
        let storage = &mut self.lock().edge.log.storage;
        if due_ns != 0 {
            storage.partitions.defer_expiries(&range, due_ns, &storage.topics);
        }
        storage.restore_cloud(&[range], end_lsn);
    }

    fn restore_sequences(&self, value: View) -> PyResult<()> {
        let entries = SlotEntries::open(&value).map_err(corrupt)?;
        let mut inner = self.lock();
        for at in 0..entries.len() {
            let entry = entries.get(at);
            inner.edge.log.replication.restore_sequence(entry.slot, entry.sequence, entry.epoch);
        }
        Ok(())
    }

    fn restore_sequence(&self, slot: u16, sequence: u64, epoch: u32) {
        self.lock().edge.log.replication.restore_sequence(slot, sequence, epoch);
    }

    fn restore_producers(&self, first_lsn: u64, value: View) -> PyResult<()> {
        let entries = disk::producer_entries(&value).map_err(corrupt)?;
        let log = &mut self.lock().edge.log;
        entries.for_each(|entry| log.storage.restore_producer(first_lsn, &entry, &log.replication));
        Ok(())
    }

    fn exempt_from_restore_jump(&self, created_ns: i64) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.exempt_from_restore_jump(created_ns, &log.storage.topics);
    }

    fn restore_floors(&self, floors: Vec<(u16, u64)>) {
        let log = &mut self.lock().edge.log;
        log.storage.recovered.restore_floors(&floors.into_iter().collect(), &log.storage.partitions);
    }

    fn finish_restore(&self, unclean: Vec<(u64, u64)>, corrupt_lsns: Vec<u64>) -> Option<u64> {
        let log = &mut self.lock().edge.log;
        log.storage.finish_restore(&unclean, &corrupt_lsns, &log.replication)
    }
}
