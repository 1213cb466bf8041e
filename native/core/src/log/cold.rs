//! Accounting and retention for records that exist only in the cloud tier.
//!
//! Records arrive here when their window leaves the disk, or from manifests at startup. Each record
//! counts in exactly one tier, a move leaves the totals unchanged, and records below the log start
//! offset do not count.

use super::lifetimes::Expiring;
use super::partition::{Cold, Tier};
use super::retention::Excess;
use super::stored::{Lifespans, StoredBatch};
use super::time::whole_second;
use super::Log;
use crate::problem::{Code, Problem};

/// A partition's records in one cloud segment that expire together, as listed in the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ColdRange {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Offset of the first record.
    pub first: u64,
    /// Offset after the last record.
    pub end: u64,
    /// Records in it.
    pub records: u64,
    /// Size of these records in the original log.
    pub bytes: u64,
    /// Earliest append time of the partition in this segment, ns since the Unix epoch.
    pub oldest_ns: i64,
    /// Latest append time of the partition in this segment.
    pub newest_ns: i64,
    /// Expiry time, ns since the Unix epoch; 0 means never.
    pub last_expiry_ns: i64,
}

impl Log {
    /// Returns the number of readable records of live topics that are only in the cloud tier.
    #[must_use]
    pub fn cold_records(&self) -> u64 {
        self.cold_records
    }

    /// Returns whether a cloud tier is configured or has held data.
    #[must_use]
    pub fn has_cloud(&self) -> bool {
        self.has_cloud
    }

    /// Sets whether a cloud tier is configured, even if it is empty.
    pub fn set_cloud(&mut self, is_on: bool) {
        self.has_cloud = is_on;
    }

    /// Returns whether a partition has retained offsets that are only in the cloud tier.
    #[must_use]
    pub fn is_cold(&self, topic_id: u64, number: u16) -> bool {
        self.known_part(topic_id, number).is_some_and(|handle| self.part(handle).cold.is_some())
    }

    /// Moves batches of one evicted window from the disk totals to the cloud totals. `oldest_ns` is
    /// the oldest append time remaining on disk.
    ///
    /// # Errors
    /// `invalid_parameter` if a batch is still in memory. Nothing is changed.
    pub fn move_to_cloud(
        &mut self,
        batches: &[StoredBatch],
        lifespans: &Lifespans,
        oldest_ns: i64,
    ) -> Result<(), Problem> {
        for batch in batches {
            let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { continue };
            if batch.end() > self.part(handle).memory_start() {
                let (id, partition, base) = (batch.topic_id, batch.partition, batch.base);
                let detail = format!("offset {base} of topic {id:#x} partition {partition} is in memory");
                return Err(Problem::new(Code::InvalidParameter, detail));
            }
        }
        for batch in batches {
            self.move_batch_to_cloud(batch, lifespans, oldest_ns);
        }
        Ok(())
    }

