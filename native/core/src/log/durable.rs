//! What of the log is on disk: which bytes a committer takes next, and what becomes visible when they are synced.
//!
//! A *mark* is the number of a tick. An answer that promises `disk` carries the mark of the tick it was given in and may
//! leave when [`Log::synced`] has said that mark. One that promises `quorum` has [`SPREAD`] in its mark, and waits for the memory
//! of other nodes instead. Design: `docs/design/disk.md`, `docs/design/replication.md`.

use super::internal_topics::{CONFIGS_ID, MANIFESTS_ID, SUBSCRIPTIONS_ID};
use super::parse::parsed;
use super::Log;
use crate::arena::Slice;
use crate::envelope::ENVELOPE_LEN;
use crate::limits::SLOTS_COUNT;
use crate::problem::{Code, Problem};
use hashbrown::{HashMap, HashSet};
use std::collections::VecDeque;

/// A step of memory that lets go ends after so many batches and records with lifetimes, or after one batch: nobody publishes
/// meanwhile.
const STEP_LOOKS_MAX: usize = 512;

/// In the mark of an answer at `quorum`.
const SPREAD: u64 = 1 << 63;

/// The mark for which an answer waits that needs both, of one tick; 0 needs nothing.
#[must_use]
pub fn both(one: u64, other: u64) -> u64 {
    // What is committed a majority has in memory, too.
    if one == 0 || other == 0 {
        one.max(other)
    } else {
        one.min(other)
    }
}

/// What an acknowledgement survives, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Nothing beyond the life of the process.
    Memory,
    /// The end of the processes of any minority of the replicas: a majority has it in memory.
    Quorum,
    /// Power loss: fdatasync returned before the answer.
    Disk,
}

impl Level {
    /// Its name in requests and receipts.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Quorum => "quorum",
            Self::Disk => "disk",
        }
    }

    /// The same in slots that so many nodes hold, which never sync their logs where these are volatile.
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

/// Log bytes for one commit: they begin at `first_lsn`, end between envelopes, and cover every tick up to `mark`.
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
    /// Where batches with idempotency keys begin, counted from the first byte.
    pub keyed: Vec<u32>,
}

/// Up to where the log may grow until somebody has looked again at how full the disk tier is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// From this log position on, topics that do not discard the oldest are refused.
    pub new_lsn: u64,
    /// From this one on, all are. It lies above the first while the oldest are dropped to make room.
    pub old_lsn: u64,
}

impl Room {
    /// No bound.
    pub const ENDLESS: Self = Self { new_lsn: u64::MAX, old_lsn: u64::MAX };
}

struct Unsynced {
    end_lsn: u64,
    shows: Shows,
}

/// What readers see once a batch has reached its level.
#[derive(Clone, Copy)]
pub(super) struct Shows {
    /// The partition.
    pub part: u32,
    /// Bytes of the batch with its envelope.
    pub length: u32,
    /// Offset after its last record.
    pub end: u64,
}

/// Where the disk tier stands behind the ring.
pub(super) struct Disk {
    /// Number of the tick that is open.
    tick: u64,
    /// Somebody waits for the open tick, or something was appended in it.
    is_used: bool,
    /// Ended ticks that were not taken: number and end of the log then.
    ended: VecDeque<(u64, u64)>,
    taken_lsn: u64,
    synced_lsn: u64,
    synced_mark: u64,
    /// Batches whose records become visible when they are synced.
    hidden: VecDeque<Unsynced>,
    /// End of the last sealed window.
    sealed_lsn: u64,
    is_full: bool,
    /// What the bound of the tier still takes.
    room: Room,
    /// Ticks that are not synced: number, and records appended up to its end.
    counted: VecDeque<(u64, u64)>,
    synced_records: u64,
    /// Partitions whose low offset rose and is not written down.
    pub(super) lows: HashSet<u32>,
    /// Ids of topics that were forgotten.
    pub(super) forgotten: Vec<u64>,
    /// While a start reads the log: where the newest batch of each partition ends.
    pub(super) newest_lsn: Vec<u64>,
    /// While a start reads the log: a topic that has batches and no record.
    pub(super) nameless: Option<u64>,
    /// Where each partition that was restored went on. Below this an offset without a batch is a gap.
    pub(super) restored_ends: Box<[u64]>,
    /// Where what is known of each of them ends: offsets from here to there were skipped. Empty when none were.
    pub(super) skipped_from: Box<[u64]>,
    /// Partitions of which a low offset lies above all that windows have: where that ends, and the low offset.
    pub(super) ahead: HashMap<u32, (u64, u64)>,
    /// Low offsets of partitions that no window and no state names: their topics come with what no window has.
    pub(super) early_lows: Vec<(u64, u16, u64)>,
    /// Below the first, a topic at `memory` may have lost what followed a batch; below the second, every topic.
    pub(super) lost_lsns: (u64, u64),
    /// Next offsets of `$sys.topics`, `$sys.manifest` and `$sys.subscriptions`, each by slot.
    internal_offsets: [Box<[u64]>; 3],
}

