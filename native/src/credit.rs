//! Bindings of consumer flow-control credit.
use pyo3::prelude::*;
use sprawl_core::credit::Allowance;
use std::sync::{Mutex, MutexGuard, PoisonError};

#[pyclass(frozen, module = "sprawl._native")]
pub struct Credit {
    inner: Mutex<Allowance>,
}

impl Credit {
    fn lock(&self) -> MutexGuard<'_, Allowance> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl Credit {
    #[new]
    fn new() -> Self {
        Self { inner: Mutex::new(Allowance::default()) }
    }

    #[pyo3(signature = (*, messages=None, bytes=None))]
    fn grant(&self, messages: Option<u64>, bytes: Option<u64>) {
        self.lock().grant(messages, bytes);
    }

    fn spend(&self, messages: u64, bytes: u64) {
        self.lock().spend(messages, bytes);
    }

    fn left(&self) -> (i64, i64) {
        self.lock().left()
    }
}
