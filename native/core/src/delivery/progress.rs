//! The delivery state machine for one partition of a subscription. It performs no I/O.
//!
//! Records are scanned in offset order. A scanned record is *open* until it is settled. An open
//! record is *held* while an earlier record with the same key is open.
//!
//! Invariants:
//! - Every record below `next` that is neither open nor pending in the schedule is settled.
//! - With key order, only the oldest open record of a key is not held.
//! - At most `in_flight_max` records are leased, and `SUBSCRIPTION_OPEN_MAX` are open and not held.
//!
//! Persisted state lists offsets but no keys, so restoring it *replays* the log from the first
//! listed offset. See `docs/design/delivery.md`.

mod age;
mod attempts;
mod cancellation;
mod compression;
mod cross_partition_waits;
mod delayed;
mod encoding;
mod inspect;
mod invariants;
mod key_order;
mod open_record;
mod replay;

pub use cancellation::CancelOutcome;
pub(crate) use cross_partition_waits::Timeout;
pub use inspect::RecordState;
pub use open_record::{Attempts, Cause};

use super::delay_schedule::Schedule;
use crate::limits::{SUBSCRIPTION_DELAYED_MAX, SUBSCRIPTION_OPEN_MAX};
use key_order::{Newest, Overflow};
use open_record::{Open, Status};
use replay::{Resumed, Saved};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::AddAssign;

/// Largest seek count; it then wraps to 0.
pub const SEEKS_MAX: u32 = (1 << 24) - 1;
/// Consumer id of restored leases.
const RESTORED_CONSUMER: u32 = 0;

/// Limits, ordering and retry rules for delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Maximum number of open records per partition, excluding held ones and those awaiting a retry.
    pub in_flight_max: usize,
    /// Maximum number of held records tracked in memory per partition.
    pub held_max: usize,
    /// Whether records with the same key are delivered one at a time.
    pub by_key: bool,
    /// Redelivery delay after each successive failure. The last entry repeats.
    pub retry_ns: Vec<i64>,
    /// Number of attempts before a record is dead-lettered; 0 means unlimited.
    pub attempts_max: u16,
    /// Whether a new record displaces the oldest open one at the in-flight limit.
    pub drops_oldest: bool,
}

/// The state of a newly scanned record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// Already settled according to the restored state.
    Settled,
    /// Open, but not deliverable yet.
    Blocked,
    /// Deliverable now.
    Ready,
}

/// The delivery attempt has already ended, so the operation had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale;

/// The delivery state of a subscription in one partition.
#[derive(Clone, Debug)]
pub struct Progress {
    next: u64,
    open: BTreeMap<u64, Open>,
    /// The newest open record of each key, if key order is enabled.
    newest: HashMap<u64, Newest>,
    ready: BTreeSet<u64>,
    /// Held records by offset. There may be many, so they are kept apart from `open`, which is
    /// iterated. A record delivered before key order was enabled may also be dead or in its last
    /// attempt.
    held: BTreeMap<u64, Open>,
    /// Records evicted from `held`, by key, so that one key cannot fill it.
    overflows: HashMap<u64, Overflow>,
    overflow_count: u64,
    /// Offset at which the rescan continues, the number of keys it looks for, and how many of those
    /// have no open record.
    rescan_from: Option<u64>,
    rescan_count: usize,
    free_count: usize,
    dead_count: usize,
    fenced_count: usize,
    waiting_count: usize,
    leased_count: usize,
    /// Delayed records that are not open yet, and when to check them next.
    schedule: Option<Box<Schedule>>,
    release_ns: i64,
    /// Append time of the batch that is being offered, and the latest such time.
    batch_ns: i64,
    scanned_ns: i64,
    timeouts: Vec<Timeout>,
    /// Number of open records whose lease was restored from persisted state.
    inherited_count: usize,
    /// No lease or retry delay ends before this time.
    due_ns: i64,
    /// Consumer id and size of each record that is no longer in flight.
    released: Vec<(u32, u32)>,
    /// Records below this offset were delivered without key order. All open ones are persisted, and
    /// count towards the in-flight limit even if held.
    keyed_from: u64,
    /// Number of held records below `keyed_from`.
    early_count: usize,
    /// Offsets and keys of records settled while an earlier record of the key is open. This happens
    /// when the earlier record's acknowledgement was lost in a restart.
    out_of_order: BTreeMap<u64, u64>,
    /// Offsets that must not be delivered. They count as settled.
    cancelled: BTreeSet<u64>,
    resumed: Resumed,
    /// Target of a seek by time in Unix nanoseconds, until it is resolved to an offset; otherwise
    /// 0.
    pub since_ns: i64,
    /// Number of seeks modulo 2^24. Ack ids include it, so a seek invalidates them.
    seeks: u32,
    /// Totals that persist across restarts.
    pub totals: Totals,
}

