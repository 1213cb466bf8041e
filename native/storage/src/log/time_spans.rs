//! Tracks the largest record timestamp in the newest offsets of each led partition.
//!
//! The driver moves closed spans to the replicated time index. See `sprawl/broker/timestamps/`.

use super::Log;
use crate::batch::Header;
use crate::envelope::Envelope;
use hashbrown::{HashMap, HashSet};

/// The cost at which a span is closed. See [`scan_cost`].
pub const SPAN_COST: usize = 1 << 20;
/// The timestamp of a span whose records have none.
pub const NO_TIMESTAMP: i64 = -1;
/// The timestamp of a span without records.
pub const EMPTY_SPAN: i64 = -2;
const RECORD_COST: usize = 64;
const SPANS_PER_WRITE: usize = 8;
/// Bounds the memory of a partition whose spans the driver does not store.
const CLOSED_SPANS_MAX: usize = 65_536;
const DAY_NS: i64 = 86_400_000_000_000;

/// Estimates the work of scanning a batch, in bytes.
#[must_use]
pub fn scan_cost(header: &Header) -> usize {
    header.length.max(RECORD_COST * header.records_count.unsigned_abs() as usize)
}

/// A first offset, an end offset, and an upper bound of the timestamps between them.
pub type TimeSpan = (u64, u64, i64);

/// The span that a partition's leader is appending to.
#[derive(Clone, Copy, Default)]
pub struct OpenSpan {
    start: u64,
    timestamp_ms: i64,
    cost: u32,
    epoch: u32,
}

impl OpenSpan {
    /// Returns whether the span covers all later batches. Another leader's are not tracked.
    fn is_valid_in(&self, epoch: u32) -> bool {
        self.cost > 0 && self.epoch == epoch
    }

    /// Raises the span's timestamp.
    pub(super) fn include(&mut self, timestamp_ms: i64) {
        self.timestamp_ms = self.timestamp_ms.max(timestamp_ms);
    }
}

/// The closed spans that are not in the time index yet, by topic id and partition.
#[derive(Default)]
pub struct TimeSpans {
    closed: HashMap<(u64, u16), Vec<TimeSpan>>,
    due: HashSet<(u64, u16)>,
}

impl TimeSpans {
    /// Adds a batch that this node appends as the leader. `newest_ns` is the previous append time.
    #[inline]
    pub(super) fn track(
        &mut self,
        open: &mut OpenSpan,
        newest_ns: i64,
        envelope: &Envelope,
        header: &Header,
    ) {
        // Segments end at midnight too, so a span of a quiet partition is in few of them.
        let is_new_day = newest_ns != 0 && newest_ns / DAY_NS < envelope.append_ns / DAY_NS;
        if is_new_day || open.cost as usize >= SPAN_COST || !open.is_valid_in(envelope.epoch) {
            self.start_span(open, envelope, header.base_offset as u64, is_new_day);
        }
        open.cost += scan_cost(header).min(SPAN_COST) as u32;
        open.include(header.max_timestamp_ms);
    }

    #[cold]
    fn start_span(&mut self, open: &mut OpenSpan, envelope: &Envelope, start: u64, mut is_due: bool) {
        let id = (envelope.topic_id, envelope.partition);
        if open.is_valid_in(envelope.epoch) {
            let closed = self.closed.entry(id).or_default();
            if closed.len() == CLOSED_SPANS_MAX {
                closed.clear();
            }
            closed.push((open.start, start, open.timestamp_ms));
            is_due |= closed.len() >= SPANS_PER_WRITE;
        } else {
            self.closed.remove(&id);
        }
        if is_due {
            self.due.insert(id);
        }
        *open = OpenSpan { start, timestamp_ms: NO_TIMESTAMP, cost: 0, epoch: envelope.epoch };
    }

    /// Takes the partitions whose closed spans should be stored now.
    pub fn take_due(&mut self) -> Vec<(u64, u16)> {
        std::mem::take(&mut self.due).into_iter().collect()
    }

    /// Forgets a partition's closed spans up to the offset `end`.
    pub fn release(&mut self, id: (u64, u16), end: u64) {
        if let Some(closed) = self.closed.get_mut(&id) {
            closed.retain(|span| span.1 > end);
            if closed.is_empty() {
                self.closed.remove(&id);
            }
        }
    }
}

impl Log {
    /// Returns the adjacent spans that this node has tracked as a partition's leader. The last is open.
    #[must_use]
    pub fn recent_time_spans(&self, handle: u32) -> Vec<TimeSpan> {
        let partition = self.partition(handle);
        let open = partition.open_span;
        if !open.is_valid_in(self.leadership().slots().epoch(partition.slot))
            || !self.leadership().leads(handle, self.partitions())
        {
            return Vec::new();
        }
        let closed = self.time_spans.closed.get(&(self.topics().get(partition.topic).id, partition.number));
        closed
            .into_iter()
            .flatten()
            .copied()
            .chain([(open.start, partition.end, open.timestamp_ms)])
            .collect()
    }
}
