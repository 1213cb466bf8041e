//! The offsets of partitions that other nodes lead, as last reported to this node.
//!
//! Readers consult [`Log::extent`] instead of the local partition, which is empty or stale if this
//! node does not store its slot. The driver (`sprawl/cluster/reads`) sends the queued requests to
//! the leaders and applies their responses. See `docs/design/reads.md`.

use super::{Log, Start};
use hashbrown::{HashMap, HashSet};

/// How long the state of a partition is kept after its last use.
const UNUSED_NS: i64 = 10_000_000_000;

/// A partition's offsets on the replica that reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offsets {
    /// The leader epoch of its slot.
    pub epoch: u32,
    /// The log start offset.
    pub low: u64,
    /// The first offset that has not been purged.
    pub earliest: u64,
    /// The high watermark.
    pub visible: u64,
    /// The log end offset.
    pub end: u64,
    /// Missing offsets below this one are reported to readers as gaps.
    pub restored_end: u64,
    /// The latest append time.
    pub newest_ns: i64,
    /// When the leader's process started, or 0 if a follower reported.
    pub started_ns: i64,
}

/// The offsets of a partition that a reader on this node can reach.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// The log start offset.
    pub low: u64,
    /// The high watermark.
    pub visible: u64,
    /// The log end offset, or `u64::MAX` while it is unknown.
    pub end: u64,
    /// The latest append time.
    pub newest_ns: i64,
    /// Whether the records must be fetched from another node.
    pub is_remote: bool,
}

/// The progress of a [`Log::refresh`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refresh {
    /// The request has no response yet.
    Pending,
    /// The offsets are at least as new as the round.
    Done,
    /// The leader could not be reached.
    Failed,
}

#[derive(Default)]
struct Entry {
    /// Detects a handle that has been reused for another topic.
    topic_id: u64,
    offsets: Option<Offsets>,
    is_unreachable: bool,
    /// Whether the local replica had evicted records that the leader still serves.
    has_evicted: bool,
    requested_round: u64,
    completed_round: u64,
    used_ns: i64,
}

/// Reported offsets and queued requests, by partition handle.
#[derive(Default)]
pub(super) struct RemotePartitions {
    /// When the driver was attached, or 0 outside a cluster.
    started_ns: i64,
    entries: HashMap<u32, Entry>,
    /// The number of times that the driver has taken the queued requests.
    round: u64,
    requested: Vec<u32>,
    watched: HashSet<u32>,
    newly_watched: Vec<u32>,
}

impl Log {
    /// Enables reads from other nodes.
    pub fn enable_remote_reads(&mut self, now_ns: i64) {
        self.remote.started_ns = now_ns.max(1);
        let watched = (0..).zip(&self.parts).filter(|(_, part)| part.watchers > 0);
        self.remote.watched = watched.map(|(handle, _)| handle).collect();
    }

    /// Returns whether reads may involve other nodes.
    #[inline]
    #[must_use]
    pub fn has_remote_reads(&self) -> bool {
        !self.leads_all && self.remote.started_ns != 0
    }

    /// Returns whether the local replica has the partition's history, although it may lag.
    #[inline]
    #[must_use]
    pub fn is_local(&self, handle: u32) -> bool {
        self.leads(handle) || self.is_local_follower(handle)
    }

    fn is_local_follower(&self, handle: u32) -> bool {
        let slot = self.part(handle).slot;
        let is_complete = || self.is_assigned(slot) && !self.is_behind(handle);
        self.stores(slot) && !self.is_installing(slot) && (!self.has_remote_reads() || is_complete())
    }

    /// Returns whether a read must fetch the partition's records from another node.
    #[inline]
    #[must_use]
    pub fn is_remote(&self, handle: u32) -> bool {
        let is_ahead = |entry: &Entry| {
            let part = self.part(handle);
            let lags = |it: Offsets| it.visible > part.visible || it.low > part.start_offset();
            !entry.is_unreachable && (entry.has_evicted || entry.offsets.is_some_and(lags))
        };
        !self.leads(handle)
            && (!self.is_local_follower(handle) || self.remote_entry(handle).is_some_and(is_ahead))
    }

