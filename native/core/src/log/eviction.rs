//! Removes data from memory: eviction at the size limit, retention, and purging of deleted topics.

use super::durable::Disk;
use super::parse::{base_offset, parsed};
use super::partition::{Entry, NOT_PENDING};
use super::time::seconds;
use super::Log;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::limits::CLOCK_STEP_S_MAX;
use crate::ring::Position;
use hashbrown::HashMap;
use std::sync::Arc;

/// Partitions checked per sweep call. A call always finishes its current topic.
const SWEPT_PARTS_MAX: usize = 4096;
/// Expired idempotency keys removed per sweep call. On an idle node nothing else removes them.
const KEYS_EXPIRED_MAX: usize = 4096;

/// Extra seconds that replicas keep a deleted topic after its grace period, to allow for clock skew
/// and replication delay of an undelete.
const FORGET_LATE_S: u64 = 2 * CLOCK_STEP_S_MAX;

impl Log {
    /// Evicts the oldest chunks until `size` bytes fit.
    ///
    /// Each chunk is visited once, and pinned batches are copied to the head. Pinned data is
    /// limited to half of the tier, so the ring exceeds its limit by at most one chunk.
    pub(super) fn make_room(&mut self, size: usize) {
        // Evict as much as is appended, so that no single publish pays for a whole chunk.
        let end_lsn = self.evicted_lsn + size as u64;
        while self.ring.is_full() && self.evicted_lsn < end_lsn && self.evict_oldest(1) {}
        for _ in 0..self.ring.sealed_count() {
            if !self.ring.must_evict(size) {
                break;
            }
            if !self.evict_oldest(usize::MAX) {
                break; // admission control limits the unevictable data
            }
        }
    }

    /// Evicts at least one batch from the oldest chunk, stopping after `looks_max` batches plus TTL
    /// records. Frees the chunk after its last batch. Returns `false` if no chunk is evictable yet.
    pub(super) fn evict_oldest(&mut self, looks_max: usize) -> bool {
        let is_kept = |disk: &Disk| self.ring.oldest_end_lsn().is_none_or(|end| end > disk.evictable_lsn());
        if self.disk.as_ref().is_some_and(is_kept) {
            return false;
        }
        let Some((number, chunk)) = self.ring.oldest() else { return false };
        let (chunk, base_lsn) = (Arc::clone(chunk), self.ring.memory_tail());
        let (bytes, mut looks) = (chunk.bytes(), 0);
        while self.evicted_lsn < base_lsn + bytes.len() as u64 {
            let byte = u32::try_from(self.evicted_lsn - base_lsn).expect("chunks are below 4 GiB");
            let (envelope, total) = parsed(&bytes[byte as usize..]);
            let bytes = &bytes[byte as usize..byte as usize + total];
            assert!(total > ENVELOPE_LEN, "the ring holds whole envelopes only");
            let is_first = looks == 0;
            looks += 1 + if envelope.expiry_ns == 0 { 0 } else { envelope.records_count as usize };
            if looks > looks_max && !is_first {
                return true;
            }
            self.drop_batch(&envelope, bytes, Position { chunk: number, byte });
            self.evicted_lsn += total as u64;
        }
        self.ring.evict();
        true
    }

    /// Drops the batch at a position of the oldest chunk.
    fn drop_batch(&mut self, envelope: &Envelope, bytes: &[u8], position: Position) {
        let Some(handle) = self.known_part(envelope.topic_id, envelope.partition) else { return };
        let topic = self.part(handle).topic;
        let base = base_offset(&bytes[ENVELOPE_LEN..]);
        let index = &self.parts[handle as usize].index;
        let at = index.find(base);
        if index.get(at) != Some(Entry { base, position }) {
            return; // already removed
        }
        if self.disk.is_some() {
            // The batch stays readable from disk.
            self.move_out(handle, envelope, bytes.len(), &bytes[ENVELOPE_LEN..]);
            return;
        }
        if self.is_pinned(topic) {
            // Pinned batches are copied to the head of the ring.
            self.pass_keyed(self.evicted_lsn);
            let has_keys = self.keyed.front() == Some(&self.evicted_lsn);
            let position = self.ring.append(bytes.len(), |out| out.copy_from_slice(bytes));
            if has_keys {
                self.note_keyed(bytes.len());
            }
            self.parts[handle as usize].index.relocate(base, position);
            return;
        }
        // Lower offsets can be later in the ring only if they were moved while the topic was
        // pinned.
        for _ in 0..=at {
            self.counters.evicted_records += self.drop_oldest(handle).0;
        }
    }

