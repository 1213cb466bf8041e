//! Accounting and retention for batches that are only on disk.
//!
//! The totals are exact: a batch subtracts on expiry, upload or removal what it added on eviction
//! or recovery. Expiry times on disk are rounded up to whole seconds.

use super::lifetimes::{expiry_ns, Expiring};
use super::parse::base_offset;
use super::partition::Tier;
use super::time::whole_second;
use super::Log;
use crate::disk::{expiry_entries, Corruption, ExpiryEntry, PartitionEntry};
use crate::envelope::Envelope;
use std::ops::Range;

/// Maximum batches plus TTL runs per step, which blocks publishes. A step always handles at least
/// one batch.
const STEP_LOOKS_MAX: usize = 1024;

/// An on-disk batch, as described by its window's index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Offset of the first record.
    pub base: u64,
    /// Records in it.
    pub records: u32,
    /// Bytes with its envelope.
    pub length: u32,
    /// Append time, ns since the Unix epoch.
    pub append_ns: i64,
    /// Log position after it.
    pub end_lsn: u64,
}

impl StoredBatch {
    /// Converts an index entry of the window that starts at `first_lsn`.
    #[must_use]
    pub fn of_entry(first_lsn: u64, entry: &PartitionEntry) -> Self {
        Self {
            topic_id: entry.topic_id,
            partition: entry.partition,
            base: entry.base,
            records: entry.records,
            length: entry.length,
            append_ns: entry.append_ns,
            end_lsn: first_lsn + u64::from(entry.lsn_rel) + u64::from(entry.length),
        }
    }

    /// Offset after its last record.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.base.saturating_add(u64::from(self.records))
    }
}

/// TTLs of on-disk records by partition and offset. Records that are not listed never expire.
#[derive(Default)]
pub struct Lifespans {
    pub(super) runs: Vec<ExpiryEntry>,
}

impl Lifespans {
    /// Reads TTL index values (section 5).
    ///
    /// # Errors
    /// A value is corrupt.
    pub fn open(values: &[&[u8]]) -> Result<Self, Corruption> {
        let mut runs = Vec::new();
        for value in values {
            runs.extend(expiry_entries(value)?);
        }
        // The input is sorted only within each window.
        runs.sort_by_key(|run| (run.topic_id, run.partition, run.first));
        Ok(Self { runs })
    }

    /// Returns the leading batches that fit one step's work limit, and at least one.
    #[must_use]
    pub fn step(&self, batches: impl Iterator<Item = StoredBatch>) -> Vec<StoredBatch> {
        let mut looks = 0;
        let fits = |batch: &StoredBatch| {
            let is_first = looks == 0;
            looks += 1 + self.of(batch.topic_id, batch.partition, &(batch.base..batch.end())).count();
            is_first || looks <= STEP_LOOKS_MAX
        };
        batches.take_while(fits).collect()
    }

    /// Reads the TTLs of one in-memory batch.
    pub(super) fn of_batch(envelope: &Envelope, batch: &[u8]) -> Self {
        let mut runs = Vec::new();
        ExpiryEntry::push_all(envelope, batch, &mut runs).expect("stored batches were verified");
        if super::parse::is_compacted(envelope, batch) {
            ExpiryEntry::push_compacted(envelope, batch, &mut runs).expect("stored batches were verified");
            runs.sort_unstable_by_key(|run| run.first);
        }
        Self { runs }
    }

    /// Returns the runs that overlap `offsets` in a partition.
    fn of(&self, topic_id: u64, partition: u16, offsets: &Range<u64>) -> impl Iterator<Item = &ExpiryEntry> {
        let place = (topic_id, partition);
        let end = offsets.end;
        let start = self
            .runs
            .partition_point(|run| ((run.topic_id, run.partition), run.end()) <= (place, offsets.start));
        self.runs[start..]
            .iter()
            .take_while(move |run| (run.topic_id, run.partition) == place && run.first < end)
    }
}

/// A stored batch's contribution to the tier totals.
#[derive(Default)]
pub(super) struct Usage {
    /// Records that can be read.
    pub records: u64,
    /// The batch size, or 0 if it has no readable records.
    pub bytes: u64,
    /// (Expiry second, record count) pairs in offset order.
    pub dates: Vec<(i64, u64)>,
    /// Expiry time of the last record, or 0 for never.
    pub last_ns: i64,
}

