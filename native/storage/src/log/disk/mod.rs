//! The log's view of the disk tier: commit progress and space limits.
//!
//! A *mark* is the tick number that a response waits for. A response at level `disk` can be sent
//! once `Log::synced` reports its mark. A response at `quorum` has `QUORUM_FLAG` set in its mark
//! and waits for in-memory replication instead. See `docs/design/storage.md`.
//!
//! `durability_level` defines the levels, and `recovered_offsets` tracks the offsets skipped after
//! a crash. The formats are in `crate::disk`.

pub(super) mod durability_level;
pub(super) mod recovered_offsets;

use super::memory::MemoryTier;
use super::partitions::Partitions;
use super::partitions::visibility::VisibilityUpdate;
use super::topics::Topics;
use super::topics::internal::{CONFIGS_ID, MANIFESTS_ID, SUBSCRIPTIONS_ID};
use crate::arena::Slice;
use crate::limits::SLOTS_COUNT;
use crate::problem::{Code, Problem};
use hashbrown::HashSet;
use std::collections::VecDeque;

/// The most log bytes whose commit may be deferred.
const DEFERRED_BYTES_MAX: u64 = 1024 * 1024;

/// The log bytes of one group commit. They end on an envelope boundary and cover every tick up to
/// `mark`.
pub struct GroupCommit {
    /// Position of the first byte.
    pub first_lsn: u64,
    /// Position after the last byte.
    pub end_lsn: u64,
    /// Ticks up to this one are covered.
    pub mark: u64,
    /// The bytes, in order.
    pub slices: Vec<Slice>,
}

/// Log bytes of one window, all of them synced.
pub struct Window {
    /// Position of the first byte.
    pub first_lsn: u64,
    /// Position after the last byte.
    pub end_lsn: u64,
    /// The bytes, in order.
    pub slices: Vec<Slice>,
    /// Positions of the batches with idempotency keys, relative to `first_lsn`.
    pub keyed: Vec<u32>,
}

/// LSN limits on log growth, valid until disk usage is next measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// Publishes to `discard=new` topics are rejected from this LSN.
    pub new_lsn: u64,
    /// All publishes are rejected from this LSN. It exceeds `new_lsn` while old data is being
    /// dropped to free space.
    pub old_lsn: u64,
    /// Publishes that use the reserve are exempt from both limits below this LSN.
    pub reserve_lsn: u64,
}

impl DiskLimits {
    /// No limit.
    pub const UNLIMITED: Self = Self { new_lsn: u64::MAX, old_lsn: u64::MAX, reserve_lsn: u64::MAX };
}

struct Unsynced {
    end_lsn: u64,
    update: VisibilityUpdate,
}

/// Progress of the disk tier relative to the ring.
pub(super) struct CommitProgress {
    /// Number of the tick that is open.
    tick: u64,
    /// Whether the open tick has an append or a waiting response.
    is_used: bool,
    /// Whether a response or a hidden batch waits for the open tick's commit.
    is_awaited: bool,
    /// Number and end LSN of each finished tick that the commit thread has not taken.
    ended: VecDeque<(u64, u64)>,
    /// The last tick of the next commit, once [`DiskTier::plan_commit`] has chosen it.
    planned_tick: Option<u64>,
    taken_lsn: u64,
    synced_lsn: u64,
    synced_mark: u64,
    /// Batches whose records become visible when they are synced.
    hidden: VecDeque<Unsynced>,
    /// End of the last sealed window.
    sealed_lsn: u64,
    is_full: bool,
    /// Current limits on log growth.
    room: DiskLimits,
    /// Number and cumulative record count of each unsynced tick.
    counted: VecDeque<(u64, u64)>,
    synced_records: u64,
    /// Partitions whose start offset has changed and is not yet persisted.
    dirty_starts: HashSet<u32>,
    /// Ids of purged topics.
    forgotten: Vec<u64>,

    /// Next offsets of `$sys.topics`, `$sys.manifest` and `$sys.subscriptions`, each by slot.
    internal_offsets: [Box<[u64]>; 3],
}

impl CommitProgress {
    pub(super) fn new(first_lsn: u64) -> Self {
        Self {
            tick: 1,
            is_used: false,
            is_awaited: false,
            ended: VecDeque::new(),
            planned_tick: None,
            taken_lsn: first_lsn,
            synced_lsn: first_lsn,
            synced_mark: 0,
            hidden: VecDeque::new(),
            sealed_lsn: first_lsn,
            is_full: false,
            room: DiskLimits::UNLIMITED,
            counted: VecDeque::new(),
            synced_records: 0,
            dirty_starts: HashSet::new(),
            forgotten: Vec::new(),

            internal_offsets: [(); 3].map(|()| vec![0; SLOTS_COUNT].into_boxed_slice()),
        }
    }

