//! Keeps records that wait for a retry out of the open set, so that their number slows nothing down.
//!
//! A *parked* record is stored in the progress pages with its key, and still blocks that key. It is
//! opened again when it is due and the partition is below its in-flight limit.

use super::parked::{OVERDUE_NS, Parked};
use super::{Cause, Open, Policy, Progress, Status};
use crate::delivery::due_index::Due;

/// A retry is parked once the scan is this many offsets ahead, because a replay would start at it.
const REPLAY_OFFSETS_MAX: u64 = 16_384;
/// Due records that one call moves to the queues of their keys.
const QUEUED_AT_ONCE: usize = 4_096;

impl Progress {
    /// Returns the number of parked records, except the delayed ones that wait for their key.
    #[must_use]
    pub fn parked_count(&self) -> usize {
        self.parked.len() - self.keys.queues.delayed_count() as usize
    }

    /// Parks the records that wait for a retry, unless they are few and recent.
    #[inline]
    pub fn park_retries(&mut self, policy: &Policy) {
        let Some(&oldest) = self.open.waiting().first() else { return };
        let is_needed = self.open.waiting().len() > policy.listed_retries_max
            || !self.parked.is_empty()
            || self.next - oldest > REPLAY_OFFSETS_MAX
            || self.open.is_paged()
            || policy.is_fair;
        // During a replay, only a listed record shows that later ones with its key are unsettled.
        if is_needed && !policy.drops_oldest && !self.is_replaying() {
            while let Some(&offset) = self.open.waiting().first() {
                self.park(offset);
            }
        }
    }

    /// Parks an open record that is ready or waiting.
    pub(super) fn park(&mut self, offset: u64) {
        let open = self.open.remove(offset).expect("only an open record is parked");
        debug_assert!(!open.has_turn && !self.is_replaying(), "record {offset} must stay listed");

        let Open { key, since_ns, attempts, was_delayed, .. } = open;
        let parked = Parked { key, since_ns, attempts, was_delayed };
        let ns = if open.status == Status::Ready { 0 } else { open.status.until_ns().min(OVERDUE_NS - 1) };
        self.parked.insert(Due { ns, offset }, parked);
        self.pages.note_parked(offset);
        if ns != 0 {
            self.release_ns = self.release_ns.min(ns);
        }
        if self.keys.queues.get(key).is_some_and(|queue| !queue.is_stored && !was_delayed) {
            self.keys.queues.update(key, |queue| queue.is_stored = true);
        }
    }

    /// Opens a parked record that is due.
    pub(super) fn unpark(&mut self, policy: &Policy, offset: u64) {
        let (_, parked) = self.parked.remove(offset).expect("the record is parked");
        self.pages.note_parked(offset);
        let attempts = parked.attempts;
        let status = if attempts.are_used_up(policy) { Status::Dead(Cause::Attempts) } else { Status::Ready };
        let open = Open::with_origin(parked.origin(), attempts, status);
        self.open.insert(offset, Open { is_detached: true, ..open });
    }

    /// Opens or queues the parked records that are due. Returns `true` if there were any.
    pub(super) fn release_parked(&mut self, policy: &Policy, now_ns: i64) -> bool {
        let mut count = 0;
        while count < QUEUED_AT_ONCE
            && if policy.is_fair { self.open.can_queue() } else { self.open.can_open(policy) }
        {
            let is_due = |due: &Due| due.ns <= now_ns && due.ns != OVERDUE_NS && !self.is_replaying();
            let Some(Due { offset, .. }) = self.parked.earliest().filter(is_due) else { break };
            let (_, parked) = self.parked.get(offset).expect("it is the earliest");
            // The key of a delayed record is unknown until it is read.
            let lacks_key = parked.was_delayed && parked.key == 0;
            if self.keys.queues.get(parked.key).is_some_and(|queue| queue.early.contains(&offset)) {
                self.parked.set_due(offset, OVERDUE_NS);
            } else if policy.is_fair && !lacks_key {
                self.keys.queue_parked(&mut self.parked, offset);
            } else {
                self.unpark(policy, offset);
            }
            count += 1;
        }
        count > 0
    }

    /// Settles a record if it is parked.
    pub(super) fn settle_parked(&mut self, offset: u64) {
        if let Some((due, parked)) = self.parked.remove(offset) {
            self.forget_parked(due, parked);
        }
    }

    /// Settles a record that was just removed from the parked ones.
    pub(super) fn forget_parked(&mut self, due: Due, parked: Parked) {
        let offset = due.offset;
        self.pages.note_parked(offset);
        self.last_errors.forget(&mut self.pages, offset);
        self.keys.dequeue_parked(due, parked);
        self.release_key(offset, parked.key);
    }

    /// Applies a policy to the records in the pages after a restore: they block their keys, and those
    /// without attempts left are due at once.
    #[inline]
    pub(super) fn adopt_parked(&mut self, policy: &Policy) {
        if std::mem::take(&mut self.resumed.has_new_parked) {
            let parked = std::mem::take(&mut self.parked);
            for (due, record) in parked.iter_from(0) {
                let until_ns = policy.limit_wait(due.ns, record.origin(), record.attempts);
                let ns = if record.attempts.are_used_up(policy) { 0 } else { until_ns };
                self.parked.insert(Due { ns, ..due }, record);
                // A delayed record that is due joins its key's queue again when it is released.
                let had_key = !record.was_delayed || record.attempts.delivered > 0 && due.ns != 0;
                if policy.by_key && record.key != 0 && had_key {
                    self.keys.reacquire_key(&self.open, due.offset, record.origin(), true);
                }
            }
            self.release_ns =
                self.parked.earliest().map_or(self.release_ns, |due| due.ns.min(self.release_ns));
            self.adopt_paged_records(policy);
        }
    }
}