    fn move_batch_to_cloud(&mut self, batch: &StoredBatch, lifespans: &Lifespans, oldest_ns: i64) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        let part = self.part(handle);
        let start = batch.base.max(part.low).max(part.cold_end());
        if batch.end() <= start {
            return;
        }
        let weight = self.usage_of(handle, batch, lifespans, start);
        self.remove_disk_usage(handle, &weight);
        let number = self.part(handle).cold.as_ref().map_or(start + 1, |cold| cold.number);
        for &(at_ns, records) in &weight.dates {
            self.lifetimes.schedule_evicted(at_ns, handle, number, Expiring { records, bytes: 0 });
        }
        if weight.last_ns != 0 {
            let dated = Expiring { records: 0, bytes: weight.bytes };
            self.lifetimes.schedule_evicted(weight.last_ns, handle, number, dated);
        }
        let part = &mut self.parts[handle as usize];
        part.moved.oldest_ns = oldest_ns.max(batch.append_ns);
        part.bytes += weight.bytes;
        let cold = part.cold.get_or_insert_with(|| Box::new(Cold::new(start)));
        if weight.records > 0 {
            cold.held.add(weight.records, weight.bytes, (batch.append_ns, batch.append_ns));
        }
        cold.end = batch.end();
        self.has_cloud = true;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records += weight.records;
        }
        self.mark_oldest_stale(handle, Tier::Disk);
    }

    /// Recovers a partition's cloud totals from its ascending ranges in one segment.
    ///
    /// Call this after restoring topics and start offsets, and before disk batches. Unknown topics
    /// and ranges already seen are ignored. `end_lsn` is an upper bound on the data's original
    /// LSNs.
    pub fn restore_cold(&mut self, ranges: &[ColdRange], end_lsn: u64) {
        for range in ranges {
            self.restore_range(range, end_lsn);
        }
        let ([first, ..], Some(last)) = (ranges, ranges.last()) else { return };
        let Some(handle) = self.known_part(first.topic_id, first.partition) else { return };
        // Every range carries the append time of the first record, which may be gone.
        if (first.first + 1..last.end).contains(&self.part(handle).low) {
            self.mark_oldest_stale(handle, Tier::Cloud);
        }
    }

    fn restore_range(&mut self, range: &ColdRange, end_lsn: u64) {
        self.last_ns = self.last_ns.max(range.newest_ns);
        let Some(handle) = self.known_part(range.topic_id, range.partition) else { return };
        let Some(disk) = &mut self.disk else { return };
        disk.note_newest(handle, end_lsn);
        let part = &mut self.parts[handle as usize];
        part.newest_ns = part.newest_ns.max(range.newest_ns);
        let start = range.first.max(part.end);
        if range.end <= start {
            return;
        }
        let held = range.from(start);
        let gap = start - part.end;
        part.end = range.end;
        part.visible = part.end;
        part.bytes += held.bytes;
        let cold = part.cold.get_or_insert_with(|| Box::new(Cold::new(start)));
        cold.held.add(held.records, held.bytes, (range.oldest_ns, range.newest_ns));
        cold.end = range.end;
        self.has_cloud = true;
        if let Some(at_ns) = range.expiry_ns() {
            self.lifetimes.schedule_evicted(at_ns, handle, cold.number, held);
        }
        self.lifetimes.add_unreadable(handle, gap + (range.end - start) - held.records);
        self.counters.restored_records += held.records;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records += held.records;
        } else {
            self.hidden_records += held.records;
        }
    }

    /// Applies retention to cloud ranges that follow the log start offset, or proposes their
    /// removal. Returns `true` if that covers all, and the caller should continue with the next.
    pub fn retire_cold(&mut self, ranges: &[ColdRange]) -> bool {
        self.expire(self.last_ns);
        if self.is_late() {
            return false; // expired records still inflate the totals
        }
        if let Some(handle) = ranges.first().and_then(|it| self.planned_part(it.topic_id, it.partition)) {
            return self.plan_cold(handle, ranges);
        }
        for range in ranges {
            let Some((handle, low)) = self.reaches_cold(range) else { continue };
            let excess = self.excess(handle, self.last_ns);
            let held = self.live_from(handle, range, low);
            let is_newest = held.records >= self.visible_records(handle);
            let to = range.start_after(low, held, &excess, is_newest);
            self.counters.retired_records += self.trim_cloud_range(handle, range, to);
            self.notify_if_trimmed(handle, low);
            if to < range.end {
                if let Some(cold) = &mut self.parts[handle as usize].cold {
                    cold.held.raise_oldest(range.oldest_ns);
                }
                return false;
            }
        }
        ranges.last().is_some_and(|last| self.is_cold(last.topic_id, last.partition))
    }

    /// Advances the log start offset past unreadable cloud ranges.
    pub fn skip_cold_ranges(&mut self, ranges: &[ColdRange]) {
        self.expire(self.last_ns);
        for range in ranges {
            if let Some((handle, _)) = self.reaches_cold(range) {
                self.counters.retired_records += self.trim_cloud_range(handle, range, range.end);
            }
        }
    }

    /// Returns the partition handle and start offset if the range has retained cloud-only offsets.
    /// Uploaded data that is still on disk counts in the disk tier.
    fn reaches_cold(&self, range: &ColdRange) -> Option<(u32, u64)> {
        let handle = self.known_part(range.topic_id, range.partition)?;
        let part = self.part(handle);
        (range.end > part.low && range.first < part.cold_end()).then_some((handle, part.low))
    }

    /// Returns the unexpired records and bytes of a range from offset `from`.
    pub(super) fn live_from(&self, handle: u32, range: &ColdRange, from: u64) -> Expiring {
        let is_over = range.expiry_ns().is_some_and(|at_ns| at_ns <= self.lifetimes.moved_until_ns(handle));
        if is_over {
            Expiring::default()
        } else {
            range.from(from)
        }
    }

    /// Advances the log start offset to `to`, within or at the end of the oldest cloud range.
    /// Returns the number of readable records removed.
    fn trim_cloud_range(&mut self, handle: u32, range: &ColdRange, to: u64) -> u64 {
        let (low, over) = (self.part(handle).low, self.lifetimes.unreadable_count(handle));
        let (before, after) = (self.live_from(handle, range, low), self.live_from(handle, range, to));
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.as_mut().filter(|_| to > low) else { return 0 };
        if to >= cold.end {
            return self.trim_cloud(handle);
        }
        let (span, left) = (to - low, cold.end - to);
        // Counts for part of a range can be estimates. Clamp them so that expired records do not
        // exceed those counted, and remaining records do not exceed the remaining offsets.
        let live = (before.records - after.records)
            .max(span.saturating_sub(over))
            .max(cold.held.records.saturating_sub(left))
            .min(span)
            .min(cold.held.records);
        let bytes = (before.bytes - after.bytes).min(cold.held.bytes);
        if let Some(at_ns) = range.expiry_ns() {
            self.lifetimes.unschedule_evicted(at_ns, handle, cold.number, Expiring { records: live, bytes });
        }
        cold.held.records -= live;
        cold.held.bytes -= bytes;
        cold.held.raise_oldest(range.oldest_ns);
        part.bytes -= bytes;
        part.low = to;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records -= live;
        }
        self.account(handle, span, live);
        self.mark_start_offset_dirty(handle);
        self.mark_oldest_stale(handle, Tier::Cloud);
        live
    }

    /// Advances the log start offset past all cloud-only data. Returns the number of readable
    /// records removed.
    pub(super) fn trim_cloud(&mut self, handle: u32) -> u64 {
        let (low, end) = (self.part(handle).low, self.part(handle).cold_end());
        let live = self.drop_cold(handle);
        if end > low {
            self.parts[handle as usize].low = end;
            self.account(handle, end - low, live);
            self.mark_start_offset_dirty(handle);
        }
        live
    }

    /// Clears a partition's cloud totals and returns the number of readable records they held.
    pub(super) fn drop_cold(&mut self, handle: u32) -> u64 {
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.take() else { return 0 };
        part.bytes -= cold.held.bytes;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records -= cold.held.records;
        }
        cold.held.records
    }

    /// Subtracts expired records from the cloud totals, unless generation `number` is stale.
    pub(super) fn expire_cold(&mut self, handle: u32, number: u64, dated: Expiring) {
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.as_mut().filter(|cold| cold.number == number) else { return };
        let records = dated.records.min(cold.held.records);
        let bytes = dated.bytes.min(cold.held.bytes);
        cold.held.records -= records;
        cold.held.bytes -= bytes;
        part.bytes -= bytes;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records -= records;
        }
        self.count_expired(handle, records);
        self.mark_oldest_stale(handle, Tier::Cloud);
    }
}

