//! The buffer that direct I/O transfers from or to.
use super::sys;
use std::ops::{Deref, DerefMut};

/// In a huge page, each transfer is contiguous for the device.
const HUGE_PAGE_BYTES: usize = 2 * 1024 * 1024;
pub const BUFFER_BYTES: usize = 2 * HUGE_PAGE_BYTES;

/// [`BUFFER_BYTES`] bytes that start on a huge page.
pub struct AlignedBuffer {
    /// Contains the buffer. The bytes before and after it are never touched.
    memory: Vec<u8>,
    start: usize,
}

impl AlignedBuffer {
    pub fn new() -> Self {
        let memory = vec![0_u8; BUFFER_BYTES + HUGE_PAGE_BYTES];
        let mut buffer = Self { start: memory.as_ptr().align_offset(HUGE_PAGE_BYTES), memory };
        sys::request_huge_pages(&mut buffer);
        buffer
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.start..][..BUFFER_BYTES]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.start..][..BUFFER_BYTES]
    }
}