/// Monotonic counts of records that were settled without an acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Dead records that were stored in the dead-letter topic or had become unreadable.
    pub dead: u64,
    /// Unsettled records lost to retention or corruption.
    pub lost: u64,
    /// Unsettled records displaced by newer ones under `drop_oldest`.
    pub dropped: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.dead += more.dead;
        self.lost += more.lost;
        self.dropped += more.dropped;
    }
}

impl Progress {
    /// Creates an empty state that starts at offset `next`.
    #[must_use]
    pub fn new(next: u64) -> Self {
        Self {
            next,
            open: BTreeMap::new(),
            newest: HashMap::new(),
            ready: BTreeSet::new(),
            held: BTreeMap::new(),
            overflows: HashMap::new(),
            overflow_count: 0,
            rescan_from: None,
            rescan_count: 0,
            free_count: 0,
            dead_count: 0,
            fenced_count: 0,
            waiting_count: 0,
            leased_count: 0,
            schedule: None,
            release_ns: i64::MAX,
            batch_ns: 0,
            scanned_ns: 0,
            timeouts: Vec::new(),
            inherited_count: 0,
            due_ns: i64::MAX,
            released: Vec::new(),
            keyed_from: 0,
            early_count: 0,
            out_of_order: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            resumed: Resumed::default(),
            since_ns: 0,
            seeks: 0,
            totals: Totals::default(),
        }
    }

    /// Restarts at `next`, skipping records appended before `since_ns`. Earlier ack ids become
    /// stale, and cancellations are forgotten.
    pub fn seek(&mut self, next: u64, since_ns: i64) {
        for open in std::mem::take(&mut self.open).into_values() {
            self.release(open.status, open.size);
        }
        let released = std::mem::take(&mut self.released);
        let seeks = (self.seeks + 1) & SEEKS_MAX;
        *self = Self { released, since_ns, seeks, totals: self.totals, ..Self::new(next) };
    }

    /// Returns the number of seeks modulo 2^24.
    #[must_use]
    pub fn seeks(&self) -> u64 {
        self.seeks.into()
    }

    /// Returns the first offset that has not been scanned.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns the offset below which all records are settled.
    #[must_use]
    pub fn floor(&self) -> u64 {
        let rescan_from = self.rescan_from.filter(|_| self.free_count > 0).unwrap_or(self.next);
        let delayed = self.schedule.as_deref().and_then(Schedule::floor).unwrap_or(u64::MAX);
        self.open.keys().next().copied().unwrap_or(rescan_from).min(rescan_from).min(delayed)
    }

    /// Returns the first offset that retention must keep, including what a replay would need.
    #[must_use]
    pub fn kept_from(&self) -> u64 {
        let listed = self.resumed.listed.first_key_value();
        let after = self.settled_before_overflows().min().unwrap_or(u64::MAX);
        listed.map_or(u64::MAX, |(offset, _)| *offset).min(after).min(self.floor())
    }

