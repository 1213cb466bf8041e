//! Predicts which scanned records are delivered next, so that they can be read together.

use super::Progress;

/// How long before its due time a record is read.
const LEAD_NS: i64 = 2_000_000_000;
/// Keys that one prediction examines among those waiting for their turn.
const TURNS_MAX: usize = 2_048;
/// The most records of one key that are read ahead.
const DEPTH_MAX: usize = 1_024;

impl Progress {
    /// Returns up to `count_max` offsets for which `is_missing` holds, the most urgent first.
    ///
    /// The keys share `capacity`, the number of records that the caller can keep. A key is topped up
    /// once it has used half of its share.
    pub(crate) fn upcoming(
        &self,
        (count_max, capacity): (usize, usize),
        now_ns: i64,
        is_missing: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let blockers =
            self.open.iter().filter(|(offset, open)| self.keys.blockers.get(&open.key) == Some(offset));
        let keys = blockers.map(|(_, open)| open.key).chain(self.keys.queues.pending().take(TURNS_MAX));
        let queues: Vec<_> = keys.filter_map(|key| self.keys.queues.get(key)).collect();
        let depth =
            (capacity / queues.len().max(self.keys.queues.pending_count()).max(1)).clamp(1, DEPTH_MAX);
        let queued = queues.iter().flat_map(|queue| {
            let early = queue.early.iter().take(depth).filter(|offset| self.keys.early.contains_key(*offset));
            let offsets =
                queue.due.iter().chain(early).copied().chain(queue.held.iter().map(|held| held.offset));
            let offsets = offsets.chain(queue.demoted.iter().map(|(_, offset)| *offset));
            let mut probes = offsets.clone().step_by(depth.div_ceil(2)).take(2);
            let is_short = queue.due.len() + queue.held.len() + queue.demoted.len() <= depth.div_ceil(2);
            offsets.take(if is_short || probes.any(&is_missing) { depth } else { 0 })
        });
        let offsets = self.open.ready().iter().copied().chain(queued);
        let mut found: Vec<u64> = offsets.filter(|offset| is_missing(*offset)).take(count_max).collect();
        let (until_ns, count) = (now_ns.saturating_add(LEAD_NS), count_max - found.len());
        let mut due = self.parked.earliest_until(until_ns, count);
        due.extend(self.delays.schedule.iter().flat_map(|schedule| schedule.earliest_until(until_ns, count)));
        due.sort_unstable();
        found.extend(due.iter().map(|due| due.offset).filter(|offset| is_missing(*offset)).take(count));
        found
    }
}
