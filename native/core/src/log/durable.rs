//! Durability tracking: hands log bytes to the commit thread and makes them visible after fsync.
//!
//! A *mark* is the tick number that a response waits for. A response at level `disk` can be sent
//! once [`Log::synced`] reports its mark. A response at `quorum` has [`QUORUM_FLAG`] set in its mark and
//! waits for in-memory replication instead. See `docs/design/storage.md` and
//! `docs/design/replication.md`.

use super::internal_topics::{CONFIGS_ID, MANIFESTS_ID, SUBSCRIPTIONS_ID};
use super::parse::parsed;
use super::Log;
use crate::arena::Slice;
use crate::batch::Header;
use crate::envelope::ENVELOPE_LEN;
use crate::limits::SLOTS_COUNT;
use crate::problem::{Code, Problem};
use hashbrown::{HashMap, HashSet};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum batches plus TTL records visited per eviction step, which blocks publishes. A step
/// always handles at least one batch.
const STEP_LOOKS_MAX: usize = 512;

/// The most log bytes whose commit may be deferred.
const DEFERRED_BYTES_MAX: u64 = 1024 * 1024;

/// The end of a `storage_full` message.
const FREE_SPACE_ADVICE: &str = "To free space, purge a topic with `sprawlctl topic purge NAME` or POST \
    /v1/topics/NAME:purge. A deleted topic keeps its space until it is purged";

/// Flag bit in the mark of a response at `quorum`.
const QUORUM_FLAG: u64 = 1 << 63;

/// Combines two marks of the same tick into the stricter one. 0 means no wait.
#[must_use]
pub fn both(one: u64, other: u64) -> u64 {
    // Committed data is also in the memory of a majority.
    if one == 0 || other == 0 {
        one.max(other)
    } else {
        one.min(other)
    }
}

/// Durability level of an acknowledgement, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Lost when the process exits.
    Memory,
    /// In the memory of a majority, so it survives the crash of any minority of replicas.
    Quorum,
    /// Survives power loss: fdatasync completed before the response.
    Disk,
}

impl Level {
    /// Returns the level's name in requests and receipts.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Quorum => "quorum",
            Self::Disk => "disk",
        }
    }

    /// Returns the name of the guarantee that this level provides with `copies` replicas.
    /// `is_volatile` means that they never fsync.
    #[must_use]
    pub const fn name(self, copies: u8, is_volatile: bool) -> &'static str {
        match self {
            Self::Disk if is_volatile && copies > 1 => "quorum",
            Self::Disk if is_volatile => "memory",
            Self::Disk if copies > 1 => "quorum-disk",
            _ => self.as_str(),
        }
    }
}

