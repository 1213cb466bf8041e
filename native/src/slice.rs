//! Zero-copy byte buffers between Rust and Python.
//!
//! A [`Slice`] holds a reference to its immutable chunk, and each exported buffer keeps the slice
//! alive, so the pointer stays valid. A [`View`] holds a read-only Python buffer, which pins its
//! bytes.
#![allow(unsafe_code)]
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyBufferError;
use pyo3::ffi;
use pyo3::prelude::*;
use std::ops::Deref;
use std::os::raw::{c_int, c_void};

#[pyclass(frozen, module = "sprawl._native")]
pub struct Slice {
    pub inner: sprawl_core::arena::Slice,
}

#[pymethods]
impl Slice {
    fn __len__(&self) -> usize {
        self.inner.len()
    }

    unsafe fn __getbuffer__(slf: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let bytes: &[u8] = &slf.get().inner;
        let length =
            ffi::Py_ssize_t::try_from(bytes.len()).map_err(|_| PyBufferError::new_err("slice too long"))?;
        // SAFETY: the caller provides `view`. The pointer and length describe a live slice (see the
        // module docs), the buffer is read-only, and the view takes its own reference to `slf`.
        let filled = unsafe {
            ffi::PyBuffer_FillInfo(
                view,
                slf.as_ptr(),
                bytes.as_ptr().cast_mut().cast::<c_void>(),
                length,
                1,
                flags,
            )
        };
        if filled == 0 { Ok(()) } else { Err(PyErr::fetch(slf.py())) }
    }
}

/// The bytes of a Python object, read in place: `bytes`, a `Slice`, a value inside LMDB's map.
pub struct View {
    buffer: PyBuffer<u8>,
}

impl<'a, 'py> FromPyObject<'a, 'py> for View {
    type Error = PyErr;

    fn extract(object: Borrowed<'a, 'py, PyAny>) -> PyResult<Self> {
        let buffer = PyBuffer::get(&object)?;
        if !buffer.readonly() || !buffer.is_c_contiguous() {
            return Err(PyBufferError::new_err("buffer must be read-only and contiguous"));
        }
        Ok(Self { buffer })
    }
}

impl Deref for View {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let length = self.buffer.len_bytes();
        if length == 0 {
            return &[];
        }
        // SAFETY: the buffer is contiguous and has `length` bytes at `buf_ptr` while `self` lives.
        // It is read-only, so its exporter guarantees that there are no writes.
        unsafe { std::slice::from_raw_parts(self.buffer.buf_ptr().cast::<u8>(), length) }
    }
}
