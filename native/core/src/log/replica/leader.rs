//! Leader side of replication: sends envelopes and tracks each follower's progress.

use super::super::durable::VisibilityUpdate;
use super::super::ends::Ends;
use super::super::Log;
use super::wire::{self, Entry, Kind, Run, FLAG_ACK_EARLY, FLAG_END, FLAG_GAPS, RUN_LEN};
use super::{queue_send, Follower, Role, Stream};

/// Key of the no-op record that a leader appends to start its epoch.
const BEGIN_KEY: &[u8] = b"e";

/// A range of evicted envelopes that must be read from disk for a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Want {
    /// The slot.
    pub slot: u16,
    /// The first sequence.
    pub from: u64,
    /// The first sequence that is still in memory.
    pub until: u64,
}

impl Follower {
    pub(super) fn new(peer: u16, counts: bool) -> Self {
        Self {
            peer,
            counts,
            has_acked: false,
            next: None,
            end: 0,
            synced: 0,
            is_send_queued: false,
            high_watermark: 0,
            is_watermark_queued: false,
        }
    }
}

/// Returns the sequence from which to stream, given a follower's log end and last epoch. The
/// follower reports back if the prefix does not match.
fn begin(ends: &Ends, entry: &Entry) -> u64 {
    entry.end.min(ends.end_of_epoch(entry.slot, entry.last))
}

impl Stream {
    pub(super) fn follower(&mut self, peer: u16) -> Option<&mut Follower> {
        let Role::Leading(followers) = &mut self.role else { return None };
        followers.iter_mut().find(|follower| follower.peer == peer)
    }
}

impl Log {
    /// Builds the next message of about `bytes_max` bytes of envelopes for `peer`. Returns `None`
    /// if there is nothing to send.
    pub fn feed(&mut self, peer: u16, bytes_max: usize) -> Option<Vec<u8>> {
        let memory_lsn = self.ring.memory_tail();
        let replicas = self.replicas.as_deref_mut()?;
        let hurry = if replicas.has_quorum_waiters() { FLAG_ACK_EARLY } else { 0 };
        let state = replicas.peers.get_mut(&peer).filter(|state| !state.send_queue.is_empty())?;
        let mut out = wire::begin(Kind::Runs);
        // Consecutive messages have similar sizes, and growing the buffer would copy it repeatedly.
        out.reserve(state.last_message_bytes.min(bytes_max.saturating_mul(2)));
        while out.len() < bytes_max {
            let Some(slot) = state.send_queue.pop_front() else { break };
            let Some(stream) = replicas.streams[usize::from(slot)].as_deref_mut() else { continue };
            let (epoch, committed) = (stream.epoch, stream.advertised_high_watermark());
            while stream.held.front().is_some_and(|held| held.lsn < memory_lsn) {
                stream.held.pop_front();
            }
            let Role::Leading(followers) = &mut stream.role else { continue };
            let Some(follower) = followers.iter_mut().find(|follower| follower.peer == peer) else {
                continue;
            };
            follower.is_send_queued = false;
            let Some(from) = follower.next else { continue };
            let end = self.ends.next(slot);
            let first = stream.held.front().map_or(end, |held| held.sequence);
            if from < first {
                follower.next = None;
                state.wants.push(Want { slot, from, until: first });
                continue;
            }
            let head = out.len();
            out.resize(head + RUN_LEN, 0);
            let mut next = from;
            let at = stream.held.partition_point(|held| held.sequence < from);
            for held in stream.held.range(at..) {
                if out.len() >= bytes_max {
                    break;
                }
                for part in self.ring.range(held.lsn, held.lsn + u64::from(held.length)) {
                    out.extend_from_slice(&part);
                }
                next = held.sequence + 1;
            }
            let length = u32::try_from(out.len() - head - RUN_LEN).expect("a message is bounded");
            let before = from.checked_sub(1).map_or(0, |before| self.ends.epoch_at(slot, before));
            // Cleaning or corruption can leave sequence gaps in memory too.
            let is_dense = stream.held.len() as u64 == end - first;
            let gaps = if is_dense { 0 } else { FLAG_GAPS };
            let flags = gaps | hurry | if next == end { FLAG_END } else { 0 };
            Run { slot, flags, epoch, from, before, length, committed }.write(&mut out, head);
            (follower.next, follower.high_watermark) = (Some(next), committed);
            if next < end {
                follower.is_send_queued = true;
                state.send_queue.push_back(slot);
            }
        }
        state.last_message_bytes = out.len();
        (!wire::is_empty(&out)).then_some(out)
    }

