//! Writes that bypass the page cache. The device starts on the first bytes while the rest are still
//! being copied to an aligned buffer.
#![allow(unsafe_code)]

#[cfg(all(target_os = "linux", target_endian = "little"))]
mod linux {
    use crate::log_files::aio::{Context, OPCODE_WRITE, Request};
    use crate::log_files::aligned::AlignedBuffer;
    use crate::log_files::sys;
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
    }

    impl DirectWriter {
        /// Returns `None` if AIO is unavailable.
        pub fn new() -> Option<Self> {
            Some(Self { context: Context::new()?, buffer: AlignedBuffer::new(BUFFER_BYTES) })
        }

        /// Writes `parts`, which add up to whole pages, at `offset`. The device may still cache them.
        /// No request is in flight when this returns, even after an error.
        pub fn write<'a>(
            &mut self,
            file: &File,
            parts: impl Iterator<Item = &'a [u8]>,
            mut offset: u64,
        ) -> Result<()> {
            let (mut submitted, mut used) = (0, 0);
            for mut part in parts {
                while !part.is_empty() {
                    if used == BUFFER_BYTES {
                        self.finish(file, submitted..used, offset)?;
                        (submitted, used, offset) = (0, 0, offset + used as u64);
                    } else if used - submitted == REQUEST_BYTES && self.submit(file, submitted..used, offset)
                    {
                        submitted = used;
                    }
                    let head;
                    (head, part) = part.split_at(part.len().min(REQUEST_BYTES - used % REQUEST_BYTES));
                    self.buffer[used..][..head.len()].copy_from_slice(head);
                    used += head.len();
                }
            }
            self.finish(file, submitted..used, offset)
        }

        /// Starts to write a range of the buffer, whose first byte belongs at `offset`.
        fn submit(&mut self, file: &File, range: Range<usize>, offset: u64) -> bool {
            let request = Request {
                data: range.len() as u64,
                opcode: OPCODE_WRITE,
                descriptor: file.as_raw_fd() as u32,
                length: range.len() as u64,
                offset: offset + range.start as u64,
                buffer: self.buffer[range].as_ptr().expose_provenance() as u64,
                ..Request::default()
            };
            // SAFETY: `write` changes only later bytes of the buffer until `finish` has waited.
            unsafe { self.context.submit(&mut [request]) }
        }

        /// Writes the `rest` of the buffer, and waits for the submitted part before it.
        fn finish(&mut self, file: &File, rest: Range<usize>, offset: u64) -> Result<()> {
            let write = |range: Range<usize>| {
                let at = offset + range.start as u64;
                sys::write_all_vectored_at(file, &mut [IoSlice::new(&self.buffer[range])], at)
            };
            let written = write(rest.clone());
            if self.context.wait()? {
                return written;
            }
            // Repeating a short write either completes it or reports its cause.
            written.and_then(|()| write(0..rest.start))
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

        pub fn write<'a>(&mut self, _: &File, _: impl Iterator<Item = &'a [u8]>, _: u64) -> Result<()> {
            match *self {}
        }
    }
}
#[cfg(not(all(target_os = "linux", target_endian = "little")))]
pub use unsupported::DirectWriter;
