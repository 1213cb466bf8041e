//! Ends delivery attempts: acks, nacks, lease timeouts and dead letters.

use super::local_partition::{Source, Unwritten};
use super::outcome_router::{Ending, Report};
use super::requests_and_stats::{AckError, Dead, MS_NS};
use super::scan::hash_of;
use super::{PartitionId, Subscription};
use crate::delivery::ack_id::{AckId, AckKeys, InvalidAckId};
use crate::delivery::ack_request::{Ack, AckAction, AckRequest};
use crate::delivery::outcomes::OutcomeKind;
use crate::delivery::progress::{CancelResult, Progress, SEEKS_MAX, Settlement, Stale, Totals};
use crate::log::Log;

/// The reason of a late ack that the owner has accepted by withdrawing the dead letter. Only its outcome is left
/// to record. A consumer cannot give a reason for an ack.
const LETTER_WITHDRAWN: &str = "withdrawn";
/// The reason of a deferral that suspends a job. It is not an error.
const SUSPENSION: &str = "\0suspended";

fn has_unblocked(progress: &Progress) -> bool {
    progress.open.first_ready(0).is_some()
        || progress.keys.rescan_from().is_some()
        || progress.keys.has_unblocked_keys()
        || progress.parked.has_woken()
}

impl Subscription {
    /// Applies an ack, nack or other action to the delivery identified by `ack_id`.
    ///
    /// # Errors
    /// The reason why the action had no effect.
    pub fn acknowledge(
        &mut self,
        keys: &AckKeys,
        ack_id: &[u8],
        action: AckAction,
        now_ns: i64,
    ) -> Result<(), AckError> {
        self.apply_action(keys, &AckRequest::new(action), &Ack::new(ack_id, &[]), now_ns)
    }

