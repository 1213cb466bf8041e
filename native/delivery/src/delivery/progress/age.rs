//! Finds how long the scanned records have been deliverable.

use super::{Progress, Schedule, Status};

/// Maximum number of released delayed records that one query examines.
const RELEASED_MAX: usize = 256;

impl Progress {
    /// Returns the earliest due time of the scanned, unsettled records from offset `start_offset`, or
    /// [`i64::MAX`]. Also returns the offset from which the log may have an earlier one.
    ///
    /// A job that has been suspended ages from the end of its wait. Where that time is not stored,
    /// `woken_ns` provides it for an offset and a delivery number.
    pub(crate) fn oldest_due(
        &self,
        start_offset: u64,
        mut woken_ns: impl FnMut(u64, u16) -> i64,
    ) -> (i64, Option<u64>) {
        let mut has_woken = false;
        let mut end_of_wait_ns = |offset, status, delivered| match status {
            Status::Waiting { until_ns } => until_ns,
            _ if std::mem::replace(&mut has_woken, true) => i64::MAX,
            _ => woken_ns(offset, delivered),
        };
        let mut due_ns = self.delays.schedule.as_deref().map_or(i64::MAX, Schedule::due_ns);
        let earliest = self.parked.earliest().and_then(|due| self.parked.get(due.offset));
        let earliest = earliest.filter(|(_, parked)| parked.attempts.was_suspended());
        for (due, parked) in
            earliest.into_iter().chain(self.parked.iter_from(start_offset).take(RELEASED_MAX))
        {
            if parked.attempts.was_suspended() {
                let status = Status::of_parked(due);
                due_ns = due_ns.min(end_of_wait_ns(due.offset, status, parked.attempts.delivered));
                continue;
            }
            due_ns = due_ns.min(parked.since_ns);
            if !parked.was_delayed {
                break;
            }
        }
        let mut rescan_from = None;
        let oldest = self
            .keys
            .queues
            .by_first()
            .first()
            .and_then(|(from, key)| Some((*from, self.keys.queues.get(*key)?)));
        if let Some((from, queue)) = oldest.filter(|(_, queue)| !queue.is_blocked) {
            match queue.held.front() {
                Some(held) => due_ns = due_ns.min(held.append_ns),
                None => rescan_from = Some(from.max(start_offset)),
            }
        }
        for (offset, open) in self.open.range(start_offset..).take(RELEASED_MAX) {
            if open.attempts.was_suspended() {
                due_ns = due_ns.min(end_of_wait_ns(*offset, open.status, open.attempts.delivered));
                continue;
            }
            due_ns = due_ns.min(open.since_ns);
            if !open.was_delayed {
                return (due_ns, rescan_from);
            }
        }
        (due_ns, Some(rescan_from.unwrap_or(self.next).max(start_offset)))
    }

    /// Returns `true` if suspended jobs can hide a due record from [`Progress::oldest_due`].
    pub(crate) fn exceeds_age_scan(&self) -> bool {
        self.parked.len().max(self.open.waiting().len()) >= RELEASED_MAX
    }

    /// Returns `true` if a record's job has been suspended, and waits.
    pub(crate) fn is_suspended(&self, offset: u64) -> bool {
        matches!(self.status_of(offset), Some((Status::Waiting { .. }, it)) if it.was_suspended())
    }

    /// Returns a lower bound for the append time of the next record; 0 if none is known.
    pub(crate) fn position_ns(&self) -> i64 {
        self.batch_ns.max(self.since_ns)
    }
}
