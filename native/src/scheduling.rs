//! Helps bulk work share a CPU with threads that serve requests.
#![allow(unsafe_code)]
use pyo3::prelude::*;

/// Calls a Python yield point, if there is one. Its exceptions are reported as unraisable.
pub fn call_yield_point(callback: Option<&Py<PyAny>>) {
    if let Some(callback) = callback {
        Python::attach(|py| {
            if let Err(error) = callback.call0(py) {
                error.write_unraisable(py, None);
            }
        });
    }
}

#[cfg(target_os = "linux")]
#[pyfunction]
fn set_time_slice(duration_ns: u64) -> bool {
    const SIZE: libc::c_uint = size_of::<libc::sched_attr>() as libc::c_uint;
    // SAFETY: `sched_attr` has only integer fields, and both calls access at most `SIZE` bytes of it.
    unsafe {
        let mut attributes: libc::sched_attr = std::mem::zeroed();
        if libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, SIZE, 0) != 0
            || attributes.sched_policy != libc::SCHED_OTHER as u32
        {
            return false;
        }
        attributes.sched_runtime = duration_ns;
        libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) == 0
    }
}

#[cfg(not(target_os = "linux"))]
#[pyfunction]
fn set_time_slice(duration_ns: u64) -> bool {
    let _ = duration_ns;
    false
}

/// Adds the functions of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(set_time_slice, module)?)
}
