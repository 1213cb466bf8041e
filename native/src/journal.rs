//! Journal file I/O, and the choice between the journal and a log file for each commit.
use crate::log_files::{ExtentWriter, evict, os_error, sync_linked};
use crate::slice::View;
use crate::state::locked;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use sprawl_core::disk::{self, JOURNAL_PAGE_LEN, JOURNAL_RECORD_HEADER_LEN};
use sprawl_core::limits::JOURNAL_RECORD_BYTES_MAX;
use std::fs::{File, OpenOptions};
use std::io::Error;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The file offset of the first record.
const FIRST_RECORD_AT: u64 = JOURNAL_PAGE_LEN as u64;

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
}

/// Pads a record to whole pages, so that the kernel need not read a page in order to write it.
fn padded(mut record: Vec<u8>) -> Vec<u8> {
    record.resize(record.len().next_multiple_of(JOURNAL_PAGE_LEN), 0);
    record
}

fn is_disk_full(error: &Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT | libc::EFBIG))
}

impl JournalFile {
    /// Overwrites the records of a rewound journal of `file_bytes` with zeros.
    fn erase(&self, file_bytes: u64) -> Result<(), Error> {
        let mut first = [0; JOURNAL_PAGE_LEN];
        self.file.read_exact_at(&mut first, FIRST_RECORD_AT)?;
        // The end marker stays, because it proves that the last extent was synced.
        let is_end_marker = first[JOURNAL_RECORD_HEADER_LEN..].iter().all(|byte| *byte == 0);
        let start = FIRST_RECORD_AT + if is_end_marker { JOURNAL_PAGE_LEN as u64 } else { 0 };
        self.write_synced(start, &vec![0; (file_bytes - start) as usize])?;
        // That write leaves large folios, which would slow down every small write and sync.
        evict(&self.file, 0..file_bytes);
        Ok(())
    }

    fn write_synced(&self, at: u64, data: &[u8]) -> Result<(), Error> {
        self.file.write_all_at(data, at)?;
        if self.is_volatile {
            return Ok(());
        }
        sync_linked(&self.file, format_args!("the journal"))
    }

    /// Records at `at` that the log is synced up to `end_lsn`. The marker needs no fsync: the next
    /// record overwrites it and proves the same thing.
    fn write_end_marker(&self, at: u64, salt: u64, end_lsn: u64) -> Result<(), Error> {
        match self.file.write_all_at(&padded(disk::journal_record(salt, end_lsn, &[])), at) {
            // On a copy-on-write file system. The commit is durable, and must not be written again.
            Err(error) if is_disk_full(&error) => Ok(()),
            result => result,
        }
    }
}

/// The commits that are in the journal and not yet in a log file.
struct Pending {
    /// The file offset of the next record.
    offset: u64,
    lsn: u64,
    bytes: Vec<u8>,
    /// Describes the I/O error that has ended all writing.
    failure: Option<String>,
}

/// Makes commits durable: small ones in the journal, and large ones in a log file.
///
/// The log files always hold the log up to the first pending byte. The journal is reused only after
/// its pending bytes are synced in an extent. One thread commits, and another may flush or erase.
#[pyclass(frozen, module = "sprawl._native")]
pub struct CommitWriter {
    journal: Py<JournalFile>,
    extents: Py<ExtentWriter>,
    salt: u64,
    journal_bytes: u64,
    pending_bytes_max: usize,
    /// Held during I/O.
    pending: Mutex<Pending>,
    /// Held while waiting for `pending`, so that consecutive commits cannot starve a flush.
    turnstile: Mutex<()>,
    /// Whether a completed commit is only in the journal.
    needs_flush: AtomicBool,
}

#[pymethods]
impl CommitWriter {
    #[new]
    fn new(
        journal: Py<JournalFile>,
        extents: Py<ExtentWriter>,
        salt: u64,
        journal_bytes: u64,
        pending_bytes_max: usize,
    ) -> Self {
        let pending =
            Mutex::new(Pending { offset: FIRST_RECORD_AT, lsn: 0, bytes: Vec::new(), failure: None });
        Self {
            journal,
            extents,
            salt,
            journal_bytes,
            pending_bytes_max,
            pending,
            turnstile: Mutex::default(),
            needs_flush: AtomicBool::new(false),
        }
    }