    /// Returns the readable offsets of a local or remote partition.
    #[inline]
    #[must_use]
    pub fn extent(&self, handle: u32) -> Extent {
        if self.is_remote(handle) {
            let unknown = Offsets { end: u64::MAX, ..Offsets::default() };
            let Offsets { low, visible, end, newest_ns, .. } = self.reported(handle).unwrap_or(unknown);
            return Extent { low, visible, end, newest_ns, is_remote: true };
        }
        let part = self.part(handle);
        Extent {
            low: part.start_offset(),
            visible: part.visible,
            end: part.end,
            newest_ns: part.newest_ns,
            is_remote: false,
        }
    }

    /// Returns the offsets that another node last reported for a partition.
    #[must_use]
    pub fn reported(&self, handle: u32) -> Option<Offsets> {
        self.remote_entry(handle)?.offsets
    }

    /// Returns whether the last request for a remote partition failed.
    #[must_use]
    pub fn is_unreachable(&self, handle: u32) -> bool {
        self.is_remote(handle) && self.remote_entry(handle).is_some_and(|entry| entry.is_unreachable)
    }

    /// Returns whether the end of [`Log::extent`] comes from a leader that is in contact.
    #[must_use]
    pub fn knows_end(&self, handle: u32) -> bool {
        if self.is_remote(handle) {
            return self.reported(handle).is_some() && !self.is_unreachable(handle);
        }
        self.is_current(self.part(handle).slot) && !self.is_unconfirmed(handle)
    }

    /// Returns whether a follower's last request for the leader's offsets failed or timed out.
    #[must_use]
    pub fn is_unconfirmed(&self, handle: u32) -> bool {
        !self.leads(handle) && self.remote_entry(handle).is_some_and(|entry| entry.is_unreachable)
    }

    /// Returns the offsets of the local replica.
    pub fn offsets(&mut self, handle: u32) -> Offsets {
        let earliest = self.resolve(handle, Start::Earliest);
        let part = self.part(handle);
        let restored_end = self.disk.as_ref().and_then(|disk| disk.restored_ends.get(handle as usize));
        Offsets {
            epoch: self.epoch(handle),
            low: part.start_offset(),
            earliest,
            visible: part.visible,
            end: part.end,
            restored_end: restored_end.map_or(0, |end| part.memory_start().min(*end)),
            newest_ns: part.newest_ns,
            started_ns: if self.leads(handle) { self.remote.started_ns } else { 0 },
        }
    }

    /// Copies the in-memory log entries that hold `offsets`, stopping after `bytes_max`. Returns
    /// them and the offset up to which they are complete.
    #[must_use]
    pub fn copy_entries(
        &self,
        handle: u32,
        offsets: std::ops::Range<u64>,
        bytes_max: usize,
    ) -> (Vec<u8>, u64) {
        let part = self.part(handle);
        let (mut out, end) = (Vec::new(), offsets.end.min(part.visible));
        let entries = (part.index.find(offsets.start)..).map_while(|at| part.index.get(at));
        for entry in entries.take_while(|entry| entry.base < part.visible) {
            if entry.base >= end || out.len() >= bytes_max.max(1) {
                return (out, entry.base);
            }
            let (envelope, length, bytes) = self.stored_at(entry.position);
            if entry.base + u64::from(envelope.records_count) > offsets.start {
                out.extend_from_slice(&bytes[..length]);
            }
        }
        (out, part.visible)
    }

    /// Returns the first round whose requests have not been sent yet.
    #[must_use]
    pub fn next_refresh_round(&self) -> u64 {
        self.remote.round + 1
    }

