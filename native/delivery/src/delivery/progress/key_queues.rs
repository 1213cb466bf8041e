//! The records that wait for their key, as one queue per key, and the indexes over those queues.
//!
//! With key order, a key has a queue while records are held behind its *blocker*, the oldest open
//! record. With fair delivery, every undelivered record is in the queue of its key.

use super::backlog_offsets::BacklogOffsets;
use hashbrown::HashMap;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// The number of key queues that one call visits.
pub(super) const QUEUES_MAX: usize = 4_096;
/// The lowest priority. 0 is the highest, and the default.
pub(super) const PRIORITY_MAX: u8 = 9;

/// A record that was never delivered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub offset: u64,
    pub append_ns: i64,
}

/// Held records of one key that are not in memory, and must be found by rescanning the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Overflow {
    /// All of the records are in `from..=last`.
    pub from: u64,
    pub last: u64,
    /// Number of records when first scanned. Some may expire and unreadable ones may reappear, so
    /// only the offset range shows when a rescan is complete.
    pub count: u64,
    /// Whether the rescan is looking for them.
    pub is_loading: bool,
    /// Whether they were counted before a restore, and so possibly with another filter.
    pub is_restored: bool,
    /// Whether a purge has removed an unknown number of them.
    pub is_purged: bool,
    /// Whether the log start offset or a TTL has removed records from the range, so that only a rescan can
    /// correct `count`.
    pub is_truncated: bool,
}

/// A key's undelivered records: all records of the key in `first..=last`, about `count` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backlog {
    pub first: u64,
    pub last: u64,
    pub count: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct KeyQueue {
    /// In offset order. `overflow` follows them.
    pub held: VecDeque<Held>,
    pub overflow: Option<Overflow>,
    /// The blocker's followers, and parked records that were delivered before key order was enabled.
    pub early: BTreeSet<u64>,
    /// Parked records that are due, and wait for the key's turn.
    pub due: BTreeSet<u64>,
    /// The priority and offset of further such records, which follow the backlog.
    pub demoted: BTreeSet<(u8, u64)>,
    /// The due time and offset of the delayed records that are due, and are parked behind the blocker.
    pub delayed: BTreeSet<(i64, u64)>,
    /// Number of open records that have had their turn and whose attempt has not ended.
    pub active_count: usize,
    /// Position of the key's last turn among all turns; 0 if it has had none.
    pub last_turn: u64,
    /// When the key's limits must be checked again; 0 if the key is not throttled.
    pub throttled_until_ns: i64,
    /// When the key was first throttled after its last turn; 0 if it was not.
    pub throttled_since_ns: i64,
    /// Whether the key has a blocker.
    pub is_blocked: bool,
    /// Whether the backlog is in the progress pages. Otherwise a replay finds it.
    pub is_stored: bool,
}

/// Keys take turns in this order: the highest priority, the fewest active records, served longest ago.
type TurnOrder = (u8, usize, u64, u64);

/// The index entries of one queue.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Indexed {
    backlog: Option<Backlog>,
    is_stored: bool,
    turn: Option<TurnOrder>,
    active_count: usize,
    throttled_until_ns: i64,
    /// Whether only the throttle keeps the key from taking turns.
    has_throttled_turn: bool,
    /// The start of the overflow, if it is being loaded, or if the key is blocked without it.
    loading: Option<u64>,
    starved: Option<u64>,
    /// Held records after the first.
    trimmable: usize,
    /// Records of the backlog that are behind a blocker.
    blocked: u64,
    delayed: u64,
    has_overflow: bool,
    is_purged: bool,
    is_truncated: bool,
}

impl KeyQueue {
    pub fn backlog(&self) -> Option<Backlog> {
        let first = self.held.front().map(|held| held.offset).or(self.overflow.map(|rest| rest.from))?;
        let last = self.overflow.map(|rest| rest.last).or(self.held.back().map(|held| held.offset))?;
        let count = self.held.len() as u64 + self.overflow.map_or(0, |rest| rest.count);
        Some(Backlog { first, last, count })
    }

    /// Returns the priority, as far as it is known, and the offset of the record for the key's next turn.
    pub fn next_record(&self) -> Option<(u8, u64)> {
        let held = self.held.front().filter(|_| self.is_stored && !self.is_blocked);
        let demoted = || self.demoted.first().copied().filter(|_| self.overflow.is_none());
        self.due.first().copied().or(held.map(|held| held.offset)).map(|offset| (0, offset)).or_else(demoted)
    }

