//! The offsets of partitions that other nodes lead, as last reported to this node.
//!
//! Readers consult [`Log::extent`] instead of the local partition, which is empty or stale if this
//! node does not store its slot. The driver (`sprawl/cluster/reads`) sends the queued requests to
//! the leaders and applies their responses.

use super::Log;
use super::partitions::Partitions;
use super::read::Start;
use super::replication::Replication;
use super::replication::leadership::Leadership;
use super::storage::Storage;
use hashbrown::{HashMap, HashSet};

/// How long the state of a partition is kept after its last use.
const UNUSED_NS: i64 = 10_000_000_000;

/// A partition's offsets on the replica that reports them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offsets {
    /// The leader epoch of its slot.
    pub epoch: u32,
    /// The log start offset, or the start of the skipped offsets that directly precede it.
    pub start_offset: u64,
    /// The first offset that has not been purged.
    pub earliest: u64,
    /// The last stable offset, which is the high watermark unless a transaction is open.
    pub last_stable: u64,
    /// The log end offset.
    pub end: u64,
    /// Missing offsets below this one are reported to readers as gaps.
    pub restored_end: u64,
    /// The latest append time.
    pub newest_ns: i64,
    /// When the leader last started or accepted a loss of messages, or 0 if a follower reported or
    /// the report is older than such a loss.
    pub started_ns: i64,
}

/// The offsets of a partition that a reader on this node can reach.
#[derive(Clone, Copy, Debug)]
pub struct Extent {
    /// The log start offset, or the start of the skipped offsets that directly precede it.
    pub start_offset: u64,
    /// The last stable offset, which is the high watermark unless a transaction is open.
    pub last_stable: u64,
    /// The log end offset, or `u64::MAX` while it is unknown.
    pub end: u64,
    /// The latest append time.
    pub newest_ns: i64,
    /// Whether the records must be fetched from another node.
    pub is_remote: bool,
}

/// The progress of a [`RemotePartitions::refresh`] or [`RemotePartitions::check_leadership`].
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
struct RemotePartition {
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

/// The latest rounds in which a leadership check was requested, succeeded and failed.
#[derive(Default)]
struct LeadershipRounds {
    requested: u64,
    confirmed: u64,
    failed: u64,
}

/// Reported offsets and queued requests, by partition handle.
#[derive(Default)]
pub struct RemotePartitions {
    /// When the driver was attached, or 0 outside a cluster.
    started_ns: i64,
    entries: HashMap<u32, RemotePartition>,
    /// The number of times that the driver has taken the queued requests.
    round: u64,
    requested: Vec<u32>,
    watched: HashSet<u32>,
    newly_watched: Vec<u32>,
    leadership: LeadershipRounds,
}

impl RemotePartitions {
    /// Enables reads from other nodes.
    pub fn enable(&mut self, now_ns: i64, partitions: &Partitions) {
        self.started_ns = now_ns.max(1);
        let watched = (0..).zip(partitions.iter()).filter(|(_, partition)| partition.watchers > 0);
        self.watched = watched.map(|(handle, _)| handle).collect();
    }

    /// Returns whether reads may involve other nodes.
    #[inline]
    #[must_use]
    pub fn is_enabled(&self, leadership: &Leadership) -> bool {
        !leadership.leads_all() && self.is_started()
    }

    /// Returns whether the driver sends requests.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.started_ns != 0
    }

    /// Returns the offsets that another node last reported for a partition.
    #[must_use]
    pub fn reported(&self, handle: u32, storage: &Storage) -> Option<Offsets> {
        self.entry(handle, storage)?.offsets
    }

    /// Returns the first round whose requests have not been sent yet.
    #[must_use]
    pub fn next_refresh_round(&self) -> u64 {
        self.round + 1
    }

    /// Requests a partition's offsets, unless they were requested in `round` or later.
    pub fn refresh(&mut self, handle: u32, round: u64, storage: &Storage) -> Refresh {
        let next_round = self.next_refresh_round();
        let entry = self.use_entry(handle, storage);
        if entry.completed_round >= round {
            return if entry.is_unreachable { Refresh::Failed } else { Refresh::Done };
        }
        if entry.requested_round < round {
            entry.requested_round = next_round;
            self.requested.push(handle);
        }
        Refresh::Pending
    }

    /// Requests a Raft barrier, unless one was requested in `round` or later.
    pub fn check_leadership(&mut self, round: u64) -> Refresh {
        if self.leadership.confirmed >= round {
            return Refresh::Done;
        }
        if self.leadership.failed >= round {
            return Refresh::Failed;
        }
        if self.leadership.requested < round {
            self.leadership.requested = self.next_refresh_round();
        }
        Refresh::Pending
    }