    /// Applies a request to one of its leases. A reason that is not empty becomes the record's last error.
    /// See [`Progress::restore_lease`] for late requests.
    ///
    /// # Errors
    /// The reason why the action had no effect.
    pub fn apply_action(
        &mut self,
        keys: &AckKeys,
        request: &AckRequest,
        ack: &Ack,
        now_ns: i64,
    ) -> Result<(), AckError> {
        let AckRequest { action, accepts_late, ref reason, .. } = *request;
        let (id, at) = self.open_ack_id(keys, &ack.id)?;
        let progress = &mut self.partitions[at].progress;
        if id.subscription.wrapping_sub(self.id) != progress.seeks() {
            return Err(AckError::Stale);
        }
        let was_full = progress.is_full(&self.policy);
        // Process overdue leases first, so that a late action is rejected.
        if progress.due_ns() <= now_ns {
            self.has_freed |= self.expire(now_ns);
        }
        self.has_freed |= self.has_withheld_records();
        self.has_freed |= self.partitions[at].burst.is_active();
        let progress = &mut self.partitions[at].progress;
        let AckId { offset, attempt, .. } = id;
        // An ack is true whichever lease it is for, so only the other actions pay for this lookup.
        if action != AckAction::Ack && progress.leases().has_other(offset, id.until_ms) {
            return Err(AckError::Stale);
        }
        let keeps_lease = matches!(action, AckAction::Extend(_) | AckAction::Start(_));
        let restores = accepts_late && (!keeps_lease || self.has_room_to_restore(at, offset));
        let progress = &mut self.partitions[at].progress;
        if restores {
            progress.restore_lease(&self.policy, offset, attempt, keeps_lease, now_ns);
        }
        let kind = match action {
            AckAction::Ack => Some(OutcomeKind::Acknowledged),
            AckAction::Extend(_) | AckAction::Start(_) => None,
            _ if progress.cancelled.contains(offset) => Some(OutcomeKind::Cancelled),
            AckAction::Nack(_) | AckAction::Term => Some(OutcomeKind::Failed),
            AckAction::Defer(_) => None,
        };
        let leased_ns = kind.map_or(0, |_| progress.leases().start_ns(offset));
        let acks_any = action == AckAction::Ack && accepts_late && self.policy.accepts_any_ack_id();
        let is_leased = !acks_any || progress.is_leased(offset);
        let ending = kind.and_then(|_| self.partitions[at].ending_of(&self.policy, offset, is_leased));
        let progress = &mut self.partitions[at].progress;
        let is_suspension = matches!(action, AckAction::Defer(_)) && reason == SUSPENSION;
        if is_suspension {
            progress.note_suspension(offset, attempt);
        }
        let done = match action {
            AckAction::Ack if acks_any => progress.ack_any_delivery(offset, now_ns),
            AckAction::Ack if accepts_late && progress.ack_parked(offset, attempt) => Ok(()),
            AckAction::Ack => {
                let until_ns = (id.until_ms as i64).saturating_mul(MS_NS);
                progress.ack(offset, attempt, until_ns, now_ns)
            }
            AckAction::Nack(delay_ns) => progress.nack(&self.policy, offset, attempt, delay_ns, now_ns),
            AckAction::Defer(delay_ns) => progress.defer(&self.policy, offset, attempt, delay_ns, now_ns),
            AckAction::Extend(lease_ns) => progress.extend(offset, attempt, now_ns.saturating_add(lease_ns)),
            AckAction::Start(lease_ns) => progress.start(offset, attempt, now_ns.saturating_add(lease_ns)),
            AckAction::Term => progress.terminate(offset, attempt),
        };
        if done.is_err()
            && action == AckAction::Ack
            && self.policy.is_sqs_queue
            && progress.state_of(&self.policy, offset, 0, None, now_ns).name == "settled"
        {
            // The ack is a repeat, and the first one may not be committed yet.
            self.changed(at, Unwritten::Settled);
            return Ok(());
        }
        if !reason.is_empty()
            && done.is_ok()
            && action != AckAction::Ack
            && !keeps_lease
            && !is_suspension
            && !progress.cancelled.contains(offset)
        {
            progress.last_errors.set(&mut progress.pages, offset, reason);
        }
        self.has_freed |= was_full || has_unblocked(progress);
        if done.is_ok()
            && matches!(action, AckAction::Nack(_) | AckAction::Defer(_))
            && !progress.is_dead(offset)
        {
            if let (AckAction::Defer(_), Some(job)) = (action, progress.outcomes.jobs.get(&offset)) {
                self.outcomes.tasks.add_release(job, reason);
            }
            progress.outcomes.forget_job(offset);
        }
        if let Some(kind) = kind.filter(|_| done.is_ok()) {
            let stats = self.job_stats.get_or_insert_default();
            stats.failed += u64::from(kind == OutcomeKind::Failed);
            stats.durations.add(leased_ns, now_ns);
        }
        let is_withdrawn = action == AckAction::Ack && reason == LETTER_WITHDRAWN;
        if let Some(kind) = kind.filter(|_| done.is_ok() || is_withdrawn) {
            let error = if action == AckAction::Ack { "" } else { reason };
            self.outcomes.add(
                (at, &mut self.partitions[at]),
                ending,
                kind,
                Report { delivery: attempt, error, output: request.output(ack) },
                now_ns,
            );
        }
        let unwritten = match (done, action) {
            _ if is_withdrawn => Unwritten::Settled,
            (Err(Stale), _) => Unwritten::Nothing,
            (Ok(()), AckAction::Extend(_)) => Unwritten::Delivered,
            (Ok(()), _) => Unwritten::Settled,
        };
        match action {
            _ if done.is_err() => {}
            AckAction::Ack => self.counts.acked += 1,
            AckAction::Nack(_) => self.counts.nacked += 1,
            AckAction::Defer(_) | AckAction::Extend(_) | AckAction::Start(_) | AckAction::Term => {}
        }
        self.changed(at, unwritten);
        if is_withdrawn { Ok(()) } else { done.map_err(|Stale| AckError::Stale) }
    }