    /// Removes a parked record that waits for a turn.
    pub fn remove_due(&mut self, offset: u64) {
        if !self.due.remove(&offset) && !self.demoted.is_empty() {
            (1..=PRIORITY_MAX).any(|priority| self.demoted.remove(&(priority, offset)));
        }
    }

    /// Returns the index of a record in `held`.
    pub fn position(&self, offset: u64) -> Option<usize> {
        self.held.binary_search_by_key(&offset, |held| held.offset).ok()
    }

    /// Appends a record to the backlog. Returns `false` if it has joined the overflow.
    fn push(&mut self, record: Held) -> bool {
        match &mut self.overflow {
            Some(rest) => (rest.last, rest.count) = (record.offset, rest.count + 1),
            None => self.held.push_back(record),
        }
        self.overflow.is_none()
    }

    fn is_needed(&self) -> bool {
        self.backlog().is_some()
            || !self.early.is_empty()
            || !self.due.is_empty()
            || !self.demoted.is_empty()
            || !self.delayed.is_empty()
            || self.active_count > 0
    }

    fn indexed(&self, key: u64) -> Indexed {
        // Keys that have had no turn come first, in offset order.
        let age = |offset: u64| if self.last_turn == 0 { offset } else { 1 << 63 | self.last_turn };
        let is_starved = self.held.is_empty() && !self.is_blocked;
        let (backlog, next) = (self.backlog(), self.next_record());
        let turn = next.map(|(priority, offset)| (priority, self.active_count, age(offset), key));
        let is_throttled = self.throttled_until_ns != 0 && self.is_needed();
        Indexed {
            backlog,
            is_stored: self.is_stored,
            turn: turn.filter(|_| !is_throttled),
            active_count: self.active_count,
            throttled_until_ns: if is_throttled { self.throttled_until_ns } else { 0 },
            has_throttled_turn: is_throttled && next.is_some(),
            loading: self.overflow.filter(|rest| rest.is_loading).map(|rest| rest.from),
            starved: self.overflow.filter(|rest| is_starved && !rest.is_loading).map(|rest| rest.from),
            trimmable: self.held.len().saturating_sub(1),
            blocked: backlog.filter(|_| self.is_blocked).map_or(0, |backlog| backlog.count),
            delayed: self.delayed.len() as u64,
            has_overflow: self.overflow.is_some(),
            is_purged: self.overflow.is_some_and(|rest| rest.is_purged),
            is_truncated: self.overflow.is_some_and(|rest| rest.is_truncated),
        }
    }
}

/// The queues by key hash. Records without a key share the queue of key 0.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyQueues {
    queues: HashMap<u64, KeyQueue>,
    /// The first offset and the key of each backlog.
    by_first: BTreeSet<(u64, u64)>,
    turns: BTreeSet<TurnOrder>,
    /// The end of the throttle and the key of the throttled queues, which take no turns.
    throttled: BTreeSet<(i64, u64)>,
    throttled_turns_count: usize,
    /// The keys whose overflow is truncated.
    truncated: BTreeSet<u64>,
    /// The overflow start and the key of the queues that are being loaded, and of those that must be.
    loading: BTreeSet<(u64, u64)>,
    starved: BTreeSet<(u64, u64)>,
    /// The keys whose backlog is stored.
    stored: BTreeSet<u64>,
    backlog_count: u64,
    blocked_count: u64,
    delayed_count: u64,
    trimmable_count: usize,
    purged_count: usize,
    overflow_count: usize,
    /// A caller that adds or removes records in [`KeyQueues::update`] must also change this index.
    pub offsets: BacklogOffsets,
    /// The keys whose stored backlog has changed; `None` while the progress has no pages.
    pub changed: Option<BTreeSet<u64>>,
    /// The changes in the keys' numbers of active records; `None` unless the subscription counts them.
    pub active_changes: Option<Vec<(u64, i64)>>,
}

impl KeyQueues {
    #[inline]
    pub fn get(&self, key: u64) -> Option<&KeyQueue> {
        if self.queues.is_empty() {
            return None;
        }
        self.queues.get(&key)
    }

    pub fn len(&self) -> usize {
        self.queues.len()
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &KeyQueue)> {
        self.queues.iter().map(|(key, queue)| (*key, queue))
    }

