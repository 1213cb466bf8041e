//! Starts and ends delivery attempts: leases, acks, nacks, timeouts and dead records.
//!
//! An action on an attempt that has ended returns [`Stale`] and has no effect.

use super::attempt_counts::LatestAttempt;
use super::job_reports::JobReport;
use super::{
    Attempts, Cause, Open, Parked, Policy, Progress, RESTORED_CONSUMER, SEEKS_MAX, Saved, Stale, Status,
    Timeout,
};

impl Progress {
    /// Marks a lease that was just granted as not started, and returns the updated attempt counts.
    pub fn prefetch(&mut self, policy: &Policy, offset: u64) -> Attempts {
        let attempts = self.attempts(offset);
        attempts.prefetch(policy);
        *attempts
    }

    /// Keeps a record that was just leased from becoming dead when that lease expires.
    pub(crate) fn keep_until_next_pull(&mut self, policy: &Policy, offset: u64) {
        let attempts = self.attempts(offset);
        if attempts.are_at_limit(policy) {
            attempts.await_receive();
        }
    }

    /// Makes a ready record dead if it has no attempts left, together with the next such records of its key.
    /// Returns `true` if it did.
    pub(crate) fn fail_if_exhausted(&mut self, policy: &Policy, offset: u64) -> bool {
        let is_exhausted = |open: &&Open| open.attempts.are_at_limit(policy);
        let Some(key) = self.open.get(offset).filter(is_exhausted).map(|open| open.key) else { return false };
        let followers =
            self.keys.queues.get(key).into_iter().flat_map(|queue| queue.early.range(offset + 1..));
        let exhausted =
            followers.take_while(|at| self.keys.early.get(*at).as_ref().is_some_and(is_exhausted));
        for offset in [offset].into_iter().chain(exhausted.copied()).collect::<Vec<_>>() {
            self.attempts(offset).use_up();
            self.keys.end_turn(&mut self.open, offset);
            self.set_status(offset, Status::Dead(Cause::Attempts));
        }
        true
    }

    /// Sets when the TTL of a record ends. No retry delay lasts longer, so an expired record does not block its key.
    pub(crate) fn set_expiry(&mut self, offset: u64, expiry_ns: i64) {
        let Some(open) = self.find(offset) else { return };
        open.expiry_ns = expiry_ns;
        if matches!(open.status, Status::Waiting { until_ns } if until_ns > expiry_ns) {
            self.set_status(offset, Status::Waiting { until_ns: expiry_ns });
        }
    }

    /// Returns when the last lease ends, including leases from before a restart; 0 if there is none.
    #[must_use]
    pub fn leased_until_ns(&self) -> i64 {
        let ends = self.listed().into_iter().filter_map(|(_, known)| known.leased_until_ns());
        ends.map(|until_ns| if until_ns == 0 { self.resumed.leased_until_ns } else { until_ns })
            .max()
            .unwrap_or(0)
    }

    /// Acknowledges a record that [`super::OpenRecords::leased_to`] has returned.
    pub fn ack_leased(&mut self, offset: u64) {
        if self.cancelled.contains(offset) {
            self.cancelled.withdraw(&mut self.pages, offset);
        }
        self.settle(offset);
    }

    /// Returns a record's attempt counts, or `Stale` unless this attempt is in flight.
    fn in_flight(&mut self, offset: u64, attempt: u16) -> Result<&mut Attempts, Stale> {
        let is_leased = if offset < self.next {
            self.find(offset).is_some_and(|open| matches!(open.status, Status::InFlight { .. }))
        } else {
            self.resumed.listed.get(&offset).is_some_and(|known| known.lease_end_ns().is_some())
        };
        is_leased.then(|| self.attempts(offset)).filter(|attempts| attempts.delivered == attempt).ok_or(Stale)
    }

