//! Keeps a subscription in step with the log's replaced ranges.

use super::local_partition::{Source, UnreadScan, Unwritten};
use super::{PartitionId, Subscription};
use crate::delivery::progress::{DeliveryState, LogUpdate, RecordState, Settlement};
use crate::log::{Log, Replaced};
use std::ops::Range;

impl Source {
    /// Returns whether a later record has replaced the one at `offset`.
    #[inline]
    pub(super) fn is_replaced(&self, log: &Log, offset: u64) -> bool {
        log.storage.replaced.contains(self.id(), offset)
    }

    /// Counts the replaced records among `offsets` that no scan has reached.
    pub(super) fn unread_replaced_count(&self, log: &Log, offsets: Range<u64>) -> u64 {
        let unread = || self.progress.unread_from().max(offsets.start)..offsets.end;
        log.storage.replaced.of(self.id()).map_or(0, |replaced| replaced.offsets().count(unread()))
    }

    /// Tells the log what the last scans have found.
    #[inline]
    pub(super) fn update_log(&mut self, log: &mut Log) {
        if !self.progress.replacements.log_updates.is_empty() {
            self.apply_log_updates(log);
        }
    }

    #[inline(never)]
    fn apply_log_updates(&mut self, log: &mut Log) {
        let id = self.id();
        for update in self.progress.replacements.log_updates.drain(..) {
            match update {
                LogUpdate::Started(offset) => log.storage.replaced.note_started(id, offset),
                LogUpdate::Replaced(offset) => log.mark_replaced(self.handle, offset),
            }
        }
    }
}

impl Subscription {
    /// Settles the tracked records of a partition that have been replaced. Returns `true` if there were any.
    #[inline]
    pub(super) fn settle_replaced(&mut self, log: &Log, at: u32) -> bool {
        let source = &self.sources[at as usize];
        let replaced =
            log.storage.replaced.of(source.id()).filter(|it| source.progress.lags_replacements(it));
        replaced.is_some_and(|replaced| self.apply_replaced(replaced, at))
    }

    #[inline(never)]
    fn apply_replaced(&mut self, replaced: &Replaced, at: u32) -> bool {
        let source = &mut self.sources[at as usize];
        // The last dry run and the last measurement of the lag may have stopped at a replaced record.
        source.checked.unread = None;
        source.unread = UnreadScan::new(source.unread.from);
        source.progress.delays.unread = None;
        let has_settled = !source.progress.is_invalid() && source.progress.settle_replaced(replaced);
        if has_settled {
            self.has_freed = true;
            self.forget_ended_trial();
            self.changed(at, Unwritten::Delivered);
        }
        has_settled
    }

    /// Corrects the result of [`Subscription::state_of`] for a record that is replaced, or waits for one that is.
    #[must_use]
    pub fn with_replacement(
        &self,
        log: &Log,
        (id, offset): (PartitionId, u64),
        state: RecordState,
    ) -> RecordState {
        let Some(source) = self.by_partition_id.get(&id).map(|at| &self.sources[*at as usize]) else {
            return state;
        };
        let progress = &source.progress;
        let is_waiting =
            !matches!(state.delivery_state(), None | Some(DeliveryState::Leased | DeliveryState::Dead));
        let was_passed = state.name == "settled"
            && log.storage.settled_offsets(source.handle).contains(offset)
            && !log.topics().get(source.topic).config().retention_acknowledged;
        if (is_waiting || was_passed) && source.is_replaced(log, offset) {
            return RecordState {
                name: "settled",
                settlement: Some(Settlement::Replaced),
                ..RecordState::default()
            };
        }
        let is_postponed = state.name == "retry" && state.attempts == 0;
        let mut running =
            progress.replacements.leased.range(..offset).filter(|(at, _)| progress.is_leased(**at));
        if is_postponed && running.next().is_some() {
            return RecordState { name: "predecessor", ..RecordState::default() };
        }
        state
    }
}
