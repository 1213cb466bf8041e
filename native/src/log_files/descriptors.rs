//! The folder of log files, with a bounded cache of open descriptors.
use super::{os_error, sys};
use crate::state::locked;
use pyo3::prelude::*;
use sprawl_core::disk::extent::{Extent, ExtentKind, FileHeader, PAGE_LEN};
use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Result};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

/// The size of each read of a search for extent headers.
const SEARCH_BYTES: usize = 1024 * 1024;
/// The number of verified spans to remember, for readers that take one entry at a time.
const VERIFIED_SPANS_MAX: usize = 256;

/// A log file that is open for reading.
pub struct OpenFile {
    pub file: File,
    /// A second descriptor that bypasses the page cache, opened on first use.
    direct: OnceLock<File>,
    number: u64,
    /// `None` if the header is corrupt or the file is adopted.
    header: Option<FileHeader>,
}

impl OpenFile {
    /// Returns a descriptor for direct reads, or `None` if it cannot be opened with `O_DIRECT`.
    pub fn direct(&self) -> Option<&File> {
        self.direct.get().or_else(|| {
            let file = sys::reopen_direct(&self.file).ok()?;
            Some(self.direct.get_or_init(|| file))
        })
    }

    /// Returns false if the header shows that another file has taken the place of the extent's.
    pub fn may_hold(&self, extent: &Extent) -> bool {
        self.header.is_none_or(|header| (header.number, header.salt) == (extent.file, extent.salt))
    }

    /// Returns false if the header rules out stale entries. A rewrite may have copied some.
    pub fn may_have_stale_entries(&self) -> bool {
        !self.header.is_some_and(|header| header.is_first_use && header.kind == ExtentKind::Append)
    }
}

/// Reads until `out` is full, and returns the number of bytes read. The end of the file and an
/// unreadable sector both end the read early.
pub fn read_available(file: &File, out: &mut [u8], offset: u64) -> Result<usize> {
    let mut done = 0;
    while done < out.len() {
        match file.read_at(&mut out[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.raw_os_error() == Some(libc::EIO) => break,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(done)
}

#[derive(Default)]
struct Cache {
    /// The most recently used file is first.
    files: VecDeque<Arc<OpenFile>>,
    /// The number of calls of `close`. A file that was opened during one must not be cached.
    closes: u64,
}

#[pyclass(frozen, module = "sprawl._native")]
pub struct LogFiles {
    folder: PathBuf,
    open_files_max: usize,
    cache: Mutex<Cache>,
    /// The file number and offset of the spans whose hashes matched most recently, newest first.
    verified_spans: Mutex<VecDeque<(u64, u64)>>,
}

#[pymethods]
impl LogFiles {
    #[new]
    fn new(folder: PathBuf, open_files_max: usize) -> Self {
        Self { folder, open_files_max, cache: Mutex::default(), verified_spans: Mutex::default() }
    }

    #[pyo3(signature = (number=None))]
    fn close(&self, py: Python<'_>, number: Option<u64>) {
        // Closing an unlinked file frees its blocks, so do it outside both locks.
        py.detach(|| {
            let mut cache = locked(&self.cache);
            let is_kept = |open: &Arc<OpenFile>| number.is_some_and(|number| open.number != number);
            let (kept, closed): (VecDeque<_>, VecDeque<_>) = cache.files.drain(..).partition(is_kept);
            (cache.files, cache.closes) = (kept, cache.closes + 1);
            drop(cache);
            drop(closed);
        });
    }

    fn find_extents(&self, py: Python<'_>, number: u64, offset: u64) -> PyResult<Vec<Vec<u8>>> {
        py.detach(|| self.search(number, offset)).map_err(os_error)
    }

    fn punch_holes(&self, py: Python<'_>, number: u64, ranges: Vec<(u64, u64)>) -> PyResult<()> {
        let punch = || {
            let file = OpenOptions::new().write(true).open(self.path(number))?;
            ranges.iter().try_for_each(|&(start, end)| sys::punch_hole(&file, start..end))
        };
        py.detach(punch).map_err(os_error)
    }
}

impl LogFiles {
    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{number:020}"))
    }

    pub fn was_span_verified(&self, location: (u64, u64)) -> bool {
        locked(&self.verified_spans).contains(&location)
    }

    pub fn add_verified_span(&self, location: (u64, u64)) {
        let mut spans = locked(&self.verified_spans);
        spans.truncate(VERIFIED_SPANS_MAX - 1);
        spans.push_front(location);
    }

    /// Opens a file for reading. Returns `None` if it does not exist.
    pub fn open(&self, number: u64) -> Result<Option<Arc<OpenFile>>> {
        let mut cache = locked(&self.cache);
        if let Some(at) = cache.files.iter().position(|open| open.number == number) {
            let open = cache.files.remove(at).expect("a position in the cache");
            cache.files.push_front(Arc::clone(&open));
            return Ok(Some(open));
        }
        let closes = cache.closes;
        drop(cache);
        let file = match File::open(self.path(number)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let mut head = [0; 64];
        read_available(&file, &mut head, 0)?;
        let header = FileHeader::parse(&head).ok();
        let open = Arc::new(OpenFile { file, direct: OnceLock::new(), number, header });
        let mut cache = locked(&self.cache);
        if cache.closes == closes {
            cache.files.push_front(Arc::clone(&open));
            cache.files.truncate(self.open_files_max);
        }
        Ok(Some(open))
    }

    /// Returns the valid extent headers of a file from `offset` on, which is where one would start.
    ///
    /// After an invalid header, every later page is tried. That needs the salt, so if the file
    /// header is corrupt, the first extent supplies it.
    fn search(&self, number: u64, mut offset: u64) -> Result<Vec<Vec<u8>>> {
        let Some(open) = self.open(number)? else { return Ok(Vec::new()) };
        let parse = |page: &[u8], offset: u64, salt: Option<u64>| {
            let extent = page.starts_with(b"SPLX").then(|| Extent::parse(page).ok())??;
            let is_here = (extent.file, extent.offset) == (number, offset);
            (is_here && salt.is_none_or(|salt| salt == extent.salt)).then_some(extent)
        };
        let mut buffer = vec![0; SEARCH_BYTES];
        let mut salt = open.header.map(|header| header.salt);
        if salt.is_none() {
            let count = read_available(&open.file, &mut buffer[..PAGE_LEN], PAGE_LEN as u64)?;
            salt = parse(&buffer[..count], PAGE_LEN as u64, None).map(|extent| extent.salt);
        }
        let (mut found, mut wanted, size) = (Vec::new(), PAGE_LEN, open.file.metadata()?.len());
        while offset < size {
            let count = read_available(&open.file, &mut buffer[..wanted], offset)?;
            let mut pages = buffer[..count].chunks(PAGE_LEN).zip((offset..).step_by(PAGE_LEN));
            if let Some(extent) = pages.find_map(|(page, at)| parse(page, at, salt)) {
                (salt, offset, wanted) = (Some(extent.salt), extent.offset + extent.file_len(), PAGE_LEN);
                found.push(extent.encode());
            } else if salt.is_some() {
                (offset, wanted) = (offset + count.max(1).next_multiple_of(PAGE_LEN) as u64, SEARCH_BYTES);
            } else {
                break;
            }
        }
        Ok(found)
    }
}