    /// Requests a partition's offsets, unless they were requested in `round` or later.
    pub fn refresh(&mut self, handle: u32, round: u64) -> Refresh {
        let next_round = self.next_refresh_round();
        let entry = self.use_remote_entry(handle);
        if entry.completed_round >= round {
            return if entry.is_unreachable { Refresh::Failed } else { Refresh::Done };
        }
        if entry.requested_round < round {
            entry.requested_round = next_round;
            self.remote.requested.push(handle);
        }
        Refresh::Pending
    }

    /// Returns whether [`Log::take_remote_requests`] has anything to return.
    #[inline]
    #[must_use]
    pub fn has_remote_requests(&self) -> bool {
        !self.remote.requested.is_empty() || !self.remote.newly_watched.is_empty()
    }

    /// Starts a round. Returns its number, the partitions to refresh and those to start watching.
    pub fn take_remote_requests(&mut self) -> (u64, Vec<u32>, Vec<u32>) {
        let remote = &mut self.remote;
        remote.round += 1;
        (remote.round, std::mem::take(&mut remote.requested), std::mem::take(&mut remote.newly_watched))
    }

    /// Drops unused state and returns the remote partitions that have waiting readers.
    pub fn renew_remote_watches(&mut self) -> Vec<u32> {
        let watched = self.remote.watched.iter().copied();
        let watched: Vec<u32> = watched.filter(|handle| self.is_remote(*handle)).collect();
        for handle in &watched {
            self.use_remote_entry(*handle);
        }
        let oldest_ns = self.last_ns - UNUSED_NS;
        self.remote.entries.retain(|_, entry| entry.used_ns > oldest_ns);
        watched
    }

    /// Applies a response of `round` (0 for any other report), or a failure if `offsets` is `None`.
    /// Wakes the partition's readers if they may be able to continue.
    pub fn apply_report(&mut self, handle: u32, offsets: Option<Offsets>, round: u64) {
        let part = self.part(handle);
        let (is_watched, local_start) =
            (part.watchers > 0, (part.low > part.committed_start).then_some(part.low));
        let entry = self.use_remote_entry(handle);
        let progress = |offsets: Option<Offsets>| offsets.map(|it| (it.epoch, it.visible, it.low));
        let (old, new) = (progress(entry.offsets), progress(offsets));
        let was_unreachable = std::mem::replace(&mut entry.is_unreachable, offsets.is_none());
        entry.completed_round = entry.completed_round.max(round);
        // Responses and notifications can overtake each other.
        if new >= old {
            entry.offsets = offsets;
        }
        let has_evicted = entry.offsets.zip(local_start).is_some_and(|(leader, start)| leader.low < start);
        if !std::mem::replace(&mut entry.has_evicted, has_evicted) && has_evicted && is_watched {
            self.remote.newly_watched.push(handle);
        }
        let is_news = new > old || (was_unreachable && new.is_some());
        if is_news && self.is_remote(handle) {
            self.wake_partition(handle);
        }
    }

    /// Wakes a partition's readers at the end of this tick.
    pub fn wake_partition(&mut self, handle: u32) {
        self.shown.push(handle);
        if self.part(handle).watchers > 0 {
            self.woken.push(handle);
        }
    }

    /// Tracks the first and the last waiting reader of a partition.
    pub(super) fn track_watch(&mut self, handle: u32) {
        if self.remote.started_ns == 0 {
            return;
        }
        if self.part(handle).watchers == 0 {
            self.remote.watched.remove(&handle);
        } else if self.remote.watched.insert(handle) && self.is_remote(handle) {
            self.remote.newly_watched.push(handle);
        }
    }

    fn remote_entry(&self, handle: u32) -> Option<&Entry> {
        let entry = self.remote.entries.get(&handle)?;
        (entry.topic_id == self.topics.get(self.part(handle).topic).id).then_some(entry)
    }

    fn use_remote_entry(&mut self, handle: u32) -> &mut Entry {
        let topic_id = self.topics.get(self.part(handle).topic).id;
        let entry = self.remote.entries.entry(handle).or_default();
        if entry.topic_id != topic_id {
            *entry = Entry { topic_id, ..Entry::default() };
        }
        entry.used_ns = self.last_ns;
        entry
    }
}
