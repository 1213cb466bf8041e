//! Finds how long the scanned records have been deliverable.

use super::{Progress, Schedule};

/// Maximum number of released delayed records that one query examines.
const RELEASED_MAX: usize = 256;

impl Progress {
    /// Returns the earliest due time of the scanned, unsettled records from offset `start_offset`, or
    /// [`i64::MAX`]. Also returns the offset from which the log may have an earlier one.
    pub(crate) fn oldest_due(&self, start_offset: u64) -> (i64, Option<u64>) {
        let mut due_ns = self.schedule.as_deref().map_or(i64::MAX, Schedule::due_ns);
        let rescan_from = self.rescan_from.filter(|_| self.free_count > 0);
        for (_, open) in self.open.range(start_offset..).take(RELEASED_MAX) {
            if !open.was_delayed {
                return (due_ns.min(open.append_ns), rescan_from.map(|from| from.max(start_offset)));
            }
            due_ns = due_ns.min(open.delayed_until_ns);
        }
        (due_ns, Some(rescan_from.unwrap_or(self.next).max(start_offset)))
    }

    /// Returns a lower bound for the append time of the next record; 0 if none is known.
    pub(crate) fn position_ns(&self) -> i64 {
        self.batch_ns.max(self.since_ns)
    }
}
