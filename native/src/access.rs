//! Bindings of topic rights and quotas.
use pyo3::prelude::*;
use sprawl_core::access;
use std::sync::Arc;

#[pyfunction]
pub fn pattern_covers(granted: &str, requested: &str) -> bool {
    access::pattern_covers(granted.as_bytes(), requested.as_bytes())
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct QuotaUsage(Arc<access::Usage>);

#[pymethods]
impl QuotaUsage {
    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct Grant(pub Arc<access::Grant>);

#[pymethods]
impl Grant {
    #[new]
    fn new(
        is_admin: bool,
        publish: Vec<String>,
        read: Vec<String>,
        manage: Vec<String>,
        requests_per_s: u64,
        publish_bytes_per_s: u64,
        usage: &QuotaUsage,
    ) -> Self {
        let usage = Arc::clone(&usage.0);
        Self(Arc::new(access::Grant {
            is_admin,
            publish,
            read,
            manage,
            requests_per_s,
            publish_bytes_per_s,
            usage,
        }))
    }
}
