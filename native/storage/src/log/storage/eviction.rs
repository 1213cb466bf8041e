//! Removes batches from memory, at its size limit or by age.
//!
//! Eviction takes the oldest chunk. Without a disk tier, it copies the live batches of
//! `discard=new` topics to the head of the ring, which avoids a buffer for each topic.

use super::Storage;
use crate::envelope::{ENVELOPE_LEN, Envelope};
use crate::log::disk::CommitProgress;
use crate::log::memory::IndexEntry;
use crate::log::partitions::expiry::UnexpiredRecords;
use crate::log::replication::Replication;
use crate::log::verified_entries::{base_offset, parsed};
use crate::memory_ring::Position;
use std::sync::Arc;

/// The share of their limit from which topics that are never evicted count as nearly full.
const NEARLY_FULL_PERCENT: u64 = 80;

/// Maximum batches plus TTL records visited per eviction step, which blocks publishes. A step
/// always handles at least one batch.
const STEP_LOOKS_MAX: usize = 512;

impl Storage {
    /// Evicts the oldest chunks until `size` bytes fit.
    ///
    /// Each chunk is visited once, and pinned batches are copied to the head. Pinned data is
    /// limited to half of the tier, so the ring exceeds its limit by at most one chunk.
    pub fn make_room(&mut self, size: usize, replication: &mut Replication) {
        // Evict as much as is appended, so that no single publish pays for a whole chunk.
        let end_lsn = self.memory.evicted_lsn() + size as u64;
        while self.memory.ring().is_full()
            && self.memory.evicted_lsn() < end_lsn
            && self.evict_oldest(1, replication)
        {}
        for _ in 0..self.memory.ring().sealed_count() {
            if !self.memory.ring().must_evict(size) {
                break;
            }
            if !self.evict_oldest(usize::MAX, replication) {
                break; // admission control limits the unevictable data
            }
        }
    }

    /// Evicts at least one batch from the oldest chunk, stopping after `looks_max` batches plus TTL
    /// records. Frees the chunk after its last batch. Returns `false` if no chunk is evictable yet.
    pub(crate) fn evict_oldest(&mut self, looks_max: usize, replication: &mut Replication) -> bool {
        let is_kept = |commits: &CommitProgress| {
            self.memory.ring().oldest_end_lsn().is_none_or(|end| end > commits.evictable_lsn())
        };
        if self.disk.commits.as_ref().is_some_and(is_kept) {
            return false;
        }
        let Some((number, chunk)) = self.memory.ring().oldest() else { return false };
        let (chunk, base_lsn) = (Arc::clone(chunk), self.memory.ring().memory_tail());
        let (bytes, mut looks) = (chunk.bytes(), 0);
        while self.memory.evicted_lsn() < base_lsn + bytes.len() as u64 {
            let byte = u32::try_from(self.memory.evicted_lsn() - base_lsn).expect("chunks are below 4 GiB");
            let (envelope, total) = parsed(&bytes[byte as usize..]);
            let bytes = &bytes[byte as usize..byte as usize + total];
            assert!(total > ENVELOPE_LEN, "the ring holds whole envelopes only");
            let is_first = looks == 0;
            looks += 1 + if envelope.expiry_ns == 0 { 0 } else { envelope.records_count as usize };
            if looks > looks_max && !is_first {
                return true;
            }
            self.drop_batch(&envelope, bytes, Position { chunk: number, byte }, replication);
            self.memory.skip_evicted(total as u64);
        }
        self.memory.free_oldest_chunk();
        true
    }

    /// Drops the batch at a position of the oldest chunk.
    fn drop_batch(
        &mut self,
        envelope: &Envelope,
        bytes: &[u8],
        position: Position,
        replication: &mut Replication,
    ) {
        let Some(handle) = self.topics.find_partition(envelope.topic_id, envelope.partition) else { return };
        let topic = self.partitions[handle].topic;
        let base = base_offset(&bytes[ENVELOPE_LEN..]);
        let index = &self.partitions[handle].index;
        let at = index.find(base);
        if index.get(at) != Some(IndexEntry { base, position }) {
            return; // already removed
        }
        if self.disk.has_disk() {
            // The batch stays readable from disk.
            self.partitions.move_to_disk(
                handle,
                envelope,
                bytes.len(),
                &bytes[ENVELOPE_LEN..],
                &self.topics,
                &self.memory,
            );
            return;
        }
        if self.memory.is_pinned(topic, &self.topics) {
            // Pinned batches are copied to the head of the ring.
            self.dedup.untrack_keyed_batches_below(self.memory.evicted_lsn());
            let has_keys = self.dedup.is_oldest_keyed_batch(self.memory.evicted_lsn());
            let position = self.memory.append_entry(bytes.len(), |out| out.copy_from_slice(bytes));
            if has_keys {
                self.dedup.track_keyed_batch(bytes.len(), &self.memory);
            }
            self.partitions[handle].index.relocate(base, position);
            return;
        }
        // Lower offsets can be later in the ring only if they were moved while the topic was
        // pinned.
        for _ in 0..=at {
            self.partitions.counters.evicted_records += self.drop_oldest(handle, replication).0;
        }
    }