    /// Returns whether the next round must commit a Raft barrier.
    #[inline]
    #[must_use]
    pub fn needs_leadership_check(&self) -> bool {
        self.leadership.requested > self.round
    }

    /// Records the result of a round's Raft barrier.
    pub fn complete_leadership_check(&mut self, round: u64, has_quorum: bool) {
        let latest = if has_quorum { &mut self.leadership.confirmed } else { &mut self.leadership.failed };
        *latest = round.max(*latest);
    }

    /// Returns whether [`RemotePartitions::take_requests`] has anything to return.
    #[inline]
    #[must_use]
    pub fn has_requests(&self) -> bool {
        !self.requested.is_empty() || !self.newly_watched.is_empty() || self.needs_leadership_check()
    }

    /// Starts a round. Returns its number, the partitions to refresh and those to start watching.
    pub fn take_requests(&mut self) -> (u64, Vec<u32>, Vec<u32>) {
        self.round += 1;
        (self.round, std::mem::take(&mut self.requested), std::mem::take(&mut self.newly_watched))
    }

    fn entry(&self, handle: u32, storage: &Storage) -> Option<&RemotePartition> {
        let entry = self.entries.get(&handle)?;
        (entry.topic_id == storage.topic_of(handle).id).then_some(entry)
    }

    fn use_entry(&mut self, handle: u32, storage: &Storage) -> &mut RemotePartition {
        let topic_id = storage.topic_of(handle).id;
        let entry = self.entries.entry(handle).or_default();
        if entry.topic_id != topic_id {
            *entry = RemotePartition { topic_id, ..RemotePartition::default() };
        }
        entry.used_ns = storage.clock.now_ns();
        entry
    }

    /// Returns whether a follower's last request for the leader's offsets failed or timed out.
    #[must_use]
    pub fn is_unconfirmed(&self, handle: u32, storage: &Storage, leadership: &Leadership) -> bool {
        !leadership.leads(handle, &storage.partitions)
            && self.entry(handle, storage).is_some_and(|entry| entry.is_unreachable)
    }

    fn is_local_follower(&self, handle: u32, partitions: &Partitions, replication: &Replication) -> bool {
        let slot = partitions[handle].slot;
        let is_complete =
            || replication.leadership.is_assigned(slot) && !replication.is_behind(handle, partitions);
        replication.stores(slot)
            && !replication.is_installing(slot)
            && (!self.is_enabled(&replication.leadership) || is_complete())
    }

    /// Implements [`Log::is_remote`].
    #[inline]
    fn must_fetch(&self, handle: u32, storage: &Storage, replication: &Replication) -> bool {
        let is_ahead = |entry: &RemotePartition| {
            let partition = &storage.partitions[handle];
            let lags = |it: Offsets| {
                it.last_stable > partition.last_stable_offset() || it.start_offset > partition.start_offset()
            };
            !entry.is_unreachable && (entry.has_evicted || entry.offsets.is_some_and(lags))
        };
        !replication.leadership.leads(handle, &storage.partitions)
            && (!self.is_local_follower(handle, &storage.partitions, replication)
                || self.entry(handle, storage).is_some_and(is_ahead))
    }

    /// Drops unused state and returns the remote partitions that have waiting readers.
    pub fn renew_watches(&mut self, storage: &Storage, replication: &Replication) -> Vec<u32> {
        let watched = self.watched.iter().copied();
        let watched: Vec<u32> =
            watched.filter(|handle| self.must_fetch(*handle, storage, replication)).collect();
        for handle in &watched {
            self.use_entry(*handle, storage);
        }
        let oldest_ns = storage.clock.now_ns() - UNUSED_NS;
        self.entries.retain(|_, entry| entry.used_ns > oldest_ns);
        watched
    }

    /// Tracks the first and the last waiting reader of a partition.
    pub(super) fn track_watch(&mut self, handle: u32, storage: &Storage, replication: &Replication) {
        if self.started_ns == 0 {
            return;
        }
        if storage.partitions[handle].watchers == 0 {
            self.watched.remove(&handle);
        } else if self.watched.insert(handle) && self.must_fetch(handle, storage, replication) {
            self.newly_watched.push(handle);
        }
    }
}

impl Log {
    /// Returns whether the local replica has the partition's history, although it may lag.
    #[inline]
    #[must_use]
    pub fn is_local(&self, handle: u32) -> bool {
        self.replication.leadership.leads(handle, &self.storage.partitions)
            || self.remote.is_local_follower(handle, &self.storage.partitions, &self.replication)
    }

    /// Returns whether a read must fetch the partition's records from another node.
    #[inline]
    #[must_use]
    pub fn is_remote(&self, handle: u32) -> bool {
        self.remote.must_fetch(handle, &self.storage, &self.replication)
    }

