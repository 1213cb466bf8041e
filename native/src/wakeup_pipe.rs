//! Wakes an event loop from another thread.
//!
//! A pipe costs less than a socket pair, which allocates a packet for each wakeup.
#![allow(unsafe_code)]
use std::io::{Error, ErrorKind, PipeReader, PipeWriter, Read, Write};
use std::os::fd::{AsRawFd, RawFd};

/// A descriptor that is readable from [`WakeupPipe::wake`] until [`WakeupPipe::clear`].
pub struct WakeupPipe {
    reader: PipeReader,
    writer: PipeWriter,
}

impl WakeupPipe {
    pub fn new() -> Result<Self, Error> {
        let (reader, writer) = std::io::pipe()?;
        // SAFETY: the descriptor is open, and the call accesses no memory.
        if unsafe { libc::fcntl(reader.as_raw_fd(), libc::F_SETFL, libc::O_NONBLOCK) } < 0 {
            return Err(Error::last_os_error());
        }
        Ok(Self { reader, writer })
    }

    pub fn fileno(&self) -> RawFd {
        self.reader.as_raw_fd()
    }

    /// Makes the descriptor readable. The caller must let the loop clear it before many more calls.
    pub fn wake(&self) -> Result<(), Error> {
        (&self.writer).write_all(&[0])
    }

    pub fn clear(&self) -> Result<(), Error> {
        match (&self.reader).read(&mut [0; 16]) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}
