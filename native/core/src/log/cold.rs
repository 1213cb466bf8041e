//! What of the log lies in the cloud alone: how it comes to be there, and as a start finds it again.
//!
//! In: batches of windows that left the disk, ranges of partitions that manifests name. Out: figures of the cloud tier.
//! Invariants: a record that counts here counts in no other tier; the sums over the tiers do not change by a move; nothing
//! below a low offset counts.

use super::lifetimes::Dated;
use super::partition::{Cold, Tier};
use super::retention::Excess;
use super::stored::{Lifespans, StoredBatch};
use super::time::whole_second;
use super::Log;
use crate::problem::{Code, Problem};

/// Records of one partition in one object of the cloud that are over together, as its manifest has them.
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
    /// Bytes of the log that they were made of.
    pub bytes: u64,
    /// Earliest append time of what its segment has of the partition, ns since the Unix epoch.
    pub oldest_ns: i64,
    /// Latest one there.
    pub newest_ns: i64,
    /// When they are over, ns since the Unix epoch; 0: never. A manifest of version 1 knows when the last of them is: until
    /// then all count.
    pub last_expiry_ns: i64,
}

impl Log {
    /// Records of live topics that can be read from the cloud alone.
    #[must_use]
    pub fn cold_records(&self) -> u64 {
        self.cold_records
    }

    /// Whether there is a cloud tier: something lay there, or it was said that there is one.
    #[must_use]
    pub fn has_cloud(&self) -> bool {
        self.has_cloud
    }

    /// Whether there is a cloud tier, also while nothing lies there.
    pub fn set_cloud(&mut self, is_on: bool) {
        self.has_cloud = is_on;
    }

    /// Whether the cloud alone has offsets of a partition from its low one on.
    #[must_use]
    pub fn is_cold(&self, topic_id: u64, number: u16) -> bool {
        self.known_part(topic_id, number).is_some_and(|handle| self.part(handle).cold.is_some())
    }

    /// These batches, all of one window that memory has let go of, are in the cloud alone from now on. `oldest_ns` is the
    /// oldest append time of what stays on disk.
    ///
    /// # Errors
    /// `invalid_parameter` when memory still has one of them: nothing was counted.
    pub fn move_to_cloud(
        &mut self,
        batches: &[StoredBatch],
        lifespans: &Lifespans,
        oldest_ns: i64,
    ) -> Result<(), Problem> {
        for batch in batches {
            let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { continue };
            if batch.end() > self.part(handle).memory_low() {
                let (id, partition, base) = (batch.topic_id, batch.partition, batch.base);
                let detail = format!("offset {base} of topic {id:#x} partition {partition} is in memory");
                return Err(Problem::new(Code::InvalidParameter, detail));
            }
        }
        for batch in batches {
            self.cool(batch, lifespans, oldest_ns);
        }
        Ok(())
    }

    fn cool(&mut self, batch: &StoredBatch, lifespans: &Lifespans, oldest_ns: i64) {
        let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return };
        let part = self.part(handle);
        let start = batch.base.max(part.low).max(part.cold_end());
        if batch.end() <= start {
            return;
        }
        let weight = self.weigh(handle, batch, lifespans, start);
        self.lose(handle, &weight);
        let number = self.part(handle).cold.as_ref().map_or(start + 1, |cold| cold.number);
        for &(at_ns, records) in &weight.dates {
            self.lifetimes.add_date(at_ns, handle, number, Dated { records, bytes: 0 });
        }
        if weight.last_ns != 0 {
            let dated = Dated { records: 0, bytes: weight.bytes };
            self.lifetimes.add_date(weight.last_ns, handle, number, dated);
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
        self.doubt(handle, Tier::Disk);
    }

    /// Widens what is known of a partition by all ranges that one segment has of it. Topics and low offsets are known by now,
    /// batches on disk are not, and ranges ascend. Of unknown topics, and of what was seen before, nothing is kept.
    /// `end_lsn`: the log position below which all of it was.
    pub fn restore_cold(&mut self, ranges: &[ColdRange], end_lsn: u64) {
        for range in ranges {
            self.restore_range(range, end_lsn);
        }
        let ([first, ..], Some(last)) = (ranges, ranges.last()) else { return };
        let Some(handle) = self.known_part(first.topic_id, first.partition) else { return };
        // All of them name the time of the first record.
        if (first.first + 1..last.end).contains(&self.part(handle).low) {
            self.doubt(handle, Tier::Cloud);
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
        if let Some(at_ns) = range.over_ns() {
            self.lifetimes.add_date(at_ns, handle, cold.number, held);
        }
        self.lifetimes.add_over(handle, gap + (range.end - start) - held.records);
        self.counters.restored_records += held.records;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records += held.records;
        } else {
            self.hidden_records += held.records;
        }
    }

    /// Retention over what lies in the cloud alone: takes the oldest of these ranges, which follow the low offset, as far as
    /// the topic says. `true` when all went and the next ones may, too.
    pub fn retire_cold(&mut self, ranges: &[ColdRange]) -> bool {
        self.expire(self.last_ns);
        if self.is_late() {
            return false; // nothing goes for the sake of what is over
        }
        for range in ranges {
            let Some((handle, low)) = self.reaches_cold(range) else { continue };
            let excess = self.excess(handle, self.last_ns);
            let held = self.held_of(handle, range, low);
            let is_newest = held.records >= self.shown_records(handle);
            let goes = range.newest_ns < excess.before_ns
                || (excess.records > 0 && held.records <= excess.records)
                || (excess.bytes > 0 && held.bytes <= excess.bytes && !is_newest);
            let to = if goes { range.end } else { range.cut(low, held, &excess, is_newest) };
            let to = to.min(excess.end);
            self.counters.retired_records += self.pass_range(handle, range, to);
            self.notify_if_trimmed(handle, low);
            if to < range.end {
                if let Some(cold) = &mut self.parts[handle as usize].cold {
                    cold.held.begins(range.oldest_ns);
                }
                return false;
            }
        }
        ranges.last().is_some_and(|last| self.is_cold(last.topic_id, last.partition))
    }

