//! Bindings for exporting and installing slot snapshots.
#![allow(clippy::large_types_passed_by_value)] // PyO3 extracts arrays only by value.
use crate::disk::corrupt;
use crate::engine::SlotSnapshots;
use crate::errors::to_py;
use crate::slice::View;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::disk::{self, SlotBits, has_slot};
use sprawl_core::envelope::Envelope;
use sprawl_core::log::{PartitionOffsets, SlotEnd};

#[pymethods]
impl SlotSnapshots {
    fn sealed_ends(&self, slots: Vec<u16>) -> Vec<SlotEnd> {
        let log = &mut self.lock().edge.log;
        slots
            .into_iter()
            .filter_map(|slot| log.replication.sealed_end(slot, &log.storage.memory, &mut log.storage.disk))
            .collect()
    }

    fn partition_offsets(&self, partitions: Vec<(u64, u16)>) -> Vec<PartitionOffsets> {
        let log = &self.lock().edge.log;
        partitions.into_iter().filter_map(|(id, number)| log.storage.partition_offsets(id, number)).collect()
    }

    fn committed_end(&self, topic_id: u64, partition: u16) -> u64 {
        let log = &self.lock().edge.log;
        log.partitions().committed_end(topic_id, partition, log.topics())
    }

    fn written_partitions(&self, slots: SlotBits) -> (Vec<(u64, u16)>, u64) {
        let log = &self.lock().edge.log;
        log.partitions().written_partitions(&slots, log.topics())
    }

    fn filter_dedup<'py>(
        &self,
        py: Python<'py>,
        value: View,
        slots: SlotBits,
    ) -> PyResult<Option<Bound<'py, PyBytes>>> {
        let log = &self.lock().edge.log;
        let keep = |id, number| {
            log.topics().find_partition(id, number).is_some_and(|at| has_slot(&slots, log.partition(at).slot))
        };
        let kept = disk::filter_dedup(&value, keep).map_err(corrupt)?;
        Ok(kept.map(|kept| PyBytes::new(py, &kept)))
    }

    #[staticmethod]
    fn is_intact(entry: View) -> bool {
        matches!(Envelope::check(&entry), Ok(Some((_, length))) if length == entry.len())
    }

    fn reserve_sequences(&self, slots: Vec<u16>) -> Vec<u16> {
        let log = &mut self.lock().edge.log;
        log.replication.reserve_sequences(&slots, &log.storage.partitions)
    }

    fn reset_follower(&self, peer: u16, slots: Vec<u16>) {
        self.lock().edge.log.replication.reset_follower(peer, &slots);
    }

    fn is_installing(&self, slot: u16) -> bool {
        self.lock().edge.log.replication.is_installing(slot)
    }

    fn absent_slots(&self, mut slots: Vec<u16>) -> Vec<u16> {
        let replication = &self.lock().edge.log.replication;
        slots.retain(|&slot| !replication.stores(slot) || replication.is_installing(slot));
        slots
    }

    fn set_installing(&self, slots: Vec<u16>, is_installing: bool) {
        self.lock().edge.log.replication.set_installing(&slots, is_installing);
    }

    fn level_slots(&self, slots: Vec<u16>) -> Vec<u16> {
        self.lock().edge.log.replication.synced_slots(&slots)
    }

    fn commit_installed(&self, slots: Vec<u16>) {
        self.lock().edge.log.commit_installed(&slots);
    }

    fn install_downtime(&self, spans: Vec<(i64, i64)>) {
        self.lock().edge.log.storage.clock.install_downtime(&spans);
    }

    fn install_starts(&self, partitions: Vec<PartitionOffsets>) {
        let log = &mut self.lock().edge.log;
        log.storage.install_starts(&partitions, &mut log.replication);
    }

    fn install_entries(&self, entries: View) -> PyResult<bool> {
        self.lock().edge.log.install_entries(&entries).map_err(to_py)
    }

    fn install_end(&self, end: SlotEnd) {
        let log = &mut self.lock().edge.log;
        log.storage.install_end(&end, &mut log.replication);
    }

    fn resume_partition(&self, topic_id: u64, number: u16, offset: u64) -> Option<u16> {
        self.lock().edge.log.storage.resume_partition(topic_id, number, offset)
    }
}
