//! Appends extents to log files.
//!
//! Recovery takes an extent's header as proof that all earlier extents were synced. A header is
//! therefore never written before the previous sync has returned. The pages after the header may be
//! ([`ExtentWriter::write_ahead`]): without their header, recovery ignores them like the old contents of
//! a recycled file.
use super::direct_writer::DirectWriter;
use super::{os_error, sync_linked, sys};
use crate::slice::View;
use crate::state::locked;
use pyo3::prelude::*;
use sprawl_core::disk::extent::{Extent, ExtentKind, PAGE_LEN, Span, spans_of_entries};
use std::fs::{File, OpenOptions};
use std::io::{IoSlice, Result};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The device starts on this much of an extent while the rest is still being copied. Writes end at
/// multiples of it, so that the page cache can use large folios.
const WRITEBACK_BYTES: u64 = 512 * 1024;
/// The next file is requested once this fraction of the active one is used.
const REQUEST_NEXT_AT_SHARE: u64 = 8;
/// After a shorter sync, writing ahead would save less time than its extra request takes.
const OVERLAPPED_SYNC_MIN: Duration = Duration::from_millis(1);
static PADDING: [u8; PAGE_LEN] = [0; PAGE_LEN];

/// Returns the bytes of an extent in its file: the header, the data and the padding.
fn file_parts<'a>(
    extent: &Extent,
    header: &'a [u8],
    data: &'a [&'a [u8]],
) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let padding = &PADDING[..(extent.file_len() - extent.data_len()) as usize - header.len()];
    [header].into_iter().chain(data.iter().copied()).chain([padding])
}

/// A log file and the offset of its next extent.
pub(super) struct FileWriter {
    file: Arc<File>,
    kind: ExtentKind,
    number: u64,
    salt: u64,
    offset: u64,
    /// Whether `file` bypasses the page cache.
    is_direct: bool,
    /// Created by the first direct write, and passed on to the next file.
    direct: Option<DirectWriter>,
    /// The position after the last extent that was written to this file.
    end_lsn: Option<u64>,
    /// The extent that `direct` has started to write at `offset`.
    started: Option<Extent>,
}

impl FileWriter {
    /// Opens a file that has its header and no extents.
    pub(super) fn open(path: &Path, kind: ExtentKind, number: u64, salt: u64) -> Result<Self> {
        let file = Arc::new(OpenOptions::new().write(true).open(path)?);
        let offset = PAGE_LEN as u64;
        Ok(Self {
            file,
            kind,
            number,
            salt,
            offset,
            is_direct: false,
            direct: None,
            end_lsn: None,
            started: None,
        })
    }

    pub(super) fn next_extent(&self, lsn: u64, spans: Vec<Span>) -> Extent {
        Extent { kind: self.kind, salt: self.salt, file: self.number, offset: self.offset, lsn, spans }
    }

    /// Writes `extent` with its data, without syncing. Every write covers whole pages, so the
    /// kernel need not read the old contents of a recycled file.
    pub(super) fn write(&self, extent: &Extent, data: &[&[u8]], starts_writeback: bool) -> Result<()> {
        let header = extent.encode();
        let end = extent.offset + extent.file_len();
        let (mut buffers, mut start, mut at) = (Vec::new(), extent.offset, extent.offset);
        for mut part in file_parts(extent, &header, data) {
            while !part.is_empty() {
                let boundary = (start + 1).next_multiple_of(WRITEBACK_BYTES);
                let stop = if starts_writeback { end.min(boundary) } else { end };
                let head;
                (head, part) = part.split_at(part.len().min((stop - at) as usize));
                buffers.push(IoSlice::new(head));
                at += head.len() as u64;
                if at == stop {
                    sys::write_all_vectored_at(&self.file, &mut buffers, start)?;
                    if stop < end {
                        sys::start_writeback(&self.file, start..stop);
                    }
                    buffers.clear();
                    start = stop;
                }
            }
        }
        Ok(())
    }

    /// Writes a commit's extent in the file's mode. Falls back from direct to buffered writes.
    fn write_commit(&mut self, extent: &Extent, data: &[&[u8]], starts_writeback: bool) -> Result<()> {
        if self.started.take_if(|started| started == extent).is_none() {
            self.cancel_started()?;
        }
        if self.is_direct {
            self.direct = self.direct.take().or_else(DirectWriter::new);
            if let Some(direct) = &mut self.direct {
                match direct.write(&self.file, file_parts(extent, &extent.encode(), data), extent.offset) {
                    // The file system needs a larger alignment, or a size limit is within a block.
                    Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
                    result => return result,
                }
            }
            sys::set_direct(&self.file, false)?;
            self.is_direct = false;
        }
        self.write(extent, data, starts_writeback)
    }

