//! Journal file I/O. One call writes a record, fsyncs it and adds the end marker, without the GIL.
use crate::slice::View;
use pyo3::exceptions::PyOSError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::disk;
use std::fs::{File, OpenOptions};
use std::io::Error;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

#[pyclass(frozen, module = "sprawl._native")]
pub struct JournalFile {
    file: File,
    is_volatile: bool,
}

#[pymethods]
impl JournalFile {
    #[new]
    #[pyo3(signature = (path, *, is_volatile=false))]
    fn new(path: PathBuf, is_volatile: bool) -> PyResult<Self> {
        let file = OpenOptions::new().read(true).write(true).open(path).map_err(os_error)?;
        Ok(Self { file, is_volatile })
    }

    fn write(&self, py: Python<'_>, at: u64, data: View) -> PyResult<()> {
        let data: &[u8] = &data;
        py.detach(|| self.write_synced(at, data)).map_err(os_error)
    }

    fn append(&self, py: Python<'_>, at: u64, salt: u64, lsn: u64, parts: Vec<View>) -> PyResult<()> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        py.detach(|| self.append_marked(at, salt, lsn, &parts)).map_err(os_error)
    }
}

/// Converts an I/O error to an `OSError` with its errno, which PyO3's own conversion drops.
fn os_error(error: Error) -> PyErr {
    match error.raw_os_error() {
        Some(number) => PyOSError::new_err((number, error.to_string())),
        None => error.into(),
    }
}

/// Pads a record to whole pages, so that the kernel need not read a page in order to write it.
fn padded(mut record: Vec<u8>) -> Vec<u8> {
    record.resize(record.len().next_multiple_of(disk::JOURNAL_PAGE_LEN), 0);
    record
}

impl JournalFile {
    fn write_synced(&self, at: u64, data: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(data, at)?;
        if self.is_volatile {
            return Ok(());
        }
        self.file.sync_data()
    }

    pub fn append_marked(&self, at: u64, salt: u64, lsn: u64, parts: &[&[u8]]) -> Result<(), Error> {
        let record = padded(disk::journal_record(salt, lsn, parts));
        self.write_synced(at, &record)?;
        let end_lsn = lsn + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        // The end marker needs no fsync: the next record overwrites it and proves the same thing.
        self.file.write_all_at(&padded(disk::journal_record(salt, end_lsn, &[])), at + record.len() as u64)
    }
}

#[pyfunction]
fn journal_begun(salt: u64, data: View, at: usize) -> Option<u64> {
    disk::journal_begun(salt, data.get(at..)?)
}

#[pyfunction]
fn journal_read(py: Python<'_>, salt: u64, data: View, at: usize) -> Option<(u64, Bound<'_, PyBytes>)> {
    let (lsn, bytes) = disk::journal_read(salt, data.get(at..)?)?;
    Some((lsn, PyBytes::new(py, bytes)))
}

/// Adds the functions of this file to `sprawl._native`.
pub fn register(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_function(wrap_pyfunction!(journal_begun, module)?)?;
    module.add_function(wrap_pyfunction!(journal_read, module)?)
}
