//! The system calls that the standard library lacks, and `bytes` objects that are filled in place.
#![allow(unsafe_code)]
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::fs::File;
use std::io::{Error, ErrorKind, IoSlice, Result};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// The most buffers that one `pwritev` accepts, on both Linux and macOS.
const IOV_MAX: usize = 1024;

/// Writes all of `buffers` at `offset`.
pub fn write_all_vectored_at(file: &File, mut buffers: &mut [IoSlice<'_>], mut offset: u64) -> Result<()> {
    while !buffers.is_empty() {
        let count = buffers.len().min(IOV_MAX) as libc::c_int;
        // SAFETY: `IoSlice` has the layout of `iovec`, and `buffers` has `count` live elements.
        let written =
            unsafe { libc::pwritev(file.as_raw_fd(), buffers.as_ptr().cast(), count, offset as libc::off_t) };
        match usize::try_from(written).map_err(|_| Error::last_os_error()) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut buffers, written);
                offset += written as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the number of hard links to a file.
///
/// It avoids asking for timestamps: since Linux 6.13, that makes the next write update the inode.
pub fn link_count(file: &File) -> Result<u64> {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: `statx` has only integer fields, and both pointers outlive the call.
    unsafe {
        let mut found: libc::statx = std::mem::zeroed();
        let (fd, flags) = (file.as_raw_fd(), libc::AT_EMPTY_PATH | libc::AT_STATX_DONT_SYNC);
        let status = libc::statx(fd, c"".as_ptr(), flags, libc::STATX_NLINK, &raw mut found);
        if status == 0 && found.stx_mask & libc::STATX_NLINK != 0 {
            return Ok(found.stx_nlink.into());
        }
    }
    Ok(file.metadata()?.nlink())
}

#[cfg(target_os = "linux")]
mod linux {
    use super::{AsRawFd, Error, File, Range, Result};
    use std::os::unix::fs::OpenOptionsExt;

    fn offset_and_length(range: Range<u64>) -> (libc::off_t, libc::off_t) {
        (range.start as libc::off_t, (range.end - range.start) as libc::off_t)
    }

    /// Starts to write dirty pages to the device. The next fdatasync reports any error.
    pub fn start_writeback(file: &File, range: Range<u64>) {
        let (offset, length) = offset_and_length(range);
        // SAFETY: the call takes no pointers.
        unsafe { libc::sync_file_range(file.as_raw_fd(), offset, length, libc::SYNC_FILE_RANGE_WRITE) };
    }

    /// Starts to read a range into the page cache.
    pub fn will_need(file: &File, range: Range<u64>) {
        advise(file, range, libc::POSIX_FADV_WILLNEED);
    }

    /// Opens the same file again for reads that bypass the page cache, even if it was renamed.
    pub fn reopen_direct(file: &File) -> Result<File> {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        File::options().read(true).custom_flags(libc::O_DIRECT).open(path)
    }

    /// Makes a descriptor bypass the page cache, or use it again.
    pub fn set_direct(file: &File, is_direct: bool) -> Result<()> {
        let flags = if is_direct { libc::O_DIRECT } else { 0 };
        // SAFETY: the call takes no pointers.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETFL, flags) };
        (status == 0).then_some(()).ok_or_else(Error::last_os_error)
    }

    /// Drops the clean pages of a range from the page cache.
    pub fn evict(file: &File, range: Range<u64>) {
        advise(file, range, libc::POSIX_FADV_DONTNEED);
    }

    fn advise(file: &File, range: Range<u64>, advice: libc::c_int) {
        let (offset, length) = offset_and_length(range);
        // SAFETY: the call takes no pointers.
        unsafe { libc::posix_fadvise(file.as_raw_fd(), offset, length, advice) };
    }

    /// Returns the blocks of a page-aligned range to the file system.
    pub fn punch_hole(file: &File, range: Range<u64>) -> Result<()> {
        let (offset, length) = offset_and_length(range);
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        // SAFETY: the call takes no pointers.
        let status = unsafe { libc::fallocate(file.as_raw_fd(), mode, offset, length) };
        (status == 0).then_some(()).ok_or_else(Error::last_os_error)
    }
}
#[cfg(target_os = "linux")]
pub use linux::{evict, punch_hole, reopen_direct, set_direct, start_writeback, will_need};

#[cfg(target_os = "macos")]
mod macos {
    use super::{AsRawFd, Error, File, Range, Result};

    pub fn start_writeback(_: &File, _: Range<u64>) {}

    pub fn will_need(_: &File, _: Range<u64>) {}

    pub fn evict(_: &File, _: Range<u64>) {}

    pub fn set_direct(_: &File, _: bool) -> Result<()> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn reopen_direct(_: &File) -> Result<File> {
        Err(std::io::ErrorKind::Unsupported.into())
    }

    pub fn punch_hole(file: &File, range: Range<u64>) -> Result<()> {
        let (fp_offset, fp_length) = (range.start as libc::off_t, (range.end - range.start) as libc::off_t);
        let hole = libc::fpunchhole_t { fp_flags: 0, reserved: 0, fp_offset, fp_length };
        // SAFETY: `F_PUNCHHOLE` reads one `fpunchhole_t`, which outlives the call.
        let status = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_PUNCHHOLE, &raw const hole) };
        (status == 0).then_some(()).ok_or_else(Error::last_os_error)
    }
}
#[cfg(target_os = "macos")]
pub use macos::{evict, punch_hole, reopen_direct, set_direct, start_writeback, will_need};

/// Creates a zeroed `bytes` object of each length, and lets `fill` write to them without the GIL.
pub fn fill_bytes<T: Send>(
    py: Python<'_>,
    lengths: impl Iterator<Item = usize>,
    fill: impl FnOnce(&mut [&mut [u8]]) -> T + Send,
) -> PyResult<(Vec<Bound<'_, PyBytes>>, T)> {
    let (mut objects, mut regions) = (Vec::new(), Vec::new());
    for length in lengths {
        let size = ffi::Py_ssize_t::try_from(length)?;
        // SAFETY: with a null source, this allocates `size` uninitialized bytes or sets an error.
        // The object is not shared until this function returns, unless it is empty.
        unsafe {
            let object =
                Bound::from_owned_ptr_or_err(py, ffi::PyBytes_FromStringAndSize(std::ptr::null(), size))?;
            let start = ffi::PyBytes_AsString(object.as_ptr()).cast::<std::mem::MaybeUninit<u8>>();
            regions.push(std::slice::from_raw_parts_mut(start, length));
            objects.push(object.cast_into_unchecked::<PyBytes>());
        }
    }
    let result = py.detach(|| {
        let zeroed = regions.into_iter().map(|region| {
            region.fill(std::mem::MaybeUninit::new(0));
            // SAFETY: every byte of the region is now initialized, and `objects` keeps it alive.
            unsafe { std::slice::from_raw_parts_mut(region.as_mut_ptr().cast::<u8>(), region.len()) }
        });
        fill(&mut zeroed.collect::<Vec<_>>())
    });
    Ok((objects, result))
}
