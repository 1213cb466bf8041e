//! The partition table, and the record and byte totals of every tier.
//!
//! A *handle* is an index into the table. A readable record counts in exactly one tier, a move
//! between tiers leaves the totals unchanged, and records below the start offset do not count.
//! `disk_totals`, `cloud_totals` and `expiry` maintain those totals.
//!
//! Handles and topic indexes are reused after a topic is purged. Code that keeps one must also keep
//! and compare the topic id.

pub(super) mod cloud_range;
pub(super) mod cloud_totals;
pub(super) mod counters;
mod deferred_expiry;
pub(super) mod disk_totals;
mod erasure;
pub(super) mod expiry;
pub(super) mod expiry_schedule;
pub(super) mod oldest_record;
pub(super) mod partition;
pub(super) mod read;
pub(super) mod retention_excess;
pub(super) mod stored_batch;
pub(super) mod visibility;

use super::dedup::producers::{Producer, ProducerSnapshot, Producers, SequenceCheck};
use super::memory::{IndexEntry, MemoryTier};
use super::topics::{PartitionHandles, Topics};
use crate::batch::Header;
use crate::disk::{SlotBits, has_slot};
use crate::envelope::{ENVELOPE_LEN, Envelope};
use crate::problem::Problem;
use counters::Counters;
use expiry_schedule::ExpirySchedule;
use oldest_record::OldestLookups;
use partition::{NOT_PENDING, Partition};
use std::collections::BTreeSet;
use std::ops::IndexMut;
use visibility::VisibilityFeed;

/// All partitions of a node, indexed by handle.
#[derive(Default)]
pub struct Partitions {
    entries: Vec<Partition>,
    /// Reusable handles from purged topics.
    free_handles: Vec<u32>,
    /// Handles of partitions whose creation was rolled back. Readers may still hold them, so only
    /// the same topic can reuse them.
    rolled_back_handles: Vec<u32>,
    /// Records in deleted topics that an undelete would make readable.
    deleted_records: u64,
    /// Readable records of live topics that are only on disk.
    disk_records: u64,
    /// Readable records of live topics that are only in the cloud tier.
    cloud_records: u64,
    has_cloud: bool,
    pub(super) expiry: ExpirySchedule,
    oldest: OldestLookups,
    /// Watched partitions that changed in this tick.
    woken: Vec<u32>,
    visibility_feed: VisibilityFeed,
    pub(super) counters: Counters,
    /// The partitions that have had a transaction. Some may have been purged or dropped since.
    pub(super) transactional: BTreeSet<u32>,
}

impl std::ops::Index<u32> for Partitions {
    type Output = Partition;

    #[inline]
    fn index(&self, handle: u32) -> &Partition {
        &self.entries[handle as usize]
    }
}

impl IndexMut<u32> for Partitions {
    #[inline]
    fn index_mut(&mut self, handle: u32) -> &mut Partition {
        &mut self.entries[handle as usize]
    }
}

impl Partitions {
    /// Returns the number of readable records of live topics that are only on disk.
    #[must_use]
    pub fn disk_records(&self) -> u64 {
        self.disk_records
    }

    /// Returns the number of readable records of live topics that are only in the cloud tier.
    #[must_use]
    pub fn cloud_records(&self) -> u64 {
        self.cloud_records
    }

    /// Returns whether a cloud tier is configured or has held data.
    #[must_use]
    pub fn has_cloud(&self) -> bool {
        self.has_cloud
    }

    /// Returns the feed of partitions with newly visible records, for consumers that poll.
    #[must_use]
    pub fn visibility_feed(&self) -> &VisibilityFeed {
        &self.visibility_feed
    }

    /// Returns the number of partitions, including those of deleted topics that are not yet purged.
    pub(super) fn used_count(&self) -> usize {
        self.entries.len() - self.free_handles.len()
    }

    /// Returns the range of all handles, including unused ones.
    pub fn handles(&self) -> std::ops::Range<u32> {
        0..u32::try_from(self.entries.len()).expect("fewer than 2^32 partitions")
    }

