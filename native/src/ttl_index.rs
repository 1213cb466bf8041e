//! Bindings of the TTL index for on-disk records.
use pyo3::prelude::*;
use sprawl_core::log;

use crate::codec::released;
use crate::disk::corrupt;
use crate::slice::View;

#[pyclass(frozen, module = "sprawl._native")]
pub struct TtlIndex {
    pub inner: log::TtlIndex,
}

#[pymethods]
impl TtlIndex {
    #[new]
    fn new(py: Python<'_>, values: Vec<View>) -> PyResult<Self> {
        let values: Vec<&[u8]> = values.iter().map(|value| &**value).collect();
        let total = values.iter().map(|value| value.len()).sum();
        let opened = released(py, total, || log::TtlIndex::open(&values));
        Ok(Self { inner: opened.map_err(corrupt)? })
    }
}
