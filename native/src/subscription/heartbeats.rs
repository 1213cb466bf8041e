//! Bindings for the heartbeats and progress values of running jobs.
use super::Subscription;
use crate::connection::Request;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::PyBytes;
use sprawl_core::delivery::subscription::AckError;
use sprawl_core::edge::heartbeat::{self, status_text};
use sprawl_core::time_format::Clock;

#[pymethods]
impl Subscription {
    fn heartbeat(
        &self,
        leases: Vec<(PyBackedStr, Option<PyBackedBytes>)>,
        started_count: usize,
        now_ns: i64,
    ) -> Vec<&'static str> {
        let (keys, mut state) = (self.seal.get().lock(), self.lock());
        let apply = |(index, (ack_id, value)): (usize, &(PyBackedStr, Option<PyBackedBytes>))| {
            let is_started = index < started_count;
            match state.heartbeat(&keys, ack_id.as_bytes(), is_started, value.as_deref(), now_ns) {
                Err(AckError::Elsewhere) => "elsewhere",
                result => status_text(result),
            }
        };
        leases.iter().enumerate().map(apply).collect()
    }

    fn ack_positions(&self, ack_ids: Vec<PyBackedStr>) -> Vec<Option<(u64, u16, u64)>> {
        let keys = self.seal.get().lock();
        let ids = ack_ids.iter().map(|it| keys.open(it.as_bytes()).ok());
        ids.map(|id| id.map(|id| (id.topic_id, id.partition, id.offset))).collect()
    }

    fn serve_heartbeat<'py>(
        &self,
        py: Python<'py>,
        request: &Request,
        is_paused: bool,
        now_ns: i64,
    ) -> Option<Bound<'py, PyBytes>> {
        let (keys, mut state, mut clock) = (self.seal.get().lock(), self.lock(), Clock::default());
        let time = (now_ns, clock.date(now_ns));
        let response = heartbeat::serve(&mut state, &keys, &request.inner, is_paused, time)?;
        Some(PyBytes::new(py, &response))
    }

    fn job_progress<'py>(
        &self,
        py: Python<'py>,
        position: (u64, u16, u64),
    ) -> Option<(Bound<'py, PyBytes>, i64)> {
        let state = self.lock();
        let report = state.partitions.last_report((position.0, position.1), position.2)?;
        Some((PyBytes::new(py, report.value()), report.at_ns()))
    }
}