impl Disk {
    pub(super) fn new(first_lsn: u64) -> Self {
        Self {
            tick: 1,
            is_used: false,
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
            nameless: None,
            restored_ends: Box::default(),
            skipped_from: Box::default(),
            ahead: HashMap::new(),
            early_lows: Vec::new(),
            lost_lsns: (0, 0),
            internal_offsets: [(); 3].map(|()| vec![0; SLOTS_COUNT].into_boxed_slice()),
        }
    }

    /// Whether offsets from this one on were skipped at the start of a partition that ends there, and nothing has followed.
    pub(super) fn has_skipped(&self, part: u32, from: u64, end: u64) -> bool {
        self.is_restored(part, end)
            && self.skipped_from.get(part as usize).is_some_and(|first| *first <= from)
    }

    /// Whether nothing has followed in a partition that ends there since the start.
    pub(super) fn is_restored(&self, part: u32, end: u64) -> bool {
        self.restored_ends.get(part as usize) == Some(&end)
    }

    /// Chunks that end here or before may leave the ring.
    pub(super) fn evictable_lsn(&self) -> u64 {
        self.synced_lsn.min(self.sealed_lsn)
    }

    /// Whether what begins here follows the windows of a partition, below the low offset that is all that was known of it since.
    pub(super) fn is_below_low(&self, part: u32, from: u64, end: u64) -> bool {
        self.is_restored(part, end)
            && self.ahead.get(&part).is_some_and(|(known_end, low)| (*known_end..*low).contains(&from))
    }

    pub(super) fn hide(&mut self, end_lsn: u64, shows: Shows) {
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

    /// While a start reads the log: batches of a partition end here.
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

    /// Where the newest window ends.
    pub(super) fn sealed_lsn(&self) -> u64 {
        self.sealed_lsn
    }

    /// Where what is on disk ends.
    pub(super) fn synced_lsn(&self) -> u64 {
        self.synced_lsn
    }

    /// All bytes up to here were read from disk.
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
    /// Keeps the offset jump of a bucket restore from applying to topics created after `created_ns`. Call it before
    /// [`Log::finish_restore`]. The restore marks positions within the log's first entry header as damaged.
    pub fn exempt_from_restore_jump(&mut self, created_ns: i64) {
        let Some(disk) = &mut self.disk else { return };
        for topic in self.topics.behind(Some((created_ns, u64::MAX))) {
            for handle in topic.parts.as_slice() {
                disk.note_newest(*handle, ENVELOPE_LEN as u64);
            }
        }
    }

    /// Returns how many offsets in `[from, to)` a partition jumped over at startup. Returns 0 unless the range reaches the
    /// end of the jump, because a replica may since have received records for those offsets.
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

    /// A level as this node keeps it. One replica alone is no majority that would survive it, and before the cluster takes `quorum`
    /// not every node may know what it asks of them: then it syncs. In a volatile log all that a majority shall have is written there
    /// before the answer, and one replica alone promises nothing.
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

    /// The mark that an answer for what was appended up to now waits for; 0 when nothing is to be waited for.
    pub fn mark(&mut self) -> u64 {
        match &mut self.disk {
            Some(disk) => {
                disk.is_used = true;
                disk.tick
            }
            None => 0,
        }
    }

    /// The same for an answer at a level.
    pub fn mark_of(&mut self, level: Level) -> u64 {
        match (level, &mut self.replicas) {
            (Level::Memory, _) => 0,
            (Level::Quorum, Some(replicas)) => {
                let tick = self.disk.as_ref().map_or(0, Disk::tick);
                replicas.await_spread(tick);
                self.mark() | SPREAD
            }
            _ => self.mark(),
        }
    }

    /// Answers of ticks up to this one may leave: they are on disk, and committed where other nodes have to have them, too.
    #[must_use]
    pub fn synced_mark(&self) -> u64 {
        let synced = self.disk.as_ref().map_or(u64::MAX, |d| d.synced_mark);
        self.replicas.as_ref().map_or(synced, |replicas| synced.min(replicas.committed_tick()))
    }

    /// The same for answers at `quorum`; it changes only while there are some.
    #[must_use]
    pub fn spread_mark(&self) -> u64 {
        let ended = self.disk.as_ref().map_or(0, |disk| disk.tick - 1);
        SPREAD | self.replicas.as_ref().map_or(0, |replicas| ended.min(replicas.spread_tick()))
    }

    /// Whether an answer with this mark may leave.
    #[must_use]
    pub fn has_reached(&self, mark: u64) -> bool {
        mark <= if mark & SPREAD == 0 { self.synced_mark() } else { self.spread_mark() }
    }

    /// Whether the disk has everything below a position; without one there is nothing to wait for.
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

    /// What the bound of the tier takes from now on.
    pub fn set_room(&mut self, room: Room) {
        debug_assert!(room.new_lsn <= room.old_lsn, "{room:?}");
        if let Some(disk) = &mut self.disk {
            disk.room = room;
        }
    }

    /// Ends the open tick after everything in it was sealed.
    pub(super) fn end_disk_tick(&mut self) {
        if self.replicas.is_some() {
            self.carry();
        }
        let head = self.ring.head_lsn();
        if let Some(disk) = &mut self.disk {
            if disk.is_used {
                disk.is_used = false;
                disk.counted.push_back((disk.tick, self.counters.records));
                disk.ended.push_back((disk.tick, head));
                disk.tick += 1;
            }
        }
    }

    /// Whether a committer would find something.
    #[must_use]
    pub fn has_commit(&self) -> bool {
        self.disk.as_ref().is_some_and(|d| !d.ended.is_empty())
    }

    /// Takes the ended ticks that follow, about `bytes_max` of them and one at least; `None` when there is none.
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

    /// Everything up to `end_lsn`, and every tick up to `mark`, is on disk: shows it, and gives the partitions whose
    /// readers have something to read.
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
        self.show(&shown)
    }