    /// Changes a key's queue, which is created if necessary and removed once it is empty.
    pub fn update<R>(&mut self, key: u64, change: impl FnOnce(&mut KeyQueue) -> R) -> R {
        let queue = self.queues.entry(key).or_default();
        let before = queue.indexed(key);
        let result = change(queue);
        let after = queue.indexed(key);
        if !queue.is_needed() {
            self.queues.remove(&key);
        } else if queue.held.capacity() > 4 * queue.held.len().max(16) {
            queue.held.shrink_to(2 * queue.held.len());
        }
        self.reindex(key, &before, &after);
        result
    }

    /// Appends a record to its key's backlog. `is_stored` makes the backlog stored, if it is not yet.
    pub fn append(&mut self, key: u64, record: Held, is_blocked: bool, is_stored: bool) {
        // Behind a held record, and with the same flags, it changes the key's position in no index.
        let keeps_position = |queue: &&mut KeyQueue| {
            !queue.held.is_empty() && queue.is_blocked == is_blocked && (queue.is_stored || !is_stored)
        };
        let Some(queue) = self.queues.get_mut(&key).filter(keeps_position) else {
            let is_held = self.update(key, |queue| {
                queue.is_blocked = is_blocked;
                queue.is_stored |= is_stored;
                queue.push(record)
            });
            return self.offsets.insert(record.offset, is_held);
        };
        self.offsets.insert(record.offset, queue.push(record));
        self.backlog_count += 1;
        self.blocked_count += u64::from(is_blocked);
        self.trimmable_count += usize::from(queue.overflow.is_none());
        if let Some(changed) = self.changed.as_mut().filter(|_| queue.is_stored) {
            changed.insert(key);
        }
    }

    fn reindex(&mut self, key: u64, before: &Indexed, after: &Indexed) {
        let with_key = |offset: Option<u64>| offset.map(|offset| (offset, key));
        let first = |state: &Indexed| with_key(state.backlog.map(|backlog| backlog.first));
        let count = |state: &Indexed| state.backlog.map_or(0, |backlog| backlog.count);
        let stored = |state: &Indexed| state.backlog.filter(|_| state.is_stored);
        replace(&mut self.by_first, first(before), first(after));
        replace(&mut self.turns, before.turn, after.turn);
        if let Some(changes) =
            self.active_changes.as_mut().filter(|_| before.active_count != after.active_count)
        {
            changes.push((
                key,
                after.active_count.cast_signed() as i64 - before.active_count.cast_signed() as i64,
            ));
        }
        replace(&mut self.loading, with_key(before.loading), with_key(after.loading));
        replace(&mut self.starved, with_key(before.starved), with_key(after.starved));
        replace(&mut self.stored, stored(before).map(|_| key), stored(after).map(|_| key));
        if before.throttled_until_ns != 0 || after.throttled_until_ns != 0 {
            let throttled =
                |state: &Indexed| Some((state.throttled_until_ns, key)).filter(|(ns, _)| *ns != 0);
            replace(&mut self.throttled, throttled(before), throttled(after));
            self.throttled_turns_count += usize::from(after.has_throttled_turn);
            self.throttled_turns_count -= usize::from(before.has_throttled_turn);
        }
        replace(&mut self.truncated, before.is_truncated.then_some(key), after.is_truncated.then_some(key));
        self.backlog_count = self.backlog_count - count(before) + count(after);
        self.blocked_count = self.blocked_count - before.blocked + after.blocked;
        self.delayed_count = self.delayed_count - before.delayed + after.delayed;
        self.trimmable_count = self.trimmable_count - before.trimmable + after.trimmable;
        self.purged_count = self.purged_count - usize::from(before.is_purged) + usize::from(after.is_purged);
        if before.has_overflow != after.has_overflow {
            self.count_overflow(after.has_overflow);
        }
        if let Some(changed) = self.changed.as_mut().filter(|_| stored(before) != stored(after)) {
            changed.insert(key);
        }
    }

    fn count_overflow(&mut self, is_added: bool) {
        if is_added {
            self.overflow_count += 1;
            return;
        }
        self.overflow_count -= 1;
        if self.overflow_count == 0 {
            self.offsets.unlocated = 0..0;
        }
        // A rescan does not report the records that are gone.
        self.offsets.located.remove_below(self.first_offset());
    }

    /// Returns the lowest offset of any backlog; [`u64::MAX`] if there is none.
    fn first_offset(&self) -> u64 {
        self.by_first.first().map_or(u64::MAX, |(offset, _)| *offset)
    }

