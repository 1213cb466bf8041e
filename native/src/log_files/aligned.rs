//! The buffer that direct I/O transfers from or to.
#![allow(unsafe_code)]
use std::alloc::{Layout, handle_alloc_error};
use std::ops::{Deref, DerefMut};
use std::ptr::null_mut;

/// In a huge page, each transfer is contiguous for the device.
const HUGE_PAGE_BYTES: usize = 2 * 1024 * 1024;

/// Zeroed memory that starts on a huge page. It has its own mapping, so that it returns to the
/// kernel when dropped and the heap never gets huge pages.
pub struct AlignedBuffer {
    /// Contains the buffer. The bytes before and after it are never touched.
    mapping: *mut u8,
    start: usize,
    length: usize,
}

// SAFETY: the buffer owns its mapping, as a `Vec` owns its allocation.
unsafe impl Send for AlignedBuffer {}

impl AlignedBuffer {
    pub fn new(length: usize) -> Self {
        let (access, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: the kernel chooses an unused address.
        let address = unsafe { libc::mmap(null_mut(), length + HUGE_PAGE_BYTES, access, flags, -1, 0) };
        if address == libc::MAP_FAILED {
            handle_alloc_error(Layout::array::<u8>(length).expect("the length is below isize::MAX"));
        }
        let mapping = address.cast::<u8>();
        let start = mapping.align_offset(HUGE_PAGE_BYTES);
        #[cfg(target_os = "linux")]
        // SAFETY: the range is in the mapping, and the advice does not change its contents.
        unsafe {
            libc::madvise(mapping.add(start).cast(), length, libc::MADV_HUGEPAGE);
        }
        Self { mapping, start, length }
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `new` created, and nothing borrows it.
        unsafe { libc::munmap(self.mapping.cast(), self.length + HUGE_PAGE_BYTES) };
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: the range is in the mapping, which the kernel has initialized.
        unsafe { std::slice::from_raw_parts(self.mapping.add(self.start), self.length) }
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and the borrow is exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.mapping.add(self.start), self.length) }
    }
}
