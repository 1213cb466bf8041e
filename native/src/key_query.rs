//! Bindings of the searches in the key index.
use crate::disk::corrupt;
use crate::slice::View;
use crate::state::locked;
use pyo3::prelude::*;
use sprawl_core::disk::{self, KeyEntry, Place};
use sprawl_core::jobs;
use sprawl_core::log::UnindexedKeyBatches;
use std::sync::{Arc, Mutex};

#[pyclass(frozen, module = "sprawl._native")]
pub struct KeyQuery {
    pub inner: disk::KeyQuery,
    #[pyo3(get)]
    count_max: usize,
    /// If set, it gets the matches, and a search returns none.
    counter: Option<Arc<Mutex<jobs::FailureCounter>>>,
}

impl KeyQuery {
    fn new(inner: disk::KeyQuery) -> Self {
        Self { inner, count_max: usize::MAX, counter: None }
    }

    fn places(&self, matches: &[KeyEntry]) -> Vec<Place> {
        let Some(counter) = &self.counter else { return matches.iter().map(KeyEntry::place).collect() };
        let mut counter = locked(counter);
        for entry in matches {
            counter.add(entry);
        }
        Vec::new()
    }
}

#[pymethods]
impl KeyQuery {
    #[staticmethod]
    fn messages(id: &str) -> Self {
        Self::new(disk::KeyQuery::messages(id.as_bytes()))
    }

    #[staticmethod]
    fn job_records(id: &str) -> Self {
        Self::new(disk::KeyQuery::job_records(id.as_bytes()))
    }

    #[staticmethod]
    fn history_of_key(key: &[u8], start: Place, count_max: usize) -> Self {
        Self { count_max, ..Self::new(disk::KeyQuery::history_of_key(key, start)) }
    }

    fn since(&self, since_ns: i64) -> Self {
        let mut inner = self.inner.clone();
        inner.since_ns = since_ns;
        Self { inner, count_max: self.count_max, counter: self.counter.clone() }
    }

    #[getter]
    fn since_ns(&self) -> i64 {
        self.inner.since_ns
    }

    #[getter]
    fn first(&self) -> Vec<u8> {
        self.inner.first_key()
    }

    #[getter]
    fn last(&self) -> Vec<u8> {
        self.inner.last_key()
    }

    fn find_in(&self, value: View) -> PyResult<(Vec<Place>, bool)> {
        let (matches, has_more) = self.inner.find_in(&value).map_err(corrupt)?;
        Ok((self.places(&matches), has_more))
    }
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct UnindexedKeys {
    pub inner: UnindexedKeyBatches,
}

#[pymethods]
impl UnindexedKeys {
    #[getter]
    fn first_lsn(&self) -> u64 {
        self.inner.first_lsn
    }

    fn find(&self, py: Python<'_>, query: &KeyQuery) -> PyResult<Vec<Place>> {
        py.detach(|| self.inner.find(&query.inner).map(|matches| query.places(&matches))).map_err(corrupt)
    }
}

/// The fields of `Tally` in `sprawl/broker/operation_table/task_failures.py`.
type Tally = (u64, u64, u64, i64, Place);
type TaskFailures = (u32, Tally, Vec<(u64, Tally)>);

#[pyclass(frozen, module = "sprawl._native")]
pub struct FailureCounter {
    pub inner: Arc<Mutex<jobs::FailureCounter>>,
}

#[pymethods]
impl FailureCounter {
    fn query(&self, task: Option<&str>, since_ns: i64) -> KeyQuery {
        let query = disk::KeyQuery::failures(task.map(str::as_bytes), since_ns);
        KeyQuery { counter: Some(Arc::clone(&self.inner)), ..KeyQuery::new(query) }
    }

    #[getter]
    fn is_full(&self) -> bool {
        locked(&self.inner).is_full
    }

    fn top(&self, py: Python<'_>, tasks_max: usize, errors_max: usize) -> (Vec<TaskFailures>, usize) {
        let (tasks, omitted) = py.detach(|| locked(&self.inner).top(tasks_max, errors_max));
        let tally = |it: jobs::Tally| (it.counts[0], it.counts[1], it.counts[2], it.newest.0, it.newest.1);
        let convert = |it: jobs::TaskFailures| {
            (it.task, tally(it.total), it.errors.into_iter().map(|(error, it)| (error, tally(it))).collect())
        };
        (tasks.into_iter().map(convert).collect(), omitted)
    }
}
