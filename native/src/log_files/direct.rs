//! Reads scattered ranges of log files from the device concurrently, bypassing the page cache.
//!
//! Prefetching such ranges into the page cache allocates, charges and later reclaims each 4 KiB
//! page, which costs several times the CPU time of `O_DIRECT` reads through Linux's native AIO.
#![allow(unsafe_code)]
use super::descriptors::OpenFile;
use sprawl_core::disk::extent::PAGE_LEN;
use std::sync::Arc;

/// A range of a log file.
pub struct FileRange {
    pub open: Arc<OpenFile>,
    pub offset: u64,
    pub length: usize,
}

impl FileRange {
    /// Returns the number of bytes before the range in its first block.
    pub fn offset_in_block(&self) -> usize {
        self.offset as usize % PAGE_LEN
    }

    /// Returns the size of the blocks that contain the range.
    pub fn aligned_length(&self) -> usize {
        (self.offset_in_block() + self.length).next_multiple_of(PAGE_LEN)
    }

    /// Drops the range from the page cache.
    pub fn evict(&self) {
        super::sys::evict(&self.open.file, self.offset..self.offset + self.length as u64);
    }
}

#[cfg(all(target_os = "linux", target_endian = "little"))]
mod linux {
    use super::FileRange;
    use crate::log_files::aio::{Context, REQUESTS_MAX, Request};
    use std::io::{Error, ErrorKind};
    use std::os::fd::AsRawFd;

    /// From `linux/fs.h`; the `libc` crate does not have it for every C library.
    const RWF_NOWAIT: libc::c_long = 8;

    /// An AIO context for reads.
    pub struct DirectReader {
        context: Context,
    }

    impl DirectReader {
        /// Returns `None` if `io_setup` fails.
        pub fn new() -> Option<Self> {
            Some(Self { context: Context::new()? })
        }

        /// Fills the aligned buffer `out` with the concatenated blocks of the ranges. Returns `None`
        /// if any read fails; a buffered read then finds the cause.
        pub fn read(&mut self, ranges: &[FileRange], mut out: &mut [u8]) -> Option<()> {
            let mut requests = Vec::with_capacity(ranges.len());
            for range in ranges {
                let blocks;
                (blocks, out) = out.split_at_mut(range.aligned_length());
                requests.push(Request {
                    data: (range.offset_in_block() + range.length) as u64,
                    descriptor: range.open.direct()?.as_raw_fd().try_into().ok()?,
                    buffer: blocks.as_mut_ptr().expose_provenance() as u64,
                    length: blocks.len() as u64,
                    offset: range.offset - range.offset_in_block() as u64,
                    ..Request::default()
                });
            }
            requests.chunks_mut(REQUESTS_MAX).all(|some| self.run(some)).then_some(())
        }

        /// Submits the requests and waits for all of them. Returns whether each has read at least
        /// the number of bytes in its `data`.
        fn run(&mut self, requests: &mut [Request]) -> bool {
            // SAFETY: each request refers to its own part of the buffer, which nothing else uses
            // until `wait` has returned.
            let is_submitted = unsafe { self.context.submit(requests) };
            self.context.wait().unwrap_or(false) && is_submitted
        }
    }

    impl FileRange {
        /// Returns whether the page cache lacks the middle of the range. That may start to read it.
        ///
        /// `mincore` has no such effect, but systemd's `@system-service` filter forbids it.
        pub fn is_uncached(&self) -> bool {
            let (mut byte, offset) = (0_u8, self.offset + self.length as u64 / 2);
            let vector = libc::iovec { iov_base: (&raw mut byte).cast(), iov_len: 1 };
            let (low, high) = (offset as libc::c_ulong, (offset >> 32) as libc::c_ulong);
            let (descriptor, count) = (libc::c_long::from(self.open.file.as_raw_fd()), 1_usize);
            // SAFETY: `vector` describes `byte`, and both outlive the call.
            let status = unsafe {
                libc::syscall(libc::SYS_preadv2, descriptor, &raw const vector, count, low, high, RWF_NOWAIT)
            };
            status < 0 && Error::last_os_error().kind() == ErrorKind::WouldBlock
        }
    }
}
#[cfg(all(target_os = "linux", target_endian = "little"))]
pub use linux::DirectReader;

#[cfg(not(all(target_os = "linux", target_endian = "little")))]
mod unsupported {
    use super::FileRange;

    pub enum DirectReader {}

    impl DirectReader {
        pub fn new() -> Option<Self> {
            None
        }

        pub fn read(&mut self, _: &[FileRange], _: &mut [u8]) -> Option<()> {
            match *self {}
        }
    }

    impl FileRange {
        pub fn is_uncached(&self) -> bool {
            false
        }
    }
}
#[cfg(not(all(target_os = "linux", target_endian = "little")))]
pub use unsupported::DirectReader;
