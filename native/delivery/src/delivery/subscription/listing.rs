//! Lists unsettled records in the order of partition id and offset, in steps of bounded cost.
//!
//! The progress names the offsets that may match, so a listing reads only their batches.

use super::local_partition::Source;
use super::{PartitionId, Subscription};
use crate::delivery::outcomes::Job;
use crate::delivery::progress::{DeliveryState, RecordState};
use crate::limits::READ_SCAN_BYTES_MAX;
use crate::log::page::{Page, Want};
use crate::log::{Batch, Log};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

/// The cost of one search for candidates, in scanned bytes.
const SEARCH_BYTES: usize = READ_SCAN_BYTES_MAX / 32;
/// The length to which a listed value is truncated.
const PREVIEW_BYTES: usize = 256;

/// The parameters of [`Subscription::list`].
#[derive(Clone, Copy, Debug)]
pub struct ListRequest<'a> {
    /// The key to list; `None` for all.
    pub key: Option<&'a [u8]>,
    /// The task to list; `None` for all.
    pub task: Option<&'a str>,
    /// The state to list; `None` for all.
    pub state: Option<DeliveryState>,
    /// The first partition and offset to consider.
    pub start: (PartitionId, u64),
    /// Maximum number of records.
    pub count_max: usize,
    /// The node time.
    pub now_ns: i64,
}

/// An unsettled record.
#[derive(Clone, Debug)]
pub struct ListedRecord {
    /// Its partition and offset.
    pub position: (PartitionId, u64),
    /// The topic name that consumers see.
    pub topic: String,
    /// The producer's timestamp.
    pub timestamp_ms: i64,
    /// Its key.
    pub key: Option<Vec<u8>>,
    /// The start of its value, and the size of the whole value.
    pub preview: (Vec<u8>, usize),
    /// The id that its publisher chose.
    pub publisher_id: Option<String>,
    /// For a redriven copy, the id of the original.
    pub origin_id: Option<String>,
    /// The name of its task.
    pub task: Option<String>,
    /// Its delivery state.
    pub state: RecordState,
}

/// The result of [`Subscription::list`].
#[derive(Default)]
pub struct ListStep {
    /// The matching records before `next`.
    pub records: Vec<ListedRecord>,
    /// Where the next step starts; `None` at the end.
    pub next: Option<(PartitionId, u64)>,
    /// The page that the next step needs.
    pub want: Option<Want>,
    /// Whether the state of some records is unknown until restored progress is replayed.
    pub is_partial: bool,
    scanned_bytes: usize,
}

struct Lister<'a> {
    subscription: &'a Subscription,
    log: &'a Log,
    request: &'a ListRequest<'a>,
    step: ListStep,
}

impl Subscription {
    /// Runs one step of a listing. `page` is the one that an earlier step wanted.
    #[must_use]
    pub fn list(&self, log: &Log, request: &ListRequest<'_>, page: Option<&Arc<Page>>) -> ListStep {
        let (first, first_offset) = request.start;
        let ids = self.partitions.iter().map(Source::id).zip(0..);
        let mut remaining: BinaryHeap<_> = ids.filter(|(id, _)| *id >= first).map(Reverse).collect();
        let mut lister = Lister { subscription: self, log, request, step: ListStep::default() };
        while let Some(Reverse((id, at))) = remaining.pop().filter(|_| lister.step.next.is_none()) {
            let source = &self.partitions[at];
            if !source.is_deleted(log) {
                let page = source.committed_page(log, page);
                let from = source.floor(log).max(if id == first { first_offset } else { 0 });
                lister.step.is_partial |= !source.progress.are_states_known(&self.policy);
                lister.step.next = lister.list_partition(source, from, page.as_deref()).map(|at| (id, at));
            }
        }
        lister.step
    }
}