impl Log {
    /// Computes an evicted batch's contribution to the totals, starting at offset `from`.
    pub(super) fn usage_of(
        &self,
        handle: u32,
        batch: &StoredBatch,
        lifespans: &Lifespans,
        from: u64,
    ) -> Usage {
        let offsets = from.max(batch.base)..batch.end();
        let mut weight = Usage { records: offsets.end.saturating_sub(offsets.start), ..Usage::default() };
        let until_ns = self.lifetimes.moved_until_ns(handle);
        let mut dated = 0;
        for run in lifespans.of(batch.topic_id, batch.partition, &offsets) {
            let count = run.end().min(offsets.end) - run.first.max(offsets.start);
            let at_ns = self.run_expiry_ns(handle, run);
            if at_ns <= until_ns {
                weight.records -= count;
            } else if at_ns < i64::MAX {
                dated += count;
                weight.dates.push((at_ns, count));
                weight.last_ns = weight.last_ns.max(at_ns);
            }
        }
        if dated < weight.records {
            weight.last_ns = 0;
        }
        weight.bytes = if weight.records > 0 { u64::from(batch.length) } else { 0 };
        weight
    }

    /// Returns the expiry time of a TTL run, or `i64::MAX` for never.
    fn run_expiry_ns(&self, handle: u32, run: &ExpiryEntry) -> i64 {
        let topic_ttl_s = self.topic_ttl_s(self.part(handle).topic, run.append_ns);
        match expiry_ns(Some(run.ttl_s), topic_ttl_s, run.append_ns) {
            0 => i64::MAX,
            // A topic TTL that was shortened later applies to whole batches after the next restart.
            at_ns => whole_second(at_ns.max(run.earliest_ns)),
        }
    }

