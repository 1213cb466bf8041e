//! Restored state, which is matched against the log to find the keys of the open records.

use super::held_ranges::HeldRange;
use super::open_record::Origin;
use super::resumed::Saved;
use super::{Policy, Progress};

impl Progress {
    /// Returns `true` until the scan has passed all that the restored state covers.
    #[inline]
    pub(crate) fn is_replaying(&self) -> bool {
        self.next < self.resumed.end
    }

    /// Returns `true` while a replay needs the keys of the listed records to find the held ones. That is
    /// the case for progress that 0.4.0 or earlier wrote.
    pub(super) fn infers_keys(&self) -> bool {
        self.next.max(self.keyed_from) < self.resumed.end
    }

    /// Starts the replay after the restored records that have been settled since, so that retention does not
    /// wait for a pull.
    pub(crate) fn skip_settled_prefix(&mut self) {
        if !self.is_replaying() || self.infers_keys() {
            return;
        }
        let resumed = &mut self.resumed;
        let end = resumed.end.min(*resumed.first_held.get_or_insert_with(|| resumed.held.first()));
        while let Some(first) =
            resumed.listed.first_entry().filter(|it| *it.key() < end && *it.get() == Saved::Settled)
        {
            first.remove();
        }
        let first = resumed.listed.first_key_value().map_or(end, |(offset, _)| end.min(*offset));
        self.advance(first);
    }

    /// Returns `true` if a record that awaits the replay is in the held range of its key.
    pub(crate) fn is_in_held_range(&self, offset: u64, key: u64) -> bool {
        (self.next..self.resumed.end).contains(&offset) && self.resumed.held.contains(offset, key)
    }

    /// Stops counting a record that awaits the replay as held, because it will not be delivered.
    pub(crate) fn uncount_held(&mut self, offset: u64, key: u64) {
        if self.is_in_held_range(offset, key) && !self.cancelled.contains(offset) {
            self.resumed.held.uncount(offset, key);
        }
    }

    /// Returns the held records that are not in the pages, by key.
    pub(super) fn held_ranges(&self) -> Vec<(u64, HeldRange)> {
        let mut ranges: Vec<_> = self.resumed.held.iter_from(self.next).collect();
        if self.keys.queues.has_unstored() {
            // Each such key has an open blocker or an anchor, whereas millions can have a stored backlog.
            let open = self
                .open
                .iter()
                .filter(|(at, it)| !it.was_delayed && !self.keys.is_behind_blocker(**at, it.key));
            let open = open.map(|(_, open)| open.key);
            ranges.extend(open.chain(self.keys.anchors.keys().copied()).filter_map(|key| {
                let backlog = self.keys.queues.get(key).filter(|queue| !queue.is_stored)?.backlog()?;
                Some((key, HeldRange { first: backlog.first, count: backlog.count }))
            }));
        }
        ranges
    }

    /// Returns where a replay of `listed` can start if that is after its first record, and otherwise 0.
    /// Also returns the origins that the records before that offset need.
    ///
    /// A record that was delayed, parked or in a stored backlog may be days behind the others. A
    /// replay infers nothing from it, and so need not read the log from there.
    pub(super) fn replay_from(&self, listed: &[(u64, Saved)]) -> (u64, Vec<(u64, Origin)>) {
        let origin = |(offset, _): &(u64, Saved)| {
            let open = self.open.get(*offset).or_else(|| self.keys.early.get(offset));
            let restored = || {
                let origin = self.resumed.origins.get(offset).copied().unwrap_or(Origin::delayed(0, 0));
                (*offset < self.resumed.replay_from).then_some(origin)
            };
            let origin = open.filter(|open| open.was_delayed || open.is_detached).map(super::Open::origin);
            Some((*offset, origin.or_else(restored)?))
        };
        let mut origins: Vec<_> = listed.iter().map_while(origin).collect();
        if origins.is_empty() {
            return (0, origins);
        }
        // An unfinished replay has yet to find the records that follow these.
        let replayed = self.next.max(self.resumed.replay_from);
        let from = listed.get(origins.len()).map_or(replayed, |(offset, _)| replayed.min(*offset));
        origins.retain(|(_, origin)| !origin.was_delayed || origin.key != 0);
        (from, origins)
    }

    /// Reopens the restored records below [`Progress::replay_from`] without reading the log.
    pub fn reopen_detached(&mut self, policy: &Policy, now_ns: i64) {
        let to = self.resumed.replay_from;
        while self.next < to {
            let Some((&offset, _)) = self.resumed.listed.range(self.next..to).next() else {
                return self.advance(to);
            };
            let delayed = Origin::delayed(0, now_ns);
            self.admit(policy, offset, self.resumed.origins.get(&offset).copied().unwrap_or(delayed), now_ns);
        }
    }

    /// Applies the subscription's settings to freshly decoded state.
    pub(crate) fn configure(&mut self, policy: &Policy, has_filter: bool) {
        self.keys.rescan.has_filter = has_filter;
        self.resumed.is_ordered = policy.by_key;
        self.resumed.is_fair = policy.is_fair;
        self.resumed.mark_exhausted(policy);
        self.keep_stopping_leases();
        self.adopt_parked(policy);
    }

    /// Returns the first offset that was never scanned, not even before a restore.
    #[must_use]
    pub fn unread_from(&self) -> u64 {
        self.next.max(self.resumed.end)
    }

    /// Clamps freshly decoded state to the partition's `end`, so that later appends count as new.
    #[must_use]
    pub fn up_to(mut self, end: u64) -> Self {
        debug_assert!(self.open.len() == 0 || self.open.is_paged(), "the replay has already started");
        self.resumed.listed.split_off(&end);
        self.resumed.held.truncate(end);
        self.truncate_paged_state(end);
        self.resumed.end = self.resumed.end.min(end);
        self.resumed.replay_from = self.resumed.replay_from.min(end);
        if let Some(schedule) = &mut self.delays.schedule {
            self.totals.lost += schedule.restrict_unloaded(0..end);
        }
        self.keyed_from = self.keyed_from.min(end);
        self.next = self.next.min(end);
        self
    }
}