    /// Builds a message with the high watermarks not yet sent to `peer`, if any. It may overtake
    /// [`Log::feed`] messages, and lets the follower free memory for them.
    pub fn committed(&mut self, peer: u16) -> Option<Vec<u8>> {
        let replicas = self.replicas.as_deref_mut()?;
        let late = std::mem::take(&mut replicas.peers.get_mut(&peer)?.watermark_queue);
        let mut out = wire::begin(Kind::Committed);
        for slot in late {
            let Some(stream) = replicas.stream(slot) else { continue };
            let (epoch, committed) = (stream.epoch, stream.advertised_high_watermark());
            let Some(follower) = stream.follower(peer) else { continue };
            follower.is_watermark_queued = false;
            if follower.high_watermark < committed {
                follower.high_watermark = committed;
                let entry = Entry { slot, epoch, end: committed, last: 0, synced: 0 };
                wire::put(&mut out, Kind::Committed, &entry);
            }
        }
        (!wire::is_empty(&out)).then_some(out)
    }

    /// Takes the ranges that must be read from disk for `peer`.
    pub fn take_wants(&mut self, peer: u16) -> Vec<Want> {
        let state = self.replicas.as_deref_mut().and_then(|replicas| replicas.peers.get_mut(&peer));
        state.map_or_else(Vec::new, |state| std::mem::take(&mut state.wants))
    }

    /// Builds a message from the complete, ordered envelopes read for a [`Want`]. Streaming resumes
    /// at sequence `next`. Returns `None` if the follower no longer needs them.
    pub fn feed_stored(&mut self, peer: u16, want: &Want, envelopes: &[u8], next: u64) -> Option<Vec<u8>> {
        let before = want.from.checked_sub(1).map_or(0, |before| self.ends.epoch_at(want.slot, before));
        let replicas = self.replicas.as_deref_mut()?;
        let stream = replicas.streams[usize::from(want.slot)].as_deref_mut()?;
        let (epoch, committed) = (stream.epoch, stream.advertised_high_watermark());
        let follower = stream.follower(peer).filter(|follower| follower.next.is_none())?;
        let mut out = wire::begin(Kind::Runs);
        let head = out.len();
        out.resize(head + RUN_LEN, 0);
        out.extend_from_slice(envelopes);
        let length = u32::try_from(out.len() - head - RUN_LEN).expect("a message is bounded");
        let (slot, from) = (want.slot, want.from);
        Run { slot, flags: FLAG_GAPS, epoch, from, before, length, committed }.write(&mut out, head);
        (follower.next, follower.high_watermark) = (Some(next), committed);
        queue_send(&mut replicas.peers, slot, follower);
        Some(out)
    }

    /// Handles a follower's position report and restarts streaming from there.
    pub(super) fn handle_positions(&mut self, peer: u16, entries: &[Entry]) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for entry in entries {
            let Some(stream) = replicas.streams[usize::from(entry.slot)].as_deref_mut() else { continue };
            if stream.epoch != entry.epoch {
                continue;
            }
            let Some(follower) = stream.follower(peer) else { continue };
            let from = begin(&self.ends, entry);
            follower.next = Some(from);
            follower.has_acked &= entry.end >= follower.synced;
            // The synced position moves back only if the follower lost its disk.
            follower.synced = follower.synced.min(entry.end);
            follower.end = follower.end.min(entry.end);
            queue_send(&mut replicas.peers, entry.slot, follower);
            replicas.restore_quorum_waits(entry.slot, &self.ends);
        }
    }

    /// Handles a follower's ack and advances the high watermarks.
    pub(super) fn handle_acks(&mut self, peer: u16, entries: &[Entry], shown: &mut Vec<VisibilityUpdate>) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for entry in entries {
            let Some(stream) = replicas.stream(entry.slot).filter(|stream| stream.epoch == entry.epoch)
            else {
                continue;
            };
            let Some(follower) = stream.follower(peer) else { continue };
            // A follower cannot be ahead of its leader.
            let next = self.ends.next(entry.slot);
            let (end, synced) = (entry.end.min(next), entry.synced.min(next));
            let (had, had_synced) = (follower.end, follower.synced);
            (follower.end, follower.synced) = (end.max(had), synced.max(had_synced));
            follower.has_acked = true;
            if synced > had_synced {
                replicas.advance_high_watermark(entry.slot, &self.ends, shown);
            }
            if end > had {
                replicas.release_quorum_waits(entry.slot, &self.ends);
            }
        }
    }

    /// Appends a no-op in this leader's epoch, so that envelopes from earlier epochs can commit.
    pub(super) fn begin_epoch(&mut self, slot: u16, now_ns: i64) {
        self.record_subscriptions(slot, &[(BEGIN_KEY, None)], now_ns)
            .expect("a leader can always append the no-op record");
    }
}
