//! Holds records behind earlier ones with the same key, and unblocks them in offset order.

use super::key_queues::{Held, KeyQueue, KeyQueues, QUEUES_MAX};
use super::rescan::Rescan;
use super::{Attempts, Open, OpenRecords, Origin, Policy, Status};
use crate::offset_set::OffsetSet;
use hashbrown::HashMap;
use std::collections::BTreeMap;
use std::ops::Range;

/// The blocker of each key, and the records that wait for it or for a turn.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyOrder {
    /// With key order, the open or parked record that has each key. That is its oldest unsettled record, or
    /// a delayed one that has become due.
    pub(super) blockers: HashMap<u64, u64>,
    pub(super) queues: KeyQueues,
    /// The followers that are neither leased nor dead, and so wait for the blocker of their key.
    pub(super) early: BTreeMap<u64, Open>,
    /// The last settled offset of each key that has only evicted records and no stored backlog. A
    /// replay needs it to discover the key.
    pub(super) anchors: BTreeMap<u64, u64>,
    pub(super) rescan: Rescan,
    pub(super) turns_count: u64,
    /// Offsets and keys of records settled while an earlier record of the key is open. This happens
    /// when the earlier record's acknowledgement was lost in a restart.
    pub(super) out_of_order: BTreeMap<u64, u64>,
}

impl KeyOrder {
    /// Returns the number of records blocked by key order.
    #[must_use]
    pub fn held_count(&self, policy: &Policy) -> u64 {
        let turns = self.queues.pending_count() as u64;
        if policy.by_key {
            self.queues.backlog_count().saturating_sub(turns) + self.queues.delayed_count()
        } else {
            0
        }
    }

    /// Returns the offset of a key's blocker, or else of the start of its backlog.
    pub(super) fn oldest_of_key(&self, key: u64) -> Option<u64> {
        self.blockers.get(&key).copied().or_else(|| Some(self.queues.get(key)?.backlog()?.first))
    }

    /// Remembers a settled record that follows an unsettled one with its key. A replay or a rescan
    /// would otherwise reopen it.
    pub(super) fn note_out_of_order(&mut self, offset: u64, key: u64, keyed_from: u64) {
        let is_inferred = offset >= keyed_from && self.blockers.get(&key).is_some_and(|at| *at < offset);
        let backlog = self.queues.get(key).and_then(KeyQueue::backlog);
        if is_inferred || backlog.is_some_and(|backlog| backlog.first <= offset) {
            self.out_of_order.insert(offset, key);
        }
    }

    /// Adds a record that was never delivered to its key's backlog, if it has to wait there.
    pub(super) fn hold(&mut self, records: &OpenRecords, policy: &Policy, record: Held, key: u64) -> bool {
        let blocker = self.blockers.get(&key).filter(|_| policy.by_key).copied();
        let has_backlog = || self.queues.get(key).is_some_and(|queue| queue.backlog().is_some());
        if !policy.is_fair && blocker.is_none() && !has_backlog() {
            return false;
        }
        let is_stored = policy.is_fair || blocker.is_some_and(|blocker| self.is_detached(records, blocker));
        self.queues.append(key, record, blocker.is_some(), is_stored);
        self.rescan.trim_queues(&mut self.queues, policy);
        true
    }

    /// Moves all backlogs to the progress pages.
    pub(super) fn store_backlogs(&mut self) {
        let keys: Vec<u64> = self.queues.iter().filter(|(_, it)| !it.is_stored).map(|(key, _)| key).collect();
        for key in keys {
            self.queues.update(key, |queue| queue.is_stored = true);
        }
        self.anchors.clear();
    }

    /// Returns `true` if a restore does not read an unsettled record. A replay then cannot infer the
    /// records behind it.
    pub(super) fn is_detached(&self, records: &OpenRecords, offset: u64) -> bool {
        records
            .get(offset)
            .or_else(|| self.early.get(&offset))
            .is_none_or(|open| open.is_detached || open.was_delayed)
    }

    /// Makes a record the blocker of its key. If an earlier record is unsettled, it queues the record
    /// instead and returns `false`.
    fn acquire_key(&mut self, records: &OpenRecords, offset: u64, key: u64, is_detached: bool) -> bool {
        let Some(oldest) = self.oldest_of_key(key) else {
            self.set_blocker(key, offset);
            return true;
        };
        let blocker = self.blockers.get(&key).copied();
        if offset < oldest {
            self.set_blocker(key, offset);
        }
        // Parked records are known before a replay finds the earlier listed ones.
        if let Some(later) = if offset < oldest { blocker } else { Some(offset) } {
            let is_stored = is_detached || blocker.is_some_and(|blocker| self.is_detached(records, blocker));
            self.queues.update(key, |queue| {
                queue.is_blocked = blocker.is_some();
                queue.is_stored |= is_stored;
                queue.early.insert(later);
            });
        }
        offset < oldest
    }