    /// Iterates over the partitions in handle order, including unused ones.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Partition> {
        self.entries.iter()
    }

    /// Adds a partition to the table and returns its handle, which may be a reused one.
    pub(super) fn allocate(&mut self, partition: Partition) -> u32 {
        let is_own = |handle: &u32| {
            let old = &self[*handle];
            (old.topic, old.number) == (partition.topic, partition.number)
        };
        let own = self
            .rolled_back_handles
            .iter()
            .position(is_own)
            .map(|at| self.rolled_back_handles.swap_remove(at));
        if let Some(handle) = own.or_else(|| self.free_handles.pop()) {
            // Readers of the purged topic may still be counted until they unregister.
            let watchers = self[handle].watchers;
            self[handle] = Partition { watchers, ..partition };
            return handle;
        }
        let handle = u32::try_from(self.entries.len()).expect("fewer than 2^32 partitions");
        self.entries.push(partition);
        handle
    }

    /// Makes the handles of purged topics reusable.
    pub(super) fn release_handles(&mut self, handles: Vec<u32>) {
        self.free_handles.extend(handles);
    }

    /// Removes empty trailing partitions beyond the configured count, after their creation was
    /// rolled back.
    pub(super) fn drop_rolled_back_partitions(&mut self, index: u32, topics: &mut Topics) {
        let topic = topics.get(index);
        let (handles, wanted) = (topic.handles.as_slice(), topic.config().partitions as usize);
        if handles.len() <= wanted {
            return;
        }
        let used = handles.iter().rposition(|handle| self[*handle].end > 0).map_or(0, |at| at + 1);
        let (left, void) = handles.split_at(used.max(wanted));
        let left =
            if let [one] = left { PartitionHandles::One(*one) } else { PartitionHandles::Many(left.into()) };
        self.rolled_back_handles.extend(void);
        topics.get_mut(index).handles = left;
    }

    /// Purges a deleted topic and returns all its partition handles.
    pub(super) fn purge_topic(&mut self, index: u32, topics: &mut Topics) -> Vec<u32> {
        let is_own = |handle: &u32| self[*handle].topic == index;
        let (mut handles, others): (Vec<u32>, _) = self.rolled_back_handles.iter().copied().partition(is_own);
        self.rolled_back_handles = others;
        handles.extend(topics.purge(index).as_slice());
        handles
    }

    /// Moves a topic's records from the live totals to the deleted total.
    pub(super) fn count_as_deleted(&mut self, index: u32, topics: &Topics) {
        self.deleted_records += self.topic_records(index, topics);
        let (on_disk, cloud) = self.evicted_records_of(index, topics);
        self.disk_records -= on_disk;
        self.cloud_records -= cloud;
    }

    /// Moves a topic's records from the deleted total back to the live totals.
    pub(super) fn count_as_live(&mut self, index: u32, topics: &Topics) {
        self.deleted_records -= self.topic_records(index, topics);
        let (on_disk, cloud) = self.evicted_records_of(index, topics);
        self.disk_records += on_disk;
        self.cloud_records += cloud;
    }

    pub(super) fn topic_bytes(&self, topic: u32, topics: &Topics) -> u64 {
        topics.get(topic).handles.as_slice().iter().map(|p| self[*p].bytes).sum()
    }

    fn topic_records(&self, topic: u32, topics: &Topics) -> u64 {
        topics.get(topic).handles.as_slice().iter().map(|p| self.readable(*p)).sum()
    }

    /// Returns a topic's disk-only and cloud-only record counts.
    fn evicted_records_of(&self, topic: u32, topics: &Topics) -> (u64, u64) {
        let handles = || topics.get(topic).handles.as_slice().iter().map(|p| &self[*p]);
        (handles().map(|p| p.on_disk.records).sum(), handles().map(|p| p.in_cloud().records).sum())
    }

    /// Records of a partition that can be read, those of the open tick included.
    #[must_use]
    pub fn readable(&self, handle: u32) -> u64 {
        let partition = &self[handle];
        partition.end - partition.retained_start - self.expiry.unreadable_count(handle)
    }

    /// Returns an upper bound on a partition's visible records. Retention ignores records that
    /// could still be lost or truncated.
    pub(super) fn visible_records(&self, handle: u32) -> u64 {
        let partition = &self[handle];
        let has_hidden = partition.hidden_bytes > 0 || partition.pending != NOT_PENDING;
        let hidden = if has_hidden { partition.end - partition.visible } else { 0 };
        self.readable(handle).saturating_sub(hidden)
    }

    /// Returns the number of readable records in live topics, as of the last [`Log::expire`].
    #[must_use]
    pub fn records_held(&self) -> u64 {
        let Counters {
            records,
            restored_records,
            evicted_records,
            retired_records,
            expired_records,
            truncated_records,
            ..
        } = self.counters;
        let gone = evicted_records + retired_records + expired_records + truncated_records;
        records + restored_records - gone - self.deleted_records
    }

    /// Returns a counter that grows with every publish that is stored or recognized as a duplicate.
    #[must_use]
    pub fn accepted_count(&self) -> u64 {
        self.counters.records + self.counters.duplicates
    }

    /// Counts slots that elected a leader which may lack records acknowledged at `quorum`.
    pub fn count_possibly_lossy_elections(&mut self, count: u64) {
        self.counters.possibly_lossy_elections += count;
    }

    pub(super) fn producers(&mut self, handle: u32) -> &mut Producers {
        self[handle].producers.get_or_insert_with(Box::default)
    }

    /// Returns whether a partition has state for a producer. If not, it accepts any sequence.
    #[must_use]
    pub fn knows_producer(&self, handle: u32, id: i64) -> bool {
        self[handle].producers.as_ref().is_some_and(|producers| producers.contains(id))
    }

    #[inline]
    pub(super) fn check_sequence(
        &self,
        handle: u32,
        producer: Option<Producer>,
        count: i32,
        is_transactional: bool,
    ) -> Result<Option<SequenceCheck>, Problem> {
        let Some(producer) = producer else { return Ok(None) };
        if let Some(transactions) = self[handle].transactions.as_ref().filter(|_| !is_transactional) {
            transactions.check_outside_transaction(producer)?;
        }
        self[handle].producers.as_ref().map(|p| p.check(producer, count)).transpose()
    }

    /// Captures the state of a batch's producer, if it has one, so that the batch can be rolled back.
    pub(super) fn undo_producer(&self, handle: u32, header: &Header) -> Option<Box<ProducerSnapshot>> {
        (header.producer_id >= 0).then(|| {
            let producers = self[handle].producers.as_ref();
            Box::new(producers.map_or_else(
                || ProducerSnapshot::unknown(header.producer_id),
                |p| p.snapshot(header.producer_id),
            ))
        })
    }

    /// Empties a partition and subtracts its records from the totals.
    pub(super) fn clear_partition(&mut self, handle: u32, topics: &Topics) {
        let readable = self.readable(handle);
        let partition = &mut self.entries[handle as usize];
        self.counters.truncated_records += readable;
        if topics.get(partition.topic).deleted_ns == 0 {
            self.disk_records -= partition.on_disk.records;
            self.cloud_records -= partition.in_cloud().records;
        } else {
            self.deleted_records -= readable;
        }
        *partition = Partition {
            watchers: partition.watchers,
            ..Partition::new(partition.topic, partition.number, partition.slot)
        };
        if partition.watchers > 0 {
            self.woken.push(handle);
        }
        self.expiry.set_unreadable(handle, 0);
    }

    /// Counts readable records that were truncated.
    pub(super) fn count_truncated(&mut self, topic: u32, count: u64, topics: &Topics) {
        self.counters.truncated_records += count;
        if topics.get(topic).deleted_ns != 0 {
            self.deleted_records -= count;
        }
    }

    /// Gives `offsets` to a marker or gap entry. Like an expired batch, it is not in the index or the totals.
    pub(super) fn count_control(&mut self, handle: u32, offsets: std::ops::Range<u64>, append_ns: i64) {
        let partition = &mut self[handle];
        partition.end = offsets.end;
        partition.newest_ns = partition.newest_ns.max(append_ns);
        self.expiry.add_unreadable(handle, offsets.end - offsets.start);
    }

    /// Adds a replicated or replayed batch to its partition's index and totals.
    pub(super) fn count_batch(
        &mut self,
        handle: u32,
        envelope: &Envelope,
        entry: IndexEntry,
        header: &Header,
        topics: &Topics,
        memory: &mut MemoryTier,
    ) {
        let (span, count) =
            (u64::from(envelope.records_count), u64::from(header.records_count.unsigned_abs()));
        if envelope.is_control() {
            return self.count_control(handle, entry.base..entry.base + span, envelope.append_ns);
        }
        // Imported batches, and the compacted batches of a snapshot, have offset gaps.
        self.expiry.add_unreadable(handle, span.saturating_sub(count));
        let partition = &mut self.entries[handle as usize];
        partition.index.push(entry);
        partition.newest_ns = partition.newest_ns.max(envelope.append_ns);
        partition.bytes += (ENVELOPE_LEN + header.length) as u64;
        partition.end = entry.base + span;
        self.count_restored(handle, count, topics);
        self.schedule_expiry(handle, entry.base, envelope.expiry_ns);
        self.expire_late(handle, entry.base, envelope.expiry_ns, topics, memory);
    }

    /// Returns whether a topic has data in a slot other than the one that holds its record.
    pub(super) fn has_data_in_other_slots(&self, topic_id: u64, topics: &Topics) -> bool {
        let Some(index) = topics.find_id(topic_id) else { return false };
        let mut own = topics.get(index).handles.as_slice().iter().map(|handle| &self[*handle]);
        let config_slot = own.next().map(|partition| partition.slot);
        own.any(|partition| partition.end > 0 && Some(partition.slot) != config_slot)
    }

    /// Returns a partition's committed end offset, or 0 if its topic is unknown.
    #[must_use]
    pub fn committed_end(&self, topic_id: u64, number: u16, topics: &Topics) -> u64 {
        topics.find_partition(topic_id, number).map_or(0, |handle| self[handle].visible)
    }

    /// Lists the partitions of `slots` that were ever written, as (topic id, partition), and returns
    /// their size outside the cloud tier.
    #[must_use]
    pub fn written_partitions(&self, slots: &SlotBits, topics: &Topics) -> (Vec<(u64, u16)>, u64) {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (handle, partition) in (0_u32..).zip(self.iter()) {
            if partition.end > 0 && has_slot(slots, partition.slot) {
                let id = topics.get(partition.topic).id;
                if topics.find_partition(id, partition.number) == Some(handle) {
                    found.push((id, partition.number));
                    bytes += partition.bytes.saturating_sub(partition.in_cloud().bytes);
                }
            }
        }
        found.sort_unstable();
        (found, bytes)
    }
}
