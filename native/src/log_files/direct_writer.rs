//! Writes that bypass the page cache. The device starts on the first bytes while the rest are still
//! being copied to an aligned buffer. A write can be started without its first page, and completed later.
#![allow(unsafe_code)]

#[cfg(all(target_os = "linux", target_endian = "little"))]
mod linux {
    use crate::log_files::aio::{Context, OPCODE_WRITE, Request};
    use crate::log_files::aligned::AlignedBuffer;
    use crate::log_files::sys;
    use sprawl_core::disk::extent::PAGE_LEN;
    use std::fs::File;
    use std::io::{IoSlice, Result};
    use std::ops::Range;
    use std::os::fd::AsRawFd;

    const BUFFER_BYTES: usize = 4 * 1024 * 1024;
    /// The size of each request. It divides `BUFFER_BYTES`.
    const REQUEST_BYTES: usize = 512 * 1024;

    /// An AIO context and the aligned buffer that it writes from.
    pub struct DirectWriter {
        /// Dropped before `buffer`.
        context: Context,
        buffer: AlignedBuffer,
        /// The range of `buffer` that the kernel has accepted. It leaves out the first page after `start`.
        submitted: Range<usize>,
        /// The number of bytes in `buffer`.
        used: usize,
    }

    impl DirectWriter {
        /// Returns `None` if AIO is unavailable.
        pub fn new() -> Option<Self> {
            let context = Context::new()?;
            Some(Self { context, buffer: AlignedBuffer::new(BUFFER_BYTES), submitted: 0..0, used: 0 })
        }

        /// Starts to write as much of `parts` as the buffer holds, except for the first page.
        ///
        /// The next call must be `cancel`, or `write` with the same arguments.
        pub fn start<'a>(&mut self, file: &File, parts: impl Iterator<Item = &'a [u8]>, offset: u64) {
            assert_eq!(self.used, 0, "the previous write has ended");
            self.submitted = PAGE_LEN..PAGE_LEN;
            for part in parts {
                self.copy(file, part, offset);
            }
            self.submit(file, offset);
        }

        /// Waits for the requests of a started write, and abandons it.
        pub fn cancel(&mut self) -> Result<()> {
            (self.submitted, self.used) = (0..0, 0);
            self.context.wait().map(drop)
        }

        /// Writes `parts`, which add up to whole pages, at `offset`. The device may still cache them.
        /// No request is in flight when this returns, even after an error.
        pub fn write<'a>(
            &mut self,
            file: &File,
            parts: impl Iterator<Item = &'a [u8]>,
            mut offset: u64,
        ) -> Result<()> {
            let mut started_bytes = self.used;
            for part in parts {
                let (started, mut rest) = part.split_at(part.len().min(started_bytes));
                started_bytes -= started.len();
                while !rest.is_empty() {
                    if self.used == BUFFER_BYTES {
                        self.finish(file, offset)?;
                        offset += BUFFER_BYTES as u64;
                    }
                    rest = self.copy(file, rest, offset);
                }
            }
            self.finish(file, offset)
        }

        /// Adds `part` to the buffer, whose first byte belongs at `offset`. Returns what did not fit.
        fn copy<'a>(&mut self, file: &File, mut part: &'a [u8], offset: u64) -> &'a [u8] {
            while !part.is_empty() && self.used < BUFFER_BYTES {
                if self.used.is_multiple_of(REQUEST_BYTES) {
                    self.submit(file, offset);
                }
                let head;
                (head, part) = part.split_at(part.len().min(REQUEST_BYTES - self.used % REQUEST_BYTES));
                self.buffer[self.used..][..head.len()].copy_from_slice(head);
                self.used += head.len();
            }
            part
        }

        /// Starts to write the bytes that were copied since the last request. The kernel may reject that.
        fn submit(&mut self, file: &File, offset: u64) {
            let range = self.submitted.end..self.used;
            if range.is_empty() {
                return;
            }
            let request = Request {
                data: range.len() as u64,
                opcode: OPCODE_WRITE,
                descriptor: file.as_raw_fd() as u32,
                length: range.len() as u64,
                offset: offset + range.start as u64,
                buffer: self.buffer[range].as_ptr().expose_provenance() as u64,
                ..Request::default()
            };
            // SAFETY: `copy` changes only later bytes of the buffer until `finish` or `cancel` has waited.
            if unsafe { self.context.submit(&mut [request]) } {
                self.submitted.end = self.used;
            }
        }

        /// Writes the bytes before and after the submitted range, waits for that, and empties the buffer.
        fn finish(&mut self, file: &File, offset: u64) -> Result<()> {
            let (submitted, used) = (std::mem::take(&mut self.submitted), std::mem::take(&mut self.used));
            let write = |range: Range<usize>| {
                if range.is_empty() {
                    return Ok(());
                }
                let at = offset + range.start as u64;
                sys::write_all_vectored_at(file, &mut [IoSlice::new(&self.buffer[range])], at)
            };
            let written = write(0..submitted.start).and_then(|()| write(submitted.end..used));
            if self.context.wait()? {
                return written;
            }
            // Repeating a short write either completes it or reports its cause.
            written.and_then(|()| write(submitted))
        }
    }
}
#[cfg(all(target_os = "linux", target_endian = "little"))]
pub use linux::DirectWriter;

#[cfg(not(all(target_os = "linux", target_endian = "little")))]
mod unsupported {
    use std::fs::File;
    use std::io::Result;

    pub enum DirectWriter {}

    impl DirectWriter {
        pub fn new() -> Option<Self> {
            None
        }

        pub fn start<'a>(&mut self, _: &File, _: impl Iterator<Item = &'a [u8]>, _: u64) {
            match *self {}
        }

        pub fn cancel(&mut self) -> Result<()> {
            match *self {}
        }

        pub fn write<'a>(&mut self, _: &File, _: impl Iterator<Item = &'a [u8]>, _: u64) -> Result<()> {
            match *self {}
        }
    }
}
#[cfg(not(all(target_os = "linux", target_endian = "little")))]
pub use unsupported::DirectWriter;
