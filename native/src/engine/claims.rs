//! The claims on a partition that the log itself knows.
use super::Engine;
use pyo3::prelude::*;

#[pymethods]
impl Engine {
    fn partition_bounds(&self, partition_id: (u64, u16)) -> Option<(u64, u64, u64)> {
        let log = &self.lock().edge.log;
        let partition = log.partition(log.topics().find_partition(partition_id.0, partition_id.1)?);
        Some((partition.start_offset(), partition.last_stable_offset(), partition.visible))
    }

    fn delay_hold(&self, partition_id: (u64, u16)) -> Option<u64> {
        let log = &self.lock().edge.log;
        let handle = log.topics().find_partition(partition_id.0, partition_id.1)?;
        Some(log.delay_hold(handle)).filter(|offset| *offset != u64::MAX)
    }

    fn partitions_held_by_delays(&self, count_max: usize) -> Vec<(u64, u16)> {
        self.lock().edge.log.partitions_held_by_delays(count_max)
    }

    fn release_delay_holds(&self, partition_id: (u64, u16), offset: u64) {
        let log = &mut self.lock().edge.log;
        if let Some(handle) = log.topics().find_partition(partition_id.0, partition_id.1) {
            log.release_delay_holds(handle, offset);
        }
    }

    fn limit_offset(&self, partition_id: (u64, u16)) -> u64 {
        let log = &self.lock().edge.log;
        log.topics().find_partition(partition_id.0, partition_id.1).map_or(0, |it| log.limit_offset(it))
    }
}
