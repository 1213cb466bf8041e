//! A connection's share of a memory budget, taken before the memory is allocated.

use crate::credit::Credit;

/// Requests up to this size are accepted even when the memory budgets are exhausted.
pub(super) const SMALL_BODY_BYTES: usize = 65_536;

/// The bytes that one connection has charged to one budget.
#[derive(Default)]
pub(super) struct Reservation(u64);

impl Reservation {
    /// Adds `bytes` to the reservation. Returns false if they do not fit in the budget.
    fn try_add(&mut self, budget: &mut Credit, bytes: usize) -> bool {
        let fits = budget.left() >= bytes as i64;
        if fits {
            budget.spend(bytes as u64);
            self.0 += bytes as u64;
        }
        fits
    }

    pub fn release(&mut self, budget: &mut Credit) {
        budget.give_back(std::mem::take(&mut self.0));
    }

    /// Allocates the `missing` bytes of a request if they fit in the budget. Otherwise the buffer
    /// grows as they arrive, so a client cannot exclude others by declaring a large request.
    pub fn preallocate(&mut self, budget: &mut Credit, buffer: &mut Vec<u8>, missing: usize) {
        if buffer.capacity() - buffer.len() < missing && self.try_add(budget, missing) {
            buffer.reserve_exact(missing);
        }
    }

    /// Copies `input` to a new buffer, which is preallocated as by [`Reservation::preallocate`].
    pub fn new_buffer(&mut self, budget: &mut Credit, input: &[u8], missing: usize) -> Vec<u8> {
        self.release(budget);
        let spare = if self.try_add(budget, missing) { missing } else { 0 };
        let mut buffer = Vec::with_capacity(input.len() + spare);
        buffer.extend_from_slice(input);
        buffer
    }
}