    /// Makes a delayed record the blocker of a key that has none. It may follow the key's backlog in the
    /// log, so that is stored: a replay would deliver it before finding the blocker.
    pub(super) fn set_delayed_blocker(&mut self, key: u64, offset: u64) {
        self.set_blocker(key, offset);
        if self.queues.get(key).is_some() {
            self.queues.update(key, |queue| queue.is_stored = true);
        }
    }

    /// Like [`KeyOrder::acquire_key`], for a restored record of any kind.
    pub(super) fn reacquire_key(
        &mut self,
        records: &OpenRecords,
        offset: u64,
        origin: Origin,
        is_detached: bool,
    ) -> bool {
        if origin.was_delayed && !self.blockers.contains_key(&origin.key) {
            self.set_delayed_blocker(origin.key, offset);
            return true;
        }
        self.acquire_key(records, offset, origin.key, is_detached || origin.was_delayed)
    }

    pub(super) fn set_blocker(&mut self, key: u64, offset: u64) {
        self.blockers.insert(key, offset);
        if self.queues.get(key).is_some() {
            self.anchors.remove(&key);
            self.queues.update(key, |queue| queue.is_blocked = true);
        }
    }

    /// Opens the first held record of a key, and applies `change` in the same update of its queue.
    pub(super) fn open_held(
        &mut self,
        records: &mut OpenRecords,
        key: u64,
        is_ordered: bool,
        change: impl FnOnce(&mut KeyQueue),
    ) {
        let (Held { offset, append_ns }, is_detached) = self.queues.update(key, |queue| {
            change(queue);
            queue.is_blocked = is_ordered;
            (queue.held.pop_front().expect("the key has a held record"), queue.is_stored)
        });
        self.queues.offsets.located.remove(offset);
        if is_ordered {
            self.blockers.insert(key, offset);
            self.anchors.remove(&key);
        }
        let origin = Origin::appended(key, append_ns);
        let open = Open::with_origin(origin, Attempts::default(), Status::Ready);
        records.insert(offset, Open { is_detached, ..open });
    }

