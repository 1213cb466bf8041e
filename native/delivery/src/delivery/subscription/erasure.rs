//! Removes the errors and results of purged jobs from the stored progress.

use super::Subscription;
use super::local_partition::Unwritten;
use crate::delivery::outcomes::StoredOutcome;
use crate::delivery::outcomes::{Destination, purged_below};
use crate::log::Log;

/// The partitions that one step visits, unless one of them has pages.
const STEP_PARTITIONS_MAX: usize = 1_024;

/// The result of [`Subscription::erase_purged`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ErasureStep {
    /// The index of the partition at which to continue, if any.
    pub next: Option<usize>,
    /// Whether a purged job still has an outcome that its destination must get, so that the step must be repeated.
    pub has_outcomes: bool,
}

impl Subscription {
    /// Forgets what purged jobs have left in some partitions, from the one with the index `first` on.
    ///
    /// The next write of their progress replaces all of its pages, which can have obsolete entries.
    pub fn erase_purged(&mut self, log: &Log, first: usize) -> ErasureStep {
        let (mut step, mut end) = (ErasureStep::default(), first);
        while end < self.partitions.len().min(first + STEP_PARTITIONS_MAX) {
            let at = end as u32;
            end += 1;
            self.settle_removed(log, end - 1..end);
            step.has_outcomes |= self.drop_purged_history(log, at);
            let source = &mut self.partitions[at];
            let purged_end = purged_below(log, source.id()).unwrap_or(u64::MAX);
            let has_pages = source.progress.pages.request_rewrite();
            if source.progress.last_errors.forget_below(&mut source.progress.pages, purged_end) || has_pages {
                self.schedule(at, Unwritten::Delivered);
            }
            if has_pages {
                break;
            }
        }
        ErasureStep { next: (end < self.partitions.len()).then_some(end), ..step }
    }

    /// Drops the queued history of a partition's purged jobs. Returns `true` if they have other outcomes.
    fn drop_purged_history(&mut self, log: &Log, at: u32) -> bool {
        let source = &mut self.partitions[at];
        let (id, progress) = (source.id(), &mut source.progress);
        let is_purged = |stored: &StoredOutcome| stored.decode().is_some_and(|it| it.is_purged(log, id));
        let purged: Vec<_> = progress.outcomes.iter(Destination::History).filter(is_purged).collect();
        for stored in &purged {
            progress.outcomes.remove(&mut progress.pages, stored);
        }
        let has_others =
            Destination::ALL.into_iter().any(|to| progress.outcomes.iter(to).any(|it| is_purged(&it)));
        if !purged.is_empty() {
            self.schedule(at, Unwritten::Delivered);
        }
        has_others
    }
}
