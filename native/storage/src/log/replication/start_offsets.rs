//! Replicates log start offsets, so that removed records do not return through another replica.
//!
//! A partition's leader proposes a start offset as a record in the partition's slot. Every replica,
//! the leader included, applies it once it commits. The record is in `$sys.subscriptions`, so
//! checkpoints, snapshots and backups carry it. See `docs/design/replication.md`.
//!
//! The pages of settled and replaced ranges wait for their commit here too.
//!
//! Three differences between replicas remain visible. A TTL ends by each replica's own clock. A
//! leader that fails within a round trip of evicting at its disk limit loses that record. A read
//! with `read=follower` asks no leader, so it shows that replica's lag and evictions.

use super::Replication;
use super::leadership::SlotLeader;
use crate::log::disk::DiskTier;
use crate::log::partitions::Partitions;
use crate::log::settled::pages::SettledPage;
use crate::log::topics::Topics;
use crate::log::topics::record_kinds::{SETTLED_RANGES, START_OFFSET};
use std::collections::{BTreeMap, VecDeque};

/// Partitions per sweep that are checked for a start offset that the other replicas lack.
const CHECKED_PARTITIONS_MAX: usize = 65_536;

/// A partition and its log start offset.
#[derive(Clone, Copy)]
pub(crate) struct StartOffset {
    pub topic_id: u64,
    pub partition: u16,
    pub offset: u64,
}

impl StartOffset {
    /// Decodes a `$sys.subscriptions` record. Returns `None` for a deletion or another key type.
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let [b'/', _, _, START_OFFSET, fields @ ..] = key else { return None };
        let (topic_id, partition) = fields.get(8..)?.split_first_chunk()?;
        Some(Self {
            topic_id: u64::from_be_bytes(*topic_id),
            partition: u16::from_be_bytes(partition.try_into().ok()?),
            offset: u64::from_le_bytes(value?.try_into().ok()?),
        })
    }
}

/// The start offsets that are not committed yet.
#[derive(Default)]
pub(crate) struct StartOffsets {
    /// Offsets to append at the end of a tick, by topic id and partition.
    proposed: BTreeMap<(u64, u16), u64>,
    /// Whether they must be appended in this tick, even if it ends lazily.
    pub is_urgent: bool,
    /// Per slot, the uncommitted records with their sequences, in log order.
    uncommitted: BTreeMap<u16, VecDeque<(u64, StartOffset)>>,
    /// The same for settled ranges.
    uncommitted_pages: BTreeMap<u16, VecDeque<(u64, SettledPage)>>,
    /// The handle at which the next sweep resumes.
    check_from: usize,
}

impl StartOffsets {
    /// Registers a record that was appended to `slot` with this sequence.
    pub(crate) fn track(&mut self, slot: u16, sequence: u64, start: StartOffset) {
        self.uncommitted.entry(slot).or_default().push_back((sequence, start));
    }

    /// Registers a page of settled ranges that was appended to `slot` with this sequence.
    pub(crate) fn track_page(&mut self, slot: u16, sequence: u64, page: SettledPage) {
        self.uncommitted_pages.entry(slot).or_default().push_back((sequence, page));
    }

    /// Returns whether a page of settled ranges of a partition in `slot` is waiting for its commit.
    pub(crate) fn has_uncommitted_page(&self, slot: u16, partition_id: (u64, u16)) -> bool {
        let mut pages = self.uncommitted_pages.get(&slot).into_iter().flatten();
        pages.any(|(_, page)| page.kind == SETTLED_RANGES && page.partition_id == partition_id)
    }

    /// Returns whether any proposed offset has not been appended yet.
    #[inline]
    pub(crate) fn has_proposed(&self) -> bool {
        !self.proposed.is_empty()
    }

    /// Makes this tick append the proposed offsets.
    pub(crate) fn expedite(&mut self, disk: &mut DiskTier) {
        if self.has_proposed() {
            self.is_urgent = true;
            disk.touch();
        }
    }

    /// Takes the next proposed offset, with its topic id and partition.
    #[inline]
    pub(crate) fn pop_proposed(&mut self) -> Option<((u64, u16), u64)> {
        self.is_urgent = false;
        self.proposed.pop_first()
    }

    /// Returns whether any record is waiting for its commit.
    #[inline]
    pub(crate) fn has_uncommitted(&self) -> bool {
        !self.uncommitted.is_empty() || !self.uncommitted_pages.is_empty()
    }