/// The log bytes of one group commit. They end on an envelope boundary and cover every tick up to
/// `mark`.
pub struct Taken {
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
pub struct Room {
    /// Publishes to `discard=new` topics are rejected from this LSN.
    pub new_lsn: u64,
    /// All publishes are rejected from this LSN. It exceeds `new_lsn` while old data is being
    /// dropped to free space.
    pub old_lsn: u64,
}

impl Room {
    /// No limit.
    pub const ENDLESS: Self = Self { new_lsn: u64::MAX, old_lsn: u64::MAX };
}

struct Unsynced {
    end_lsn: u64,
    shows: VisibilityUpdate,
}

/// The visibility update to apply when a batch reaches its durability level.
#[derive(Clone, Copy)]
pub(super) struct VisibilityUpdate {
    /// The partition.
    pub part: u32,
    /// Bytes of the batch with its envelope.
    pub length: u32,
    /// Offset after its last record.
    pub end: u64,
}

/// Progress of the disk tier relative to the ring.
pub(super) struct Disk {
    /// Number of the tick that is open.
    tick: u64,
    /// Whether the open tick has an append or a waiting response.
    is_used: bool,
    /// Whether a response or a hidden batch waits for the open tick's commit.
    is_awaited: bool,
    /// Number and end LSN of each finished tick that the commit thread has not taken.
    ended: VecDeque<(u64, u64)>,
    taken_lsn: u64,
    synced_lsn: u64,
    synced_mark: u64,
    /// Batches whose records become visible when they are synced.
    hidden: VecDeque<Unsynced>,
    /// End of the last sealed window.
    sealed_lsn: u64,
    is_full: bool,
    /// Current limits on log growth.
    room: Room,
    /// Number and cumulative record count of each unsynced tick.
    counted: VecDeque<(u64, u64)>,
    synced_records: u64,
    /// Partitions whose start offset has changed and is not yet persisted.
    pub(super) lows: HashSet<u32>,
    /// Ids of purged topics.
    pub(super) forgotten: Vec<u64>,
    /// During recovery, the end LSN of each partition's newest batch.
    pub(super) newest_lsn: Vec<u64>,
    /// During recovery, a topic that has batches but no topic record.
    pub(super) topic_without_record: Option<u64>,
    /// The offset at which each partition resumed after recovery. Missing offsets below it are
    /// reported as gaps.
    pub(super) restored_ends: Box<[u64]>,
    /// Each partition's end offset before recovery jumped to `restored_ends`. Empty if there was no
    /// jump.
    pub(super) skipped_from: Box<[u64]>,
    /// See [`Log::needs_queue_format`].
    needs_queue_format: AtomicBool,
    /// See [`Log::needs_header_format`].
    needs_header_format: AtomicBool,
    /// Partitions whose persisted start offset is beyond their indexed data: (indexed end, start
    /// offset).
    pub(super) start_beyond_index: HashMap<u32, (u64, u64)>,
    /// Start offsets of partitions whose topic record is still in the unindexed log tail.
    pub(super) early_start_offsets: Vec<(u64, u16, u64)>,
    /// LSNs below which a batch's successors may be lost: for `memory` topics, and for all topics.
    pub(super) lost_lsns: (u64, u64),
    /// Next offsets of `$sys.topics`, `$sys.manifest` and `$sys.subscriptions`, each by slot.
    internal_offsets: [Box<[u64]>; 3],
}

impl Disk {
    pub(super) fn new(first_lsn: u64) -> Self {
        Self {
            tick: 1,
            is_used: false,
            is_awaited: false,
            ended: VecDeque::new(),
            taken_lsn: first_lsn,
            synced_lsn: first_lsn,
            synced_mark: 0,
            hidden: VecDeque::new(),
            sealed_lsn: first_lsn,
            is_full: false,
            room: Room::ENDLESS,
            counted: VecDeque::new(),
            synced_records: 0,
            lows: HashSet::new(),
            forgotten: Vec::new(),
            newest_lsn: Vec::new(),
            topic_without_record: None,
            restored_ends: Box::default(),
            skipped_from: Box::default(),
            needs_queue_format: AtomicBool::new(false),
            needs_header_format: AtomicBool::new(false),
            start_beyond_index: HashMap::new(),
            early_start_offsets: Vec::new(),
            lost_lsns: (0, 0),
            internal_offsets: [(); 3].map(|()| vec![0; SLOTS_COUNT].into_boxed_slice()),
        }
    }

    /// Returns whether recovery skipped offsets `from..end` of a partition and nothing has been
    /// appended since.
    pub(super) fn has_skipped(&self, part: u32, from: u64, end: u64) -> bool {
        self.is_restored(part, end)
            && self.skipped_from.get(part as usize).is_some_and(|first| *first <= from)
    }

    /// Returns whether `end` is still the offset at which the partition resumed after recovery.
    pub(super) fn is_restored(&self, part: u32, end: u64) -> bool {
        self.restored_ends.get(part as usize) == Some(&end)
    }

    /// Chunks that end here or before may leave the ring.
    pub(super) fn evictable_lsn(&self) -> u64 {
        self.synced_lsn.min(self.sealed_lsn)
    }

    /// Returns whether `from` is between a partition's indexed data and its persisted start offset,
    /// with nothing appended since recovery.
    pub(super) fn is_below_start_offset(&self, part: u32, from: u64, end: u64) -> bool {
        self.is_restored(part, end)
            && self
                .start_beyond_index
                .get(&part)
                .is_some_and(|(known_end, low)| (*known_end..*low).contains(&from))
    }

