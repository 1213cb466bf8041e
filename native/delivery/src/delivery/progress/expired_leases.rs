//! Accepts late actions on leases that have expired.

use super::{Policy, Progress, RESTORED_CONSUMER, Stale, Status};

impl Progress {
    /// Restores an expired lease for the action that follows, unless the record was delivered again or is
    /// dead. The dead letter of a dead record may already be stored.
    ///
    /// If the action `keeps_lease`, the in-flight limit must also allow one more lease.
    pub fn restore_lease(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        keeps_lease: bool,
        now_ns: i64,
    ) {
        let Some((Status::Ready | Status::Withheld | Status::Suspect, attempts)) = self.status_of(offset)
        else {
            return;
        };
        let is_latest = attempts.delivered == attempt && attempts.has_expired();
        if !is_latest || keeps_lease && !self.leases().may_grant(policy) {
            return;
        }
        if keeps_lease && policy.is_fifo_queue() && self.has_left_batch(offset) {
            return;
        }
        if let Some((due, parked)) = self.parked.get(offset) {
            // It cannot be opened now, but `Progress::ack_parked` still accepts an ack.
            if offset >= self.next || self.keys.is_behind_blocker(offset, parked.key) {
                return;
            }
            self.keys.dequeue_parked(due, parked);
            self.unpark(policy, offset);
        }
        let delayed = self.open.get(offset).filter(|open| policy.by_key && open.was_delayed && open.key != 0);
        if let Some(key) = delayed.map(|open| open.key) {
            if !self.keys.blockers.contains_key(&key) {
                self.keys.set_delayed_blocker(key, offset);
            } else if keeps_lease && self.keys.is_behind_blocker(offset, key) {
                return;
            }
        }
        self.attempts(offset).restore_lease();
        let until_ns = now_ns.saturating_add(1);
        self.set_status(offset, Status::InFlight { until_ns, consumer: RESTORED_CONSUMER });
        self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
    }

    /// Settles a parked record whose latest lease has expired. Returns `false` if it is not such a record.
    pub(crate) fn ack_parked(&mut self, offset: u64, attempt: u16) -> bool {
        let attempts = self.parked.get(offset).map(|(_, parked)| parked.attempts);
        let is_latest = attempts.is_some_and(|it| it.delivered == attempt && it.has_expired());
        if is_latest {
            self.settle(offset);
        }
        is_latest
    }

    /// Acknowledges a record for any of its deliveries, whichever consumer has it now, unless it is dead.
    pub(crate) fn ack_any_delivery(&mut self, offset: u64, now_ns: i64) -> Result<(), Stale> {
        match self.status_of(offset) {
            Some((Status::Dead(_), _)) => Err(Stale),
            None if self.cancelled.contains(offset) => Err(Stale),
            Some(_) if offset < self.next || self.parked.get(offset).is_some() => {
                self.ack_leased(offset);
                Ok(())
            }
            // The replay has not reached it. Restored progress accepts a lease that is newer than its own.
            _ => self.ack(offset, u16::MAX, i64::MAX, now_ns),
        }
    }

    /// Returns the key of an open or parked record, unless the record already counts as active for it.
    pub(crate) fn key_without_turn(&self, offset: u64) -> Option<u64> {
        let parked = self.parked.get(offset).map(|(_, parked)| parked.key);
        self.open.get(offset).filter(|open| !open.has_turn).map(|open| open.key).or(parked)
    }
}
