//! Releases due records during a pull, and rebuilds the schedule from the log after a restore.

use super::{Scan, Tier, Unwritten};
use crate::batch::RecordRef;
use crate::delivery::progress::Progress;
use crate::delivery::record_read::BatchInfo;
use crate::envelope::ENVELOPE_LEN;
use crate::limits::READ_SCAN_BYTES_MAX;
use crate::log::Batch;
use crate::log::page::Page;
use crate::{batch, delay};
use std::ops::Range;

const SECOND_NS: i64 = 1_000_000_000;

impl Scan<'_> {
    /// Returns when a delayed record is due by the wall clock, if node time differs from that clock.
    #[inline(always)]
    pub(super) fn wall_due_ns(&self, batch: &BatchInfo, record: &RecordRef<'_>) -> Option<i64> {
        if !self.log.storage.clock.differs_from_wall_clock() {
            return None;
        }
        self.log.storage.clock.delivery_ns(record.headers, batch.append_ns)
    }

    /// Postpones a ready record and returns `true` if `due_ns` is in the future.
    ///
    /// The record is checked again halfway, because node time may be running at half speed.
    pub(super) fn postpone_if_early(&mut self, offset: u64, due_ns: Option<i64>) -> bool {
        let Some(left_ns) = due_ns.map(|due_ns| due_ns - self.now_ns).filter(|ns| *ns > 0) else {
            return false;
        };
        if self.source.progress.delays.is_promoted(offset) {
            return false;
        }
        let wait_ns = if self.log.storage.clock.behind_wall_ns > 0 {
            // A relative delay is released early, but does not depend on the wall clock.
            left_ns
        } else {
            (left_ns / 2).clamp(left_ns.min(SECOND_NS), Progress::RECHECK_NS_MAX)
        };
        self.source.progress.postpone(offset, self.now_ns + wait_ns);
        true
    }

    /// Postpones a ready record and returns `true` if the delay of its whole queue has not passed.
    #[inline]
    pub(super) fn waits_for_queue_delay(&mut self, batch: &BatchInfo, offset: u64) -> bool {
        let is_early = self.policy.is_within_delay(batch.append_ns, self.now_ns);
        if is_early {
            self.source.progress.postpone(offset, batch.append_ns + self.policy.delay_ns);
        }
        is_early
    }

    /// Like [`Scan::deliver_available`], for a partition with delayed or parked records.
    pub(super) fn deliver_with_delayed(&mut self) -> bool {
        // The loading takes priority over other disk reads only once it is holding up a message.
        if self.source.progress.delays.has_overdue(self.policy, self.now_ns) {
            self.load_schedule();
        }
        self.source.progress.release_due(self.policy, self.now_ns);
        self.deliver_available()
            && self.load_schedule()
            && !self.source.progress.release_due(self.policy, self.now_ns)
    }

    pub(super) fn load_schedule(&mut self) -> bool {
        if !self.source.progress.delays.needs_load(self.policy, self.now_ns) && !self.is_dry_run {
            return true;
        }
        while let Some(range) = self.source.progress.load_range() {
            let (log, from) = (self.log, range.start);
            let to = match self.tier(from) {
                Tier::Disk => return true,
                // A new leader shows its last records only once they are committed.
                Tier::Memory if range.end > log.partition(self.source.handle).last_stable_offset() => {
                    return true;
                }
                Tier::Memory => self
                    .load_batches(
                        log.partitions().committed_batches(self.source.handle, from, &log.storage.memory),
                        None,
                        &range,
                    )
                    .then_some(range.end),
                Tier::Page(page) => page.gap_at(from).map(|(_, to)| to).or_else(|| {
                    self.load_batches(page.batches(from), Some(&page), &range)
                        .then(|| page.gap_after(from).unwrap_or(page.end()))
                }),
            };
            let Some(to) = to else { return false };
            self.totals.lost += self.source.progress.delays.advance_load(to.min(range.end));
            self.unwritten = self.unwritten.max(Unwritten::Delivered);
        }
        true
    }

    /// Registers the delayed records in `range`. Returns `false` at half of the pull's scan budget.
    fn load_batches<'b>(
        &mut self,
        batches: impl Iterator<Item = Batch<'b>>,
        page: Option<&Page>,
        range: &Range<u64>,
    ) -> bool {
        let mut scratch = Vec::new();
        for batch in batches.take_while(|batch| batch.base < range.end) {
            if self.scanned_bytes >= self.budget_bytes / 2 {
                return false;
            }
            // Even a huge batch must leave some of the budget to other messages.
            self.scanned_bytes += (ENVELOPE_LEN + batch.bytes.len()).min(READ_SCAN_BYTES_MAX / 2);
            let mut count = 0;
            for record in batch::records(batch.bytes, &mut scratch).expect("stored batches were verified") {
                let record = record.expect("stored batches were verified");
                let offset = u64::try_from(record.offset).unwrap_or_default();
                let due_ns = delay::due_ns(record.headers, batch.envelope.append_ns);
                self.follow_marker(&record);
                let Some(due_ns) = due_ns.filter(|_| range.contains(&offset)) else { continue };
                if self.is_replaced(offset) {
                    if self.source.progress.is_delayed(offset, due_ns) {
                        self.source.progress.record_replaced(offset);
                    }
                } else if self.filter.takes(&record) {
                    self.source.progress.delays.load(&self.source.progress.cancelled, offset, due_ns);
                    count += 1;
                } else if self.source.progress.delays.is_pending(offset, due_ns) {
                    // The filter may have changed during the delay.
                    self.note_filtered(offset);
                }
            }
            self.index_ahead(&batch, page, count);
            self.totals.lost += self.source.progress.delays.advance_load(batch.end().min(range.end));
        }
        true
    }
}
