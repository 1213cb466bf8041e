//! Group commits, and the marks that responses wait for.
use super::Engine;
use crate::commits;
use crate::commits::{CommitSignal, PyUnwritten};
use crate::journal::CommitWriter;
use crate::slice::Slice;
use pyo3::prelude::*;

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

    fn head_lsn(&self) -> u64 {
        self.lock().edge.log.storage.memory.ring().head_lsn()
    }
}
