//! Bindings of the summaries of window indexes.
use crate::codec::released;
use crate::disk::corrupt;
use crate::engine::Engine;
use crate::slice::View;
use pyo3::prelude::*;
use sprawl_core::disk::summary;
use sprawl_core::log::{INTERNAL_ID_MAX, TtlIndex};

#[pyclass(module = "sprawl._native")]
struct SummaryBuilder {
    inner: summary::SummaryBuilder,
}

#[pymethods]
impl SummaryBuilder {
    #[new]
    fn new() -> Self {
        Self { inner: summary::SummaryBuilder::new(INTERNAL_ID_MAX) }
    }

    fn add_window(&mut self, py: Python<'_>, index: Vec<(View, View)>) -> PyResult<()> {
        let index: Vec<_> = index.iter().map(|(key, value)| (&**key, &**value)).collect();
        let size = index.iter().map(|(_, value)| value.len()).sum();
        released(py, size, || self.inner.add_window(&index)).map_err(corrupt)
    }

    fn directory(&self) -> Vec<u8> {
        self.inner.directory()
    }

    fn topics(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.inner.topics.clone()
    }

    fn totals(&self) -> Option<(Vec<u8>, Vec<u8>, Vec<u8>)> {
        self.inner.totals()
    }
}

#[pyfunction]
fn restore_summary(engine: &Engine, runs: &[u8], ttls: &[u8], sequences: &[u8]) {
    let ttls = TtlIndex::from_runs(summary::ttls(ttls));
    let log = &mut engine.lock().edge.log;
    let storage = &mut log.storage;
    for run in summary::runs(runs) {
        let (topics, partitions) = (&storage.topics, &mut storage.partitions);
        storage.recovered.restore_run(&run, &ttls, topics, partitions, &mut storage.disk, &mut storage.clock);
    }
    for (slot, sequence, epoch) in summary::sequences(sequences) {
        log.replication.restore_sequence(slot, sequence, epoch);
    }
}

#[pyfunction]
fn retained_run_bytes(engine: &Engine, runs: &[u8]) -> u64 {
    let inner = engine.lock();
    let log = &inner.edge.log;
    summary::runs(runs)
        .filter(|run| run.records > 0)
        .filter(|run| log.partitions().is_needed(run.topic_id, run.partition, run.base + 1, log.topics()))
        .filter(|run| log.storage.settled.of(run.topic_id, run.partition).end() <= run.base)
        .map(|run| u64::from(run.length - run.absent_bytes))
        .sum()
}

#[pyfunction]
fn find_in_directory(directory: &[u8], topic_id: u64, partition: u16) -> (Option<u64>, u64) {
    summary::find_in_directory(directory, topic_id, partition)
}

#[pyfunction]
fn windows_of_slots(directory: &[u8], slots: Vec<u16>) -> u64 {
    summary::windows_of_slots(directory, &slots)
}

#[pyfunction]
fn has_trimmed_run(runs: &[u8], start_offsets: &[u8]) -> bool {
    summary::has_trimmed_run(runs, start_offsets)
}

/// Adds the items of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<SummaryBuilder>()?;
    module.add_function(wrap_pyfunction!(restore_summary, module)?)?;
    module.add_function(wrap_pyfunction!(retained_run_bytes, module)?)?;
    module.add_function(wrap_pyfunction!(find_in_directory, module)?)?;
    module.add_function(wrap_pyfunction!(windows_of_slots, module)?)?;
    module.add_function(wrap_pyfunction!(has_trimmed_run, module)?)
}