    pub(super) fn hide(&mut self, end_lsn: u64, shows: VisibilityUpdate) {
        self.is_awaited = true;
        self.hidden.push_back(Unsynced { end_lsn, shows });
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

    /// Records during recovery that a partition has data up to `end_lsn`.
    pub(super) fn note_newest(&mut self, handle: u32, end_lsn: u64) {
        if self.newest_lsn.len() <= handle as usize {
            self.newest_lsn.resize(handle as usize + 1, 0);
        }
        let newest = &mut self.newest_lsn[handle as usize];
        *newest = (*newest).max(end_lsn);
    }

    /// Number of the open tick.
    pub(super) fn tick(&self) -> u64 {
        self.tick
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

    pub(super) fn touch(&mut self) {
        self.is_used = true;
    }
}

impl Log {
    /// Returns `true` once the log has a delay, purge or redrive, which older versions would misread.
    #[must_use]
    pub fn needs_queue_format(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.needs_queue_format.load(Ordering::Relaxed))
    }

    pub(super) fn require_queue_format(&self) {
        if let Some(disk) = &self.disk {
            disk.needs_queue_format.store(true, Ordering::Relaxed);
        }
    }

    /// Returns `true` once the log has an extended batch or a topic's Kafka settings, which older
    /// versions cannot read.
    #[must_use]
    pub fn needs_header_format(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.needs_header_format.load(Ordering::Relaxed))
    }

    pub(super) fn require_header_format(&self) {
        if let Some(disk) = &self.disk {
            disk.needs_header_format.store(true, Ordering::Relaxed);
        }
    }

    /// Keeps the offset jump of a bucket restore from applying to topics created after
    /// `created_ns`. Call it before [`Log::finish_restore`]. The restore marks positions within the
    /// log's first entry header as damaged.
    pub fn exempt_from_restore_jump(&mut self, created_ns: i64) {
        let Some(disk) = &mut self.disk else { return };
        for topic in self.topics.created_after(Some((created_ns, u64::MAX))) {
            for handle in topic.parts.as_slice() {
                disk.note_newest(*handle, ENVELOPE_LEN as u64);
            }
        }
    }

    /// Returns how many offsets in `[from, to)` a partition jumped over at startup. Returns 0
    /// unless the range reaches the end of the jump, because a replica may since have received
    /// records for those offsets.
    #[must_use]
    pub fn jumped_offsets(&self, handle: u32, from: u64, to: u64) -> u64 {
        let Some(disk) = &self.disk else { return 0 };
        match (disk.skipped_from.get(handle as usize), disk.restored_ends.get(handle as usize)) {
            (Some(&start), Some(&end)) if end <= to => end.saturating_sub(start.max(from)),
            _ => 0,
        }
    }

    /// Whether the node has a disk tier.
    #[must_use]
    pub fn has_disk(&self) -> bool {
        self.disk.is_some()
    }

    /// The level of a topic: its own, or the strongest this node offers.
    #[must_use]
    pub fn level_of(&self, topic: u32) -> Level {
        let own = self.topics.get(topic).config.as_deref().and_then(|c| c.level);
        match own {
            _ if self.disk.is_none() => Level::Memory,
            Some(own) => self.level_here(own),
            None => self.level_here(Level::Disk),
        }
    }

    /// Maps a requested durability level to the one this node applies.
    ///
    /// `quorum` becomes `disk` with a single replica, or until the cluster has enabled `quorum`. In
    /// a volatile log, levels above `memory` wait for a majority to write, and a single replica
    /// offers only `memory`.
    #[must_use]
    pub fn level_here(&self, level: Level) -> Level {
        if self.is_volatile {
            let is_memory = level == Level::Memory || self.copies() == 1;
            return if is_memory { Level::Memory } else { Level::Disk };
        }
        if level == Level::Quorum && (self.copies() == 1 || !self.takes_quorum) {
            Level::Disk
        } else {
            level
        }
    }

    /// The levels that a publish may ask for, weakest first.
    #[must_use]
    pub fn levels(&self) -> &'static [&'static str] {
        match (self.disk.is_some(), self.copies()) {
            (false, _) => &["memory"],
            (true, 1) if self.is_volatile => &["memory"],
            (true, _) if self.is_volatile => &["memory", "quorum"],
            (true, 1) => &["memory", "disk"],
            (true, _) => &["memory", "quorum", "quorum-disk"],
        }
    }

    /// The level of a topic that is created by a publish.
    #[must_use]
    pub fn level_of_new(&self) -> Level {
        if self.disk.is_some() {
            self.level_here(Level::Disk)
        } else {
            Level::Memory
        }
    }