    /// Returns the readable offsets of a local or remote partition.
    #[inline]
    #[must_use]
    pub fn extent(&self, handle: u32) -> Extent {
        if self.is_remote(handle) {
            let unknown = Offsets { end: u64::MAX, ..Offsets::default() };
            let Offsets { start_offset, last_stable, end, newest_ns, .. } =
                self.remote.reported(handle, &self.storage).unwrap_or(unknown);
            return Extent { start_offset, last_stable, end, newest_ns, is_remote: true };
        }
        let partition = &self.storage.partitions[handle];
        Extent {
            start_offset: self.storage.reader_start_offset(handle),
            last_stable: partition.last_stable_offset(),
            end: partition.end,
            newest_ns: partition.newest_ns,
            is_remote: false,
        }
    }

    /// Returns whether the last request for a remote partition failed.
    #[must_use]
    pub fn is_unreachable(&self, handle: u32) -> bool {
        self.is_remote(handle)
            && self.remote.entry(handle, &self.storage).is_some_and(|entry| entry.is_unreachable)
    }

    /// Returns whether the end of [`Log::extent`] comes from a leader that is in contact.
    #[must_use]
    pub fn knows_end(&self, handle: u32) -> bool {
        if self.is_remote(handle) {
            return self.remote.reported(handle, &self.storage).is_some() && !self.is_unreachable(handle);
        }
        self.replication.is_current(self.storage.partitions[handle].slot)
            && !self.remote.is_unconfirmed(handle, &self.storage, &self.replication.leadership)
    }

    /// Records that committed messages may be lost, so that readers check their positions.
    pub fn expect_offset_reuse(&mut self, now_ns: i64) {
        self.storage.clock.loss_ns = self.storage.clock.advance(now_ns);
        // These reports may describe the lost logs.
        for offsets in self.remote.entries.values_mut().filter_map(|entry| entry.offsets.as_mut()) {
            offsets.started_ns = 0;
        }
    }

    /// Returns the offsets of the local replica.
    pub fn offsets(&mut self, handle: u32) -> Offsets {
        let earliest = self.resolve(handle, Start::Earliest);
        let partition = &self.storage.partitions[handle];
        // The reader lacks the settled ranges, and would report them as lost.
        let reports_gaps = self.storage.settled_offsets(handle).end() <= partition.retained_start
            || self
                .storage
                .recovered
                .may_have_lost(0, self.storage.level_of(partition.topic, &self.replication));
        let restored_end = self.storage.recovered.restored_end(handle).filter(|_| reports_gaps);
        Offsets {
            epoch: self.replication.leadership.epoch(handle, &self.storage.partitions),
            start_offset: self.storage.reader_start_offset(handle),
            earliest,
            last_stable: partition.last_stable_offset(),
            end: partition.end,
            restored_end: restored_end.map_or(0, |end| partition.memory_start().min(end)),
            newest_ns: partition.newest_ns,
            started_ns: if self.replication.leadership.leads(handle, &self.storage.partitions) {
                self.remote.started_ns.max(self.storage.clock.offset_reuse_ns())
            } else {
                0
            },
        }
    }

    /// Applies a response of `round` (0 for any other report), or a failure if `offsets` is `None`.
    /// Wakes the partition's readers if they may be able to continue.
    pub fn apply_report(&mut self, handle: u32, offsets: Option<Offsets>, round: u64) {
        let partition = &self.storage.partitions[handle];
        let (is_watched, is_trimmed) =
            (partition.watchers > 0, partition.retained_start > partition.committed_start);
        let local_start = is_trimmed.then(|| self.storage.reader_start_offset(handle));
        let entry = self.remote.use_entry(handle, &self.storage);
        let progress =
            |offsets: Option<Offsets>| offsets.map(|it| (it.epoch, it.last_stable, it.start_offset));
        let (old, new) = (progress(entry.offsets), progress(offsets));
        let was_unreachable = std::mem::replace(&mut entry.is_unreachable, offsets.is_none());
        entry.completed_round = entry.completed_round.max(round);
        // Responses and notifications can overtake each other.
        if new >= old {
            entry.offsets = offsets;
        }
        let has_evicted =
            entry.offsets.zip(local_start).is_some_and(|(leader, start)| leader.start_offset < start);
        if !std::mem::replace(&mut entry.has_evicted, has_evicted) && has_evicted && is_watched {
            self.remote.newly_watched.push(handle);
        }
        let is_news = new > old || (was_unreachable && new.is_some());
        if is_news && self.is_remote(handle) {
            self.storage.partitions.wake_partition(handle);
        }
    }
}
