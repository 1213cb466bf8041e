//! Whether the local replica of a slot shows readers everything that is committed.

use super::Role;
use crate::limits::SLOTS_COUNT;
use crate::log::{Log, Place};

impl Log {
    /// Returns whether this node has the topic records of every slot that has a leader.
    #[must_use]
    pub fn knows_topics(&self) -> bool {
        let is_known = |slot| self.has_metadata(slot) || self.place(slot) == Place::NoLeader;
        self.leads_all() || (self.is_storage_node() && (0..).take(SLOTS_COUNT).all(is_known))
    }

    /// Returns whether this node is an assigned replica of any slot.
    #[must_use]
    pub fn is_storage_node(&self) -> bool {
        (0..).take(SLOTS_COUNT).any(|slot| self.is_assigned(slot))
    }

    /// Returns whether this node is an assigned replica of the slot.
    #[must_use]
    pub fn is_assigned(&self, slot: u16) -> bool {
        self.slots().replicas(slot).contains(&self.here())
    }

    /// Returns whether this node leads the slot and has committed the entries of earlier epochs, or
    /// follows it and has reached the last high watermark that the leader reported.
    #[must_use]
    pub fn is_current(&self, slot: u16) -> bool {
        self.stream_of(slot).is_none_or(|stream| {
            let is_leading = matches!(stream.role, Role::Leading(_));
            let is_settled =
                stream.uncommitted.front().is_none_or(|open| open.sequence >= stream.initial_end);
            stream.is_in_sync() && (is_settled || !is_leading)
        })
    }
}
