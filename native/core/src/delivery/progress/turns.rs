//! Lets keys take turns.
//!
//! With fair delivery, every record waits in its key's queue until the key's turn, and is opened only
//! to be leased. Without it, stored backlogs take turns for the room below the in-flight limit.

use super::key_queues::KeyQueue;
use super::{KeyOrder, OpenRecords, Policy, Progress};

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
}

impl Progress {
    /// Returns the key and the offset of the record whose turn is next.
    fn turn(&self, policy: &Policy) -> Option<(u64, u64)> {
        let first = self.keys.queues.turns().next()?;
        let queue = self.keys.queues.get(first)?;
        // The first key has the fewest active records, so at its limit only unlimited key 0 is eligible.
        let key = if (1..=queue.active_count).contains(&policy.in_flight_per_key_max) { 0 } else { first };
        let offset = self.keys.queues.get(key)?.next_offset()?;
        let has_room = self.open.can_open(policy) && (!policy.is_fair || self.may_lease(policy));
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
            queue.last_turn = turn;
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
            self.queue_parked(offset);
        }
    }
}
