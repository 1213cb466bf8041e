//! Keeps the listed records that are behind the blocker of their key.
//!
//! Such a *follower* was leased together with its blocker by a receive from a FIFO queue, or was delivered before
//! key order was enabled. It is open while it is leased or dead, and otherwise waits in [`KeyOrder::early`].
//! A restore finds the followers by their keys, so they need no stored state of their own.
//!
//! In a FIFO queue, the blocker is *withheld* while a follower is leased. All leases of a key therefore
//! belong to one receive.
//!
//! Version 0.7.0 can read such progress, but would lease a blocker beside its followers. A receive therefore
//! leases followers only from feature level 14.

use super::{Attempts, KeyOrder, Open, OpenRecords, Origin, Policy, Progress, Status};
use crate::limits::SUBSCRIPTION_OPEN_MAX;

impl Status {
    /// Returns `true` if a follower in this status does not wait for its blocker.
    pub(super) fn ignores_key(self) -> bool {
        matches!(self, Self::InFlight { .. } | Self::Dead(_))
    }
}

impl KeyOrder {
    #[inline]
    pub(super) fn is_follower(&self, records: &OpenRecords, offset: u64) -> bool {
        let open = || records.get(offset).or_else(|| self.early.get(&offset));
        self.queues.len() > 0
            && open().and_then(|it| self.queues.get(it.key)).is_some_and(|it| it.early.contains(&offset))
    }

    /// Returns the offset of a key's first leased follower.
    pub(super) fn leased_follower(&self, records: &OpenRecords, key: u64) -> Option<u64> {
        let is_leased = |open: &Open| matches!(open.status, Status::InFlight { .. });
        self.queues.get(key)?.early.iter().copied().find(|at| records.get(*at).is_some_and(is_leased))
    }

    /// Adds a follower that is in the queue of its key.
    pub(super) fn insert_follower(&mut self, records: &mut OpenRecords, offset: u64, open: Open) {
        if open.status.ignores_key() {
            return records.insert(offset, open);
        }
        records.due_ns = records.due_ns.min(open.status.until_ns());
        records.note_changed(offset);
        self.early.insert(offset, Open { is_in_order: false, ..open });
    }

    pub(super) fn set_follower_status(&mut self, records: &mut OpenRecords, offset: u64, status: Status) {
        let open = records.remove(offset).or_else(|| self.early.remove(&offset)).expect("it is a follower");
        self.insert_follower(records, offset, Open { status, ..open });
        self.release_withheld(records, open.key);
    }

    /// Makes a key's withheld blocker ready, unless a follower is still leased.
    pub(super) fn release_withheld(&self, records: &mut OpenRecords, key: u64) {
        if let Some(&blocker) = self.blockers.get(&key)
            && records.get(blocker).is_some_and(|open| open.status == Status::Withheld)
            && self.leased_follower(records, key).is_none()
        {
            records.set_status(blocker, Status::Ready);
        }
    }
}

impl Progress {
    /// Withholds a ready blocker and returns `true` if one of its followers is leased.
    pub(crate) fn withhold_for_followers(&mut self, offset: u64, key: u64) -> bool {
        let must_wait = self.keys.leased_follower(&self.open, key).is_some()
            && self.keys.blockers.get(&key) == Some(&offset);
        if must_wait {
            self.open.set_status(offset, Status::Withheld);
        }
        must_wait
    }

    /// Starts to load the backlog behind a leased record, if none of it is in memory. Returns `true` if it did.
    pub(crate) fn load_followers(&mut self, previous: u64) -> bool {
        let leased = self.open.get(previous).filter(|open| matches!(open.status, Status::InFlight { .. }));
        let is_evicted = |key: &u64| {
            let queue = self.keys.queues.get(*key).filter(|queue| queue.held.is_empty());
            queue.and_then(|queue| queue.overflow).is_some_and(|rest| !rest.is_loading)
        };
        let key = leased.map(|open| open.key).filter(|key| !self.is_replaying() && is_evicted(key));
        key.inspect(|key| self.load_key(*key)).is_some()
    }

    /// Returns the key and the offset of the record that may join the lease of the record at `previous`.
    pub(crate) fn next_follower(&self, policy: &Policy, previous: u64) -> Option<(u64, u64)> {
        let is_leased = |open: &&Open| matches!(open.status, Status::InFlight { .. });
        // A replay could find the followers of a delayed record before that record.
        let key = self.open.get(previous).filter(is_leased).filter(|open| !open.was_delayed)?.key;
        let queue = self.keys.queues.get(key).filter(|_| !self.infers_keys())?;
        let first_held = queue.backlog().map_or(u64::MAX, |backlog| backlog.first);
        if let Some(&offset) = queue.early.range(previous + 1..).next().filter(|at| **at < first_held) {
            let open = self.keys.early.get(&offset)?;
            let is_ready = open.status == Status::Ready && !open.attempts.are_at_limit(policy);
            return (is_ready && !open.was_delayed).then_some((key, offset));
        }
        let has_room = self.unsettled_count() < SUBSCRIPTION_OPEN_MAX;
        let held = queue.held.front().filter(|_| has_room && queue.delayed.is_empty())?;
        Some((key, held.offset))
    }

    /// Makes the result of [`Progress::next_follower`] ready. Unless the caller then leases or settles it,
    /// it must call [`Progress::close_follower`].
    pub(crate) fn open_follower(&mut self, key: u64, offset: u64) {
        let open = self.keys.early.remove(&offset).unwrap_or_else(|| {
            let (held, is_detached) = self.keys.queues.update(key, |queue| {
                queue.early.insert(offset);
                (queue.held.pop_front().expect("the key has a held record"), queue.is_stored)
            });
            self.keys.queues.offsets.located.remove(offset);
            let origin = Origin::appended(key, held.append_ns);
            Open { is_detached, ..Open::with_origin(origin, Attempts::default(), Status::Ready) }
        });
        // It may be settled before its blocker, so a replay must not infer that it is held.
        self.keyed_from = self.keyed_from.max(self.next);
        self.open.insert(offset, open);
    }

    /// Makes a follower wait for its blocker again, if it is neither leased nor settled.
    pub(crate) fn close_follower(&mut self, offset: u64) {
        if self.status_of(offset).is_some_and(|(status, _)| !status.ignores_key()) {
            self.keys.set_follower_status(&mut self.open, offset, Status::Ready);
        }
    }

    /// Returns `true` unless every earlier unsettled record with this record's key is known to be dead.
    pub(super) fn may_follow_live_record(&self, offset: u64) -> bool {
        let Some(open) = self.open.get(offset) else { return true };
        let followers = self.keys.queues.get(open.key).into_iter().flat_map(|it| it.early.range(..offset));
        self.keys
            .blockers
            .get(&open.key)
            .into_iter()
            .chain(followers)
            .any(|at| *at != offset && !self.is_dead(*at))
    }

    /// Returns `true` if a record may be a follower whose blocker's latest lease is from another receive.
    pub(super) fn has_left_batch(&self, offset: u64) -> bool {
        let Some(open) = self.keys.early.get(&offset) else { return offset >= self.next };
        let blocker_ns = self.keys.blockers.get(&open.key).map(|blocker| self.leases().start_ns(*blocker));
        open.lease.leased_ns == 0 || blocker_ns != Some(open.lease.leased_ns)
    }
}
