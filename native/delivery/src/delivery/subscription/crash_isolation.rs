//! Keeps a message that crashes its consumer from taking other messages with it to the dead-letter topic.
//!
//! When a consumer dies, all its leases time out and the broker cannot tell which message was the cause. A record that is left
//! with one attempt by a timeout becomes a *suspect*, unless its lease was not started. Suspects are delivered one at a time, so
//! each fails or succeeds on its own. Other records are not delayed.
//!
//! If a last attempt times out together with an earlier delivery, it is repeated once as a suspect, so no
//! record runs more than `max_attempts` + 1 times. Suspects are not persisted, and this rule identifies them
//! again after a restart. Neither rule applies with `max_attempts: 1`.

use super::PartitionId;
use super::partitions::Partitions;
use crate::delivery::progress::{Policy, Timeout};
use crate::delivery::ready_queue::ReadyQueue;
use crate::log::Log;
use std::collections::VecDeque;

/// The suspects of a subscription.
#[derive(Default)]
pub struct Isolation {
    /// Partition and offset of each suspect, in delivery order. Entries that were settled since are skipped.
    suspects: VecDeque<(PartitionId, u64)>,
    current: Option<Trial>,
    /// Set while another node delivers its suspects. Only one node of a cluster may do so at a time.
    pub is_paused: bool,
}

/// The suspect that was released last.
#[derive(Clone, Copy)]
struct Trial {
    partition_id: PartitionId,
    offset: u64,
    /// Lowest delivery sequence among the leases that timed out since the release.
    oldest_timeout: u64,
}

impl Isolation {
    /// Returns `true` if a suspect may be waiting for its last attempt, or is in it.
    #[must_use]
    pub fn has_suspects(&self, partitions: &Partitions) -> bool {
        !self.suspects.is_empty() || self.trial_source(partitions).is_some()
    }

    /// Returns the index of the partition whose suspect is ready or in flight.
    fn trial_source(&self, partitions: &Partitions) -> Option<u32> {
        let trial = self.current?;
        let at = partitions.index_of(trial.partition_id)?;
        partitions[at].progress.open.is_ready_or_in_flight(trial.offset).then_some(at)
    }

    /// Finds the suspects among leases that timed out together. Each timeout comes with the index of its partition.
    pub(super) fn collect_suspects(
        &mut self,
        partitions: &mut Partitions,
        policy: &Policy,
        mut timeouts: Vec<(u32, Timeout)>,
    ) {
        if policy.is_sqs_queue {
            // SQS consumers fail by timing out, so every failing message would wait for its turn.
            return;
        }
        timeouts.sort_by_key(|(_, timeout)| timeout.sequence);
        let Some(oldest) = timeouts.first().map(|(_, timeout)| timeout.sequence) else { return };
        let Isolation { suspects, current, .. } = self;
        if let Some(trial) = current {
            trial.oldest_timeout = trial.oldest_timeout.min(oldest);
        }
        for (at, Timeout { offset, sequence, is_unstarted, .. }) in timeouts {
            let source = &mut partitions[at];
            let partition_id = source.id();
            let trial = current.take_if(|trial| (trial.partition_id, trial.offset) == (partition_id, offset));
            let is_behind_timeout = trial.map_or(oldest, |trial| trial.oldest_timeout) < sequence;
            let may_be_suspect = !is_unstarted || trial.is_some();
            if may_be_suspect && source.progress.suspect(policy, offset, is_behind_timeout) {
                suspects.push_back((partition_id, offset));
            }
        }
    }

    /// Makes the next suspect ready unless the previous one is still outstanding. Returns `true` if it did.
    pub(super) fn release_suspect(
        &mut self,
        log: &Log,
        partitions: &mut Partitions,
        ready: &mut ReadyQueue,
    ) -> bool {
        if self.is_paused || self.suspects.is_empty() {
            return false;
        }
        let outstanding = self.trial_source(partitions).map(|at| &partitions[at]);
        if outstanding.is_some_and(|source| !source.is_deleted(log)) {
            return false;
        }
        while let Some((partition_id, offset)) = self.suspects.pop_front() {
            let Some(at) = partitions.index_of(partition_id) else { continue };
            if partitions[at].progress.open.release_suspect(offset) {
                self.current = Some(Trial { partition_id, offset, oldest_timeout: u64::MAX });
                ready.push_first(at);
                return true;
            }
        }
        false
    }

    /// Forgets a trial that is over, because after a seek its offset can be delivered as a new record.
    pub(super) fn forget_ended_trial(&mut self, partitions: &Partitions) {
        if self.trial_source(partitions).is_none() {
            self.current = None;
        }
    }

    /// Ends the trial of a suspect whose topic was deleted: it will not be delivered, and must not hold up other nodes.
    pub(super) fn cancel_trial_in(&mut self, partitions: &Partitions, at: u32) {
        if self.trial_source(partitions) == Some(at) {
            self.current = None;
        }
    }
}
