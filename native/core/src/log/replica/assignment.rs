//! Which slots this node stores and serves, and when a follower is ready for a new assignment.

use super::super::Log;
use super::{Replicas, Role, Stream};

impl Replicas {
    /// Returns the streams of the slots that this node stores.
    pub(super) fn stored(&self) -> impl Iterator<Item = &Stream> {
        self.streams.iter().flatten().map(AsRef::as_ref).filter(|stream| stream.is_stored)
    }
}

impl Stream {
    /// Moves the ticks that wait for this slot to `aborted`.
    pub(super) fn abandon(&mut self, aborted: &mut Vec<(u64, bool)>) {
        for open in self.uncommitted.iter_mut().filter(|open| open.tick != 0) {
            aborted.push((std::mem::take(&mut open.tick), open.is_on_majority));
        }
    }

    /// Returns how many envelopes below `end` the follower `peer` has not synced. Returns `None` if
    /// it is not streaming from memory, or has not acknowledged in this epoch.
    fn lag_of(&self, peer: u16, end: u64) -> Option<u64> {
        let Role::Leading(followers) = &self.role else { return None };
        let follower = followers.iter().find(|follower| follower.peer == peer)?;
        let first_in_memory = self.held.front().map_or(end, |held| held.sequence);
        (follower.has_acked && follower.synced >= first_in_memory).then(|| end - follower.synced)
    }
}

impl Log {
    /// Returns whether this node is a replica or a learner of a slot. True without replication.
    ///
    /// The partitions of other slots exist locally, but are empty or stale.
    #[inline]
    #[must_use]
    pub fn stores(&self, slot: u16) -> bool {
        self.stream_of(slot).is_none_or(|stream| stream.is_stored)
    }

    /// Returns those of the led `slots` in which `peer` is nearly level with this node. Together
    /// they lack at most `entries_max` envelopes.
    #[must_use]
    pub fn caught_up(&self, peer: u16, slots: &[u16], entries_max: u64) -> Vec<u16> {
        let mut budget = entries_max;
        let mut admit = |slot: u16| {
            let lag = self.stream_of(slot)?.lag_of(peer, self.ends.next(slot))?;
            budget = budget.checked_sub(lag)?;
            Some(slot)
        };
        slots.iter().filter_map(|slot| admit(*slot)).collect()
    }

    /// Sets the led slots that have no quorum. Their envelopes stop blocking the responses and the
    /// replication budget of other slots. See [`Log::void_mark`] for the pending responses.
    ///
    /// The caller must not serve these slots again until all their envelopes are committed.
    pub fn isolate(&mut self, slots: &[u16]) {
        self.seal(self.last_ns);
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        replicas.isolated_bytes = 0;
        for slot in slots {
            let Some(stream) = replicas.streams[usize::from(*slot)].as_deref_mut() else { continue };
            replicas.isolated_bytes += stream.awaited_bytes();
            stream.abandon(&mut replicas.aborted_ticks);
        }
    }

    /// Truncates the uncommitted envelopes of slots that this node no longer stores. No leader will
    /// report their commit, so they would block sealing forever.
    pub(super) fn discard_uncommitted(&mut self, slots: &[(u16, u32)]) {
        for &(slot, _) in slots {
            let first = self.stream_of(slot).and_then(|stream| stream.uncommitted.front());
            if let Some(sequence) = first.map(|open| open.sequence) {
                self.truncate_keeping_topics(slot, sequence);
            }
        }
    }

    #[inline]
    pub(super) fn stream_of(&self, slot: u16) -> Option<&Stream> {
        self.replicas.as_deref()?.streams.get(usize::from(slot))?.as_deref()
    }
}