    /// Returns the mark that covers everything appended so far, or 0 without a disk tier.
    pub fn mark(&mut self) -> u64 {
        match &mut self.disk {
            Some(disk) => {
                (disk.is_used, disk.is_awaited) = (true, true);
                disk.tick
            }
            None => 0,
        }
    }

    /// Returns the mark that a response at `level` must wait for, or 0 if it need not wait.
    pub fn mark_of(&mut self, level: Level) -> u64 {
        match (level, &mut self.replicas) {
            (Level::Memory, _) => 0,
            (Level::Quorum, Some(replicas)) => {
                let tick = self.disk.as_ref().map_or(0, Disk::tick);
                replicas.await_replication(tick);
                self.mark() | QUORUM_FLAG
            }
            _ => self.mark(),
        }
    }

    /// Returns the latest tick that is fsynced locally and committed in all replicated slots.
    #[must_use]
    pub fn synced_mark(&self) -> u64 {
        let synced = self.disk.as_ref().map_or(u64::MAX, |d| d.synced_mark);
        self.replicas.as_ref().map_or(synced, |replicas| synced.min(replicas.committed_tick()))
    }

    /// Returns the latest `quorum` mark that a majority has in memory. It advances only while such
    /// responses are waiting.
    #[must_use]
    pub fn replicated_mark(&self) -> u64 {
        let ended = self.disk.as_ref().map_or(0, |disk| disk.tick - 1);
        QUORUM_FLAG | self.replicas.as_ref().map_or(0, |replicas| ended.min(replicas.replicated_tick()))
    }

    /// Returns whether a response waiting on `mark` can be sent.
    #[must_use]
    pub fn has_reached(&self, mark: u64) -> bool {
        mark <= if mark & QUORUM_FLAG == 0 { self.synced_mark() } else { self.replicated_mark() }
    }

    /// Returns whether the log below `end_lsn` is fsynced. Always true without a disk tier.
    #[must_use]
    pub fn is_synced(&self, end_lsn: u64) -> bool {
        self.disk.as_ref().is_none_or(|disk| disk.synced_lsn >= end_lsn)
    }

    /// Bytes that are not on disk yet.
    #[must_use]
    pub fn unsynced_bytes(&self) -> u64 {
        self.disk.as_ref().map_or(0, |d| self.ring.head_lsn() - d.synced_lsn)
    }

    /// Records that are not on disk yet.
    #[must_use]
    pub fn unsynced_records(&self) -> u64 {
        self.disk.as_ref().map_or(0, |d| self.counters.records - d.synced_records)
    }

    /// Sets the LSN limits at which publishes are rejected for lack of disk space.
    pub fn set_room(&mut self, room: Room) {
        debug_assert!(room.new_lsn <= room.old_lsn, "{room:?}");
        if let Some(disk) = &mut self.disk {
            disk.room = room;
        }
    }

    /// Returns whether the open tick has only a few appends, and nothing waits for their commit.
    pub(super) fn can_defer_commit(&self) -> bool {
        let Some(disk) = self.disk.as_ref().filter(|_| self.replicas.is_none()) else { return false };
        let ended_lsn = disk.ended.back().map_or(disk.taken_lsn, |(_, lsn)| *lsn);
        disk.is_used && !disk.is_awaited && self.ring.head_lsn() - ended_lsn < DEFERRED_BYTES_MAX
    }

    /// Ends the open tick after everything in it was sealed.
    pub(super) fn end_disk_tick(&mut self) {
        if self.replicas.is_some() {
            self.append_proposed_starts();
            self.relocate_if_blocking();
        }
        let head = self.ring.head_lsn();
        if let Some(disk) = &mut self.disk {
            if disk.is_used {
                (disk.is_used, disk.is_awaited) = (false, false);
                disk.counted.push_back((disk.tick, self.counters.records));
                disk.ended.push_back((disk.tick, head));
                disk.tick += 1;
            }
        }
    }

