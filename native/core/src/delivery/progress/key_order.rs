//! Holds records behind earlier ones with the same key, and rescans for those evicted from memory.

use super::{Attempts, Open, Policy, Progress, Status};

/// A key with more than `held_max / HELD_SHARE` held records is eligible for eviction.
const HELD_SHARE: usize = 8;

/// The newest tracked open record of a key, and the key's number of held records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Newest {
    pub offset: u64,
    pub held_count: usize,
}

/// Held records of one key that were evicted from memory and must be found by rescanning the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overflow {
    /// All of the records are in `from..=last`.
    pub from: u64,
    pub last: u64,
    /// Number of records when first scanned. Some may expire and unreadable ones may reappear, so
    /// only the offset range shows when a rescan is complete.
    pub count: u64,
    /// Offset of the key's last settled record. Set while a rescan for this key is in progress.
    pub after: Option<u64>,
}

impl Progress {
    /// Returns the number of records blocked by key order.
    #[must_use]
    pub fn held_count(&self) -> u64 {
        (self.held.len() - self.early_count) as u64 + self.overflow_count
    }

    /// Returns the offset of the first held record of each key.
    pub fn next_of_keys(&self) -> impl Iterator<Item = u64> + '_ {
        self.open.values().map(|open| open.later).filter(|later| *later != 0)
    }

    /// Remembers a settled record whose key has an open record. A replay would otherwise reopen it.
    pub(super) fn note_out_of_order(&mut self, offset: u64, key: u64) {
        if offset >= self.keyed_from && self.newest.contains_key(&key) {
            self.out_of_order.insert(offset, key);
        }
    }

    /// Registers the newest record of a key. Holds it and returns `true` if an earlier one is open.
    pub(super) fn hold_back(&mut self, offset: u64, open: Open) -> bool {
        let Some(newest) = self.newest.get_mut(&open.key) else {
            self.newest.insert(open.key, Newest { offset, held_count: 0 });
            return false;
        };
        let before = std::mem::replace(&mut newest.offset, offset);
        debug_assert!(before < offset, "record {offset} is held by the later record {before}");
        newest.held_count += 1;
        self.find(before).expect("the newest of a key is open").later = offset;
        self.due_ns = self.due_ns.min(open.status.until_ns());
        self.held.insert(offset, open);
        self.early_count += usize::from(offset < self.keyed_from);
        true
    }

    /// Evicts most held records of the heaviest key, so that it cannot block other keys. If no key
    /// dominates, scanning simply pauses until records are settled.
    pub(super) fn evict_heaviest_key(&mut self, policy: &Policy) {
        let share = policy.held_max / HELD_SHARE;
        let heaviest = self.newest.iter().max_by_key(|(_, newest)| newest.held_count);
        let Some((&key, &Newest { held_count, .. })) =
            heaviest.filter(|(_, newest)| newest.held_count > share)
        else {
            return;
        };
        let is_first = |(_, open): &(&u64, &Open)| open.key == key;
        let (&first, _) =
            self.open.iter().find(is_first).expect("the first open record of a key is not held");
        let (mut last, mut kept) = (first, 0);
        loop {
            let later = self.find(last).expect("it is open").later;
            // Records delivered before key order was enabled may have a lease or delay, so keep
            // them.
            if later == 0 || kept >= share / 2 && later >= self.keyed_from {
                break;
            }
            (last, kept) = (later, kept + 1);
        }
        let open = self.find(last).expect("it is open");
        let from = std::mem::take(&mut open.later);
        let mut later = from;
        while later != 0 {
            later = self.held.remove(&later).expect("it was held").later;
        }
        let newest = self.newest.insert(key, Newest { offset: last, held_count: kept });
        let count = (held_count - kept) as u64;
        if count > 0 {
            let last = newest.expect("its key has open records").offset;
            self.overflows.insert(key, Overflow { from, last, count, after: None });
            self.overflow_count += count;
        }
    }

    /// Returns the offset from which the caller must rescan the log up to `next`, using
    /// [`Progress::offer_rescanned`] and [`Progress::advance_rescan`].
    #[must_use]
    pub fn rescan_from(&self) -> Option<u64> {
        self.rescan_from
    }

    /// Registers a record found by a rescan. It becomes ready or held if the rescan is for its key.
    pub fn offer_rescanned(&mut self, policy: &Policy, offset: u64, key: u64) {
        let Some(rest) =
            self.overflows.get_mut(&key).filter(|rest| rest.after.is_some() && offset >= rest.from)
        else {
            return;
        };
        if self.open.contains_key(&offset) {
            // The first scan found it delayed, and so exempt from key order.
            return;
        }
        rest.from = offset;
        let newest = self.newest.get(&key);
        if newest.is_some_and(|newest| newest.held_count >= policy.held_max / HELD_SHARE / 2) {
            // Pause this key's rescan until its held records are settled.
            rest.after = None;
            self.end_key_rescan();
            return;
        }
        rest.from += 1;
        let counted = rest.count.min(1);
        rest.count -= counted;
        self.overflow_count -= counted;
        // If records are missing, `advance_rescan` reports them when the rescan ends.
        let is_last = rest.count == 0 && offset >= rest.last;
        let open = Open::new(key, Attempts::default(), Status::Ready, self.batch_ns);
        if !self.hold_back(offset, open) {
            self.free_count -= 1;
            self.enter(offset, open);
        }
        if is_last {
            self.overflows.remove(&key);
            self.end_key_rescan();
        }
    }

    /// Advances the rescan to `to`. When it ends, returns the number of records that were not
    /// found.
    pub fn advance_rescan(&mut self, to: u64) -> u64 {
        let Some(rescan_from) = self.rescan_from else { return 0 };
        self.rescan_from = Some(rescan_from.max(to));
        if to < self.next {
            return 0;
        }
        let before = self.overflow_count;
        self.overflows.retain(|_, rest| rest.after.is_none());
        self.overflow_count = self.overflows.values().map(|rest| rest.count).sum();
        (self.rescan_from, self.rescan_count, self.free_count) = (None, 0, 0);
        before - self.overflow_count
    }

    fn end_key_rescan(&mut self) {
        self.rescan_count -= 1;
        if self.rescan_count == 0 {
            self.rescan_from = None;
        }
    }

    /// Handles the settling of a key's last tracked record. Starts a rescan if any were evicted.
    pub(super) fn free(&mut self, key: u64, offset: u64) {
        self.newest.remove(&key);
        let Some(rest) = self.overflows.get_mut(&key) else { return };
        self.free_count += 1;
        if rest.after.replace(offset).is_none() {
            self.rescan_count += 1;
            self.rescan_from =
                Some(self.rescan_from.map_or(rest.from, |rescan_from| rescan_from.min(rest.from)));
        }
    }

    /// Returns the last settled offset of each key that has only evicted records. A replay needs it
    /// to discover the key.
    pub(super) fn settled_before_overflows(&self) -> impl Iterator<Item = u64> + '_ {
        let overflows = self.overflows.iter().filter(|_| self.free_count > 0);
        overflows.filter(|(key, _)| !self.newest.contains_key(key)).filter_map(|(_, rest)| rest.after)
    }

    /// Removes a held record that was delivered before the state was restored.
    pub(super) fn settle_held(&mut self, offset: u64) {
        let Some(Open { key, later, .. }) = self.held.remove(&offset) else { return };
        self.early_count -= usize::from(offset < self.keyed_from);
        let mut earlier = self.open.range_mut(..offset).chain(self.held.range_mut(..offset)).rev();
        let before = earlier.find(|(_, open)| open.later == offset);
        let (before, open) = before.expect("an earlier one of its key is open");
        open.later = later;
        let before = *before;
        self.count_held_out(key);
        self.note_out_of_order(offset, key);
        if later == 0 {
            self.newest.get_mut(&key).expect("its key has open records").offset = before;
        }
    }

    pub(super) fn count_held_out(&mut self, key: u64) {
        self.newest.get_mut(&key).expect("its key has open records").held_count -= 1;
    }
}