    /// Raises the low offset over ranges in the cloud of which nothing can be read.
    pub fn pass_over_cold(&mut self, ranges: &[ColdRange]) {
        self.expire(self.last_ns);
        for range in ranges {
            if let Some((handle, _)) = self.reaches_cold(range) {
                self.counters.retired_records += self.pass_range(handle, range, range.end);
            }
        }
    }

    /// The partition of a range, and its low offset, when the cloud alone has something of the range above that. What was
    /// recorded and is still on disk counts there.
    fn reaches_cold(&self, range: &ColdRange) -> Option<(u32, u64)> {
        let handle = self.known_part(range.topic_id, range.partition)?;
        let part = self.part(handle);
        (range.end > part.low && range.first < part.cold_end()).then_some((handle, part.low))
    }

    /// What of a range counts from an offset on.
    fn held_of(&self, handle: u32, range: &ColdRange, from: u64) -> Dated {
        let is_over = range.over_ns().is_some_and(|at_ns| at_ns <= self.lifetimes.moved_until_ns(handle));
        if is_over {
            Dated::default()
        } else {
            range.from(from)
        }
    }

    /// Raises the low offset up to `to`, inside or at the end of the oldest range in the cloud; gives how many records left
    /// by that could still be read.
    fn pass_range(&mut self, handle: u32, range: &ColdRange, to: u64) -> u64 {
        let (low, over) = (self.part(handle).low, self.lifetimes.over(handle));
        let (before, after) = (self.held_of(handle, range, low), self.held_of(handle, range, to));
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.as_mut().filter(|_| to > low) else { return 0 };
        if to >= cold.end {
            return self.pass_cold(handle);
        }
        let (span, left) = (to - low, cold.end - to);
        // A range of which a manifest of version 1 says too little may have fewer records, or more. No more are over than were
        // counted, and no more are left than there are offsets.
        let live = (before.records - after.records)
            .max(span.saturating_sub(over))
            .max(cold.held.records.saturating_sub(left))
            .min(span)
            .min(cold.held.records);
        let bytes = (before.bytes - after.bytes).min(cold.held.bytes);
        if let Some(at_ns) = range.over_ns() {
            self.lifetimes.take_date(at_ns, handle, cold.number, Dated { records: live, bytes });
        }
        cold.held.records -= live;
        cold.held.bytes -= bytes;
        cold.held.begins(range.oldest_ns);
        part.bytes -= bytes;
        part.low = to;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records -= live;
        }
        self.account(handle, span, live);
        self.note_low(handle);
        self.doubt(handle, Tier::Cloud);
        live
    }

    /// All of a partition that the cloud alone has goes; gives how many records of it could still be read.
    pub(super) fn pass_cold(&mut self, handle: u32) -> u64 {
        let (low, end) = (self.part(handle).low, self.part(handle).cold_end());
        let live = self.drop_cold(handle);
        if end > low {
            self.parts[handle as usize].low = end;
            self.account(handle, end - low, live);
            self.note_low(handle);
        }
        live
    }

    /// Takes the cloud's part out of the figures of a partition; gives how many records of it could still be read.
    pub(super) fn drop_cold(&mut self, handle: u32) -> u64 {
        let part = &mut self.parts[handle as usize];
        let Some(cold) = part.cold.take() else { return 0 };
        part.bytes -= cold.held.bytes;
        if self.topics.get(self.part(handle).topic).deleted_ns == 0 {
            self.cold_records -= cold.held.records;
        }
        cold.held.records
    }

    /// A date of records in the cloud has come.
    pub(super) fn expire_cold(&mut self, handle: u32, number: u64, dated: Dated) {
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
        self.count_out(handle, records);
        self.doubt(handle, Tier::Cloud);
    }
}

impl ColdRange {
    /// The end of the second in which its last record is over; `None`: never.
    fn over_ns(&self) -> Option<i64> {
        (self.last_expiry_ns != 0).then(|| whole_second(self.last_expiry_ns))
    }

    /// What it holds from an offset on, as if its records were spread evenly and of one size; a part of one counts as one.
    fn from(&self, offset: u64) -> Dated {
        let (all, span) =
            (u128::from(self.end - self.first), self.end.saturating_sub(offset.max(self.first)));
        let share =
            |count: u64| u64::try_from((u128::from(count) * u128::from(span)).div_ceil(all)).unwrap_or(count);
        Dated { records: share(self.records).min(span), bytes: share(self.bytes) }
    }

    /// The offset up to which retention takes it, when it does not take all; `held` is what counts from `low` on. The newest
    /// record of a partition stays whatever its size.
    fn cut(&self, low: u64, held: Dated, excess: &Excess, is_newest: bool) -> u64 {
        let start = low.max(self.first);
        let span = self.end - start;
        let behind = |count: u64, all: u64| {
            let offsets = (u128::from(count) * u128::from(span)).div_ceil(u128::from(all.max(1)));
            start + u64::try_from(offsets).map_or(span, |offsets| offsets.min(span))
        };
        let by_count = if excess.records > 0 { behind(excess.records, held.records) } else { low };
        let by_bytes = if excess.bytes > 0 { behind(excess.bytes, held.bytes) } else { low };
        by_count.max(if is_newest { by_bytes.min(self.end - 1) } else { by_bytes })
    }
}

#[cfg(test)]
pub(super) mod tests;