impl ColdRange {
    /// Returns the last record's expiry rounded up to a second, or `None` if it never expires.
    fn expiry_ns(&self) -> Option<i64> {
        (self.last_expiry_ns != 0).then(|| whole_second(self.last_expiry_ns))
    }

    /// Estimates the records and bytes from `offset` to the end, assuming a uniform distribution
    /// and rounding up.
    fn from(&self, offset: u64) -> Expiring {
        let (all, span) =
            (u128::from(self.end - self.first), self.end.saturating_sub(offset.max(self.first)));
        let share =
            |count: u64| u64::try_from((u128::from(count) * u128::from(span)).div_ceil(all)).unwrap_or(count);
        Expiring { records: share(self.records).min(span), bytes: share(self.bytes) }
    }

    /// Returns the start offset after removing `excess` from this range. `held` is its size from
    /// offset `low`.
    pub(super) fn start_after(&self, low: u64, held: Expiring, excess: &Excess, is_newest: bool) -> u64 {
        let is_whole = self.newest_ns < excess.before_ns
            || (excess.records > 0 && held.records <= excess.records)
            || (excess.bytes > 0 && held.bytes <= excess.bytes && !is_newest);
        excess.end.min(if is_whole { self.end } else { self.cut(low, held, excess, is_newest) })
    }

    /// Returns the new start offset when retention removes only part of this range. `held` is the
    /// range's size from `low`. The byte limit never removes a partition's newest record.
    fn cut(&self, low: u64, held: Expiring, excess: &Excess, is_newest: bool) -> u64 {
        let start = low.max(self.first);
        let span = self.end - start;
        let behind = |count: u64, all: u64| {
            let offsets = (u128::from(count) * u128::from(span)).div_ceil(u128::from(all.max(1)));
            start + u64::try_from(offsets).map_or(span, |offsets| offsets.min(span))
        };
        let by_count = if excess.records > 0 { behind(excess.records, held.records) } else { low };
        let by_bytes = match excess.bytes {
            0 => low,
            // Round down, so that no more than the excess is removed.
            bytes if excess.is_bytes_maximum => (behind(bytes + 1, held.bytes).saturating_sub(1)).max(low),
            bytes => behind(bytes, held.bytes),
        };
        by_count.max(if is_newest { by_bytes.min(self.end - 1) } else { by_bytes })
    }
}

#[cfg(test)]
pub(super) mod tests;