    #[pyo3(name = "put")]
    fn py_put(&self, py: Python<'_>, lsn: u64, parts: Vec<View>) -> PyResult<bool> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        py.detach(|| self.put(lsn, &parts)).map_err(os_error)
    }

    fn flush(&self, py: Python<'_>) -> PyResult<bool> {
        if !self.needs_flush.load(Ordering::Acquire) {
            return Ok(true);
        }
        py.detach(|| self.write_exclusively(|pending| self.flush_pending(pending))).map_err(os_error)
    }

    fn erase(&self, py: Python<'_>) -> PyResult<bool> {
        let erase = |pending: &mut Pending| {
            if !self.flush_pending(pending)? {
                return Ok(false);
            }
            self.journal.get().erase(self.journal_bytes).map(|()| true)
        };
        py.detach(|| self.write_exclusively(erase)).map_err(os_error)
    }
}

impl CommitWriter {
    /// Returns the writer of the log files.
    pub fn extents(&self) -> &ExtentWriter {
        self.extents.get()
    }

    /// Makes the log bytes `parts` durable. Returns false if they need a log file and there is none.
    pub fn put(&self, lsn: u64, parts: &[&[u8]]) -> Result<bool, Error> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if length == 0 {
            return Ok(true);
        }
        self.write_exclusively(|pending| self.write_commit(pending, lsn, parts, length))
    }

    /// Runs `write`, unless an earlier one has failed for a reason other than a full disk. Linux
    /// reports a writeback error only once, so the other thread's next fsync would succeed.
    fn write_exclusively(
        &self,
        write: impl FnOnce(&mut Pending) -> Result<bool, Error>,
    ) -> Result<bool, Error> {
        let turn = locked(&self.turnstile);
        let pending = &mut *locked(&self.pending);
        drop(turn);
        if let Some(failure) = &pending.failure {
            return Err(Error::other(failure.clone()));
        }
        let result = write(pending);
        pending.failure = result.as_ref().err().filter(|error| !is_disk_full(error)).map(Error::to_string);
        self.needs_flush.store(!pending.bytes.is_empty(), Ordering::Release);
        result
    }

    fn flush_pending(&self, pending: &mut Pending) -> Result<bool, Error> {
        Ok(pending.bytes.is_empty() || self.append_extent(pending, &[])?)
    }

    fn write_commit(
        &self,
        pending: &mut Pending,
        lsn: u64,
        parts: &[&[u8]],
        length: usize,
    ) -> Result<bool, Error> {
        if pending.bytes.is_empty() {
            pending.lsn = lsn;
        }
        assert_eq!(lsn, pending.lsn + pending.bytes.len() as u64, "commits are contiguous");
        let next =
            pending.offset + (JOURNAL_RECORD_HEADER_LEN + length).next_multiple_of(JOURNAL_PAGE_LEN) as u64;
        let fits = length <= JOURNAL_RECORD_BYTES_MAX
            && pending.bytes.len() + length <= self.pending_bytes_max
            && next + JOURNAL_PAGE_LEN as u64 <= self.journal_bytes;
        if !fits {
            return self.append_extent(pending, parts);
        }
        let journal = self.journal.get();
        journal.write_synced(pending.offset, &padded(disk::journal_record(self.salt, lsn, parts)))?;
        pending.offset = next;
        for part in parts {
            pending.bytes.extend_from_slice(part);
        }
        journal.write_end_marker(next, self.salt, lsn + length as u64)?;
        Ok(true)
    }

    /// Syncs the pending bytes and `parts` as one extent, and then rewinds the journal.
    fn append_extent(&self, pending: &mut Pending, parts: &[&[u8]]) -> Result<bool, Error> {
        let parts = [&[&pending.bytes[..]], parts].concat();
        let end_lsn = pending.lsn + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        if !self.extents.get().append(pending.lsn, &parts)? {
            return Ok(false);
        }
        pending.bytes.clear();
        pending.offset = FIRST_RECORD_AT;
        self.journal.get().write_end_marker(FIRST_RECORD_AT, self.salt, end_lsn)?;
        Ok(true)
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