    /// Abandons the started extent, if there is one. Its requests could overwrite any later write.
    fn cancel_started(&mut self) -> Result<()> {
        match (self.started.take(), &mut self.direct) {
            (Some(_), Some(direct)) => {
                let waited = direct.cancel();
                // Its data may lie beyond the preallocated range, where no erasure would find it.
                self.file.set_len(self.offset).and(waited)
            }
            _ => Ok(()),
        }
    }

    /// Moves past `extent`. Until then, the next write replaces it.
    pub(super) fn advance(&mut self, extent: &Extent) {
        self.offset += extent.file_len();
        self.end_lsn = Some(extent.end_lsn());
    }
}

#[derive(Default)]
struct Standby {
    file: Option<FileWriter>,
    is_requested: bool,
    is_interrupted: bool,
}

/// Appends synced extents to the active log file, and moves to the next file when that is full.
///
/// It never waits for the next file: without one, the active file keeps growing.
#[pyclass(frozen, module = "sprawl._native")]
pub struct ExtentWriter {
    file_bytes: u64,
    is_volatile: bool,
    /// Held from the write of an extent to the end of its sync, and locked before the other fields.
    appending: Mutex<()>,
    /// Held during writes but not syncs, and locked before the fields below.
    active: Mutex<Option<FileWriter>>,
    /// The time per byte from the start of the last append to the middle of its sync, in seconds.
    /// `None` if writing ahead would not have helped it.
    mid_sync_s_per_byte: Mutex<Option<f64>>,
    /// The headers of the synced extents that are not in LMDB yet, oldest first.
    unstored: Mutex<Vec<Vec<u8>>>,
    standby: Mutex<Standby>,
    standby_changed: Condvar,
}

#[pymethods]
impl ExtentWriter {
    #[new]
    #[pyo3(signature = (file_bytes, *, is_volatile))]
    fn new(file_bytes: u64, is_volatile: bool) -> Self {
        let standby = Mutex::new(Standby { is_requested: true, ..Standby::default() });
        Self {
            file_bytes,
            is_volatile,
            appending: Mutex::default(),
            active: Mutex::default(),
            mid_sync_s_per_byte: Mutex::default(),
            unstored: Mutex::default(),
            standby,
            standby_changed: Condvar::new(),
        }
    }

    #[getter]
    fn needs_file(&self) -> bool {
        locked(&self.standby).is_requested
    }

    fn wait_until_file_is_needed(&self, py: Python<'_>, timeout_s: f64) {
        py.detach(|| {
            let is_waiting = |standby: &mut Standby| !standby.is_requested && !standby.is_interrupted;
            let timeout = Duration::from_secs_f64(timeout_s);
            let waited = self.standby_changed.wait_timeout_while(locked(&self.standby), timeout, is_waiting);
            waited.unwrap_or_else(PoisonError::into_inner).0.is_interrupted = false;
        });
    }

    fn interrupt_wait(&self) {
        locked(&self.standby).is_interrupted = true;
        self.standby_changed.notify_all();
    }

    #[pyo3(signature = (path, number, salt, *, is_direct=false))]
    fn set_next_file(
        &self,
        py: Python<'_>,
        path: PathBuf,
        number: u64,
        salt: u64,
        is_direct: bool,
    ) -> PyResult<()> {
        let mut file =
            py.detach(|| FileWriter::open(&path, ExtentKind::Append, number, salt)).map_err(os_error)?;
        file.is_direct = is_direct && sys::set_direct(&file.file, true).is_ok();
        let mut standby = locked(&self.standby);
        (standby.file, standby.is_requested) = (Some(file), false);
        Ok(())
    }

    #[pyo3(name = "append")]
    fn py_append(&self, py: Python<'_>, lsn: u64, parts: Vec<View>) -> PyResult<bool> {
        let parts: Vec<&[u8]> = parts.iter().map(|part| &**part).collect();
        py.detach(|| self.append(lsn, &parts)).map_err(os_error)
    }

    fn unstored(&self) -> Vec<Vec<u8>> {
        locked(&self.unstored).clone()
    }

    fn mark_stored(&self, count: usize) {
        locked(&self.unstored).drain(..count);
    }

    fn trim(&self, py: Python<'_>, number: u64) -> PyResult<Option<u64>> {
        let trim = || {
            let _appending = locked(&self.appending);
            let mut active = locked(&self.active);
            if let Some(open) = active.as_mut().filter(|open| open.number == number) {
                open.cancel_started()?;
            }
            // While `active` is locked, the next file cannot become the active one.
            let next = locked(&self.standby).file.take_if(|next| next.number == number);
            let found = next.as_ref().or(active.as_ref()).filter(|open| open.number == number);
            let size = found.map(|open| open.file.set_len(open.offset).map(|()| open.offset)).transpose();
            if next.is_some() {
                locked(&self.standby).file = next;
            }
            size
        };
        py.detach(trim).map_err(os_error)
    }