    /// Removes a partition's oldest batch and returns its readable record count and size.
    fn drop_oldest(&mut self, handle: u32) -> (u64, u64) {
        let part = self.part(handle);
        let entry = part.index.get(0).expect("the caller checked that the batch exists");
        let (envelope, total, bytes) = self.stored_at(entry.position);
        let rest = self.unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &(part.low..u64::MAX));
        (self.pop_oldest(handle, envelope.records_count, total, rest), total as u64)
    }

    /// Removes the in-memory records below offset `to`, and returns the size of the dropped batches.
    pub(super) fn retire_below(&mut self, handle: u32, to: u64) -> u64 {
        let is_below = |entry: &Entry| entry.base + u64::from(self.envelope_at(*entry).0.records_count) <= to;
        let count = (0..).map_while(|at| self.part(handle).index.get(at)).take_while(is_below).count();
        let mut bytes = 0;
        for _ in 0..count {
            let (live, total) = self.drop_oldest(handle);
            self.counters.retired_records += live;
            bytes += total;
        }
        self.counters.retired_records += self.raise_start_offset(handle, to);
        bytes
    }

    /// Applies a topic's retention to all its partitions.
    pub(super) fn retire(&mut self, topic: u32, now_ns: i64) {
        let handles = self.topics.get(topic).parts.as_slice().to_vec();
        for handle in handles {
            self.seal_part(handle);
            let low = self.part(handle).start_offset();
            self.retire_part(handle, now_ns);
            self.notify_if_trimmed(handle, low);
        }
    }

    /// Notifies subscriptions if the log start offset has risen above `previous_start`. A removed
    /// record may have been blocking later records of its key.
    pub(super) fn notify_if_trimmed(&mut self, handle: u32, previous_start: u64) {
        let part = &self.parts[handle as usize];
        if (previous_start + 1..part.visible).contains(&part.start_offset()) {
            self.shown.push(handle);
            if part.watchers > 0 && self.woken.last() != Some(&handle) {
                self.woken.push(handle);
            }
        }
    }

    /// Applies the byte and count limits to a partition with newly visible records.
    pub(super) fn retire_after_visible(&mut self, handle: u32) {
        let config = self.topics.get(self.part(handle).topic).config.as_deref();
        if config.is_some_and(|config| config.retention_bytes > 0 || config.retention_count > 0) {
            self.retire_part(handle, self.last_ns);
        }
    }

    /// Removes what a partition no longer retains from memory. The leader of a replicated partition
    /// then proposes the next start offset.
    pub(super) fn retire_part(&mut self, handle: u32, now_ns: i64) {
        let part = self.part(handle);
        if part.moved.records > 0 || part.in_cloud().records > 0 {
            return; // the oldest data is evicted, so `Log::overdue` handles it
        }
        loop {
            let part = self.part(handle);
            let start = self.plan_in_memory(handle, self.excess(handle, now_ns)).max(part.start_offset());
            if start == part.low {
                break;
            }
            let removed_bytes = self.retire_below(handle, start);
            if self.is_pinned(self.part(handle).topic) {
                self.pinned_bytes -= removed_bytes;
            }
        }
        if let Some(excess) = self.excess_to_propose(handle, now_ns) {
            self.propose_start(handle, self.plan_in_memory(handle, excess));
        }
    }

    /// Drops the oldest batches of a deleted topic, partition after partition, until it holds at
    /// most `bytes_max`.
    pub(super) fn trim(&mut self, topic: u32, bytes_max: u64) {
        let mut held = self.held_bytes(topic);
        for handle in self.topics.get(topic).parts.as_slice().to_vec() {
            while held > bytes_max && !self.part(handle).index.is_empty() {
                let (live, total) = self.drop_oldest(handle);
                held -= total;
                self.counters.evicted_records += live;
            }
        }
    }

    pub(super) fn envelope_at(&self, entry: Entry) -> (Envelope, usize) {
        let (envelope, total, _) = self.stored_at(entry.position);
        (envelope, total)
    }

    /// Runs periodic maintenance: TTL expiry, retention, and purging of deleted topics. Call it
    /// once a second, and again at once if it returns `true`.
    pub fn sweep(&mut self, now_ns: i64) -> bool {
        let now_ns = self.advance(now_ns);
        if let Some(disk) = self.disk.as_mut().filter(|_| self.replicas.is_none()) {
            // An unreplicated log is fully indexed after recovery, so nothing will be replayed.
            disk.start_beyond_index = HashMap::new();
            disk.early_start_offsets = Vec::new();
        }
        self.expire(now_ns);
        if !self.longer_windows.is_empty() {
            let windows_s = std::mem::take(&mut self.longer_windows);
            let downtime = &self.downtime;
            self.keys.extend(&windows_s, |append_ms, window_s| {
                let append_ns = append_ms * 1_000_000;
                downtime.kept_until(append_ns, append_ns + seconds(window_s))
            });
        }
        self.keys.expire(now_ns, KEYS_EXPIRED_MAX);
        if self.lifetimes.is_late(now_ns) || self.lifetimes.is_behind(now_ns) {
            return true;
        }
        let mut looked = 0;
        while let Some(&topic) = self.retained.get(self.retire_from) {
            if looked >= SWEPT_PARTS_MAX {
                return true;
            }
            looked += self.topics.get(topic).parts.as_slice().len();
            self.retire(topic, now_ns);
            self.retire_from += 1;
        }
        self.retire_from = 0;
        self.propose_unrecorded_starts();
        let mut retained = std::mem::take(&mut self.retained);
        retained.retain(|&topic| {
            let mut parts = self.topics.get(topic).parts.as_slice().iter().map(|handle| self.part(*handle));
            self.has_limits(topic) || parts.any(|part| part.low < part.committed_start)
        });
        self.retained = retained;
        let late_s = if self.replicas.is_some() { FORGET_LATE_S } else { 0 };
        let kept_since_ns = self.downtime.kept_since(now_ns, seconds(self.setup.delete_grace_s + late_s));
        let all = std::mem::take(&mut self.hidden);
        let is_over = |topic: &u32| {
            let is_late = self.topics.get(*topic).deleted_ns < kept_since_ns;
            is_late && self.is_topic_current(*topic) && !self.has_uncommitted_config(*topic)
        };
        let (over, hidden): (Vec<_>, _) = all.into_iter().partition(is_over);
        self.hidden = hidden;
        self.purge_topics(&over);
        false
    }

    /// Returns whether another replica may have purged a deleted topic. Ignores downtime, which is
    /// local to each node.
    pub(super) fn may_be_purged(&self, topic: u32) -> bool {
        let age_ns = self.last_ns.saturating_sub(self.topics.get(topic).deleted_ns);
        self.replicas.is_some() && age_ns > seconds(self.setup.delete_grace_s)
    }

    /// Purges deleted topics and frees their table entries and partition handles.
    fn purge_topics(&mut self, topics: &[u32]) {
        let mut freed = Vec::new();
        for &topic in topics {
            let handles = self.topics.get(topic).parts.as_slice().to_vec();
            for handle in handles {
                debug_assert_eq!(self.part(handle).pending, NOT_PENDING);
                self.delete_start_record(handle);
                self.counters.retired_records += self.trim_evicted(handle);
                while !self.part(handle).index.is_empty() {
                    self.counters.retired_records += self.drop_oldest(handle).0;
                }
                self.raise_start_offset(handle, self.part(handle).end);
                self.parts[handle as usize].producers = None;
            }
            self.note_forgotten(topic);
            freed.extend(self.purge_topic(topic));
        }
        if !freed.is_empty() {
            self.retained.retain(|topic| self.topics.get(*topic).id != 0);
            let handles = freed.iter().copied().collect();
            self.lifetimes.forget(topics, &handles);
            self.keys.forget(&handles);
            self.oldest.forget(&handles);
            self.free_parts.extend(freed);
        }
    }
}
