//! Group commits, window sealing and the limits of the disk tier.
use super::Engine;
use crate::commits;
use crate::commits::{CommitSignal, PyUnwritten};
use crate::journal::CommitWriter;
use crate::slice::Slice;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::log::DiskLimits;

/// First position, bytes, end position, where batches with idempotency keys begin.
type PyWindow<'py> = (u64, Vec<Slice>, u64, Bound<'py, PyBytes>);

/// Flag bit in a mark that needs only the local fsync.
const LOCAL_FLAG: u64 = 1 << 62;

#[pymethods]
impl Engine {
    /// The levels that a publish may ask for here, weakest first.
    #[getter]
    fn levels(&self) -> Vec<&'static str> {
        let log = &self.lock().edge.log;
        log.storage.levels(&log.replication).to_vec()
    }

    fn ask_quorum(&self) -> bool {
        let log = &mut self.lock().edge.log;
        let is_taken = log.replication.features.is_quorum_enabled || log.storage.disk.is_volatile;
        log.replication.features.misses_quorum |= !is_taken;
        is_taken
    }

    fn mark(&self) -> u64 {
        self.lock().edge.log.storage.disk.mark()
    }

    fn local_mark(&self) -> u64 {
        self.mark() | LOCAL_FLAG
    }

    fn take_commit(&self, bytes_max: u64) -> Option<(u64, Vec<Slice>, u64, u64)> {
        let log = &mut self.lock().edge.log;
        let taken = log.storage.disk.take_commit(bytes_max, &log.storage.memory)?;
        let slices = taken.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((taken.first_lsn, slices, taken.end_lsn, taken.mark))
    }

    fn commit_into(
        &self,
        py: Python<'_>,
        writer: &CommitWriter,
        signal: &CommitSignal,
        bytes_max: u64,
        timeout_s: f64,
    ) -> PyResult<Option<PyUnwritten>> {
        commits::follow(py, &self.state, writer, signal, bytes_max, timeout_s)
    }

    #[getter]
    fn synced_mark(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.synced_mark(&log.replication)
    }

    #[getter]
    fn replicated_mark(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.replicated_mark(&log.replication)
    }

    fn has_reached(&self, mark: u64) -> bool {
        let log = &self.lock().edge.log;
        if mark & LOCAL_FLAG == 0 {
            log.storage.has_reached(mark, &log.replication)
        } else {
            mark & !LOCAL_FLAG <= log.storage.locally_synced_mark()
        }
    }

    fn synced(&self, end_lsn: u64, mark: u64) -> Vec<u32> {
        self.lock().edge.log.synced(end_lsn, mark)
    }

    fn set_disk_full(&self, is_full: bool) {
        self.lock().edge.log.storage.disk.set_disk_full(is_full);
    }

    fn set_disk_limit_lsns(&self, new_lsn: u64, old_lsn: u64, reserve_lsn: u64) {
        self.lock().edge.log.storage.disk.set_limits(DiskLimits { new_lsn, old_lsn, reserve_lsn });
    }

    fn window<'py>(&self, py: Python<'py>, bytes_min: u64) -> Option<PyWindow<'py>> {
        let log = &self.lock().edge.log;
        let window = log.storage.window(bytes_min, &log.replication)?;
        let slices = window.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((window.first_lsn, slices, window.end_lsn, packed(py, &window.keyed)))
    }

    fn unindexed<'py>(
        &self,
        py: Python<'py>,
        below_lsn: u64,
    ) -> Option<(u64, Vec<Slice>, Bound<'py, PyBytes>)> {
        let log = &mut self.lock().edge.log;
        let found = log.storage.dedup.unindexed(below_lsn, &log.storage.memory)?;
        let slices = found.slices.into_iter().map(|inner| Slice { inner }).collect();
        Some((found.first_lsn, slices, packed(py, &found.keyed)))
    }

    fn remembered_since(&self, now_ns: i64) -> i64 {
        let log = &self.lock().edge.log;
        log.storage.dedup.keys_needed_since_ns(now_ns, &log.storage.clock)
    }

    fn window_sealed(&self, end_lsn: u64) {
        self.lock().edge.log.window_sealed(end_lsn);
    }

    fn end_chunk(&self) {
        let log = &mut self.lock().edge.log;
        log.storage.disk.end_chunk(&mut log.storage.memory);
    }

    fn age_out(&self, before_ns: i64, end_lsn: u64) -> bool {
        let log = &mut self.lock().edge.log;
        log.storage.evict_by_age(before_ns, end_lsn, &mut log.replication)
    }

    fn tail_lsn(&self) -> u64 {
        self.lock().edge.log.storage.memory.ring().memory_tail()
    }

    fn head_lsn(&self) -> u64 {
        self.lock().edge.log.storage.memory.ring().head_lsn()
    }

    fn settled_lsn(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.storage.settled_lsn(&log.replication)
    }

    fn shared_lsn(&self) -> u64 {
        let log = &self.lock().edge.log;
        log.replication.fully_replicated_lsn(&log.storage.memory)
    }

    fn take_start_offsets(&self, count_max: usize) -> Vec<(u64, u16, u64)> {
        let log = &mut self.lock().edge.log;
        log.storage.disk.take_start_offsets(count_max, &log.storage.topics, &log.storage.partitions)
    }

    fn take_forgotten(&self) -> Vec<u64> {
        self.lock().edge.log.storage.disk.take_forgotten()
    }
}

/// Packs positions as little-endian u32, which is cheaper than a long Python list.
fn packed<'py>(py: Python<'py>, positions: &[u32]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, positions.iter().map(|at| at.to_le_bytes()).collect::<Vec<_>>().as_flattened())
}