    /// The disk takes nothing (`true`) or takes bytes again.
    pub fn set_disk_full(&mut self, is_full: bool) {
        if let Some(disk) = &mut self.disk {
            disk.is_full = is_full;
        }
    }

    /// The bytes to seal into a window now, when there are `bytes_min` of them on disk.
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

    /// What lies below is synced, and committed where other nodes hold it, too; or it is void.
    #[must_use]
    pub fn settled_lsn(&self) -> u64 {
        let synced_lsn = self.disk.as_ref().map_or(0, |disk| disk.synced_lsn);
        self.replicas.as_ref().map_or(synced_lsn, |replicas| replicas.settled_lsn(synced_lsn))
    }

    /// The window that ends here can be found on disk.
    pub fn window_sealed(&mut self, end_lsn: u64) {
        // Memory may let go of them from now on.
        self.read_committed();
        if let Some(disk) = &mut self.disk {
            disk.sealed_lsn = disk.sealed_lsn.max(end_lsn);
            self.pass_keyed(end_lsn);
        }
        if let Some(replicas) = &mut self.replicas {
            replicas.sealed(end_lsn, self.ring.memory_tail());
        }
    }

    /// Ends the chunk that is written to, so that what it has need not wait in memory for what comes. In a full ring older
    /// chunks go first, and it must not take more room by being asked for.
    pub fn end_chunk(&mut self) {
        if self.disk.is_some() && !self.ring.is_full() {
            self.ring.seal();
        }
    }

    /// Lets go of the chunks below `end_lsn` in which everything was appended before a time, as far as the disk has them: one
    /// step of it. `true`: the next one is due at once.
    ///
    /// All steps have the `end_lsn` of the first, where the log ended then: no chunk ends for what came since.
    pub fn age_out(&mut self, before_ns: i64, end_lsn: u64) -> bool {
        if self.disk.is_none() {
            return false;
        }
        if self.appended_ns < before_ns && self.ring.head_lsn() <= end_lsn {
            self.end_chunk();
        }
        // What stands first in the next chunk is not older than anything in this one.
        let newest_ns = match self.ring.second_chunk().filter(|chunk| !chunk.is_empty()) {
            Some(next) => parsed(next.bytes()).0.append_ns,
            None => self.appended_ns,
        };
        let is_below = self.ring.oldest_end_lsn().is_some_and(|oldest| oldest <= end_lsn);
        is_below && newest_ns < before_ns && self.evict_oldest(STEP_LOOKS_MAX)
    }

    /// Refuses what the disk tier, here or on the other replicas, could not take in time.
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
        let head = self.ring.head_lsn() + size as u64;
        let bound = self.setup.memory_bytes_max as u64;
        if disk.is_full && self.level_of(topic) != Level::Memory {
            let detail = "the disk is full: nothing is taken at level disk until there is room; reads go on";
            return Err(Problem::new(Code::StorageFull, detail));
        }
        let unsynced = head - disk.synced_lsn;
        if unsynced <= bound / 2 && head - disk.evictable_lsn() <= bound - bound / 8 {
            return if self.replicas.is_some() { self.admit_to_slot(handle, size) } else { Ok(()) };
        }
        if disk.is_full {
            let detail =
                format!("the disk is full and {unsynced} bytes wait for it, their bound is half of {bound}");
            return Err(Problem::new(Code::StorageFull, detail));
        }
        let detail =
            format!("the disk is behind: {unsynced} bytes wait for it, their bound is half of {bound}");
        Err(Problem::new(Code::DiskBehind, detail))
    }
    /// Whether a topic refuses publishes for want of room, and does not drop its oldest messages.
    pub(super) fn discards_new(&self, topic: u32) -> bool {
        let has_disk = self.disk.is_some() && !self.is_volatile;
        self.topics.get(topic).config.as_deref().map_or(has_disk, |c| c.discards_new(has_disk))
    }

    /// Refuses what finds no room below the bound of the tier, once the log has come to it.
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
                "the {tier} tier is at its bound: the oldest messages are being dropped to make room"
            );
            return Err(Problem::new(Code::DiskBehind, detail));
        }
        let detail = format!(
            "the {tier} tier has come to 95 % of its bound: nothing is taken until there is room; reads go on"
        );
        Err(Problem::new(Code::StorageFull, detail))
    }
}