    /// Returns the attempt counts of an open record, which may still be awaiting replay.
    pub(super) fn attempts(&mut self, offset: u64) -> &mut Attempts {
        if offset < self.next {
            return &mut self.find(offset).expect("it is open").attempts;
        }
        match self.resumed.listed.get_mut(&offset) {
            Some(Saved::Open { attempts, .. }) => attempts,
            _ => unreachable!("record {offset} is listed as open"),
        }
    }

    /// Acknowledges an in-flight record, or one leased until `until_ns` before a restart.
    pub fn ack(&mut self, offset: u64, attempt: u16, until_ns: i64, now_ns: i64) -> Result<(), Stale> {
        let was_stopping = self.is_stopping(offset);
        self.settle_acked(offset, attempt, until_ns, now_ns)?;
        if was_stopping {
            self.cancelled.withdraw(&mut self.pages, offset);
        }
        Ok(())
    }

    #[inline]
    fn settle_acked(&mut self, offset: u64, attempt: u16, until_ns: i64, now_ns: i64) -> Result<(), Stale> {
        // A previous leader may have delivered a record after it last persisted the state.
        let is_newer = |(_, parked): (_, Parked)| parked.attempts.delivered < attempt && until_ns > now_ns;
        if self.parked.get(offset).is_some_and(is_newer) {
            self.settle(offset);
            return Ok(());
        }
        if offset < self.next {
            if let Err(stale) = self.in_flight(offset, attempt) {
                let is_newer = |open: &Open| {
                    matches!(open.status, Status::Ready | Status::Withheld)
                        && open.attempts.delivered < attempt
                };
                self.find(offset).filter(|open| is_newer(open) && until_ns > now_ns).ok_or(stale)?;
            }
            self.settle(offset);
            return Ok(());
        }
        self.resumed.ack(offset, attempt, until_ns, now_ns)?;
        self.reports.forget(offset);
        self.last_errors.forget(&mut self.pages, offset);
        self.skip_settled_prefix();
        Ok(())
    }

    /// Fails an attempt. Redelivery follows after `delay_ns`, or on the retry schedule if `None`.
    pub fn nack(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        delay_ns: Option<i64>,
        now_ns: i64,
    ) -> Result<(), Stale> {
        let attempts = self.in_flight(offset, attempt)?;
        attempts.release();
        let step = usize::from(attempts.count()).min(policy.retry_ns.len());
        let scheduled_ns = step.checked_sub(1).map_or(0, |step| policy.retry_ns[step]);
        self.fail(policy, offset, now_ns.saturating_add(delay_ns.unwrap_or(scheduled_ns)), now_ns);
        Ok(())
    }

    /// Schedules redelivery after `delay_ns` without counting the attempt.
    pub fn defer(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        delay_ns: i64,
        now_ns: i64,
    ) -> Result<(), Stale> {
        let attempts = self.in_flight(offset, attempt)?;
        attempts.release();
        attempts.refund();
        self.fail(policy, offset, now_ns.saturating_add(delay_ns), now_ns);
        if self.open.ready().contains(&offset) {
            // Its turn was not used.
            self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
        }
        Ok(())
    }

    /// Notes that an attempt in flight suspends its job, which then has no age while it waits.
    pub(crate) fn note_suspension(&mut self, offset: u64, attempt: u16) {
        if let Ok(attempts) = self.in_flight(offset, attempt) {
            attempts.note_suspension();
        }
    }

