//! Bindings of the CORS response filter.
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::edge::cors::{Filter, Origins};

#[pyclass(module = "sprawl._native")]
pub struct CorsFilter(Filter);

#[pymethods]
impl CorsFilter {
    #[new]
    fn new(origins: Vec<String>) -> Self {
        Self(Filter::new(Origins::new(origins)))
    }

    fn observe(&mut self, data: &[u8]) {
        self.0.observe(data);
    }

    fn rewrite<'py>(&mut self, py: Python<'py>, data: &[u8]) -> Bound<'py, PyBytes> {
        let mut out = Vec::with_capacity(data.len() + 256);
        self.0.rewrite(data, &mut out);
        PyBytes::new(py, &out)
    }
}
