//! Lets keys take turns.
//!
//! With fair delivery, every record waits in its key's queue until the key's turn, and is opened only
//! to be leased. Without it, stored backlogs take turns for the room below the in-flight limit.
//!
//! A key that is at its rate limit is *throttled*: it takes no turns until its next token is due.

use super::key_queues::KeyQueue;
use super::{KeyOrder, OpenRecords, Policy, Progress};
use crate::delivery::key_rates::KeyRates;
use crate::limits::SUBSCRIPTION_FAIR_KEYS_MAX;

impl KeyOrder {
    /// Counts an open record as active for its key, although it was not opened in a turn.
    pub(super) fn begin_turn(&mut self, records: &mut OpenRecords, is_fair: bool, offset: u64) {
        let Some(open) = records.get_mut(offset).filter(|open| is_fair && !open.has_turn) else {
            return;
        };
        open.has_turn = true;
        let is_blocked = self.blockers.contains_key(&open.key);
        self.queues.update(open.key, |queue| {
            queue.active_count += 1;
            queue.is_blocked = is_blocked;
        });
    }

    /// Stops counting an open record as active for its key.
    #[inline]
    pub(super) fn end_turn(&mut self, records: &mut OpenRecords, offset: u64) {
        if self.queues.len() == 0 {
            return;
        }
        if let Some(open) = records.get_mut(offset).filter(|open| open.has_turn) {
            open.has_turn = false;
            self.queues.update(open.key, |queue| queue.active_count -= 1);
        }
    }

    /// Lets the keys whose throttle has ended take turns again. Returns when the next throttle ends.
    #[inline]
    pub(super) fn end_throttles(&mut self, now_ns: i64) -> i64 {
        while let Some(&(until_ns, key)) = self.queues.throttled().first() {
            if until_ns > now_ns {
                return until_ns;
            }
            self.queues.update(key, |queue| queue.throttled_until_ns = 0);
        }
        i64::MAX
    }

    /// Returns the number of throttled keys.
    pub(crate) fn throttled_count(&self) -> usize {
        self.queues.throttled().len()
    }

    /// Returns `true` if the scan cannot find further keys.
    pub(crate) fn has_too_many_keys(&self) -> bool {
        self.queues.len() >= SUBSCRIPTION_FAIR_KEYS_MAX
    }
}

impl Progress {
    /// Throttles a key and returns `true` if it may not deliver now.
    fn throttle(&mut self, rates: &mut KeyRates, key: u64, now_ns: i64) -> bool {
        let Some(queue) = self.keys.queues.get(key).filter(|_| key != 0) else { return false };
        let since_ns = if queue.throttled_since_ns == 0 { now_ns } else { queue.throttled_since_ns };
        let Some(until_ns) = rates.check(key, since_ns, now_ns) else { return false };
        self.keys.queues.update(key, |queue| {
            (queue.throttled_since_ns, queue.throttled_until_ns) = (since_ns, until_ns);
        });
        self.release_ns = self.release_ns.min(until_ns);
        true
    }

    /// Throttles the keys that are next in turn, up to the first one that may deliver now.
    pub(crate) fn throttle_turns(&mut self, policy: &Policy, rates: &mut KeyRates, now_ns: i64) {
        while self.turn(policy).is_some_and(|(key, _)| self.throttle(rates, key, now_ns)) {}
    }

    /// Throttles the key of a record that has had its turn. Returns `true` if the record must wait.
    pub(crate) fn throttle_ready(&mut self, rates: &mut KeyRates, offset: u64, now_ns: i64) -> bool {
        let key = self.open.get(offset).map_or(0, |open| open.key);
        self.throttle(rates, key, now_ns)
    }

    /// Returns the key and the offset of the record whose turn is next.
    fn turn(&self, policy: &Policy) -> Option<(u64, u64)> {
        let first = self.keys.queues.turns().next()?;
        let queue = self.keys.queues.get(first)?;
        // The first key has the fewest active records, so at its limit only unlimited key 0 is eligible.
        let key = if (1..=queue.active_count).contains(&policy.in_flight_per_key_max) { 0 } else { first };
        let offset = self.keys.queues.get(key)?.next_offset()?;
        let has_room = self.open.can_open(policy) && (!policy.is_fair || self.leases().may_grant(policy));
        (has_room && !self.is_replaying()).then_some((key, offset))
    }

    /// Returns the offset of the record that [`Progress::take_turn`] would open.
    #[must_use]
    pub fn next_turn(&self, policy: &Policy) -> Option<u64> {
        self.turn(policy).map(|(_, offset)| offset)
    }

    /// Opens the record whose turn is next, and returns its offset. It is ready unless it has no
    /// attempts left.
    pub fn take_turn(&mut self, policy: &Policy) -> Option<u64> {
        let (key, offset) = self.turn(policy)?;
        self.keys.turns_count += 1;
        let turn = self.keys.turns_count;
        let count_turn = |queue: &mut KeyQueue| {
            (queue.last_turn, queue.throttled_since_ns) = (turn, 0);
            queue.active_count += usize::from(policy.is_fair);
        };
        if self.keys.queues.get(key)?.due.is_empty() {
            self.keys.open_held(&mut self.open, key, policy.by_key && key != 0, count_turn);
        } else {
            self.keys.queues.update(key, |queue| {
                count_turn(queue);
                queue.due.remove(&offset);
            });
            self.unpark(policy, offset);
        }
        self.open.get_mut(offset).expect("it was just opened").has_turn = policy.is_fair;
        if self.is_dead(offset) {
            self.keys.end_turn(&mut self.open, offset);
        }
        Some(offset)
    }

    /// Returns `true` if an open record has had its turn.
    #[must_use]
    pub fn has_turn(&self, offset: u64) -> bool {
        self.open.get(offset).is_some_and(|open| open.has_turn)
    }

    /// Queues a ready record for the turn of its key, unless it has had its turn. `key` is the key hash
    /// of a delayed record.
    pub fn queue_for_turn(&mut self, offset: u64, key: Option<u64>) {
        if let Some(open) = self.open.get_mut(offset).filter(|open| !open.has_turn) {
            open.key = key.unwrap_or(open.key);
            self.park(offset);
            self.keys.queue_parked(&mut self.parked, offset);
        }
    }
}