    /// Returns whether [`Log::take_commit`] has work to return.
    #[must_use]
    pub fn has_commit(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| !d.ended.is_empty())
    }

    /// Takes finished ticks for one group commit: up to `bytes_max` bytes, but at least one tick.
    /// Returns `None` if there are none.
    pub fn take_commit(&mut self, bytes_max: u64) -> Option<Taken> {
        let disk = self.disk.as_mut()?;
        let first_lsn = disk.taken_lsn;
        let (mut mark, mut end_lsn) = disk.ended.pop_front()?;
        while let Some(&(next, lsn)) = disk.ended.front() {
            if lsn - first_lsn > bytes_max {
                break;
            }
            (mark, end_lsn) = (next, lsn);
            disk.ended.pop_front();
        }
        disk.taken_lsn = end_lsn;
        Some(Taken { first_lsn, end_lsn, mark, slices: self.ring.range(first_lsn, end_lsn) })
    }

    /// Records an fsync up to `end_lsn` and tick `mark`. Makes the committed batches visible and
    /// returns the partitions whose readers should wake.
    pub fn synced(&mut self, end_lsn: u64, mark: u64) -> Vec<u32> {
        let Some(disk) = &mut self.disk else { return Vec::new() };
        disk.synced_lsn = disk.synced_lsn.max(end_lsn);
        disk.synced_mark = disk.synced_mark.max(mark);
        while let Some(&(_, records)) = disk.counted.front().filter(|(tick, _)| *tick <= mark) {
            disk.synced_records = records;
            disk.counted.pop_front();
        }
        let mut shown = Vec::new();
        while disk.hidden.front().is_some_and(|h| h.end_lsn <= end_lsn) {
            let Some(hidden) = disk.hidden.pop_front() else { break };
            shown.push(hidden.shows);
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.synced(end_lsn, &self.ends, &mut shown);
        }
        self.make_visible(&shown)
    }

    /// Sets whether writes are failing because the disk is full.
    pub fn set_disk_full(&mut self, is_full: bool) {
        if let Some(disk) = &mut self.disk {
            disk.is_full = is_full;
        }
    }

    /// Returns the next window to seal, once at least `bytes_min` unindexed bytes are synced and
    /// committed.
    #[must_use]
    pub fn window(&self, bytes_min: u64) -> Option<Window> {
        let disk = self.disk.as_ref()?;
        let first_lsn = disk.sealed_lsn;
        if disk.synced_lsn < first_lsn + bytes_min.max(1) {
            return None;
        }
        let end_lsn = self.settled_lsn();
        (end_lsn >= first_lsn + bytes_min.max(1)).then(|| Window {
            first_lsn,
            end_lsn,
            slices: self.ring.range(first_lsn, end_lsn),
            keyed: self.keyed_in(first_lsn, end_lsn),
        })
    }

    /// Returns the LSN below which every envelope is fsynced and either committed or truncated.
    #[must_use]
    pub fn settled_lsn(&self) -> u64 {
        let synced_lsn = self.disk.as_ref().map_or(0, |disk| disk.synced_lsn);
        self.replicas.as_ref().map_or(synced_lsn, |replicas| replicas.settled_lsn(synced_lsn))
    }

    /// Records that the log is indexed on disk up to `end_lsn`, which allows its eviction.
    pub fn window_sealed(&mut self, end_lsn: u64) {
        // Read the committed subscription records before they can be evicted.
        self.read_committed();
        self.metadata.sealed(end_lsn);
        if let Some(disk) = &mut self.disk {
            disk.sealed_lsn = disk.sealed_lsn.max(end_lsn);
            self.pass_keyed(end_lsn);
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.sealed(end_lsn, self.ring.memory_tail());
        }
    }

    /// Seals the active chunk so that it can be evicted before it fills. Does nothing if the ring
    /// is full, since a new chunk would exceed the limit.
    pub fn end_chunk(&mut self) {
        if self.disk.is_some() && !self.ring.is_full() {
            self.ring.seal();
        }
    }

    /// Runs one step of evicting indexed chunks that end by `end_lsn` and predate `before_ns`.
    /// Returns `true` if the caller should run another step.
    ///
    /// Pass the same `end_lsn`, the log end at the first step, to every step, so that newer appends
    /// do not seal chunks early.
    pub fn age_out(&mut self, before_ns: i64, end_lsn: u64) -> bool {
        if self.disk.is_none() {
            return false;
        }
        if self.appended_ns < before_ns && self.ring.head_lsn() <= end_lsn {
            self.end_chunk();
        }
        // The first envelope of the next chunk is at least as new as anything in this one.
        let newest_ns = match self.ring.second_chunk().filter(|chunk| !chunk.is_empty()) {
            Some(next) => parsed(next.bytes()).0.append_ns,
            None => self.appended_ns,
        };
        let is_below = self.ring.oldest_end_lsn().is_some_and(|oldest| oldest <= end_lsn);
        is_below && newest_ns < before_ns && self.evict_oldest(STEP_LOOKS_MAX)
    }

    /// Rejects a publish if the disk is full or the write or replication backlog is too large, and
    /// counts the rejection.
    pub(super) fn admit_to_disk(&mut self, topic: u32, handle: u32, size: usize) -> Result<(), Problem> {
        let refused = self.fits_disk(topic, handle, size);
        match refused.as_ref().map_err(|problem| problem.code) {
            Err(Code::DiskBehind) => self.counters.behind += 1,
            Err(_) => self.counters.without_room += 1,
            Ok(()) => {}
        }
        refused
    }

    fn fits_disk(&self, topic: u32, handle: u32, size: usize) -> Result<(), Problem> {
        let Some(disk) = &self.disk else { return Ok(()) };
        if self.ring.head_lsn() >= disk.room.new_lsn {
            self.fits_bound(topic, disk.room)?;
        }
        if disk.is_full && self.level_of(topic) != Level::Memory {
            let detail = format!("the disk is full: publishes at level disk are rejected until space is freed; reads still work. {FREE_SPACE_ADVICE}");
            return Err(Problem::new(Code::StorageFull, detail));
        }
        self.fits_backlog(disk, size)?;
        if self.replicas.is_some() {
            self.admit_to_slot(handle, size)?;
        }
        Ok(())
    }

    /// Rejects `size` more bytes if the memory tier has too many that it cannot evict yet.
    fn fits_backlog(&self, disk: &Disk, size: usize) -> Result<(), Problem> {
        let head = self.ring.head_lsn() + size as u64;
        let bound = self.setup.memory_bytes_max as u64;
        let unsynced = head - disk.synced_lsn;
        if unsynced <= bound / 2 && head - disk.evictable_lsn() <= bound - bound / 8 {
            return Ok(());
        }
        if disk.is_full {
            let detail =
                format!("the disk is full and {unsynced} bytes are waiting to be written; the limit is half of {bound}");
            return Err(Problem::new(Code::StorageFull, detail));
        }
        let detail = format!(
            "the disk is behind: {unsynced} bytes are waiting to be written; the limit is half of {bound}"
        );
        Err(Problem::new(Code::DiskBehind, detail))
    }

    /// Rejects a batch while the disk is behind, to save the cost of verifying it.
    ///
    /// # Errors
    /// `disk_behind`. A full disk, an oversize batch and a possible duplicate are left to
    /// [`Log::publish_batch`].
    pub fn check_write_backlog(&mut self, header: &Header) -> Result<(), Problem> {
        if header.producer_id >= 0 || !self.keys.is_empty() {
            return Ok(());
        }
        let size = header.length;
        let is_decisive = |disk: &&Disk| !disk.is_full && size <= self.setup.memory_bytes_max / 4;
        let Some(disk) = self.disk.as_ref().filter(is_decisive) else { return Ok(()) };
        self.fits_backlog(disk, size).inspect_err(|_| self.counters.behind += 1)
    }

    /// Returns whether the topic rejects publishes when storage is full, instead of dropping its
    /// oldest messages.
    pub(super) fn discards_new(&self, topic: u32) -> bool {
        let has_disk = self.disk.is_some() && !self.is_volatile;
        self.topics.get(topic).config.as_deref().map_or(has_disk, |c| c.discards_new(has_disk))
    }

    /// Applies a topic's discard policy once the log has reached the tier's size limit.
    #[cold]
    fn fits_bound(&self, topic: u32, room: Room) -> Result<(), Problem> {
        let discards_new = self.discards_new(topic);
        let tier = if self.is_volatile { "memory" } else { "disk" };
        let is_below = self.ring.head_lsn() < room.old_lsn;
        if !discards_new && is_below {
            return Ok(());
        }
        if !discards_new && room.new_lsn < room.old_lsn {
            let detail = format!(
                "the {tier} tier is at its size limit: the oldest messages are being dropped to make room"
            );
            return Err(Problem::new(Code::DiskBehind, detail));
        }
        let detail = format!(
            "the {tier} tier has reached 95 % of its size limit: publishes are rejected until space is freed; reads still work. {FREE_SPACE_ADVICE}"
        );
        Err(Problem::new(Code::StorageFull, detail))
    }
}
