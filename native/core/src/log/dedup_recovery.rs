//! What the log knows of earlier publishes beyond this process: keys and producers as a start finds them on disk, and where
//! batches with keys lie that no window names yet.
//!
//! In: entries of the sections 6 and 7 of windows, oldest window first. Out: the tables that [`super::dedup`] judges by.
//! Invariants: a key is known for its topic's window of running time at least; a producer is never told of a gap where the
//! log itself may have lost a batch. Source: `docs/design/disk.md`, `docs/design/time.md`.

use super::dedup::{Producer, Remembered};
use super::durable::Level;
use super::time::{millis, seconds};
use super::Log;
use crate::arena::Slice;
use crate::disk::{KeyEntry, ProducerEntry};
use crate::limits::WINDOW_BYTES_MAX;

/// Batches with keys that one look is given: nobody publishes while they are listed.
const UNINDEXED_COUNT_MAX: usize = 4096;

/// Log bytes that hold batches with idempotency keys that no window names.
pub struct Unindexed {
    /// Where the first of these batches begins.
    pub first_lsn: u64,
    /// The bytes, in order, from there on.
    pub slices: Vec<Slice>,
    /// Where each of these batches begins, counted from the first.
    pub keyed: Vec<u32>,
}

impl Log {
    /// The batch of `size` bytes at the head of the log has idempotency keys.
    pub(super) fn note_keyed(&mut self, size: usize) {
        self.pass_keyed(self.let_go_lsn);
        self.keyed.push_back(self.ring.head_lsn() - size as u64);
    }

    /// Forgets where batches with keys lie below a position: a window names them, or they are gone.
    pub(super) fn pass_keyed(&mut self, lsn: u64) {
        while self.keyed.front().is_some_and(|&at| at < lsn) {
            self.keyed.pop_front();
        }
    }

    /// Where batches with idempotency keys begin in `[first_lsn, end_lsn)`, counted from the first.
    pub(super) fn keyed_in(&self, first_lsn: u64, end_lsn: u64) -> Vec<u32> {
        let place = |lsn| self.keyed.partition_point(|&at| at < lsn);
        let inside = self.keyed.range(place(first_lsn)..place(end_lsn));
        inside.map(|at| (at - first_lsn) as u32).collect()
    }

    /// What has to be looked through for a key beside the windows, the newest below a position; `None` when there is nothing.
    pub fn unindexed(&mut self, below_lsn: u64) -> Option<Unindexed> {
        self.pass_keyed(self.let_go_lsn);
        let end = self.keyed.partition_point(|&at| at < below_lsn);
        let end_lsn = self.keyed.get(end).copied().unwrap_or_else(|| self.ring.head_lsn());
        let last_lsn = *self.keyed.get(end.checked_sub(1)?)?;
        // Positions are counted in 32 bits.
        let least_lsn = last_lsn.saturating_sub(WINDOW_BYTES_MAX);
        let start = self.keyed.partition_point(|&at| at < least_lsn);
        let found = self.keyed.range(start.max(end.saturating_sub(UNINDEXED_COUNT_MAX))..end);
        let first_lsn = *found.clone().next()?;
        let keyed = found.map(|at| (at - first_lsn) as u32).collect();
        Some(Unindexed { first_lsn, slices: self.ring.range(first_lsn, end_lsn), keyed })
    }

    /// Removal does not count a span of node time that is about to be skipped, and what is remembered is so for as much longer.
    pub fn add_lapse(&mut self, start_ns: i64, end_ns: i64) {
        let start_ns = self.lapses.add(start_ns, end_ns);
        if start_ns < end_ns {
            self.keys.lengthen(start_ns, end_ns);
        }
    }

    /// What was appended before this time no topic has to know any more when it comes again.
    #[must_use]
    pub fn remembered_since(&self, now_ns: i64) -> i64 {
        self.lapses.kept_since(now_ns, seconds(self.dedup_window_s_max))
    }

    /// Takes up a key, after all lapses are known and before anything is published.
    pub fn restore_key(&mut self, entry: &KeyEntry, now_ns: i64) {
        let Some(part) = self.known_part(entry.topic_id, entry.partition) else { return };
        let window_s = self.topics.get(self.part(part).topic).config().dedup_window_s;
        let until_ns = self.lapses.kept_until(entry.append_ns, entry.append_ns + seconds(window_s));
        let known = Remembered {
            key: entry.key,
            part,
            content: entry.content,
            offset: entry.offset,
            append_ms: millis(entry.append_ns),
            until_ns,
        };
        self.keys.restore(known, now_ns);
    }

    /// Takes up a batch that its producer numbered, from the window that begins at `first_lsn`; after [`Log::finish_restore`].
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
