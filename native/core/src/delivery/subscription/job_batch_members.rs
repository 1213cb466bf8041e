//! Cancels the members of job batches, and finds those that are settled without an outcome.

use super::{PartitionId, Subscription};
use crate::delivery::outcomes::Destination;
use crate::delivery::progress::CancelOutcome;
use crate::limits::READ_SCAN_BYTES_MAX;
use crate::log::Log;
use crate::log::page::{Page, Want};
use crate::offset_set::{OffsetSet, push_offset};
use std::ops::Range;
use std::sync::Arc;

/// The unsettled records per state that one search for settled ranges visits.
const SEARCH_RECORDS_MAX: usize = 1_024;

/// The result of [`Subscription::cancel_ranges`].
#[derive(Default)]
pub struct CancelStep {
    /// The offsets that this step has settled as cancelled.
    pub cancelled: Vec<Range<u64>>,
    /// Where the next step starts; `None` at the end.
    pub next: Option<u64>,
    /// The page that the next step needs.
    pub want: Option<Want>,
    /// Whether the partition's limit of cancellations has kept a record from being cancelled.
    pub is_at_limit: bool,
}

impl Subscription {
    /// Returns the index of a local partition whose topic is not deleted.
    fn live_source(&self, log: &Log, partition_id: PartitionId) -> Option<usize> {
        let at = *self.by_partition_id.get(&partition_id)? as usize;
        (!log.topics().is_deleted(self.sources[at].topic, self.sources[at].topic_id)).then_some(at)
    }

    /// Cancels the unsettled records in `offsets` from `from` on, until it needs a page or has read about 256
    /// KiB. `page` is the one that an earlier step wanted. Returns `None` if the partition is not served here.
    pub fn cancel_ranges(
        &mut self,
        log: &Log,
        (partition_id, offsets): (PartitionId, &OffsetSet),
        mut from: u64,
        page: Option<&Arc<Page>>,
        now_ns: i64,
    ) -> Option<CancelStep> {
        let source = &self.sources[self.live_source(log, partition_id)?];
        let page = page.filter(|page| page.partition_id() == partition_id);
        let page = page.map(|page| Arc::clone(page).committed(log.partition(source.handle)));
        let end = offsets.end().min(log.partition(source.handle).last_stable_offset());
        let (mut step, mut found, mut scanned_bytes) = (CancelStep::default(), Vec::new(), 0);
        from = from.max(source.floor(log));
        while let Some(Range { start, .. }) = offsets.within(from..end.max(from)).next() {
            if scanned_bytes >= READ_SCAN_BYTES_MAX {
                step.next = Some(start);
                break;
            }
            match source.batch_at(log, start, page.as_deref()) {
                Ok((Some(batch), _)) => {
                    scanned_bytes +=
                        self.visit_unsettled((log, source), &batch, start, now_ns, |record, state| {
                            if state.is_some() && offsets.contains(record.offset as u64) {
                                let due_ns = log
                                    .storage
                                    .clock
                                    .reported_due_ns(record.headers, batch.envelope.append_ns);
                                let key = record.key.filter(|_| due_ns.is_none()).map(<[u8]>::to_vec);
                                found.push((record.offset as u64, key, due_ns));
                            }
                        });
                    from = batch.end().max(start + 1);
                }
                Ok((None, next)) => from = next.max(start + 1),
                Err(want) => {
                    (step.next, step.want) = (Some(start), Some(want));
                    break;
                }
            }
        }
        for (offset, key, due_ns) in found {
            match self.cancel(partition_id, offset, key.as_deref(), due_ns, now_ns)? {
                CancelOutcome::Cancelled | CancelOutcome::Uncertain => {
                    push_offset(&mut step.cancelled, offset);
                }
                CancelOutcome::LimitReached => step.is_at_limit = true,
                _ => {}
            }
        }
        Some(step)
    }

    /// Returns the settled ranges from `from` on for which no outcome will be reported to a job batch, and the
    /// offset at which to continue if there may be more. Returns `None` if the partition is not served here.
    #[must_use]
    pub fn unreported_ranges(
        &self,
        log: &Log,
        partition_id: PartitionId,
        from: u64,
    ) -> Option<(Vec<Range<u64>>, Option<u64>)> {
        let progress = &self.sources[self.live_source(log, partition_id)?].progress;
        let (settled, next) = progress.settled_ranges(from, SEARCH_RECORDS_MAX);
        let mut awaiting = OffsetSet::new();
        for offset in progress.offsets_awaiting(Destination::Batch) {
            awaiting.insert(offset..offset + 1);
        }
        Some((settled.into_iter().flat_map(|range| awaiting.missing_from(range)).collect(), next))
    }
}