    /// Removes a partition's oldest batch and returns its readable record count and size.
    pub fn drop_oldest(&mut self, handle: u32, replication: &mut Replication) -> (u64, u64) {
        let partition = &self.partitions[handle];
        let entry = partition.index.get(0).expect("the caller checked that the batch exists");
        let (envelope, total, bytes) = self.memory.stored_at(entry.position);
        let rest = self.partitions.unexpired(
            handle,
            &envelope,
            &bytes[ENVELOPE_LEN..total],
            &(partition.retained_start..u64::MAX),
            &self.topics,
        );
        (self.pop_oldest(handle, envelope.records_count, total, rest, replication), total as u64)
    }

    /// Removes a partition's oldest in-memory batch and advances the start offset past it. Returns
    /// the number of readable records removed.
    fn pop_oldest(
        &mut self,
        handle: u32,
        count: u32,
        total: usize,
        rest: UnexpiredRecords,
        replication: &mut Replication,
    ) -> u64 {
        let partition = &mut self.partitions[handle];
        let base = partition.index.pop().expect("the caller checked that the batch exists").base;
        let end = base + u64::from(count);
        let span = end.saturating_sub(partition.retained_start);
        partition.retained_start = partition.retained_start.max(end);
        partition.bytes -= total as u64;
        self.partitions.unschedule_expiry(handle, base, rest.next_ns);
        self.partitions.count_trimmed(handle, span, rest.live, &self.topics);
        self.mark_start_offset_dirty(handle, replication);
        rest.live
    }

    /// Drops the oldest batches of a deleted topic, partition after partition, until it holds at
    /// most `bytes_max`.
    pub(crate) fn trim_deleted_topic(&mut self, topic: u32, bytes_max: u64, replication: &mut Replication) {
        let mut held = self.partitions.topic_bytes(topic, &self.topics);
        for handle in self.topics.get(topic).handles.as_slice().to_vec() {
            while held > bytes_max && !self.partitions[handle].index.is_empty() {
                let (live, total) = self.drop_oldest(handle, replication);
                held -= total;
                self.partitions.counters.evicted_records += live;
            }
        }
    }

    /// Runs one step of evicting indexed chunks that end by `end_lsn` and predate `before_ns`.
    /// Returns `true` if the caller should run another step.
    ///
    /// Pass the same `end_lsn`, the log end at the first step, to every step, so that newer appends
    /// do not seal chunks early.
    pub fn evict_by_age(&mut self, before_ns: i64, end_lsn: u64, replication: &mut Replication) -> bool {
        if !self.disk.has_disk() {
            return false;
        }
        if self.memory.appended_ns() < before_ns && self.memory.ring().head_lsn() <= end_lsn {
            self.disk.end_chunk(&mut self.memory);
        }
        // The first envelope of the next chunk is at least as new as anything in this one.
        let newest_ns = match self.memory.ring().second_chunk().filter(|chunk| !chunk.is_empty()) {
            Some(next) => parsed(next.bytes()).0.append_ns,
            None => self.memory.appended_ns(),
        };
        let is_below = self.memory.ring().oldest_end_lsn().is_some_and(|oldest| oldest <= end_lsn);
        is_below && newest_ns < before_ns && self.evict_oldest(STEP_LOOKS_MAX, replication)
    }

    /// Returns whether an open transaction that starts at `first_offset` is in the way of a log
    /// without a disk tier. Either it blocks readers while its partition is being evicted, or it keeps
    /// retention from freeing the memory of a `discard=new` topic.
    #[must_use]
    pub fn blocks_memory_tier(&self, handle: u32, first_offset: u64) -> bool {
        let (partition, memory) = (&self.partitions[handle], &self.memory);
        first_offset < partition.start_offset()
            || (memory.is_pinned(partition.topic, &self.topics)
                && 100 * memory.unevictable_bytes() >= NEARLY_FULL_PERCENT * memory.unevictable_bytes_max())
    }
}
