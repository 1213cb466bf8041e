//! The slots on whose commits a connection's held responses depend.
//!
//! Responses are released in tick order across all slots. When a slot cannot commit, the driver fails
//! only the connections that depend on it, and the others get their responses.

use crate::log::Log;

/// Stands for the slot of a response that may depend on any.
pub(super) const ANY_SLOT: u16 = u16::MAX;

/// The capacity that an idle connection keeps.
const IDLE_CAPACITY: usize = 16;

/// (mark, slot) pairs, in response order.
#[derive(Default)]
pub(super) struct AwaitedSlots(Vec<(u64, u16)>);

impl AwaitedSlots {
    /// Records that a response waits for `mark` in each of `slots`.
    #[inline]
    pub(super) fn add(&mut self, mark: u64, slots: &[u16]) {
        for &slot in slots {
            if self.0.last() != Some(&(mark, slot)) {
                self.0.push((mark, slot));
            }
        }
    }

    /// Forgets all slots, because no response is held.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(IDLE_CAPACITY);
    }

    /// Forgets the slots of the oldest responses that have reached their marks.
    pub(super) fn remove_committed(&mut self, log: &Log) {
        let is_reached = |(mark, _): &&(u64, u16)| log.storage.has_reached(*mark, &log.replication);
        let count = self.0.iter().take_while(is_reached).count();
        self.0.drain(..count);
    }

    /// Returns whether a response may depend on an envelope that was truncated or abandoned.
    pub(super) fn has_aborted(&self, log: &Log) -> bool {
        self.0.iter().any(|&(_, slot)| slot == ANY_SLOT || log.replication.is_aborted(slot))
    }
}
