//! Opens the next record of a key once its blocker is settled, and loads evicted records for it.

use super::Progress;
use super::key_queues::{Held, KeyQueue};
use super::policy::Policy;

impl Progress {
    /// Takes a settled record out of the order of its key.
    pub(super) fn release_key(&mut self, offset: u64, key: u64) {
        if self.keys.blockers.get(&key) == Some(&offset) {
            self.keys.blockers.remove(&key);
            if let Some(queue) = self.keys.queues.get(key) {
                if queue.held.is_empty() && queue.overflow.is_some() && !queue.is_stored {
                    self.keys.anchors.insert(key, offset);
                }
                self.keys.queues.update(key, |queue| queue.is_blocked = false);
                self.unblock(key);
            }
        } else if self.keys.queues.get(key).is_some_and(|queue| queue.early.contains(&offset)) {
            self.keys.queues.update(key, |queue| queue.early.remove(&offset));
            self.keys.note_out_of_order(offset, key, self.keyed_from);
            self.keys.release_withheld(&mut self.open, key);
        }
        if !self.keys.out_of_order.is_empty() {
            let backlog = self.keys.queues.get(key).and_then(KeyQueue::backlog).map(|backlog| backlog.first);
            let oldest = self.keys.oldest_of_key(key).into_iter().chain(backlog).min().unwrap_or(u64::MAX);
            self.keys.out_of_order.retain(|at, other| *other != key || oldest <= *at);
        }
    }

    /// Opens the next record of a key that has no blocker. A stored backlog waits for its turn
    /// instead, because more keys can become free at once than may be open.
    pub(super) fn unblock(&mut self, key: u64) {
        let Some(queue) = self.keys.queues.get(key) else {
            self.keys.anchors.remove(&key);
            return;
        };
        if queue.is_blocked {
            return;
        }
        let first = queue.backlog().map_or(u64::MAX, |backlog| backlog.first);
        if let Some(&offset) = queue.early.first().filter(|offset| **offset < first) {
            self.keys.set_blocker(key, offset);
            self.keys.queues.update(key, |queue| queue.early.remove(&offset));
            match self.keys.early.remove(&offset) {
                Some(open) => self.open.insert(offset, open),
                None => self.parked.wake(offset),
            }
        } else if let Some(&(_, offset)) = queue.delayed.first() {
            self.keys.set_delayed_blocker(key, offset);
            self.keys.queues.update(key, |queue| queue.delayed.pop_first());
            self.parked.wake(offset);
        } else if !queue.is_stored && queue.held.is_empty() {
            self.load_key(key);
        } else if !queue.is_stored {
            self.keys.open_held(&mut self.open, key, true, |_| {});
        }
    }

    /// Removes a record from its key's backlog. The caller must keep it out of a rescan.
    pub(super) fn remove_from_backlog(&mut self, offset: u64, key: u64) {
        self.keys.queues.update(key, |queue| match (queue.position(offset), &mut queue.overflow) {
            (Some(at), _) => _ = queue.held.remove(at),
            (None, Some(rest)) => rest.count = rest.count.saturating_sub(1),
            (None, None) => {}
        });
        self.keys.queues.offsets.located.remove(offset);
        self.unblock(key);
    }

    /// Starts to load the evicted records of a key.
    pub(super) fn load_key(&mut self, key: u64) {
        self.keys.rescan.load_key(&mut self.keys.queues, key, self.next);
        self.unblock_finished();
    }

    fn unblock_finished(&mut self) {
        for key in std::mem::take(&mut self.keys.rescan.finished) {
            self.unblock(key);
        }
    }

    /// Starts to load the keys that have only evicted records. Returns `true` if there were any.
    pub(super) fn load_starved_keys(&mut self) -> bool {
        let has_starved = !self.is_replaying() && !self.keys.queues.starved().is_empty();
        while let Some(&(_, key)) = self.keys.queues.starved().first().filter(|_| has_starved) {
            self.load_key(key);
        }
        has_starved
    }

    /// Starts to load the truncated overflows, which corrects their counts. It omits those that would be
    /// evicted again before the rescan ends.
    pub(crate) fn load_truncated_keys(&mut self, policy: &Policy) {
        if self.is_replaying() {
            return;
        }
        let queues = &self.keys.queues;
        let mut room = policy.held_max.saturating_sub(queues.trimmable_count() + 1) as u64;
        let fits = |key: &u64| {
            let count = queues.get(*key).and_then(|queue| queue.overflow).map_or(0, |rest| rest.count);
            room.checked_sub(count).inspect(|left| room = *left).is_some()
        };
        for key in queues.truncated().iter().copied().filter(fits).collect::<Vec<_>>() {
            self.load_key(key);
        }
    }

    /// Registers a record without a delay that a rescan has found. `key` is its key hash, or 0.
    /// Returns `true` if the rescan was looking for it.
    pub fn offer_rescanned(&mut self, policy: &Policy, offset: u64, key: u64) -> bool {
        let overflow = self.keys.queues.get(key).and_then(|queue| queue.overflow);
        if !overflow.is_some_and(|rest| rest.is_loading && (rest.from..=rest.last).contains(&offset)) {
            return false;
        }
        let is_held = !self.cancelled.contains(offset)
            && !self.keys.out_of_order.contains_key(&offset)
            && self.find(offset).is_none()
            && self.parked.get(offset).is_none();
        let append_ns = self.batch_ns;
        self.keys.queues.update(key, |queue| {
            let rest = queue.overflow.as_mut().expect("checked above");
            rest.from = offset + 1;
            if is_held {
                rest.count = rest.count.saturating_sub(1);
                queue.held.push_back(Held { offset, append_ns });
            }
        });
        let located = &mut self.keys.queues.offsets.located;
        if is_held {
            located.insert(offset);
        } else {
            located.remove(offset);
        }
        self.keys.rescan.end_overflow_if_passed(&mut self.keys.queues, key);
        self.unblock_finished();
        self.unblock(key);
        self.keys.rescan.trim_queues(&mut self.keys.queues, policy);
        is_held
    }

    /// Advances the rescan to `to`. Returns the number of evicted records that turned out to be gone.
    pub fn advance_rescan(&mut self, to: u64) -> u64 {
        self.keys.rescan.advance(&mut self.keys.queues, to, self.next);
        if to >= self.next {
            self.unblock_finished();
        }
        self.keys.take_missing()
    }
}
