//! Remembers which leases expired, for late acks and failure reasons. This is not persisted.

use super::{Policy, Progress, Status, RESTORED_CONSUMER};
use std::collections::BTreeMap;

/// The failure reason of a record whose lease expired, unless a consumer has given one.
pub const LEASE_EXPIRED_REASON: &str = "lease expired";

#[derive(Clone, Debug, Default)]
pub(super) struct ExpiredLeases {
    /// The number of each record's last delivery that timed out.
    deliveries: BTreeMap<u64, u16>,
    /// Settled records are removed when there are this many entries, so that an ack pays nothing.
    prune_at_count: usize,
}

impl Progress {
    pub(super) fn note_expired_lease(&mut self, offset: u64) {
        let mut expired = std::mem::take(&mut self.expired_leases);
        if expired.deliveries.len() >= expired.prune_at_count {
            expired.deliveries.retain(|offset, _| self.status_of(*offset).is_some());
            expired.prune_at_count = 2 * expired.deliveries.len() + 16;
        }
        expired.deliveries.insert(offset, self.attempts(offset).delivered);
        self.expired_leases = expired;
    }

    /// Returns `true` if the last attempt of an unsettled record that has ended was ended by a timeout.
    #[must_use]
    pub fn has_timed_out(&self, offset: u64) -> bool {
        let Some(&delivery) = self.expired_leases.deliveries.get(&offset) else { return false };
        self.status_of(offset).is_some_and(|(status, attempts)| {
            delivery.saturating_add(matches!(status, Status::InFlight { .. }).into()) == attempts.delivered
        })
    }

    /// Restores an expired lease for the action that follows, unless the record was delivered again or is
    /// dead. The dead letter of a dead record may already be stored.
    ///
    /// If the action `keeps_lease`, the in-flight limits must also allow one more lease.
    pub fn restore_lease(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        keeps_lease: bool,
        now_ns: i64,
    ) {
        let Some((Status::Ready | Status::Suspect, attempts)) = self.status_of(offset) else { return };
        let is_latest = attempts.delivered == attempt && self.has_timed_out(offset);
        if !is_latest || keeps_lease && (!self.may_lease(policy) || self.is_at_key_limit(policy, offset)) {
            return;
        }
        self.expired_leases.deliveries.remove(&offset);
        if let Some((_, parked)) = self.parked.get(offset) {
            self.keys.queues.update(parked.key, |queue| queue.due.remove(&offset));
            self.unpark(policy, offset);
        }
        let until_ns = now_ns.saturating_add(1);
        self.set_status(offset, Status::InFlight { until_ns, consumer: RESTORED_CONSUMER });
        if offset >= self.next {
            self.resumed.leased_until_ns = self.resumed.leased_until_ns.max(until_ns);
        }
        self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
    }

    fn is_at_key_limit(&self, policy: &Policy, offset: u64) -> bool {
        let parked = self.parked.get(offset).map(|(_, parked)| parked.key);
        let key = self.open.get(offset).filter(|open| !open.has_turn).map(|open| open.key).or(parked);
        let queue = key.filter(|key| *key != 0).and_then(|key| self.keys.queues.get(key));
        queue.is_some_and(|queue| (1..=queue.active_count).contains(&policy.in_flight_per_key_max))
    }
}