    /// Counts the unsettled records below `end`. Restored held records are missing until replayed.
    #[must_use]
    pub fn left_count(&self, end: u64) -> u64 {
        let listed = self.resumed.listed.range(self.next..).filter(|(_, known)| **known != Saved::Settled);
        let unseen = end.saturating_sub(self.unread_from()) - self.cancelled_count(self.unread_from(), end);
        (self.open.len() + self.held.len() + listed.count()) as u64
            + self.overflow_count
            + self.delayed_count()
            + unseen
    }

    /// Returns `true` if [`Progress::left_count`] includes all held records.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.next.max(self.keyed_from) >= self.resumed.end
    }

    /// Returns the number of open records that the persisted state lists.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.open.len() + self.early_count
    }

    /// Returns the number of records waiting to be dead-lettered.
    #[must_use]
    pub fn dead_count(&self) -> usize {
        self.dead_count
    }

    /// Returns `true` if the in-flight limit or the held limit is reached.
    #[must_use]
    pub fn is_full(&self, policy: &Policy) -> bool {
        self.is_at_open_limit(policy) || self.held.len() - self.early_count >= policy.held_max
    }

    fn is_at_open_limit(&self, policy: &Policy) -> bool {
        // A key awaiting a rescan counts as one open record.
        let count = self.unsettled_count() + self.free_count;
        count >= policy.in_flight_max
            && (policy.drops_oldest
                || count >= SUBSCRIPTION_OPEN_MAX
                || count - self.waiting_count >= policy.in_flight_max)
    }

    /// Returns how many more records may be leased. More than that can become ready when retry
    /// delays end.
    #[must_use]
    pub fn leases_left(&self, policy: &Policy) -> usize {
        policy.in_flight_max.saturating_sub(self.leased_count + self.leases_ahead().count())
    }

    /// Returns `true` if the record that was just scanned may be leased. Only restored leases further
    /// ahead can prevent that.
    pub(crate) fn may_lease(&self, policy: &Policy) -> bool {
        self.leased_count + self.resumed.listed.len() < policy.in_flight_max || self.leases_left(policy) > 0
    }

    /// Returns `true` if another record may be scanned.
    #[must_use]
    pub fn has_room(&self, policy: &Policy) -> bool {
        (!self.is_full(policy) || self.drops(policy)) && self.delayed_count() < SUBSCRIPTION_DELAYED_MAX
    }

    /// Returns `true` if the oldest open record may be dropped. A dead record is never dropped.
    fn drops(&self, policy: &Policy) -> bool {
        let is_dead = |(_, open): (&u64, &Open)| matches!(open.status, Status::Dead(_));
        policy.drops_oldest && !self.open.first_key_value().is_some_and(is_dead)
    }

    /// Settles the oldest record and returns its offset if open and held records exceed the limit.
    pub fn drop_oldest(&mut self, policy: &Policy) -> Option<u64> {
        if !self.drops(policy) || self.open.len() + self.held.len() <= policy.in_flight_max {
            return None;
        }
        let oldest = *self.open.keys().next().expect("the limit is exceeded");
        self.settle(oldest);
        Some(oldest)
    }

    /// Returns the first deliverable offset at or above `from`.
    #[must_use]
    pub fn first_ready(&self, from: u64) -> Option<u64> {
        self.ready.range(from..).next().copied()
    }

    /// Registers the next scanned record and settles any skipped offsets. `key` is its key hash, or
    /// 0.
    pub fn offer(&mut self, policy: &Policy, offset: u64, key: u64, now_ns: i64) -> Offer {
        debug_assert!(offset >= self.next, "record {offset} was already scanned, next is {}", self.next);
        self.pass(offset);
        let known = self.resumed.replay(offset, key, self.keyed_from);
        let leased_until_ns = self.resumed.leased_until_ns;
        self.advance(offset + 1);
        let attempts = match known {
            Some(Saved::Settled) => {
                self.note_out_of_order(offset, key);
                return Offer::Settled;
            }
            Some(Saved::Open { attempts, .. } | Saved::Dead(attempts, _)) => attempts,
            None => Attempts::default(),
        };
        let status = match known {
            Some(Saved::Dead(_, cause)) => Status::Dead(cause),
            Some(Saved::Open { is_in_flight: true, until_ns, .. }) if until_ns != 0 => {
                Status::InFlight { until_ns, consumer: RESTORED_CONSUMER }
            }
            // This was the last attempt, so let its consumer finish.
            Some(Saved::Open { is_in_flight: true, .. }) if attempts.are_used_up(policy) => {
                Status::InFlight { until_ns: leased_until_ns, consumer: RESTORED_CONSUMER }
            }
            _ if attempts.are_used_up(policy) => Status::Dead(Cause::Attempts),
            Some(Saved::Open { until_ns, .. }) if until_ns > now_ns => Status::Waiting { until_ns },
            _ => Status::Ready,
        };
        let open = Open::new(key, attempts, status, self.scanned_ns);
        if policy.by_key && key != 0 {
            if let Some(rest) = self.overflows.get_mut(&key) {
                rest.last = offset;
                rest.count += 1;
                self.overflow_count += 1;
                return Offer::Blocked;
            }
            if self.hold_back(offset, open) {
                if self.held.len() - self.early_count >= policy.held_max {
                    self.evict_heaviest_key(policy);
                }
                return Offer::Blocked;
            }
        }
        self.enter(offset, open);
        if status == Status::Ready {
            Offer::Ready
        } else {
            Offer::Blocked
        }
    }

    /// Looks up an open record, held or not.
    fn find(&mut self, offset: u64) -> Option<&mut Open> {
        self.open.get_mut(&offset).or_else(|| self.held.get_mut(&offset))
    }

    /// Adds an open record that is not held.
    fn enter(&mut self, offset: u64, open: Open) {
        debug_assert!(offset < self.next, "record {offset} was not scanned");
        debug_assert!(
            !self.open.contains_key(&offset) && !self.held.contains_key(&offset),
            "record {offset} is already open"
        );
        self.count_in(offset, open.status);
        self.open.insert(offset, open);
    }

    fn count_in(&mut self, offset: u64, status: Status) {
        self.inherited_count +=
            usize::from(matches!(status, Status::InFlight { consumer: RESTORED_CONSUMER, .. }));
        match status {
            Status::Ready => _ = self.ready.insert(offset),
            Status::Dead(_) => self.dead_count += 1,
            Status::Fenced => self.fenced_count += 1,
            Status::Suspect => {}
            Status::InFlight { .. } => self.leased_count += 1,
            Status::Waiting { .. } => self.waiting_count += 1,
        }
        self.due_ns = self.due_ns.min(status.until_ns());
    }

    /// Changes a record's status. For a held record, it takes effect once the key is unblocked.
    fn set_status(&mut self, offset: u64, status: Status) {
        if offset >= self.next {
            let known = Saved::new(*self.attempts(offset), status);
            self.resumed.listed.insert(offset, known);
            if matches!(status, Status::Dead(_)) {
                self.resumed.dead.insert(offset);
            }
            return;
        }
        if let Some(held) = self.held.get_mut(&offset) {
            held.status = status;
            self.due_ns = self.due_ns.min(status.until_ns());
            return;
        }
        let open = self.open.get_mut(&offset).expect("only an open record has a status");
        let (before, size) = (std::mem::replace(&mut open.status, status), open.size);
        debug_assert!(!self.ready.contains(&offset), "record {offset} is still in the ready set");
        self.release(before, size);
        self.count_in(offset, status);
    }

    /// Settles the next scanned record without delivering it.
    pub fn skip(&mut self, offset: u64, key: u64) {
        self.pass(offset);
        if self.resumed.replay(offset, key, self.keyed_from).is_some_and(|known| known != Saved::Settled) {
            self.resumed.settle(offset, key);
        }
        self.advance(offset + 1);
    }

    /// Skips the next scanned record, which has expired. Returns 1 if it is known to be unsettled.
    /// A replay cannot tell a held record from an expired one that was already counted.
    pub(crate) fn skip_expired(&mut self, offset: u64, key: u64) -> u64 {
        let listed = self.resumed.listed.get(&offset);
        let is_unsettled = listed.map_or(offset >= self.resumed.end, |known| *known != Saved::Settled);
        self.skip(offset, key);
        is_unsettled.into()
    }

    /// Advances to `to`, skipping offsets that have no record.
    pub fn pass(&mut self, to: u64) {
        if self.next < to {
            self.resumed.mark_unreadable(self.next, to);
        }
        self.advance(to);
    }

    fn advance(&mut self, to: u64) {
        self.next = self.next.max(to);
        let is_needless = self.resumed.end == 0 && self.resumed.listed.is_empty();
        if self.next >= self.resumed.end && !is_needless {
            // Keep only records that were acknowledged before being scanned.
            let listed = self.resumed.listed.split_off(&self.next);
            self.resumed = Resumed { listed, ..Resumed::default() };
        }
    }

    /// Removes an open record. Unless it was held itself, this unblocks the next record of its key.
    pub fn settle(&mut self, offset: u64) {
        let Some(open) = self.open.remove(&offset) else { return self.settle_held(offset) };
        match open.status {
            Status::Ready => _ = self.ready.remove(&offset),
            Status::Dead(_) => self.dead_count -= 1,
            Status::InFlight { .. } | Status::Waiting { .. } => self.release(open.status, open.size),
            Status::Fenced => self.fenced_count -= 1,
            Status::Suspect => {}
        }
        if self.next < self.resumed.end {
            self.resumed.settle(offset, open.key);
        }
        if !self.out_of_order.is_empty() {
            self.out_of_order.retain(|at, key| *key != open.key || (1..*at).contains(&open.later));
        }
        if open.later != 0 {
            let later = self.held.remove(&open.later).expect("it was held by this one");
            self.early_count -= usize::from(open.later < self.keyed_from);
            self.count_held_out(open.key);
            self.enter(open.later, later);
        } else if self.newest.get(&open.key).is_some_and(|newest| newest.offset == offset) {
            self.free(open.key, offset);
        }
    }

    fn release(&mut self, before: Status, size: u32) {
        self.leased_count -= usize::from(matches!(before, Status::InFlight { .. }));
        match before {
            Status::Waiting { .. } => self.waiting_count -= 1,
            Status::InFlight { consumer: RESTORED_CONSUMER, .. } => self.inherited_count -= 1,
            Status::InFlight { consumer, .. } => self.released.push((consumer, size)),
            _ => {}
        }
    }

    /// Settles everything below `start_offset` and returns the number of records that were unsettled.
    pub fn settle_below(&mut self, start_offset: u64) -> u64 {
        let mut count = self.schedule.as_mut().map_or(0, |schedule| schedule.remove_below(start_offset));
        // Held records move into `open` as their predecessors are settled.
        while let Some(offset) = self.open.keys().next().copied().filter(|offset| *offset < start_offset) {
            self.settle(offset);
            count += 1;
        }
        self.rescan_from = self.rescan_from.map(|rescan_from| rescan_from.max(start_offset));
        count += self.skip_removed(start_offset);
        self.cancelled = self.cancelled.split_off(&start_offset);
        count
    }

    /// Like [`Progress::skip_lost`], for records that cannot become readable again. The next restore
    /// does not count them a second time.
    pub(crate) fn skip_removed(&mut self, to: u64) -> u64 {
        let from = self.next.min(to);
        let count = self.skip_lost(to);
        self.resumed.listed.range_mut(from..to).for_each(|(_, known)| *known = Saved::Settled);
        count
    }

    /// Skips unreadable offsets up to `to` and returns how many were unsettled.
    pub fn skip_lost(&mut self, to: u64) -> u64 {
        let left = self.left_count(to);
        self.pass(to);
        // Until a seek by time is resolved, it is unknown whether these records were wanted.
        if self.since_ns == 0 {
            left - self.left_count(to)
        } else {
            0
        }
    }
}
