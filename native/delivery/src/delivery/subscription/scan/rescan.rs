//! Reads the log again for held records that were evicted from memory, or not loaded after a restore.

use super::{Scan, Tier, Unwritten, key_hash};
use crate::envelope::ENVELOPE_LEN;
use crate::log::Batch;
use crate::log::page::Page;
use crate::{batch, delay};

impl Scan<'_> {
    /// Continues the rescan. Returns `false` at half of the pull's scan budget.
    pub(super) fn rescan(&mut self) -> bool {
        while let Some(from) = self.source.progress.keys.rescan_from() {
            let (log, handle) = (self.log, self.source.handle);
            let end = self.source.progress.next();
            let to = match self.tier(from) {
                Tier::Disk => return true,
                // A new leader shows its last records only once they are committed.
                Tier::Memory if end > log.partition(handle).last_stable_offset() => return true,
                Tier::Memory => {
                    let batches = log.partitions().committed_batches(handle, from, &log.storage.memory);
                    self.rescan_batches(batches, None, end).then_some(end)
                }
                Tier::Page(page) => self.rescan_batches(page.batches(from), Some(&page), end).then(|| {
                    let after = self.source.progress.keys.rescan_from().unwrap_or(end);
                    let gap = page.gap_at(from).or_else(|| page.gap_at(after)).map(|(_, to)| to);
                    gap.or_else(|| page.gap_after(from)).unwrap_or(page.end())
                }),
            };
            let Some(to) = to else { return false };
            self.totals.lost += self.source.progress.advance_rescan(to);
            self.unwritten = self.unwritten.max(Unwritten::Delivered);
        }
        true
    }

    /// Rescans the batches below `end`. Returns `false` if the scan budget ran out.
    fn rescan_batches<'b>(
        &mut self,
        batches: impl Iterator<Item = Batch<'b>>,
        page: Option<&Page>,
        end: u64,
    ) -> bool {
        let (mut scratch, settled) = (Vec::new(), self.log.storage.settled_offsets(self.source.handle));
        for batch in batches.take_while(|batch| batch.base < end) {
            let Some(from) = self.source.progress.keys.rescan_from() else { break };
            if batch.end() <= from {
                continue;
            }
            if self.scanned_bytes >= self.budget_bytes / 2 {
                return false;
            }
            self.scanned_bytes += ENVELOPE_LEN + batch.bytes.len();
            self.source.progress.begin_batch(batch.envelope.append_ns);
            let (info, mut count) = (self.batch_info(&batch, self.now_ns), 0);
            for record in batch::records(batch.bytes, &mut scratch).expect("stored batches were verified") {
                let record = record.expect("stored batches were verified");
                let offset = u64::try_from(record.offset).unwrap_or_default();
                if !(from..end).contains(&offset) || delay::due_ns(record.headers, info.append_ns).is_some() {
                    continue;
                }
                let key = key_hash(&record);
                let is_removed =
                    self.is_expired(&info, &record) || settled.contains(offset) || self.is_replaced(offset);
                if !is_removed && self.filter.takes(&record) {
                    count += usize::from(self.source.progress.offer_rescanned(self.policy, offset, key));
                    continue;
                }
                if self.source.progress.keys.is_in_overflow(offset, key) {
                    if self.is_replaced(offset) {
                        self.source.progress.record_replaced(offset);
                    } else if !is_removed {
                        // The filter may have changed while the record was held.
                        self.note_filtered(offset);
                    }
                }
                self.source.progress.keys.skip_rescanned(offset, key);
            }
            self.index_ahead(&batch, page, count);
            self.totals.lost += self.source.progress.advance_rescan(batch.end().min(end));
        }
        true
    }
}
