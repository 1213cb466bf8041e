//! The slots that this node leads and serves.
use super::Engine;
use crate::routing::SlotTable as PySlotTable;
use pyo3::prelude::*;
use std::sync::Arc;

#[pymethods]
impl Engine {
    #[getter]
    fn slots_changes(&self) -> u64 {
        self.lock().edge.log.leadership().changes_count()
    }

    fn set_slots(&self, table: &PySlotTable) {
        self.lock().edge.log.set_slots(Arc::clone(&table.0), &self.node_id);
    }

    fn set_delivering(&self, slots: Vec<u16>, by_name: bool) {
        let log = &mut self.lock().edge.log;
        log.replication.leadership.delivers_by_name = by_name;
        log.replication.leadership.set_delivering(&slots);
    }

    #[getter]
    fn leads_all(&self) -> bool {
        self.lock().edge.log.leadership().leads_all()
    }

    #[getter]
    fn has_all_metadata(&self) -> bool {
        self.lock().edge.log.replication.has_all_metadata()
    }

    fn led_slots(&self) -> Vec<u16> {
        let log = &self.lock().edge.log;
        let slots = (0_u16..).take(sprawl_core::limits::SLOTS_COUNT);
        slots.filter(|slot| log.leadership().leader_of(*slot) == sprawl_core::log::SlotLeader::Here).collect()
    }

    fn unused_slots(&self, slots: Vec<u16>) -> Vec<u16> {
        let log = &self.lock().edge.log;
        let mut unused: std::collections::BTreeSet<u16> = slots.into_iter().collect();
        let live = log.topics().created_after(None).filter(|topic| topic.deleted_ns == 0);
        // A redrive topic belongs to its subscription, which a slot may take along.
        for topic in live.filter(|topic| sprawl_core::ids::redrive_slot(&topic.name).is_none()) {
            for handle in topic.handles.as_slice() {
                unused.remove(&log.partition(*handle).slot);
            }
            // About 40,000 partitions use every slot, which bounds the scan.
            if unused.is_empty() {
                break;
            }
        }
        unused.into_iter().collect()
    }

    fn leads_slot(&self, slot: u16) -> bool {
        usize::from(slot) < sprawl_core::limits::SLOTS_COUNT
            && self.lock().edge.log.leadership().leader_of(slot) == sprawl_core::log::SlotLeader::Here
    }

    fn leads_topic(&self, name: &str) -> bool {
        self.lock().edge.log.leads_topic(name.as_bytes())
    }
}