    /// Forgets the records of a slot that was truncated from sequence `from`.
    pub(crate) fn truncate(&mut self, slot: u16, from: u64) {
        if let Some(records) = self.uncommitted.get_mut(&slot) {
            records.retain(|(sequence, _)| *sequence < from);
        }
        if let Some(pages) = self.uncommitted_pages.get_mut(&slot) {
            pages.retain(|(sequence, _)| *sequence < from);
        }
    }
}

impl Replication {
    /// Returns whether a partition's retention takes effect only through committed records.
    pub(crate) fn replicates_start(&self, handle: u32, partitions: &Partitions) -> bool {
        self.is_replicated(partitions[handle].slot)
    }

    /// Returns whether this node leads a partition and knows all its committed start offsets.
    pub(crate) fn decides_start(&self, handle: u32, partitions: &Partitions) -> bool {
        let slot = partitions[handle].slot;
        self.replicates_start(handle, partitions)
            && self.leadership.leader_of(slot) == SlotLeader::Here
            && self.check_leads(slot).is_ok()
            && self.is_current(slot)
    }

    /// Returns the highest start offset of a partition that is in the log, committed or not.
    pub(crate) fn recorded_start(&self, handle: u32, topics: &Topics, partitions: &Partitions) -> u64 {
        let partition = &partitions[handle];
        let id = (topics.get(partition.topic).id, partition.number);
        let mut records = self.start_offsets.uncommitted.get(&partition.slot).into_iter().flatten().rev();
        let newest = records.find(|(_, start)| (start.topic_id, start.partition) == id);
        newest.map_or(0, |(_, start)| start.offset).max(partition.committed_start)
    }

    /// Like `Storage::propose_start`, but `Log::end_tick_lazily` may leave the offset to a
    /// later tick. Returns whether it was queued.
    pub(crate) fn propose_start_lazily(
        &mut self,
        handle: u32,
        offset: u64,
        topics: &Topics,
        partitions: &Partitions,
    ) -> bool {
        let partition = &partitions[handle];
        if offset <= partition.committed_start || !self.decides_start(handle, partitions) {
            return false;
        }
        let id = (topics.get(partition.topic).id, partition.number);
        let proposed = self.start_offsets.proposed.entry(id).or_default();
        *proposed = offset.max(*proposed);
        true
    }

    /// Proposes the start offsets that advanced here without a record, before this node became
    /// leader or in a release before 0.3.0.
    pub(crate) fn propose_unrecorded_starts(
        &mut self,
        topics: &Topics,
        partitions: &Partitions,
        disk: &mut DiskTier,
    ) {
        if !self.has_replicas() {
            return;
        }
        let first = self.start_offsets.check_from;
        let end = partitions.handles().len().min(first + CHECKED_PARTITIONS_MAX);
        for handle in (first..end).map(|at| at as u32) {
            let partition = &partitions[handle];
            // Unused handles still name their previous topic.
            if partition.retained_start > partition.committed_start
                && topics.find_partition(topics.get(partition.topic).id, partition.number) == Some(handle)
                && self.propose_start_lazily(handle, partition.retained_start, topics, partitions)
            {
                self.start_offsets.expedite(disk);
            }
        }
        self.start_offsets.check_from = if end == partitions.handles().len() { 0 } else { end };
    }

    /// Takes the start offsets whose records have committed.
    pub(crate) fn take_committed_starts(&mut self) -> Vec<StartOffset> {
        let mut uncommitted = std::mem::take(&mut self.start_offsets.uncommitted);
        let committed = self.take_committed(&mut uncommitted);
        self.start_offsets.uncommitted = uncommitted;
        committed
    }

    /// Takes the pages of settled ranges that have committed.
    pub(crate) fn take_committed_pages(&mut self) -> Vec<SettledPage> {
        let mut uncommitted = std::mem::take(&mut self.start_offsets.uncommitted_pages);
        let committed = self.take_committed(&mut uncommitted);
        self.start_offsets.uncommitted_pages = uncommitted;
        committed
    }

    fn take_committed<T>(&self, uncommitted: &mut BTreeMap<u16, VecDeque<(u64, T)>>) -> Vec<T> {
        let mut committed = Vec::new();
        uncommitted.retain(|slot, records| {
            let end = self.position(*slot).map_or(u64::MAX, |position| position.committed);
            let count = records.partition_point(|(sequence, _)| *sequence < end);
            committed.extend(records.drain(..count).map(|(_, record)| record));
            !records.is_empty()
        });
        committed
    }
}
