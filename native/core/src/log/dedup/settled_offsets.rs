//! What the driver has reported about the messages that all subscriptions have settled.
//!
//! A report has a partition's *settled offset*, below which every message is settled, and some of the
//! settled ranges above it. It replaces what was known about those offsets, because a seek or a new
//! subscription makes messages unsettled again. An offset that no report covers counts as unsettled.

use crate::log::clock::seconds;
use crate::offset_set::OffsetSet;
use std::collections::BTreeMap;
use std::ops::Range;

/// Seconds for which a report that a partition has no subscription also covers later messages.
const UNSUBSCRIBED_S: u64 = 3;

/// A leader's report on one partition.
#[derive(Clone, Debug, Default)]
pub struct SettledReport {
    /// Every message below this offset is settled.
    pub offset: u64,
    /// The settled ranges from the offset that the request named.
    pub ranges: Vec<Range<u64>>,
    /// The offset at which the search for `ranges` stopped, unless it reached the end.
    pub next_offset: Option<u64>,
}

/// The settled messages of one partition.
#[derive(Default)]
pub(super) struct Settled {
    /// The settled offset.
    pub offset: u64,
    /// All settled offsets, including those below `offset`.
    pub offsets: OffsetSet,
    /// The offset from which the next report lists ranges.
    pub next_offset: u64,
    /// The offsets whose ranges have been reported since the last sweep.
    pub reported: Range<u64>,
    /// Until this time, the partition is known to have no subscription.
    unsubscribed_until_ns: i64,
}

impl Settled {
    pub(super) fn below(offset: u64) -> Self {
        Self { offset, offsets: std::iter::once(0..offset).collect(), ..Self::default() }
    }

    /// Returns the state of a partition that ends at `end` and has no subscription.
    pub(super) fn unsubscribed(end: u64, now_ns: i64) -> Self {
        Self { unsubscribed_until_ns: now_ns + seconds(UNSUBSCRIBED_S), ..Self::below(end) }
    }

    /// Applies a report on a partition whose local log has the offsets `stored`.
    pub(super) fn apply(&mut self, report: &SettledReport, stored: Range<u64>) {
        let offset = report.offset.max(stored.start);
        let covered = self.next_offset..report.next_offset.unwrap_or(u64::MAX);
        if offset < self.offset {
            self.offsets = OffsetSet::new();
        }
        self.offsets.remove(covered.clone());
        self.offsets.insert(0..offset);
        self.offsets.extend(report.ranges.iter().map(|range| range.start..range.end.min(stored.end)));
        self.reported = if self.reported.is_empty() { covered } else { 0..u64::MAX };
        self.offset = offset;
        self.next_offset = report.next_offset.unwrap_or_default();
        self.unsubscribed_until_ns = 0;
    }
}

/// The partitions that have had job ids, by handle.
#[derive(Default)]
pub(super) struct SettledOffsets(pub BTreeMap<u32, Settled>);

impl SettledOffsets {
    /// Returns whether a message may be unsettled. The driver reports on its partition from now on.
    pub(super) fn may_be_unsettled(&mut self, handle: u32, offset: u64, now_ns: i64) -> bool {
        let settled = self.0.entry(handle).or_default();
        offset >= settled.offset
            && now_ns >= settled.unsubscribed_until_ns
            && !settled.offsets.contains(offset)
    }

    /// Returns a partition's first settled offset at or above `offset`.
    pub(super) fn first_from(&self, handle: u32, offset: u64) -> Option<u64> {
        Some(self.0.get(&handle)?.offsets.within(offset..u64::MAX).next()?.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(
        settled: &mut Settled,
        offset: u64,
        ranges: &[(u64, u64)],
        next: Option<u64>,
    ) -> Vec<(u64, u64)> {
        let ranges = ranges.iter().map(|&(start, end)| start..end).collect();
        settled.apply(&SettledReport { offset, ranges, next_offset: next }, 0..100);
        settled.offsets.within(0..u64::MAX).map(|range| (range.start, range.end)).collect()
    }

    #[test]
    fn a_report_replaces_only_the_offsets_that_it_covers() {
        let settled = &mut Settled::default();
        assert_eq!(apply(settled, 5, &[(10, 20)], Some(30)), [(0, 5), (10, 20)]);
        assert_eq!(apply(settled, 6, &[(40, 200)], None), [(0, 6), (10, 20), (40, 100)]);
        assert_eq!(apply(settled, 6, &[(10, 15)], Some(50)), [(0, 6), (10, 15), (50, 100)]);
        assert_eq!(apply(settled, 2, &[], None), [(0, 2)]);
    }
}