    fn next_commit(&self, bytes_max: u64, memory: &MemoryTier) -> Option<GroupCommit> {
        let first_lsn = self.taken_lsn;
        let count = self.ended.partition_point(|&(tick, lsn)| match self.planned_tick {
            Some(planned) => tick <= planned,
            None => lsn - first_lsn <= bytes_max,
        });
        let &(mark, end_lsn) = self.ended.get(count.saturating_sub(1))?;
        Some(GroupCommit { first_lsn, end_lsn, mark, slices: memory.ring().range(first_lsn, end_lsn) })
    }

    /// Chunks that end here or before may leave the ring.
    pub(super) fn evictable_lsn(&self) -> u64 {
        self.synced_lsn.min(self.sealed_lsn)
    }

    pub(super) fn hide(&mut self, end_lsn: u64, update: VisibilityUpdate) {
        self.is_awaited = true;
        self.hidden.push_back(Unsynced { end_lsn, update });
    }

    /// Next offset of a partition of an internal topic; `None` for topics of clients.
    pub(super) fn internal_offset(&mut self, topic_id: u64, partition: u16) -> Option<&mut u64> {
        let at = match topic_id {
            CONFIGS_ID => 0,
            MANIFESTS_ID => 1,
            SUBSCRIPTIONS_ID => 2,
            _ => return None,
        };
        self.internal_offsets[at].get_mut(usize::from(partition))
    }

    /// Number of the open tick.
    pub(super) fn tick(&self) -> u64 {
        self.tick
    }

    /// Returns the LSN at which the open tick began.
    pub(super) fn ended_lsn(&self) -> u64 {
        self.ended.back().map_or(self.taken_lsn, |(_, lsn)| *lsn)
    }

    /// Returns the end LSN of the newest sealed window.
    pub(super) fn sealed_lsn(&self) -> u64 {
        self.sealed_lsn
    }

    /// Returns the LSN up to which the log is fsynced.
    pub(super) fn synced_lsn(&self) -> u64 {
        self.synced_lsn
    }

    /// Marks the log below `lsn` as replayed from disk, so that it is not committed again.
    pub(super) fn begin_at(&mut self, lsn: u64) {
        self.taken_lsn = lsn;
        self.is_used = false;
    }

    pub(super) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn room(&self) -> DiskLimits {
        self.room
    }

    /// Returns the latest tick that is fsynced.
    pub(super) fn synced_mark(&self) -> u64 {
        self.synced_mark
    }

    pub(super) fn touch(&mut self) {
        self.is_used = true;
    }
}

/// The disk tier, which may be absent.
pub struct DiskTier {
    /// `None` if the node has no disk tier.
    pub(super) commits: Option<CommitProgress>,
    /// Whether the log is written without fsync. It then survives a process crash but not a machine
    /// failure.
    pub is_volatile: bool,
    /// Whether the log's file system keeps its files in memory, as tmpfs does. This changes the
    /// durability that the node offers and reports, but not how it writes.
    pub is_in_memory: bool,
    /// History records are rejected from this LSN, so that a burst of them leaves space for publishes.
    pub history_lsn: u64,
}

impl DiskTier {
    pub(super) fn new(first_lsn: Option<u64>) -> Self {
        Self {
            commits: first_lsn.map(CommitProgress::new),
            is_volatile: false,
            is_in_memory: false,
            history_lsn: u64::MAX,
        }
    }

    /// Whether a power loss can remove what the log has committed.
    #[must_use]
    pub fn lacks_fsync(&self) -> bool {
        self.is_volatile || self.is_in_memory
    }

    /// Whether the node has a disk tier.
    #[inline]
    #[must_use]
    pub fn has_disk(&self) -> bool {
        self.commits.is_some()
    }

    /// Marks the open tick as having an append.
    #[inline]
    pub(super) fn touch(&mut self) {
        if let Some(commits) = &mut self.commits {
            commits.touch();
        }
    }

    /// Returns the mark that covers everything appended so far, or 0 without a disk tier.
    pub fn mark(&mut self) -> u64 {
        match &mut self.commits {
            Some(commits) => {
                (commits.is_used, commits.is_awaited) = (true, true);
                commits.tick
            }
            None => 0,
        }
    }