    /// Verifies an ack id of this subscription, and returns it with the index of its partition.
    #[inline]
    pub(super) fn open_ack_id(&self, keys: &AckKeys, ack_id: &[u8]) -> Result<(AckId, u32), AckError> {
        let id = keys.open(ack_id).map_err(|invalid| match invalid {
            InvalidAckId::Forged => AckError::Forged,
            InvalidAckId::Stale => AckError::Stale,
        })?;
        if id.subscription.wrapping_sub(self.id) > u64::from(SEEKS_MAX) {
            return Err(AckError::Foreign);
        }
        let unknown = if self.partitions.scope.is_some() { AckError::Elsewhere } else { AckError::Stale };
        Ok((id, self.partitions.index_of((id.topic_id, id.partition)).ok_or(unknown)?))
    }

    /// Cancels a record with this key and due time; see [`Progress::cancel`]. Returns `None` if its
    /// partition is not served here.
    pub fn cancel(
        &mut self,
        partition_id: PartitionId,
        offset: u64,
        key: Option<&[u8]>,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> Option<CancelResult> {
        let at = self.partitions.index_of(partition_id)?;
        let key = hash_of(key);
        let is_repeat = self.partitions[at].progress.cancelled.contains(offset);
        let ending = self.partitions[at]
            .ending_of(&self.policy, offset, false)
            .filter(|_| !is_repeat)
            .map(Ending::without_lease);
        let result = self.partitions[at].progress.cancel(offset, key, due_ns, now_ns);
        if matches!(result, CancelResult::Cancelled | CancelResult::Uncertain) {
            self.outcomes.add(
                (at, &mut self.partitions[at]),
                ending,
                OutcomeKind::Cancelled,
                Report::default(),
                now_ns,
            );
            let source = &mut self.partitions[at];
            source.forget_unread();
            source.progress.skip_settled_prefix();
            self.has_freed = true;
            self.isolation.forget_ended_trial(&self.partitions);
            self.changed(at, Unwritten::Settled);
        } else if result == CancelResult::Stopping && !is_repeat {
            self.changed(at, Unwritten::Settled);
        }
        Some(result)
    }

    /// Makes a delayed or retrying record due now; see [`Progress::promote`]. Returns `true` if it did.
    pub fn promote(
        &mut self,
        partition_id: PartitionId,
        offset: u64,
        due_ns: Option<i64>,
        now_ns: i64,
    ) -> bool {
        let Some(at) = self.partitions.index_of(partition_id) else { return false };
        let source = &mut self.partitions[at];
        let is_promoted = source.progress.promote(offset, due_ns, now_ns);
        if is_promoted {
            if offset >= source.progress.unread_from() {
                source.unread.due_ns = source.unread.due_ns.min(now_ns);
                source.progress.delays.unread = None;
            }
            self.has_freed = true;
            self.changed(at, Unwritten::Settled);
        }
        is_promoted
    }

    /// Makes some retries due now, in the order of partition id and offset from `start`. Returns their
    /// number, and the start of the next step or `None` at the end.
    pub fn promote_retries(
        &mut self,
        start: (PartitionId, u64),
        now_ns: i64,
    ) -> (usize, Option<(PartitionId, u64)>) {
        let indexes = self.partitions.iter().map(Source::id).zip(0..);
        let mut remaining: Vec<_> = indexes.filter(|(id, _)| *id >= start.0).collect();
        remaining.sort_unstable();
        let mut total = 0;
        for (id, at) in remaining {
            let from = if id == start.0 { start.1 } else { 0 };
            if total >= Progress::RETRIES_PER_STEP {
                return (total, Some((id, from)));
            }
            let (count, next) = self.partitions[at].progress.promote_retries(from, now_ns);
            total += count;
            if count > 0 {
                self.has_freed = true;
                self.changed(at, Unwritten::Settled);
            }
            if let Some(offset) = next {
                return (total, Some((id, offset)));
            }
        }
        (total, None)
    }

    /// Acknowledges every record leased to a consumer.
    pub fn ack_all(&mut self, consumer: u32) {
        self.has_freed |= self.has_withheld_records();
        for partition_id in self.in_flight.take_partition_ids(consumer) {
            let Some(at) = self.partitions.index_of(partition_id) else { continue };
            self.has_freed |= self.partitions[at].burst.is_active();
            let progress = &self.partitions[at].progress;
            let (was_full, offsets) = (progress.is_full(&self.policy), progress.open.leased_to(consumer));
            let count = offsets.len() as u64;
            for offset in offsets {
                let ending = self.partitions[at].ending_of(&self.policy, offset, true);
                self.partitions[at].progress.ack_leased(offset);
                self.outcomes.add(
                    (at, &mut self.partitions[at]),
                    ending,
                    OutcomeKind::Acknowledged,
                    Report::default(),
                    0,
                );
            }
            self.has_freed |= was_full || has_unblocked(&self.partitions[at].progress);
            if count > 0 {
                self.counts.acked += count;
                self.changed(at, Unwritten::Settled);
            }
        }
    }

    /// Returns `true` if acknowledgements since the last call may have made records deliverable.
    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.has_freed)
    }

    /// Sets how long after its append any record is first deliverable. Must be called before any pull.
    pub fn set_delay(&mut self, delay_ns: i64) {
        self.policy.delay_ns = delay_ns;
    }

    /// Sets how far node time is behind the wall clock, and advances the deadlines of delayed records.
    pub fn set_clock_lag(&mut self, lag_ns: i64) {
        const JITTER_NS: i64 = 100_000_000;
        if lag_ns - std::mem::replace(&mut self.policy.clock_lag_ns, lag_ns) > JITTER_NS {
            for at in self.partitions.indexes() {
                if self.partitions[at].progress.delays.has_pending() {
                    self.partitions[at].progress.reset_release_time();
                    self.changed(at, Unwritten::Nothing);
                }
            }
        }
    }

    /// Expires overdue leases and delays. Returns `true` if records became deliverable.
    pub fn expire(&mut self, now_ns: i64) -> bool {
        let mut is_ready = false;
        let mut timeouts = Vec::new();
        self.stalled.clear();
        while let Some(&(_, at)) = self.due.first().filter(|(due_ns, _)| *due_ns <= now_ns) {
            self.due.pop_first();
            let source = &mut self.partitions[at];
            if let Some(due_ns) = source.expiry_postponed_until_ns(now_ns) {
                source.due_ns = due_ns;
                self.due.insert((due_ns, at));
                continue;
            }
            source.due_ns = i64::MAX;
            let is_full = source.progress.is_full(&self.policy);
            let over = source.progress.expire(&self.policy, now_ns);
            if is_full {
                self.stalled.extend(source.progress.open.released());
            }
            self.counts.expired += over as u64;
            let first_timeout = timeouts.len();
            timeouts.extend(
                std::mem::take(&mut source.progress.failures.timeouts)
                    .into_iter()
                    .map(|timeout| (at, timeout)),
            );
            is_ready |= source.burst.expire(now_ns) || over > 0 && self.key_limits.is_enabled();
            is_ready |= source.progress.release_due(&self.policy, now_ns);
            is_ready |=
                has_unblocked(&source.progress) || source.progress.delays.needs_load(&self.policy, now_ns);
            for (_, timeout) in &timeouts[first_timeout..] {
                self.add_timeout(at, timeout, now_ns);
            }
            self.changed(at, if over > 0 { Unwritten::Delivered } else { Unwritten::Nothing });
        }
        if !timeouts.is_empty() {
            self.isolation.collect_suspects(&mut self.partitions, &self.policy, timeouts);
            is_ready |= self.has_withheld_records();
        }
        is_ready
    }

    /// Returns when [`Subscription::expire`] should next run; [`i64::MAX`] if never.
    #[inline]
    #[must_use]
    pub fn due_ns(&self) -> i64 {
        self.due.first().map_or(i64::MAX, |(due_ns, _)| *due_ns)
    }

    /// Takes the consumer id of each lease that the last expiry check ended in a full partition.
    pub fn take_stalled(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.stalled)
    }

    /// Returns what retention limits should keep in the partitions that have dead records, or retries that
    /// are not written yet: the first offset, and the time until which it is needed.
    pub fn take_failures(&mut self, now_ns: i64) -> Vec<(PartitionId, u64, i64)> {
        let mut found = Vec::new();
        for at in self.writes.settled().chain(self.dead.iter()) {
            let source = &mut self.partitions[at];
            let failures = source.progress.take_failures(now_ns).filter(|_| !source.is_redrive);
            found.extend(failures.map(|(offset, due_ns)| (source.id(), offset, due_ns)));
        }
        found
    }

    /// Returns up to `count_max` records that are waiting to be dead-lettered.
    pub fn dead(&mut self, count_max: usize) -> Vec<Dead> {
        let mut found = Vec::new();
        for _ in 0..self.dead.len() {
            let known = found.len();
            if known == count_max {
                break;
            }
            let Some(at) = self.dead.pop() else { break };
            let source = &self.partitions[at];
            let dead = source.progress.dead().take(count_max - known);
            found.extend(dead.map(|(offset, attempts, cause)| Dead {
                topic_id: source.topic_id,
                partition: source.number,
                offset,
                attempts,
                cause,
            }));
            if found.len() > known {
                // Requeue at the back until all its dead records are settled.
                self.dead.push(at);
            }
        }
        found
    }

    /// Settles a dead record whose dead letter is stored. Does nothing if a seek has made the record
    /// deliverable again.
    pub fn settle_dead(&mut self, topic_id: u64, partition: u16, offset: u64) {
        self.settle_dead_as(
            (topic_id, partition),
            offset,
            Settlement::DeadLettered,
            Totals { dead: 1, ..Totals::default() },
        );
    }

    /// Settles a dead record that is no longer readable. It counts as lost unless it was purged.
    pub fn lose_dead(&mut self, log: &Log, partition_id: PartitionId, offset: u64) {
        let Some(at) = self.partitions.index_of(partition_id) else { return };
        let source = &self.partitions[at];
        let is_purged = !source.is_deleted(log) && log.purged_until(source.handle, offset).is_some();
        self.settle_dead_as(
            partition_id,
            offset,
            Settlement::Unknown,
            Totals { lost: (!is_purged).into(), ..Totals::default() },
        );
    }

    /// Settles a dead record that is not forwarded because of a dead-letter loop, as dropped.
    pub fn drop_dead(&mut self, partition_id: PartitionId, offset: u64) {
        self.settle_dead_as(
            partition_id,
            offset,
            Settlement::Dropped,
            Totals { dropped: 1, ..Totals::default() },
        );
    }

    fn settle_dead_as(&mut self, partition_id: PartitionId, offset: u64, cause: Settlement, totals: Totals) {
        let Some(at) = self.partitions.index_of(partition_id) else { return };
        let ending = self.partitions[at]
            .ending_of(&self.policy, offset, true)
            .filter(|_| cause == Settlement::DeadLettered)
            .map(Ending::without_lease);
        let progress = &mut self.partitions[at].progress;
        let error = ending.as_ref().and_then(|_| progress.last_error(offset)).unwrap_or_default().to_owned();
        if progress.settle_dead(offset) {
            progress.settlements.record(&mut progress.pages, offset..offset + 1, cause);
            self.outcomes.add(
                (at, &mut self.partitions[at]),
                ending,
                OutcomeKind::Dead,
                Report { error: &error, ..Report::default() },
                0,
            );
            self.tally(at, totals);
            self.changed(at, Unwritten::Settled);
        }
    }

    /// Returns `true` if the end of any attempt may release a suspect or a fenced record.
    fn has_withheld_records(&self) -> bool {
        self.isolation.has_suspects(&self.partitions) || !self.fences.is_empty()
    }
}
