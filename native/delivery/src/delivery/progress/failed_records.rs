//! Finds the unsettled records that have failed, so that retention limits can wait for them.

use super::Progress;
use super::attempt_counts::Attempts;
use super::open_record::Status;
use crate::log::Bounds;
use std::ops::Range;

/// Parked records that one search visits.
const PARKED_MAX: usize = 4_096;

fn is_failed(status: Status, attempts: Attempts) -> bool {
    let leased_count = u16::from(matches!(status, Status::InFlight { .. }));
    attempts.delivered > leased_count || matches!(status, Status::Dead(_))
}

impl Progress {
    /// Returns the lowest offset and the latest due time of the dead records, and of the retries that were
    /// scheduled since the last call.
    pub(crate) fn take_failures(&mut self, now_ns: i64) -> Option<(u64, i64)> {
        let dead = self.dead().next().map(|(offset, ..)| (offset, now_ns));
        let found = self.failures.new_retries.take().into_iter().chain(dead);
        found.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)))
    }

    /// Returns a lower bound for the unsettled records that have failed, or [`u64::MAX`] if there are none.
    #[must_use]
    pub fn first_failure(&self) -> u64 {
        let mut restored =
            self.resumed.listed.range(self.next..).filter_map(|(at, it)| Some((*at, it.status()?)));
        let mut parked = self.parked.iter_from(0).enumerate();
        let firsts = [
            self.open.iter().find(|(_, it)| is_failed(it.status, it.attempts)).map(|(at, _)| *at),
            self.keys.early.iter().find(|(_, it)| is_failed(it.status, it.attempts)).map(|(at, _)| *at),
            restored.find(|(_, it)| is_failed(it.0, it.1)).map(|(at, _)| at),
            parked
                .find(|(count, (_, it))| it.attempts.delivered > 0 || *count >= PARKED_MAX)
                .map(|it| it.1.0.offset),
        ];
        firsts.into_iter().flatten().fold(u64::MAX, u64::min)
    }

    /// Counts the leased records in `offsets`, and the other unsettled ones that have failed.
    ///
    /// Unless `attempts_max` is 0, a failed record counts only if that limit would make it dead.
    #[must_use]
    pub fn count_attempted(&self, offsets: Range<u64>, attempts_max: u16) -> (u64, Bounds) {
        let early = self.keys.early.range(offsets.clone()).map(|(at, it)| (*at, it.status, it.attempts));
        let mut records = early.chain(self.statuses(offsets));
        let (mut leased, mut failed) = (0, 0);
        // The parked records come last, and none of them is leased.
        let unparked_max = self.unsettled_count() + self.keys.early.len() + self.resumed.listed.len();
        for (_, status, attempts) in records.by_ref().take(unparked_max + PARKED_MAX) {
            let is_leased = matches!(status, Status::InFlight { .. });
            leased += u64::from(is_leased);
            let would_die = attempts.count() >= attempts_max && !matches!(status, Status::Dead(_));
            failed +=
                u64::from(!is_leased && is_failed(status, attempts) && (attempts_max == 0 || would_die));
        }
        let unvisited = records.next().map_or(0, |_| self.parked.len());
        (leased, Bounds { least: failed, most: failed + unvisited as u64 })
    }

    /// Returns `true` if the record at `offset` is unsettled and has failed.
    #[must_use]
    pub fn has_failed(&self, offset: u64) -> bool {
        self.status_of(offset).is_some_and(|(status, attempts)| is_failed(status, attempts))
    }
}