    /// Iterates over the known offsets at or above `from` of all backlogs, as ascending ranges.
    pub fn located_from(&self, from: u64) -> impl Iterator<Item = Range<u64>> + '_ {
        self.offsets.located.ranges_from(from.max(self.first_offset()))
    }

    /// Returns a range that covers the other records of all backlogs.
    pub fn unlocated(&self) -> Range<u64> {
        self.offsets.unlocated.start.max(self.first_offset())..self.offsets.unlocated.end
    }

    /// Returns the keys that may have evicted records below `end`.
    pub fn evicted_below(&self, end: u64) -> impl Iterator<Item = u64> + '_ {
        let keys = self.by_first.range(..(end, 0)).map(|(_, key)| *key);
        keys.filter(move |key| self.queues[key].overflow.is_some_and(|rest| rest.from < end))
    }

    /// Notes that the evicted records below `end` were purged.
    pub fn mark_purged_below(&mut self, end: u64) {
        for key in self.evicted_below(end).collect::<Vec<_>>() {
            self.update(key, |queue| queue.overflow.iter_mut().for_each(|rest| rest.is_purged = true));
        }
    }

    /// Notes that the overflows that start at the log start offset may have been truncated.
    pub fn mark_truncated_at(&mut self, start_offset: u64) {
        for key in self.evicted_below(start_offset + 1).collect::<Vec<_>>() {
            self.update(key, |queue| queue.overflow.iter_mut().for_each(|rest| rest.is_truncated = true));
        }
    }

    pub fn truncated(&self) -> &BTreeSet<u64> {
        &self.truncated
    }

    /// Counts the evicted records that are all below `end`, of the keys whose count includes purged ones.
    pub fn purged_count_below(&self, end: u64) -> u64 {
        let evicted = self.evicted_below(end).filter_map(|key| self.queues[&key].overflow);
        evicted.filter(|rest| rest.is_purged && rest.last < end).map(|rest| rest.count).sum()
    }

    pub fn has_purged(&self) -> bool {
        self.purged_count > 0
    }

    /// Returns `true` if some backlog is not in the progress pages.
    pub fn has_unstored(&self) -> bool {
        self.by_first.len() > self.stored.len()
    }

    /// Returns the number of records in all backlogs.
    pub fn backlog_count(&self) -> u64 {
        self.backlog_count
    }

    /// Returns the number of records in the backlogs of keys that have a blocker.
    pub fn blocked_count(&self) -> u64 {
        self.blocked_count
    }

    /// Returns the number of delayed records that are due, and wait for the blocker of their key.
    pub fn delayed_count(&self) -> u64 {
        self.delayed_count
    }

    /// Returns the number of held records in memory, except the first of each key.
    pub fn trimmable_count(&self) -> usize {
        self.trimmable_count
    }

    /// Returns the first offset and the key of each backlog, in offset order.
    pub fn by_first(&self) -> &BTreeSet<(u64, u64)> {
        &self.by_first
    }

    /// Returns the keys that have a record to deliver, in the order of their turns.
    pub fn turns(&self) -> impl ExactSizeIterator<Item = u64> + '_ {
        self.turns.iter().map(|(.., key)| *key)
    }

    /// Like [`KeyQueues::turns`], followed by the throttled keys.
    pub fn pending(&self) -> impl Iterator<Item = u64> + '_ {
        self.turns().chain(self.throttled.iter().map(|(_, key)| *key))
    }

    /// Returns the number of keys that have a record to deliver, whether or not they are throttled.
    pub fn pending_count(&self) -> usize {
        self.turns.len() + self.throttled_turns_count
    }

    pub fn throttled(&self) -> &BTreeSet<(i64, u64)> {
        &self.throttled
    }

    pub fn loading(&self) -> &BTreeSet<(u64, u64)> {
        &self.loading
    }

    pub fn starved(&self) -> &BTreeSet<(u64, u64)> {
        &self.starved
    }

    pub fn stored_keys(&self) -> &BTreeSet<u64> {
        &self.stored
    }

    pub fn stored_backlog(&self, key: u64) -> Option<Backlog> {
        self.get(key).filter(|queue| queue.is_stored)?.backlog()
    }
}

#[inline]
fn replace<T: Ord>(set: &mut BTreeSet<T>, before: Option<T>, after: Option<T>) {
    if before != after {
        if let Some(before) = before {
            set.remove(&before);
        }
        if let Some(after) = after {
            set.insert(after);
        }
    }
}
