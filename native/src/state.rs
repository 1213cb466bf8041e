//! The lock-protected state that an engine shares with its connections, readers and commit thread.
use pyo3::prelude::*;
use pyo3::sync::MutexExt;
use pyo3::types::PyBytes;
use sprawl_core::edge::{self, Edge};
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

/// One pull that other readers at the same place share within a tick.
pub struct Shared {
    /// `None` where the pull passed over everything it looked at.
    pub bytes: Option<Py<PyBytes>>,
    pub after: edge::reader::Reader,
    pub pulled: edge::reader::Pulled,
}

pub struct Inner {
    pub edge: Edge,
    pub out: Vec<u8>,
    pub shared: HashMap<u128, Shared>,
}

/// Buffers above this are given back after use: one large answer must not stay for ever.
const KEPT_BYTES: usize = 1024 * 1024;

impl Inner {
    /// The answer bytes as an object, or `None`; the buffer is empty afterwards.
    pub fn take_out<'py>(&mut self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        if self.out.is_empty() {
            return None;
        }
        let bytes = PyBytes::new(py, &self.out);
        self.out.clear();
        if self.out.capacity() > KEPT_BYTES {
            self.out = Vec::new();
        }
        Some(bytes)
    }
}

/// The node's log and HTTP edge behind one mutex.
pub struct EngineState {
    inner: Mutex<Inner>,
}

impl EngineState {
    pub fn new(edge: Edge) -> Self {
        Self { inner: Mutex::new(Inner { edge, out: Vec::new(), shared: HashMap::new() }) }
    }

    /// The state, also after a panic inside a call: its invariants are checked where they are used.
    ///
    /// For threads with the interpreter. Who waits lets go of it: the state's owner may need it, for the text of an error.
    pub fn lock(&self) -> MutexGuard<'_, Inner> {
        match self.inner.try_lock() {
            Ok(inner) => inner,
            Err(TryLockError::Poisoned(inner)) => inner.into_inner(),
            Err(TryLockError::WouldBlock) => {
                Python::attach(|py| self.inner.lock_py_attached(py).unwrap_or_else(PoisonError::into_inner))
            }
        }
    }

    /// The same for a thread without the interpreter, which must not want it before it has let go of the state.
    pub fn lock_detached(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