    /// Returns whether the log below `end_lsn` is fsynced. Always true without a disk tier.
    #[must_use]
    pub fn is_synced(&self, end_lsn: u64) -> bool {
        self.commits.as_ref().is_none_or(|commits| commits.synced_lsn >= end_lsn)
    }

    /// Returns the end of the commit that is being written, if there is one.
    #[must_use]
    pub fn syncing_end_lsn(&self) -> Option<u64> {
        let commits = self.commits.as_ref()?;
        (commits.taken_lsn > commits.synced_lsn).then_some(commits.taken_lsn)
    }

    /// Bytes that are not on disk yet.
    #[must_use]
    pub fn unsynced_bytes(&self, memory: &MemoryTier) -> u64 {
        self.commits.as_ref().map_or(0, |d| memory.ring().head_lsn() - d.synced_lsn)
    }

    /// Records that are not on disk yet.
    #[must_use]
    pub fn unsynced_records(&self, partitions: &Partitions) -> u64 {
        self.commits.as_ref().map_or(0, |d| partitions.counters.records - d.synced_records)
    }

    /// Sets the LSN limits at which publishes are rejected for lack of disk space.
    pub fn set_limits(&mut self, room: DiskLimits) {
        debug_assert!(room.new_lsn <= room.old_lsn, "{room:?}");
        if let Some(commits) = &mut self.commits {
            commits.room = room;
        }
    }

    /// Sets whether writes are failing because the disk is full.
    pub fn set_disk_full(&mut self, is_full: bool) {
        if let Some(commits) = &mut self.commits {
            commits.is_full = is_full;
        }
    }

    /// Returns whether [`DiskTier::take_commit`] has work to return.
    #[must_use]
    pub fn has_commit(&self) -> bool {
        self.commits.as_ref().is_some_and(|d| !d.ended.is_empty())
    }

    /// Takes finished ticks for one group commit: up to `bytes_max` bytes, but at least one tick.
    /// Returns `None` if there are none.
    pub fn take_commit(&mut self, bytes_max: u64, memory: &MemoryTier) -> Option<GroupCommit> {
        let commits = self.commits.as_mut()?;
        let commit = commits.next_commit(bytes_max, memory)?;
        while commits.ended.pop_front_if(|(tick, _)| *tick <= commit.mark).is_some() {}
        (commits.taken_lsn, commits.planned_tick) = (commit.end_lsn, None);
        Some(commit)
    }

    /// Returns the next commit without taking it, if it starts at `lsn` and its size is at least
    /// `bytes_min`. [`DiskTier::take_commit`] then returns the same one, even if more ticks have ended.
    pub fn plan_commit(
        &mut self,
        lsn: u64,
        bytes_min: u64,
        bytes_max: u64,
        memory: &MemoryTier,
    ) -> Option<GroupCommit> {
        let commits = self.commits.as_mut().filter(|commits| commits.taken_lsn == lsn)?;
        let commit = commits.next_commit(bytes_max, memory).filter(|next| next.end_lsn - lsn >= bytes_min)?;
        commits.planned_tick = Some(commit.mark);
        Some(commit)
    }

    /// Ends the open tick, if it was used, at LSN `head` and with `records` records appended so far.
    #[inline]
    pub(super) fn close_tick(&mut self, head: u64, records: u64) {
        if let Some(commits) = &mut self.commits
            && commits.is_used
        {
            (commits.is_used, commits.is_awaited) = (false, false);
            commits.counted.push_back((commits.tick, records));
            commits.ended.push_back((commits.tick, head));
            commits.tick += 1;
        }
    }

    /// Records an fsync and returns the batches that waited for it, or `None` without a disk tier.
    pub(super) fn record_fsync(&mut self, end_lsn: u64, mark: u64) -> Option<Vec<VisibilityUpdate>> {
        let commits = self.commits.as_mut()?;
        commits.synced_lsn = commits.synced_lsn.max(end_lsn);
        commits.synced_mark = commits.synced_mark.max(mark);
        while let Some((_, records)) = commits.counted.pop_front_if(|(tick, _)| *tick <= mark) {
            commits.synced_records = records;
        }
        let mut updates = Vec::new();
        while let Some(hidden) = commits.hidden.pop_front_if(|h| h.end_lsn <= end_lsn) {
            updates.push(hidden.update);
        }
        Some(updates)
    }

