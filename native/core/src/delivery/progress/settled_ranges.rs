//! Finds the offset ranges that a subscription no longer needs, for retention.

use super::Progress;
use super::by_state::QUEUES_MAX;
use std::ops::Range;

impl Progress {
    /// Returns the sorted ranges at or above `from` in which every record is settled, and the offset at
    /// which to continue if there may be more. It visits about `count_max` unsettled records per state.
    ///
    /// A record counts as unsettled if only the log shows its state.
    #[must_use]
    pub fn settled_ranges(&self, from: u64, count_max: usize) -> (Vec<Range<u64>>, Option<u64>) {
        let located_end = self.located_end();
        let mut end = located_end;
        let mut needed: Vec<Range<u64>> = Vec::new();
        let mut add = |offsets: &mut dyn Iterator<Item = u64>| {
            for (count, offset) in offsets.enumerate() {
                if offset >= end || count >= count_max.max(1) {
                    end = end.min(offset);
                    break;
                }
                needed.push(offset..offset + 1);
            }
        };
        add(&mut self.open.range(from..).map(|(offset, _)| *offset));
        add(&mut self.keys.early.range(from..).map(|(offset, _)| *offset));
        add(&mut self.resumed.listed.range(from..).map(|(offset, _)| *offset));
        add(&mut self.parked.iter_from(from).map(|(due, _)| due.offset));
        add(&mut self.schedule.iter().flat_map(|it| it.loaded_from(from)).map(|due| due.offset));
        let queues = || self.keys.queues.iter().take(QUEUES_MAX).map(|(_, queue)| queue);
        for queue in queues() {
            let first = queue.held.partition_point(|held| held.offset < from);
            add(&mut queue.held.range(first..).map(|held| held.offset));
        }
        needed.extend(queues().filter_map(|queue| queue.overflow).map(|rest| rest.from..rest.last + 1));
        needed.extend(self.schedule.iter().flat_map(|it| it.unloaded()).cloned());
        needed.push(end..u64::MAX);
        needed.sort_unstable_by_key(|range| range.start);
        let (mut settled, mut at) = (Vec::new(), from);
        for range in needed {
            if at < range.start {
                settled.push(at..range.start);
            }
            at = at.max(range.end);
        }
        (settled, (end < located_end).then_some(end))
    }

    /// Returns the offset below which memory lists every unsettled record, or a range that contains it.
    fn located_end(&self) -> u64 {
        if self.is_invalid() || self.infers_keys() || self.since_ns != 0 {
            return self.kept_from();
        }
        let queues = &self.keys.queues;
        let unvisited = queues.by_first().first().filter(|_| queues.len() > QUEUES_MAX);
        let rescanned = self.keys.anchors.values().copied();
        rescanned.chain(unvisited.map(|(offset, _)| *offset)).fold(self.next, u64::min)
    }
}