impl Source {
    /// Returns the first stable batch at or after `offset`, and the offset at which to continue if there is none.
    ///
    /// # Errors
    /// The page to read, if the offset is neither in memory nor in `page`.
    pub(super) fn batch_at<'a>(
        &self,
        log: &'a Log,
        offset: u64,
        page: Option<&'a Page>,
    ) -> Result<(Option<Batch<'a>>, u64), Want> {
        let (partition, (topic_id, number)) = (log.partition(self.handle), self.id());
        let (batch, end) = if !log.storage.disk.has_disk() || offset >= partition.memory_start() {
            let batch = log.partitions().committed_batches(self.handle, offset, &log.storage.memory).next();
            (batch, partition.last_stable_offset())
        } else if let Some(page) = page.filter(|page| page.covers(topic_id, number, offset)) {
            if let Some((_, end)) = page.gap_at(offset) {
                return Ok((None, end));
            }
            (page.batches(offset).next(), page.gap_after(offset).unwrap_or(page.end()))
        } else {
            let end = partition.memory_start();
            return Err(Want { topic_id, partition: number, offset, since_ns: 0, end, records: 0 });
        };
        Ok((batch.filter(|batch| batch.base < partition.last_stable_offset()), end))
    }
}

impl Lister<'_> {
    fn must_stop(&self) -> bool {
        self.step.want.is_some()
            || self.step.records.len() >= self.request.count_max
            || self.step.scanned_bytes >= READ_SCAN_BYTES_MAX
    }

    /// Returns the offset at which to continue, or `None` at the end of the partition.
    fn list_partition(&mut self, source: &Source, mut from: u64, page: Option<&Page>) -> Option<u64> {
        let end = self.log.partition(source.handle).last_stable_offset();
        let ListRequest { state, now_ns, .. } = *self.request;
        while from < end {
            let (ranges, searched_to) =
                source.progress.candidates(&self.subscription.policy, state, from, now_ns);
            let searched_to = searched_to.min(end);
            for range in ranges.iter().take_while(|range| range.start < searched_to) {
                from = from.max(range.start);
                while from < range.end.min(end) {
                    if self.must_stop() {
                        return Some(from);
                    }
                    from = self.read_at(source, from, page);
                }
            }
            from = from.max(searched_to);
            self.step.scanned_bytes += SEARCH_BYTES;
            if self.step.scanned_bytes >= READ_SCAN_BYTES_MAX {
                return Some(from);
            }
        }
        None
    }

    /// Lists the first batch at or after `offset`, or requests its page. Returns the next offset.
    fn read_at(&mut self, source: &Source, offset: u64, page: Option<&Page>) -> u64 {
        match source.batch_at(self.log, offset, page) {
            Ok((batch, end)) => batch.map_or(end, |it| self.list_batch(source, &it, offset)).max(offset + 1),
            Err(want) => {
                self.step.want = Some(want);
                offset
            }
        }
    }

    fn list_batch(&mut self, source: &Source, batch: &Batch<'_>, from: u64) -> u64 {
        let ListRequest { key, task, state: wanted, count_max, now_ns, .. } = *self.request;
        let (log, records, mut next) = (self.log, &mut self.step.records, batch.end());
        self.step.scanned_bytes +=
            self.subscription.visit_unsettled((log, source), batch, from, now_ns, |record, state| {
                let Some(state) = state.filter(|it| wanted.is_none() || it.delivery_state() == wanted) else {
                    return;
                };
                if key.is_some() && record.key != key {
                    return;
                }
                let job = Job::of(record, 0, source.job_source(log, true)).unwrap_or_default();
                if task.is_some_and(|task| task.as_bytes() != job.task) {
                    return;
                }
                if records.len() >= count_max {
                    next = next.min(record.offset as u64);
                    return;
                }
                let value = record.value.unwrap_or_default();
                let text = |id: &[u8]| str::from_utf8(id).ok().filter(|id| !id.is_empty()).map(str::to_owned);
                records.push(ListedRecord {
                    publisher_id: text(job.id),
                    origin_id: text(job.origin_id),
                    task: text(job.task),
                    position: (source.id(), record.offset as u64),
                    topic: source.topic_name(log, record).into(),
                    timestamp_ms: record.timestamp_ms,
                    key: record.key.map(<[u8]>::to_vec),
                    preview: (value[..value.len().min(PREVIEW_BYTES)].to_vec(), value.len()),
                    state,
                });
            });
        next
    }
}
