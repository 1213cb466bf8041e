//! Bindings of key compaction and erasure.
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use sprawl_core::compaction::{self, ScanSummary};

use crate::errors::to_py;
use crate::reader::Page;

#[pyclass(module = "sprawl._native")]
pub struct KeyIndex {
    inner: compaction::KeyIndex,
}

#[pymethods]
impl KeyIndex {
    #[new]
    fn new(keys_max: usize, first_hash: u64) -> Self {
        Self { inner: compaction::KeyIndex::new(keys_max, first_hash) }
    }

    #[getter]
    fn next_hash(&self) -> Option<u64> {
        self.inner.next_hash()
    }

    #[pyo3(signature = (partition, cutoff_ns, horizon, aborted = Vec::new(), pinned_until_ns = i64::MAX))]
    fn add_partition(
        &mut self,
        partition: (u64, u16),
        cutoff_ns: i64,
        horizon: u64,
        aborted: Vec<(u64, u64)>,
        pinned_until_ns: i64,
    ) {
        let aborted: Vec<_> = aborted.into_iter().map(|(start, end)| start..end).collect();
        self.inner.add_partition(partition, cutoff_ns, horizon, aborted.into(), pinned_until_ns);
    }

    fn scan(&mut self, py: Python<'_>, page: &Page, first: u64, end: u64) -> u64 {
        py.detach(|| self.inner.scan(&page.inner, first..end))
    }

    fn summaries(&self, py: Python<'_>) -> Vec<(u64, bool, u64, u64, u64)> {
        let to_tuple = |one: ScanSummary| {
            (one.keys, one.has_obsolete, one.first_tombstone, one.first_shadowing, one.first_pinned)
        };
        py.detach(|| self.inner.summaries().into_iter().map(to_tuple).collect())
    }

    fn compact(&self, py: Python<'_>, entries: Vec<PyBackedBytes>) -> PyResult<Vec<Option<Vec<u8>>>> {
        py.detach(|| entries.iter().map(|entry| self.inner.compact(entry)).collect::<Result<_, _>>())
            .map_err(to_py)
    }

    fn obsolete_offsets(&self, py: Python<'_>, page: &Page, first: u64, end: u64) -> Vec<u8> {
        py.detach(|| {
            self.inner
                .obsolete_offsets(&page.inner, first..end)
                .into_iter()
                .flat_map(u64::to_le_bytes)
                .collect()
        })
    }
}

#[pyfunction]
pub fn erase_entry(
    py: Python<'_>,
    entry: &[u8],
    start_offset: u64,
    expired: Vec<(u64, u64)>,
) -> PyResult<Option<Vec<u8>>> {
    let expired: Vec<_> = expired.into_iter().map(|(start, end)| start..end).collect();
    py.detach(|| compaction::erase_entry(entry, start_offset, &expired)).map_err(to_py)
}

#[pyfunction]
pub fn remove_offsets(py: Python<'_>, entry: &[u8], offsets: Vec<(u64, u64)>) -> PyResult<Option<Vec<u8>>> {
    let offsets: Vec<_> = offsets.into_iter().map(|(start, end)| start..end).collect();
    py.detach(|| compaction::remove_offsets(entry, &offsets)).map_err(to_py)
}
