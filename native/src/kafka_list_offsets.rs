//! Bindings of the ListOffsets request.
use crate::engine::Engine;
use crate::named_tuples::KafkaPendingSearch;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use sprawl_core::edge::kafka::{ListOffsets, PendingSearch};
use sprawl_core::log::Isolation;
use std::collections::HashSet;

/// The audit log derives the API's name from the name of this class.
#[pyclass(module = "sprawl._native")]
pub struct ListOffsetsRequest(ListOffsets);

#[pymethods]
impl ListOffsetsRequest {
    #[new]
    fn new(frame: &[u8]) -> PyResult<Self> {
        ListOffsets::parse(frame).map(Self).map_err(PyValueError::new_err)
    }

    #[getter]
    fn is_read_committed(&self) -> bool {
        matches!(self.0.isolation, Isolation::ReadCommitted)
    }

    fn topic_names(&self) -> Vec<&str> {
        self.0.topic_names().collect()
    }

    fn resolve(&mut self, engine: &Engine, denied: Vec<String>) -> Vec<KafkaPendingSearch> {
        let denied: HashSet<String> = denied.into_iter().collect();
        let searches = self.0.resolve(&mut engine.lock().edge, |name| denied.contains(name));
        let convert = |PendingSearch { key, topic, partition, timestamp_ms }| KafkaPendingSearch {
            key,
            topic,
            partition,
            timestamp_ms,
        };
        searches.into_iter().map(convert).collect()
    }

    fn complete_search(&mut self, engine: &Engine, key: (usize, usize), timestamp_ms: i64, offset: i64) {
        self.0.complete_search(&mut engine.lock().edge, key, timestamp_ms, offset);
    }

    fn fail_search(&mut self, engine: &Engine, key: (usize, usize), error_code: i16) {
        self.0.fail_search(&mut engine.lock().edge, key, error_code);
    }

    fn encode_response(&self) -> Vec<u8> {
        self.0.encode_response()
    }
}
