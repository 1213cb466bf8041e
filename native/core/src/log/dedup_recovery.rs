//! Rebuilds [`super::dedup`] state at startup and tracks unindexed batches that have idempotency
//! keys.
//!
//! Recovery reads index sections 6 and 7, oldest window first. A key is kept for at least its
//! topic's deduplication window, excluding downtime. A producer never gets `sequence_gap` where the
//! log itself may have lost a batch.

use super::dedup::{DedupEntry, Producer};
use super::durable::Level;
use super::time::{millis, seconds};
use super::Log;
use crate::arena::Slice;
use crate::disk::{KeyEntry, ProducerEntry};
use crate::limits::WINDOW_BYTES_MAX;

/// Maximum batches per [`Log::unindexed`] call, which blocks publishes.
const UNINDEXED_COUNT_MAX: usize = 4096;

/// Log bytes containing batches whose idempotency keys are not yet in a window index.
pub struct Unindexed {
    /// LSN of the first such batch.
    pub first_lsn: u64,
    /// The log bytes starting at `first_lsn`.
    pub slices: Vec<Slice>,
    /// Positions of the batches with idempotency keys, relative to `first_lsn`.
    pub keyed: Vec<u32>,
}

impl Log {
    /// Records that the batch just appended, of `size` bytes, has idempotency keys.
    pub(super) fn note_keyed(&mut self, size: usize) {
        self.pass_keyed(self.evicted_lsn);
        self.keyed.push_back(self.ring.head_lsn() - size as u64);
    }

    /// Stops tracking keyed batches below `lsn`, which are now indexed or evicted.
    pub(super) fn pass_keyed(&mut self, lsn: u64) {
        while self.keyed.front().is_some_and(|&at| at < lsn) {
            self.keyed.pop_front();
        }
    }

    /// Returns the positions, relative to `first_lsn`, of batches with idempotency keys in
    /// `[first_lsn, end_lsn)`.
    pub(super) fn keyed_in(&self, first_lsn: u64, end_lsn: u64) -> Vec<u32> {
        let place = |lsn| self.keyed.partition_point(|&at| at < lsn);
        let inside = self.keyed.range(place(first_lsn)..place(end_lsn));
        inside.map(|at| (at - first_lsn) as u32).collect()
    }

    /// Returns the newest unindexed batches with idempotency keys below `below_lsn`, or `None` if
    /// there are none.
    pub fn unindexed(&mut self, below_lsn: u64) -> Option<Unindexed> {
        self.pass_keyed(self.evicted_lsn);
        let end = self.keyed.partition_point(|&at| at < below_lsn);
        let end_lsn = self.keyed.get(end).copied().unwrap_or_else(|| self.ring.head_lsn());
        let last_lsn = *self.keyed.get(end.checked_sub(1)?)?;
        // Relative positions must fit in 32 bits.
        let least_lsn = last_lsn.saturating_sub(WINDOW_BYTES_MAX);
        let start = self.keyed.partition_point(|&at| at < least_lsn);
        let found = self.keyed.range(start.max(end.saturating_sub(UNINDEXED_COUNT_MAX))..end);
        let first_lsn = *found.clone().next()?;
        let keyed = found.map(|at| (at - first_lsn) as u32).collect();
        Some(Unindexed { first_lsn, slices: self.ring.range(first_lsn, end_lsn), keyed })
    }

    /// Records a downtime interval and extends all idempotency keys by its length.
    pub fn add_downtime(&mut self, start_ns: i64, end_ns: i64) {
        let start_ns = self.downtime.add(start_ns, end_ns);
        if start_ns < end_ns {
            self.keys.extend_by_downtime(start_ns, end_ns);
        }
    }

    /// Returns the earliest append time that is still within any topic's deduplication window.
    #[must_use]
    pub fn remembered_since(&self, now_ns: i64) -> i64 {
        self.downtime.kept_since(now_ns, seconds(self.dedup_window_s_max))
    }

    /// Restores an idempotency key. Call this after all downtime is recorded and before any
    /// publish.
    pub fn restore_key(&mut self, entry: &KeyEntry, now_ns: i64) {
        let Some(part) = self.known_part(entry.topic_id, entry.partition) else { return };
        let window_s = self.topics.get(self.part(part).topic).config().dedup_window_s;
        let until_ns = self.downtime.kept_until(entry.append_ns, entry.append_ns + seconds(window_s));
        let known = DedupEntry {
            key: entry.key,
            part,
            content: entry.content,
            offset: entry.offset,
            append_ms: millis(entry.append_ns),
            until_ns,
        };
        self.keys.restore(known, now_ns);
    }

    /// Returns whether a partition has state for a producer. If not, it accepts any sequence.
    #[must_use]
    pub fn knows_producer(&self, handle: u32, id: i64) -> bool {
        self.part(handle).producers.as_ref().is_some_and(|producers| producers.contains(id))
    }

    /// Restores producer state from the window starting at `first_lsn`. Call this after
    /// [`Log::finish_restore`].
    pub fn restore_producer(&mut self, first_lsn: u64, entry: &ProducerEntry) {
        let Some(part) = self.known_part(entry.topic_id, entry.partition) else { return };
        let lsn = first_lsn + u64::from(entry.lsn_rel);
        let is_memory = self.level_of(self.part(part).topic) == Level::Memory;
        let lost = self.disk.as_ref().map_or((0, 0), |disk| disk.lost_lsns);
        let may_have_lost = lsn < lost.1 || (is_memory && lsn < lost.0);
        let producer = Producer { id: entry.producer_id, epoch: entry.epoch, sequence: entry.sequence };
        let count = i32::try_from(entry.records).expect("records_max is below 2^31");
        let append_ms = millis(entry.append_ns);
        self.producers(part).restore(producer, count, entry.base, append_ms, may_have_lost);
    }
}