    fn close(&self, py: Python<'_>) {
        py.detach(|| drop((locked(&self.active).take(), locked(&self.standby).file.take())));
    }
}

impl ExtentWriter {
    /// Writes and syncs the entries in `parts` as one extent. Returns false if there is no file yet.
    ///
    /// After an error the next extent takes the same place, so a retry writes every page again.
    pub fn append(&self, lsn: u64, parts: &[&[u8]]) -> Result<bool> {
        let (_appending, began) = (locked(&self.appending), Instant::now());
        let mut active = locked(&self.active);
        let Some((open, extent)) = self.place(&mut active, lsn, parts) else { return Ok(false) };
        if let Err(error) = open.write_commit(&extent, parts, !self.is_volatile) {
            if matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)) {
                // A partial extent would keep the space that deleting data needs.
                let _ = open.file.set_len(open.offset);
            }
            return Err(error);
        }
        open.advance(&extent);
        let (file, is_direct, write_time) = (Arc::clone(&open.file), open.is_direct, began.elapsed());
        drop(active);
        if !self.is_volatile
            && let Err(error) = sync_linked(&file, format_args!("log file {:020}", extent.file))
        {
            if let Some(open) = locked(&self.active).as_mut() {
                open.end_lsn = None;
                if open.number == extent.file {
                    open.offset = extent.offset;
                }
            }
            return Err(error);
        }
        let sync_time = began.elapsed().saturating_sub(write_time);
        *locked(&self.mid_sync_s_per_byte) = (is_direct && sync_time >= OVERLAPPED_SYNC_MIN)
            .then(|| (write_time + sync_time / 2).as_secs_f64() / extent.file_len() as f64);
        locked(&self.unstored).push(extent.encode());
        Ok(true)
    }

    /// Estimates when an append of `bytes` is halfway through its sync. Returns `None` if
    /// [`Self::write_ahead`] is unlikely to help.
    pub fn time_to_mid_sync(&self, bytes: u64) -> Option<Duration> {
        locked(&self.mid_sync_s_per_byte).map(|seconds| Duration::from_secs_f64(seconds * bytes as f64))
    }

    /// Starts to write the data of the next extent, but not its header, if the last extent ends at `lsn`.
    ///
    /// An `append` of the same entries completes the write and reports its errors. Buffered files are
    /// not written ahead, because the running sync would wait for the new pages too.
    pub fn write_ahead(&self, lsn: u64, parts: &[&[u8]]) {
        let mut active = locked(&self.active);
        if active.as_ref().is_some_and(|open| open.end_lsn == Some(lsn) && open.started.is_none())
            && let Some((open, extent)) = self.place(&mut active, lsn, parts)
            && let Some(direct) = open.direct.as_mut().filter(|_| open.is_direct)
        {
            direct.start(&open.file, file_parts(&extent, &extent.encode(), parts), extent.offset);
            open.started = Some(extent);
        }
    }

    /// Chooses the file and the offset for the entries in `parts`. Returns `None` if there is no file yet.
    fn place<'a>(
        &self,
        active: &'a mut Option<FileWriter>,
        lsn: u64,
        parts: &[&[u8]],
    ) -> Option<(&'a mut FileWriter, Extent)> {
        let spans = spans_of_entries(lsn, parts);
        let needed = spans.iter().map(|span| span.data_len()).sum::<u64>() + 2 * PAGE_LEN as u64;
        let is_full =
            |open: &FileWriter| open.offset > PAGE_LEN as u64 && open.offset + needed > self.file_bytes;
        // A started extent stays in its file, even if the next file has arrived since.
        if active.as_ref().is_none_or(|open| open.started.is_none() && is_full(open)) {
            let next = locked(&self.standby).file.take();
            if let Some(mut next) = next {
                next.direct = active.take().and_then(|full| full.direct);
                *active = Some(next);
            }
        }
        let open = active.as_mut()?;
        if open.offset + needed >= self.file_bytes / REQUEST_NEXT_AT_SHARE {
            self.request_file();
        }
        let extent = open.next_extent(lsn, spans);
        Some((open, extent))
    }

    fn request_file(&self) {
        let mut standby = locked(&self.standby);
        if standby.file.is_none() && !standby.is_requested {
            standby.is_requested = true;
            self.standby_changed.notify_all();
        }
    }
}
