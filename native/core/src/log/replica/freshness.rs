//! Whether the local replica of a slot shows readers everything that is committed.

use crate::limits::SLOTS_COUNT;
use crate::log::{Log, Place};

impl Log {
    /// Returns whether this node has the topic records of every slot.
    ///
    /// A slot without a leader gains no topics, so it is enough to have had its records once since
    /// startup. Those on disk may lack topics that were created while this node was down.
    #[must_use]
    pub fn knows_topics(&self) -> bool {
        let is_known = |slot| {
            self.has_metadata(slot) || (self.place(slot) == Place::NoLeader && self.had_metadata(slot))
        };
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

    /// Returns whether the local replica has committed the entries of earlier epochs and, on a
    /// follower, has reached the last high watermark that the leader reported.
    ///
    /// That watermark alone is not enough. After a restart it is below acknowledged entries until
    /// the new leader has committed them again.
    #[must_use]
    pub fn is_current(&self, slot: u16) -> bool {
        self.stream_of(slot).is_none_or(|stream| stream.is_in_sync() && stream.has_committed_state())
    }
}
