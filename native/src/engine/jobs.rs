//! Bindings of the job index, and of the search for a job's records.
use super::LogJobs;
use crate::disk::corrupt;
use crate::errors::to_py;
use crate::key_query::FailureCounter;
use crate::named_tuples::ReadRequest;
use crate::reader::{Page, read_request};
use crate::slice::View;
use crate::state::{EngineState, locked};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyTuple};
use sprawl_core::disk::{self, Place};
use sprawl_core::{jobs, log, publisher};
use std::sync::{Arc, Mutex};

#[pyclass(frozen, module = "sprawl._native")]
pub struct JobIndexPart {
    /// `None` once the index has it.
    inner: Mutex<Option<log::JobIndexPart>>,
    entries_max: usize,
}

#[pymethods]
impl JobIndexPart {
    #[getter]
    fn is_full(&self) -> bool {
        locked(&self.inner).as_ref().is_none_or(|part| part.count() >= self.entries_max)
    }

    fn add(&self, py: Python<'_>, value: View) -> PyResult<()> {
        let value: &[u8] = &value;
        let add = || {
            let keys = disk::key_entries(value)?;
            if let Some(part) = &mut *locked(&self.inner) {
                keys.for_each(|key| part.add(&key));
            }
            Ok(())
        };
        py.detach(add).map_err(corrupt)
    }

    fn sort(&self, py: Python<'_>) {
        py.detach(|| locked(&self.inner).iter_mut().for_each(log::JobIndexPart::sort));
    }
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct JobSearch {
    state: Arc<EngineState>,
    inner: Mutex<jobs::JobSearch>,
}

#[pymethods]
impl JobSearch {
    #[pyo3(signature = (page = None))]
    fn run(&self, page: Option<&Page>) -> Option<ReadRequest> {
        let want = locked(&self.inner).run(&mut self.state.lock().edge, page.map(|page| &*page.inner));
        want.as_ref().map(read_request)
    }

    fn prefer_publisher(&self, publisher: u64) {
        locked(&self.inner).publisher = publisher;
    }

    #[getter]
    fn has_uncommitted(&self) -> bool {
        locked(&self.inner).has_uncommitted
    }

    #[getter]
    fn removed(&self) -> Vec<(String, String)> {
        locked(&self.inner).removed.clone()
    }

    #[pyo3(signature = (class, /))]
    fn take_records<'py>(&self, class: &Bound<'py, PyAny>) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let (py, records) = (class.py(), std::mem::take(&mut locked(&self.inner).records));
        let convert = |record: jobs::JobRecord| {
            let fields = [
                record.kind.name().into_bound_py_any(py)?,
                record.record_id.into_bound_py_any(py)?,
                record.topic.into_bound_py_any(py)?,
                record.origin.into_bound_py_any(py)?,
                record.published_ns.into_bound_py_any(py)?,
                record.append_ns.into_bound_py_any(py)?,
                record.publisher_id.into_bound_py_any(py)?,
                record.key.into_bound_py_any(py)?,
                record.subscription.into_bound_py_any(py)?,
                PyBytes::new(py, &record.history).into_any(),
                record.omits_result.into_bound_py_any(py)?,
                pyo3::intern!(py, "memory").clone().into_any(),
                py.None().into_bound(py),
                record.idempotency_key.into_bound_py_any(py)?,
                record.job_topic.into_bound_py_any(py)?,
                record.publisher.into_bound_py_any(py)?,
                record.key_hash.into_bound_py_any(py)?,
                record.hidden_by.map(sprawl_core::edge::HidingTransaction::name).into_bound_py_any(py)?,
                record.task.into_bound_py_any(py)?,
            ];
            class.call1(PyTuple::new(py, fields)?)
        };
        records.into_iter().map(convert).collect()
    }
}

#[pymethods]
impl LogJobs {
    fn start_index(&self) -> u64 {
        self.lock().edge.log.start_job_index()
    }

    fn clear_index(&self) {
        self.lock().edge.log.job_index.clear();
    }

    #[pyo3(signature = (until_lsn = u64::MAX))]
    fn update_index(&self, until_lsn: u64) -> PyResult<bool> {
        self.lock().edge.log.update_job_index(until_lsn).map_err(corrupt)
    }

    #[getter]
    fn first_lsn(&self) -> Option<u64> {
        self.lock().edge.log.job_index.first_lsn()
    }

    #[getter]
    fn entries_count(&self) -> usize {
        self.lock().edge.log.job_index.count()
    }

    fn add_sealed(&self, end_lsn: u64, value: View) -> PyResult<()> {
        let log = &mut self.lock().edge.log;
        if log.job_index.first_lsn().is_some() {
            log.add_sealed_job_ids(end_lsn, disk::key_entries(&value).map_err(corrupt)?);
        }
        Ok(())
    }

    fn new_part(&self) -> JobIndexPart {
        let index = &self.lock().edge.log.job_index;
        JobIndexPart { inner: Mutex::new(index.new_part()), entries_max: index.part_entries_max() }
    }

    fn add_older(&self, generation: u64, first_lsn: u64, part: &JobIndexPart) -> bool {
        let part = locked(&part.inner).take();
        part.is_some_and(|part| self.lock().edge.log.job_index.add_older(generation, first_lsn, part))
    }

    fn search(&self, id: &str, patterns: Option<Vec<String>>, places: Vec<Place>) -> JobSearch {
        let search = jobs::JobSearch::new(&self.lock().edge.log, id.as_bytes(), patterns, &places);
        JobSearch { state: Arc::clone(&self.state), inner: Mutex::new(search) }
    }

    fn failure_counter(&self, partition_ids: Vec<(u64, u16)>) -> FailureCounter {
        let counter = jobs::FailureCounter::new(&self.lock().edge.log, &partition_ids);
        FailureCounter { inner: Arc::new(Mutex::new(counter)) }
    }

    fn record_generated_keys(&self) {
        self.lock().edge.log.records_generated_keys = true;
    }
}

#[pyfunction]
pub fn publisher_hash(name: &[u8]) -> u64 {
    publisher::publisher_hash(name)
}

#[pyfunction]
pub fn ended_job_ids(batches: &[u8], wanted: &Bound<'_, PyDict>) -> PyResult<Vec<String>> {
    let mut found = Vec::new();
    let visit = |id: &str| found.extend(wanted.contains(id).unwrap_or_default().then(|| id.to_owned()));
    jobs::visit_ended_jobs(batches, visit).map_err(|error| to_py(error.into()))?;
    Ok(found)
}