    /// Returns `true` if a record is in its key's backlog, as far as that is known without a rescan.
    pub(super) fn is_in_backlog(&self, offset: u64, key: u64) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.position(offset).is_some())
            || self.is_in_overflow(offset, key)
    }

    /// Removes the records below `start_offset` from all backlogs. Returns the keys, which the caller
    /// must unblock.
    pub(super) fn remove_backlogs_below(&mut self, start_offset: u64) -> Vec<u64> {
        let keys: Vec<u64> = self.queues.by_first().range(..(start_offset, 0)).map(|(_, key)| *key).collect();
        for &key in &keys {
            self.queues.update(key, |queue| {
                queue.held.drain(..queue.held.partition_point(|held| held.offset < start_offset));
                queue.overflow = queue.overflow.filter(|rest| rest.last >= start_offset);
                if let Some(rest) = &mut queue.overflow {
                    rest.is_truncated |= rest.from < start_offset;
                    rest.from = rest.from.max(start_offset);
                }
            });
        }
        self.queues.offsets.located.remove_below(start_offset);
        keys
    }

    /// Removes `offsets`, which are all in `range`, from the backlogs, and marks the overflows that may have
    /// some for a recount. Returns the number of removed records, and the keys, which the caller must unblock.
    pub(super) fn remove_unreadable(&mut self, offsets: &OffsetSet, range: &Range<u64>) -> (u64, Vec<u64>) {
        let (mut count, mut keys) = (0, Vec::new());
        let overlaps = |other: Range<u64>| !other.is_empty() && offsets.within(other).next().is_some();
        let mut located = self.queues.located_from(range.start).take_while(|it| it.start < range.end);
        if !located.any(overlaps) && !overlaps(self.queues.unlocated()) {
            return (count, keys);
        }
        drop(located);
        let candidates: Vec<u64> =
            self.queues.by_first().range(..(range.end, 0)).map(|(_, key)| *key).collect();
        for key in candidates {
            let queue = self.queues.get(key).expect("it has a backlog");
            let index = |offset: u64| queue.held.partition_point(|held| held.offset < offset);
            let (first, end) = (index(range.start), index(range.end));
            let (removed, kept): (Vec<Held>, Vec<Held>) =
                queue.held.range(first..end).partition(|held| offsets.contains(held.offset));
            let is_truncated = queue.overflow.is_some_and(|rest| overlaps(rest.from..rest.last + 1));
            if removed.is_empty() && !is_truncated {
                continue;
            }
            self.queues.update(key, |queue| {
                queue.held.drain(first..first + removed.len());
                queue.held.range_mut(first..).zip(kept).for_each(|(place, held)| *place = held);
                queue.overflow.iter_mut().for_each(|rest| rest.is_truncated |= is_truncated);
            });
            count += removed.len() as u64;
            for held in removed {
                self.queues.offsets.located.remove(held.offset);
            }
            keys.push(key);
        }
        (count, keys)
    }

    /// Returns `true` if a key waits for nothing but its turn or a rescan.
    #[inline]
    pub(crate) fn has_unblocked_keys(&self) -> bool {
        self.queues.turns().len() > 0 || !self.queues.starved().is_empty()
    }

    /// Returns the offset of the blocker and the number of records of each of the oldest backlogs.
    pub(crate) fn blocked_backlogs(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let oldest = self.queues.by_first().iter().take(QUEUES_MAX);
        oldest.filter_map(|(_, key)| {
            let queue = self.queues.get(*key)?;
            Some((*self.blockers.get(key)?, queue.backlog()?.count + queue.delayed.len() as u64))
        })
    }

    pub(super) fn is_behind_blocker(&self, offset: u64, key: u64) -> bool {
        self.blockers.get(&key).is_some_and(|blocker| *blocker != offset)
    }

    /// Returns `true` if a record without a delay is unsettled, and in the evicted part of its key's backlog.
    pub(crate) fn is_in_overflow(&self, offset: u64, key: u64) -> bool {
        let overflow = self.queues.get(key).and_then(|queue| queue.overflow);
        overflow.is_some_and(|rest| (rest.from..=rest.last).contains(&offset))
            && !self.out_of_order.contains_key(&offset)
    }

    /// Notes that a rescan has passed over a record without a delay, which will not be delivered.
    pub(crate) fn skip_rescanned(&mut self, offset: u64, key: u64) {
        let overflow = self.queues.get(key).and_then(|queue| queue.overflow);
        if overflow.is_some_and(|rest| rest.is_loading && (rest.from..=rest.last).contains(&offset)) {
            self.queues.offsets.located.remove(offset);
        }
    }

    /// Notes the log start offset after a restore. The stored counts do not show which backlogs it has truncated.
    pub(crate) fn note_start_offset(&mut self, start_offset: u64) {
        if start_offset > 0 {
            self.queues.mark_truncated_at(start_offset);
        }
    }

    /// Returns `true` if some backlog still counts records below the log start offset.
    pub(crate) fn has_truncated_backlogs(&self) -> bool {
        !self.queues.truncated().is_empty()
    }

    /// Takes the number of held records that a rescan or a replay did not find.
    pub(crate) fn take_missing(&mut self) -> u64 {
        std::mem::take(&mut self.rescan.missing_count)
    }

    /// Returns the offset from which the caller must rescan the log up to `next`, using
    /// `Progress::offer_rescanned` and `Progress::advance_rescan`.
    pub(crate) fn rescan_from(&self) -> Option<u64> {
        self.queues.loading().first().map(|(from, _)| self.rescan.position().max(*from))
    }

    /// Opens a listed record. Returns `false` if it must wait for an earlier record of its key.
    pub(super) fn reopen(
        &mut self,
        records: &mut OpenRecords,
        offset: u64,
        open: Open,
        by_key: bool,
    ) -> bool {
        // A delayed record that is ready joins its key's queue again when it is read.
        let had_key = !open.was_delayed || open.attempts.delivered > 0 && open.status != Status::Ready;
        let is_ordered = by_key && open.key != 0 && had_key;
        let is_first = !is_ordered || self.reacquire_key(records, offset, open.origin(), open.is_detached);
        if is_first {
            records.insert(offset, open);
        } else {
            self.insert_follower(records, offset, open);
        }
        is_first
    }

    /// Returns whether any record waits for its key, or for the turn of its key.
    pub(crate) fn has_waiting_records(&self, records: &OpenRecords) -> bool {
        self.queues.len() > 0 || !self.early.is_empty() || records.fenced_count() > 0
    }

    /// Returns the keys of the contenders that are leased or about to be, of which at most `fenced_max` wait. With
    /// `is_redrive`, every record is a contender.
    pub(crate) fn contender_keys<'a>(
        &'a self,
        records: &'a OpenRecords,
        is_redrive: bool,
        fenced_max: usize,
    ) -> impl Iterator<Item = u64> + 'a {
        let mut fenced_count = 0;
        let is_active = move |open: &&Open| match open.status {
            _ if open.key == 0 || !(is_redrive || open.is_contender) => false,
            Status::Waiting { .. } | Status::Dead(_) => false,
            Status::Fenced => {
                fenced_count += 1;
                fenced_count <= fenced_max
            }
            Status::Ready | Status::InFlight { .. } | Status::Withheld | Status::Suspect => true,
        };
        records.values().chain(self.early.values()).filter(is_active).map(|open| open.key)
    }
}
