//! Counts a subscription's outcomes by the name of their task.

use super::job_stats::Durations;
use super::outcomes::{Job, Outcome, OutcomeKind};
use std::collections::BTreeMap;

/// The names that are counted separately until the counts are taken. Further ones share the empty name.
const NAMES_MAX: usize = 256;
/// The start of the reason with which a worker releases a task that it does not have.
const UNKNOWN_REASON: &str = "unknown task:";

/// The measurements of one task.
#[derive(Clone, Copy, Debug, Default)]
pub struct TaskCounts {
    /// The number of outcomes, by [`OutcomeKind`].
    pub outcomes: [u64; OutcomeKind::ALL.len()],
    /// The time from a delivery to its ack, nack or term.
    pub durations: Durations,
    /// Whether a worker has released it as unknown.
    pub is_unknown: bool,
    /// Whether a worker has run it.
    pub has_run: bool,
    /// Whether it has a failure that the history does not record under its name.
    pub has_unrecorded_failure: bool,
}

/// The measurements of a subscription's tasks. It allocates nothing without tasks.
#[derive(Default)]
pub struct TaskStats(BTreeMap<Box<[u8]>, TaskCounts>);

impl TaskStats {
    /// Counts an outcome, if its job is a task.
    #[inline]
    pub(crate) fn add(&mut self, outcome: &Outcome<'_>) {
        self.update(outcome.job.task, |counts| {
            counts.outcomes[outcome.kind as usize] += 1;
            if matches!(outcome.kind, OutcomeKind::Acknowledged | OutcomeKind::Failed) {
                counts.has_run = true;
                // An automatic ack has no time.
                if outcome.ended_ns != 0 {
                    counts.durations.add(outcome.leased_ns, outcome.ended_ns);
                }
            }
            let is_failure = !matches!(outcome.kind, OutcomeKind::Acknowledged | OutcomeKind::Cancelled);
            counts.has_unrecorded_failure |= is_failure && !outcome.job.records_task();
        });
    }

    /// Notes that a worker has released an encoded job without using an attempt.
    pub(crate) fn add_release(&mut self, mut job: &[u8], reason: &str) {
        if reason.starts_with(UNKNOWN_REASON) {
            self.update(Job::decode(&mut job).unwrap_or_default().task, |counts| counts.is_unknown = true);
        }
    }

    /// Returns the measurements since the last call.
    pub fn take(&mut self) -> impl Iterator<Item = (String, TaskCounts)> + use<> {
        let taken = std::mem::take(&mut self.0).into_iter();
        taken.map(|(name, counts)| (String::from_utf8_lossy(&name).into_owned(), counts))
    }

    #[inline]
    fn update(&mut self, task: &[u8], change: impl FnOnce(&mut TaskCounts)) {
        if task.is_empty() {
            return;
        }
        if let Some(counts) = self.0.get_mut(task) {
            return change(counts);
        }
        let name = if self.0.len() < NAMES_MAX { task } else { &[] };
        change(self.0.entry(name.into()).or_default());
    }
}