    /// Sets the expiry of a record's lease.
    pub fn extend(&mut self, offset: u64, attempt: u16, until_ns: i64) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?;
        if offset >= self.next {
            self.set_status(offset, Status::InFlight { until_ns, consumer: RESTORED_CONSUMER });
        } else if let Some(Open { status: Status::InFlight { until_ns: ends_ns, .. }, .. }) =
            self.find(offset)
        {
            *ends_ns = until_ns;
        }
        self.open.due_ns = self.open.due_ns.min(until_ns);
        Ok(())
    }

    /// Like [`Progress::extend`], and makes a prefetched lease count as an attempt.
    pub fn start(&mut self, offset: u64, attempt: u16, until_ns: i64) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?.start();
        self.extend(offset, attempt, until_ns)
    }

    /// Marks an in-flight record for dead-lettering.
    pub fn terminate(&mut self, offset: u64, attempt: u16) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?.release();
        self.reports.forget(offset);
        if !self.end_cancelled_attempt(offset) {
            self.keys.end_turn(&mut self.open, offset);
            self.set_status(offset, Status::Dead(Cause::Terminated));
        }
        Ok(())
    }

    fn fail(&mut self, policy: &Policy, offset: u64, until_ns: i64, now_ns: i64) {
        self.reports.forget(offset);
        if self.end_cancelled_attempt(offset) {
            return;
        }
        let until_ns = self.find(offset).map_or(until_ns, |open| until_ns.min(open.expiry_ns));
        let is_last = self.attempts(offset).are_used_up(policy);
        let status = if is_last && policy.is_fifo_queue() && self.may_follow_live_record(offset) {
            // Its dead letter must not overtake that record's.
            self.attempts(offset).await_receive();
            Status::Ready
        } else if is_last {
            Status::Dead(Cause::Attempts)
        } else if until_ns <= now_ns {
            Status::Ready
        } else if policy.attempts_max == 0 && self.failures.is_over_limit(offset, now_ns) {
            // Without a last attempt, a record that always fails would suspend the limits forever.
            Status::Dead(Cause::Attempts)
        } else {
            self.failures.note_retry(offset, until_ns);
            Status::Waiting { until_ns }
        };
        self.keys.end_turn(&mut self.open, offset);
        self.set_status(offset, status);
    }

    /// Returns a lower bound for the next lease, retry or delay deadline; [`i64::MAX`] if none.
    #[must_use]
    pub fn due_ns(&self) -> i64 {
        self.open.due_ns.min(self.release_ns)
    }

    /// Ends overdue leases and retry delays. Returns the number of expired leases.
    pub fn expire(&mut self, policy: &Policy, now_ns: i64) -> usize {
        if now_ns < self.open.due_ns {
            return 0;
        }
        let mut over = Vec::new();
        self.failures.timeouts.clear();
        let mut due_ns = i64::MAX;
        for (offset, open) in self.open.iter().chain(&self.keys.early) {
            match open.status {
                Status::InFlight { until_ns, .. } | Status::Waiting { until_ns } if until_ns > now_ns => {
                    due_ns = due_ns.min(until_ns);
                }
                Status::InFlight { .. } => over.push((*offset, Some(open.sequence))),
                Status::Waiting { .. } => over.push((*offset, None)),
                _ => {}
            }
        }
        for (offset, until_ns) in self.resumed.leases_from(self.next) {
            if until_ns > now_ns {
                due_ns = due_ns.min(until_ns);
            } else {
                over.push((offset, Some(0)));
            }
        }
        self.open.due_ns = due_ns;
        for (offset, sequence) in over {
            if let Some(sequence) = sequence {
                let attempts = self.attempts(offset);
                attempts.expire();
                let is_unstarted = attempts.is_unstarted();
                let attempt = self.latest_attempt(offset);
                self.failures.timeouts.push(Timeout { offset, sequence, is_unstarted, attempt });
                self.fail(policy, offset, now_ns, now_ns);
            } else {
                self.set_status(offset, Status::Ready);
            }
        }
        self.check_invariants();
        self.failures.timeouts.len()
    }

    /// Returns `true` if any record is waiting to be dead-lettered.
    #[must_use]
    pub fn has_dead(&self) -> bool {
        !self.open.dead().is_empty() || !self.resumed.listed.is_empty() && self.dead().next().is_some()
    }

    /// Returns the offset, attempt count and cause of each record waiting to be dead-lettered.
    pub fn dead(&self) -> impl Iterator<Item = (u64, u16, Cause)> + '_ {
        let dead = self.open.dead().iter().filter_map(|offset| match self.status_of(*offset)? {
            (Status::Dead(cause), attempts) => Some((*offset, attempts.count(), cause)),
            _ => None,
        });
        // Include restored records, which are not replayed until the first pull.
        let ahead = self.resumed.dead.range(self.next..).filter_map(|offset| {
            match self.resumed.listed.get(offset)? {
                Saved::Dead(attempts, cause) => Some((*offset, attempts.count(), *cause)),
                _ => None,
            }
        });
        dead.chain(ahead)
    }

    /// Returns `true` if a record is waiting to be dead-lettered.
    pub(crate) fn is_dead(&self, offset: u64) -> bool {
        matches!(self.resumed.listed.get(&offset), Some(Saved::Dead(..)))
            || self.open.get(offset).is_some_and(|open| matches!(open.status, Status::Dead(_)))
    }

    /// Makes the restored leases last until `until_ns` at least. Returns `true` if any was extended.
    pub(crate) fn prolong_leases(&mut self, until_ns: i64) -> bool {
        let open = self.open.iter().filter_map(|(offset, open)| match open.status {
            Status::InFlight { until_ns, consumer: RESTORED_CONSUMER } => Some((*offset, until_ns)),
            _ => None,
        });
        let restored = open.chain(self.resumed.leases_from(self.next));
        let short: Vec<_> = restored.filter(|(_, end_ns)| *end_ns < until_ns).collect();
        for &(offset, _) in &short {
            self.set_status(offset, Status::InFlight { until_ns, consumer: RESTORED_CONSUMER });
        }
        !short.is_empty()
    }

    /// Sets the seek count of a partition that has delivered nothing yet.
    pub(crate) fn set_seeks(&mut self, seeks: u32) {
        self.seeks = seeks & SEEKS_MAX;
    }

    /// Settles a dead record. Returns `false` and does nothing if it is no longer dead.
    pub fn settle_dead(&mut self, offset: u64) -> bool {
        if matches!(self.resumed.listed.get(&offset), Some(Saved::Dead(..))) {
            self.resumed.listed.insert(offset, Saved::Settled);
            self.resumed.dead.remove(&offset);
            self.last_errors.forget(&mut self.pages, offset);
            self.skip_settled_prefix();
            return true;
        }
        let is_dead = self.is_dead(offset);
        if is_dead {
            self.settle(offset);
        }
        is_dead
    }

    /// Checks that an attempt is in flight, and keeps its progress `value`, if it has one.
    pub(crate) fn report(
        &mut self,
        offset: u64,
        attempt: u16,
        value: Option<&[u8]>,
        now_ns: i64,
    ) -> Result<(), Stale> {
        if self.leased_attempt(offset) != Some(attempt) {
            return Err(Stale);
        }
        if let Some(value) = value {
            self.reports.replace(offset, value, attempt, now_ns);
        }
        Ok(())
    }

    /// Makes a prefetched lease count as an attempt. Returns `true` if it did not already.
    pub(crate) fn note_start(&mut self, offset: u64) -> bool {
        let is_new =
            matches!(self.status_of(offset), Some((Status::InFlight { .. }, it)) if it.is_unstarted());
        if is_new {
            self.attempts(offset).start();
        }
        is_new
    }

    /// Returns the last report of a record's current attempt.
    #[must_use]
    pub fn last_report(&self, offset: u64) -> Option<&JobReport> {
        self.reports.get(offset, self.leased_attempt(offset)?)
    }

    fn leased_attempt(&self, offset: u64) -> Option<u16> {
        match self.status_of(offset)? {
            (Status::InFlight { .. }, attempts) => Some(attempts.delivered),
            _ => None,
        }
    }

    pub(crate) fn latest_attempt(&self, offset: u64) -> LatestAttempt {
        let attempts = self.status_of(offset).map_or_default(|(_, attempts)| attempts);
        let leased_ns = self.leases().info(offset).leased_ns;
        LatestAttempt { delivery: attempts.delivered, refunded: attempts.untried, leased_ns }
    }
}
