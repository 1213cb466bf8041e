//! Whether the local replica of a slot shows readers everything that is committed.

use super::Role;
use crate::log::Log;

impl Log {
    /// Returns whether this node leads the slot and has committed the entries of earlier epochs, or
    /// follows it and has reached the last high watermark that the leader reported.
    #[must_use]
    pub fn is_current(&self, slot: u16) -> bool {
        let stream = self.replicas.as_deref().and_then(|it| it.streams[usize::from(slot)].as_deref());
        stream.is_none_or(|stream| {
            let is_leading = matches!(stream.role, Role::Leading(_));
            let is_settled =
                stream.uncommitted.front().is_none_or(|open| open.sequence >= stream.initial_end);
            stream.is_in_sync() && (is_settled || !is_leading)
        })
    }
}