    /// Records that the log is indexed up to `end_lsn`.
    pub(super) fn record_seal(&mut self, end_lsn: u64) {
        if let Some(commits) = &mut self.commits {
            commits.sealed_lsn = commits.sealed_lsn.max(end_lsn);
        }
    }

    /// Checks that `size` replicated bytes fit in memory alongside the data that cannot be evicted
    /// yet.
    ///
    /// A leader with more memory accepts larger batches than this node would. To avoid stalling
    /// forever, such a batch is accepted when at most one window is unsealed, even if it exceeds
    /// the limit.
    pub(super) fn fits_replica(&self, size: usize, memory: &MemoryTier) -> Result<(), Problem> {
        let Some(commits) = &self.commits else { return Ok(()) };
        let (bound, size) = (memory.bytes_max() as u64, size as u64);
        let unsealed = memory.ring().head_lsn() - commits.evictable_lsn();
        if unsealed + size <= bound - bound / 8 || (size > bound / 4 && unsealed <= bound / 4) {
            return Ok(());
        }
        let waiting = unsealed + size;
        let detail = format!(
            "the disk is behind: {waiting} bytes are waiting to be written in a memory tier of {bound}"
        );
        Err(Problem::new(Code::DiskBehind, detail))
    }

    /// Returns whether the topic rejects publishes when storage is full, instead of dropping its
    /// oldest messages.
    pub(super) fn discards_new(&self, topic: u32, topics: &Topics) -> bool {
        let has_disk = self.has_disk() && !self.is_volatile;
        topics.get(topic).config.as_deref().map_or(has_disk, |c| c.discards_new(has_disk))
    }

    /// Returns whether the open tick has only a few appends, and nothing waits for their commit.
    pub(super) fn has_deferrable_tick(&self, memory: &MemoryTier) -> bool {
        let Some(commits) = &self.commits else { return false };
        let ended_lsn = commits.ended_lsn();
        commits.is_used && !commits.is_awaited && memory.ring().head_lsn() - ended_lsn < DEFERRED_BYTES_MAX
    }

    /// Queues a partition's start offset to be persisted.
    #[inline]
    pub(super) fn mark_start_dirty(&mut self, handle: u32) {
        if let Some(commits) = &mut self.commits {
            commits.dirty_starts.insert(handle);
        }
    }

    /// Reverses [`DiskTier::mark_start_dirty`].
    pub(super) fn clear_start_dirty(&mut self, handle: u32) {
        if let Some(commits) = &mut self.commits {
            commits.dirty_starts.remove(&handle);
        }
    }

    /// Returns whether a partition's start offset is waiting to be persisted.
    pub(super) fn is_start_dirty(&self, handle: u32) -> bool {
        self.commits.as_ref().is_some_and(|commits| commits.dirty_starts.contains(&handle))
    }

    /// Takes up to `count_max` changed start offsets to persist, as (topic id, partition, offset).
    pub fn take_start_offsets(
        &mut self,
        count_max: usize,
        topics: &Topics,
        partitions: &Partitions,
    ) -> Vec<(u64, u16, u64)> {
        let Some(commits) = &mut self.commits else { return Vec::new() };
        let taken: Vec<u32> = commits.dirty_starts.iter().copied().take(count_max).collect();
        for handle in &taken {
            commits.dirty_starts.remove(handle);
        }
        let start_offset_of = |handle: u32| {
            let partition = &partitions[handle];
            (topics.get(partition.topic).id, partition.number, partition.start_offset())
        };
        taken.into_iter().map(start_offset_of).collect()
    }

    /// Queues the persisted state of a purged topic for deletion.
    pub(super) fn queue_forgotten(&mut self, topic_id: u64) {
        if let Some(commits) = &mut self.commits {
            commits.forgotten.push(topic_id);
        }
    }

    /// Returns the ids of topics purged since the last call.
    pub fn take_forgotten(&mut self) -> Vec<u64> {
        self.commits.as_mut().map_or_else(Vec::new, |commits| std::mem::take(&mut commits.forgotten))
    }

    /// Returns the next offset of an internal topic's partition, or `None` for a client topic.
    pub(super) fn next_internal_offset(&mut self, topic_id: u64, partition: u16) -> Option<&mut u64> {
        self.commits.as_mut()?.internal_offset(topic_id, partition)
    }

    /// Seals the active chunk so that it can be evicted before it fills. Does nothing if the ring
    /// is full, since a new chunk would exceed the limit.
    pub fn end_chunk(&self, memory: &mut MemoryTier) {
        if self.has_disk() && !memory.ring().is_full() {
            memory.seal_chunk();
        }
    }
}