    /// Like [`Log::last_expiry`], but uses only the index.
    #[must_use]
    pub fn stored_expiry(&self, batch: &StoredBatch, lifespans: &Lifespans) -> Option<i64> {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return Some(i64::MIN) };
        let (mut dated, mut last_ns) = (0, i64::MIN);
        for run in lifespans.of(batch.topic_id, batch.partition, &(batch.base..batch.end())) {
            dated += run.end().min(batch.end()) - run.first.max(batch.base);
            last_ns = last_ns.max(self.run_expiry_ns(handle, run));
        }
        let ends = dated == u64::from(batch.records) && last_ns < i64::MAX;
        ends.then(|| self.downtime.kept_until(batch.append_ns, last_ns))
    }

    /// Adds a batch to the disk totals and schedules its expiry.
    pub(super) fn add_disk_usage(&mut self, handle: u32, weight: &Usage, append_ns: i64) {
        if weight.records == 0 {
            return;
        }
        for &(at_ns, records) in &weight.dates {
            self.lifetimes.schedule_evicted(at_ns, handle, 0, Expiring { records, bytes: 0 });
        }
        if weight.last_ns != 0 {
            let dated = Expiring { records: 0, bytes: weight.bytes };
            self.lifetimes.schedule_evicted(weight.last_ns, handle, 0, dated);
        }
        let part = &mut self.parts[handle as usize];
        part.bytes += weight.bytes;
        part.moved.add(weight.records, weight.bytes, (append_ns, append_ns));
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.moved_records += weight.records;
        }
    }

    /// Reverses [`Log::add_disk_usage`] for the unexpired part of a batch.
    pub(super) fn remove_disk_usage(&mut self, handle: u32, weight: &Usage) {
        for &(at_ns, records) in &weight.dates {
            self.lifetimes.unschedule_evicted(at_ns, handle, 0, Expiring { records, bytes: 0 });
        }
        if weight.last_ns != 0 {
            self.lifetimes.unschedule_evicted(
                weight.last_ns,
                handle,
                0,
                Expiring { records: 0, bytes: weight.bytes },
            );
        }
        self.take_moved(handle, Expiring { records: weight.records, bytes: weight.bytes });
    }

    /// Subtracts up to `gone` from a partition's disk totals and returns the amount subtracted.
    pub(super) fn take_moved(&mut self, handle: u32, gone: Expiring) -> Expiring {
        let part = &mut self.parts[handle as usize];
        let records = gone.records.min(part.moved.records);
        let bytes = gone.bytes.min(part.moved.bytes);
        part.moved.records -= records;
        part.moved.bytes -= bytes;
        part.bytes -= bytes;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.moved_records -= records;
        }
        Expiring { records, bytes }
    }

    /// Moves an evicted batch from the in-memory index to the disk totals.
    pub(super) fn move_out(&mut self, handle: u32, envelope: &Envelope, total: usize, batch: &[u8]) {
        let (low, base) = (self.part(handle).low, base_offset(batch));
        let rest = self.unexpired(handle, envelope, batch, &(low..u64::MAX));
        if rest.next_ns != 0 {
            self.lifetimes.due.remove(&(rest.next_ns, handle, base));
        }
        let part = &mut self.parts[handle as usize];
        part.index.pop();
        part.bytes -= total as u64;
        let stored = StoredBatch {
            topic_id: envelope.topic_id,
            partition: envelope.partition,
            base,
            records: envelope.records_count,
            length: u32::try_from(total).expect("a batch is bounded"),
            append_ns: envelope.append_ns,
            end_lsn: 0,
        };
        let lifespans = Lifespans::of_batch(envelope, batch);
        let mut weight = self.usage_of(handle, &stored, &lifespans, low);
        if weight.records > rest.live {
            // In-memory expiry has already counted some records in this second.
            self.expire_current_second(handle);
            weight = self.usage_of(handle, &stored, &lifespans, low);
        }
        self.count_expired(handle, rest.live - weight.records);
        self.add_disk_usage(handle, &weight, envelope.append_ns);
    }

    /// Applies retention to disk batches that follow the log start offset, or proposes their
    /// removal. Returns `true` if that covers all, and the caller should continue with the next.
    pub fn retire_stored(&mut self, batches: &[StoredBatch], lifespans: &Lifespans) -> bool {
        self.expire(self.last_ns);
        if self.is_late() {
            return false; // expired records still inflate the totals
        }
        if let Some(handle) = batches.first().and_then(|it| self.planned_part(it.topic_id, it.partition)) {
            return self.plan_stored(handle, batches, lifespans);
        }
        for batch in batches {
            let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return false };
            let part = self.part(handle);
            if batch.end() <= part.low {
                continue;
            }
            let is_stored = batch.base < part.memory_start() && part.cold.is_none();
            if !is_stored {
                return false;
            }
            if self.excess(handle, self.last_ns).is_none() {
                self.parts[handle as usize].moved.raise_oldest(batch.append_ns);
                return false;
            }
            // Offsets missing from the index count toward the excess, so remove them first.
            self.counters.retired_records += self.trim_disk(handle, batch, lifespans, batch.base);
            let excess = self.excess(handle, self.last_ns);
            let part = self.part(handle);
            let weight = self.usage_of(handle, batch, lifespans, part.low);
            let is_newest = weight.records >= self.visible_records(handle);
            let live = Expiring { records: weight.records, bytes: weight.bytes };
            let to = if excess.takes(batch.append_ns, live, is_newest) {
                batch.end()
            } else if excess.records > 0 {
                self.stored_offset_after(handle, batch, lifespans, part.low, excess.records)
            } else {
                part.low
            };
            let to = to.min(excess.end);
            self.counters.retired_records += self.trim_disk(handle, batch, lifespans, to);
            self.parts[handle as usize].moved.raise_oldest(batch.append_ns);
            if to < batch.end() {
                return false;
            }
            self.mark_oldest_stale(handle, Tier::Disk);
        }
        true
    }

    /// Returns the offset after the first `count` readable records from offset `from` of a batch,
    /// which must have more.
    pub(super) fn stored_offset_after(
        &self,
        handle: u32,
        batch: &StoredBatch,
        lifespans: &Lifespans,
        from: u64,
        count: u64,
    ) -> u64 {
        let offsets = from.max(batch.base)..batch.end();
        let until_ns = self.lifetimes.moved_until_ns(handle);
        let mut to = offsets.start + count;
        for run in lifespans.of(batch.topic_id, batch.partition, &offsets) {
            if run.first >= to {
                break;
            }
            if self.run_expiry_ns(handle, run) <= until_ns {
                to += run.end() - run.first.max(offsets.start);
            }
        }
        to.min(offsets.end)
    }

    /// Advances the start offset past a batch regardless of retention, so that its window can be
    /// deleted. `oldest_ns` is the oldest remaining append time.
    pub fn discard_stored(&mut self, batch: &StoredBatch, lifespans: &Lifespans, oldest_ns: i64) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        if batch.end() <= self.part(handle).low {
            return;
        }
        self.counters.evicted_records += self.trim_disk(handle, batch, lifespans, batch.end());
        let part = &mut self.parts[handle as usize];
        part.moved.oldest_ns = oldest_ns;
        if part.watchers > 0 {
            self.woken.push(handle);
        }
        self.mark_oldest_stale(handle, Tier::Disk);
    }

    /// Records a partition's oldest remaining batch between the steps of deleting a window.
    pub fn note_oldest(&mut self, batch: &StoredBatch) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        let part = &mut self.parts[handle as usize];
        if batch.end() > part.low.max(part.cold_end()) {
            // Earlier steps set the time to the start of the next window.
            part.moved.oldest_ns = part.moved.oldest_ns.min(batch.append_ns);
            self.mark_oldest_stale(handle, Tier::Disk);
        }
    }

    /// Returns whether a disk-only batch can be deleted because it is unneeded or fully expired.
    /// Expiry during downtime hides records but does not allow deletion.
    #[must_use]
    pub fn is_deletable(&self, batch: &StoredBatch, lifespans: &Lifespans) -> bool {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return true };
        let part = self.part(handle);
        let is_stored = batch.end() <= part.memory_start() && part.cold.is_none();
        let has_lived = |run: &ExpiryEntry| {
            self.downtime.kept_until(run.append_ns, self.run_expiry_ns(handle, run)) <= self.last_ns
        };
        batch.end() <= part.low
            || (is_stored
                && self.usage_of(handle, batch, lifespans, part.low).records == 0
                && lifespans
                    .of(batch.topic_id, batch.partition, &(part.low.max(batch.base)..batch.end()))
                    .all(has_lived))
    }

    /// Advances the start offset past a fully expired batch if it is the partition's oldest.
    pub fn skip_expired_batches(&mut self, batch: &StoredBatch, lifespans: &Lifespans) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        let low = self.part(handle).low;
        if batch.base > low || batch.end() <= low {
            return;
        }
        if self.is_deletable(batch, lifespans) {
            self.trim_disk(handle, batch, lifespans, batch.end());
            self.mark_oldest_stale(handle, Tier::Disk);
        } else if self.part(handle).cold.is_none() {
            self.parts[handle as usize].moved.raise_oldest(batch.append_ns);
        }
    }

    /// Advances the start offset to `to`, within or at the end of the oldest disk batch, dropping
    /// cloud-only data first. Returns the number of readable records removed.
    fn trim_disk(&mut self, handle: u32, batch: &StoredBatch, lifespans: &Lifespans, to: u64) -> u64 {
        let cooled = self.trim_cloud(handle);
        let low = self.part(handle).low;
        if to <= low {
            return cooled;
        }
        let weight = self.usage_of(handle, batch, lifespans, low);
        self.remove_disk_usage(handle, &weight);
        let rest = self.usage_of(handle, batch, lifespans, to);
        self.add_disk_usage(handle, &rest, batch.append_ns);
        let (span, live) = (to - low, weight.records - rest.records);
        // Also subtract batches that were counted but are missing from an index rebuilt after
        // corruption.
        let unnamed = span.saturating_sub(self.lifetimes.unreadable_count(handle)).saturating_sub(live);
        self.take_moved(handle, Expiring { records: unnamed, bytes: 0 });
        let live = live + unnamed;
        self.parts[handle as usize].low = to;
        self.account(handle, span, live);
        self.mark_start_offset_dirty(handle);
        self.notify_if_trimmed(handle, low);
        cooled + live
    }

    /// Drops a partition's disk and cloud data from the totals when its topic is purged. Returns
    /// the number of readable records removed.
    pub(super) fn trim_evicted(&mut self, handle: u32) -> u64 {
        let cooled = self.trim_cloud(handle);
        let part = &mut self.parts[handle as usize];
        let (low, end, held) = (part.low, part.memory_start(), std::mem::take(&mut part.moved));
        part.low = end;
        part.bytes -= held.bytes;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.moved_records -= held.records;
        }
        self.account(handle, end - low, held.records);
        cooled + held.records
    }
}
