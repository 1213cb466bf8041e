//! Keeps a subscription in step with the log's replaced ranges.

use super::local_partition::{Source, Unwritten};
use super::partitions::Partitions;
use super::{PartitionId, Subscription};
use crate::batch;
use crate::delivery::progress::{DeliveryState, LeasedJob, LogUpdate, RecordState, Settlement};
use crate::log::{Log, Position, Replaced};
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
        let replacements = &self.progress.replacements;
        if !replacements.log_updates.is_empty() || !replacements.remote_requests.is_empty() {
            self.apply_log_updates(log);
        }
    }

    #[inline(never)]
    fn apply_log_updates(&mut self, log: &mut Log) {
        let id = self.id();
        for update in std::mem::take(&mut self.progress.replacements.log_updates) {
            match update {
                LogUpdate::Started { subscription, offset, until_ns } => {
                    log.storage.replaced.note_started(id, subscription, offset, until_ns);
                    let floor = self.progress.floor();
                    self.progress.replacements.note_started(offset, floor);
                }
                LogUpdate::Replaced(offset) => {
                    log.storage.mark_replaced(self.handle, offset, &log.replication.leadership);
                }
            }
        }
        for request in self.progress.replacements.remote_requests.drain(..) {
            log.storage.request_remotely(&request);
        }
    }
}

/// Returns the job of a record, if that record is in memory.
fn job_in_memory(log: &Log, handle: u32, offset: u64) -> Option<LeasedJob> {
    let (mut scratch, found) =
        (Vec::new(), log.partitions().batches(handle, offset, &log.storage.memory).next()?);
    let record =
        batch::records(found.bytes, &mut scratch).ok()?.flatten().find(|it| it.offset as u64 == offset)?;
    Some(LeasedJob::Id(batch::key_hash(record.idempotency_key.unwrap_or_default())))
}

impl Subscription {
    /// Returns whether a replaced record of a job is leased in a partition, or could still be. `withdrawn` are
    /// the offsets that were just marked for that job.
    pub fn may_lease_replaced(&mut self, log: &Log, id: PartitionId, job: u128, withdrawn: &[u64]) -> bool {
        let Some(at) = self.partitions.index_of(id) else { return true };
        self.settle_replaced(log, at);
        let source = &mut self.partitions[at];
        let mut may_lease =
            withdrawn.iter().any(|it| !source.is_replaced(log, *it) || source.progress.is_leased(*it));
        // All copies of a job are withdrawn together, but an earlier replacement may have marked another record.
        if !source.is_redrive {
            for (offset, leased) in &mut source.progress.replacements.leased {
                if withdrawn.contains(offset) {
                    *leased = LeasedJob::Id(job);
                } else if *leased == LeasedJob::Unread {
                    *leased = job_in_memory(log, source.handle, *offset).unwrap_or(LeasedJob::Unread);
                }
                may_lease |= !matches!(*leased, LeasedJob::Id(other) if other != job);
            }
        }
        may_lease
    }

    /// Applies the response of another partition that lets a record proceed. Returns `true` if it is ready.
    pub fn clear_remote_step(&mut self, (id, offset): Position, step: u8, now_ns: i64) -> bool {
        let Some(at) = self.partitions.index_of(id) else { return false };
        let is_ready = self.partitions[at].progress.clear_step(offset, step, now_ns);
        if is_ready {
            self.has_freed = true;
            self.changed(at, Unwritten::Nothing);
        }
        is_ready
    }

    /// Settles the tracked records of a partition that have been replaced. Returns `true` if there were any.
    #[inline]
    pub(super) fn settle_replaced(&mut self, log: &Log, at: u32) -> bool {
        let source = &self.partitions[at];
        let replaced =
            log.storage.replaced.of(source.id()).filter(|it| source.progress.replacements.is_behind(it));
        replaced.is_some_and(|replaced| self.apply_replaced(replaced, at))
    }

    #[inline(never)]
    fn apply_replaced(&mut self, replaced: &Replaced, at: u32) -> bool {
        let source = &mut self.partitions[at];
        source.forget_unread();
        let has_settled = !source.progress.is_invalid() && source.progress.settle_replaced(replaced);
        if has_settled {
            self.has_freed = true;
            self.isolation.forget_ended_trial(&self.partitions);
            self.changed(at, Unwritten::Delivered);
        }
        has_settled
    }
}

impl Partitions {
    /// Corrects the result of [`Subscription::state_of`] for a record that is replaced, or waits for one that is.
    #[must_use]
    pub fn with_replacement(
        &self,
        log: &Log,
        (id, offset): (PartitionId, u64),
        state: RecordState,
    ) -> RecordState {
        let Some(source) = self.find(id) else {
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
        let is_postponed = matches!(state.name, "retry" | "checking") && state.attempts == 0;
        let mut running =
            progress.replacements.leased.range(..offset).filter(|(at, _)| progress.is_leased(**at));
        let awaits_remote = !source.is_redrive && progress.replacements.remote_waits.contains_key(&offset);
        if is_postponed && (awaits_remote || running.next().is_some()) {
            return RecordState { name: "predecessor", ..RecordState::default() };
        }
        if state.name == "retry" && !progress.was_delivered(offset) {
            return RecordState { name: "delayed", ..state };
        }
        state
    }
}
