//! The delivery state machine for one partition of a subscription. It performs no I/O.
//!
//! Records are scanned in offset order. Until a scanned record is settled, it is in one of these places:
//!
//! | Place | Records | Persisted as |
//! |---|---|---|
//! | `open` | Ready, leased, dead, or waiting for a retry | A list in the progress record |
//! | `queues` | *Held*: never delivered, and waiting for their key | An offset range per key |
//! | `parked` | Waiting for a retry, once there are many | Progress pages |
//! | `schedule` | Delayed and not yet due | A watermark and offset ranges |
//!
//! Invariants:
//! - With key order, only the oldest unsettled record of a key is ready or leased.
//! - At most `in_flight_max` records are leased, and `SUBSCRIPTION_OPEN_MAX` are open.
//!
//! The list has offsets but usually no keys, so restoring it *replays* the log from the first listed
//! offset. The replay infers nothing from one record about another, because any of them may have been
//! removed; only progress from before feature level 11 needs that. See `docs/design/delivery.md`.
//!
//! `attempts` has leases, retries and dead records, and `parking` the distant retries. `key_order`
//! enforces ordering, `key_queues` holds the waiting records of each key, and `turns` implements
//! fair delivery. `inspect` and `by_state` report states, and `pages` stores what can grow large.

mod age;
mod attempts;
mod by_state;
mod cancellation;
mod compression;
mod cross_partition_waits;
mod delayed;
mod encoding;
mod expired_leases;
mod held_ranges;
mod inspect;
mod invalid;
mod invariants;
mod key_order;
mod key_queues;
mod open_record;
mod page_format;
mod paged_record;
mod pages;
mod parking;
mod policy;
mod promotion;
mod removal;
mod replay;
mod rescan;
mod turns;
mod upcoming;

pub use by_state::StateCounts;
pub use cancellation::CancelOutcome;
pub(crate) use cross_partition_waits::Timeout;
pub use expired_leases::LEASE_EXPIRED_REASON;
pub use inspect::{DeliveryState, RecordState};
pub use open_record::{Attempts, Cause};
pub use paged_record::{bundle, bundled_page_numbers, lacks_pages};
pub use pages::PageWrites;
pub use policy::Policy;

use super::delay_schedule::Schedule;
use super::due_index::DueIndex;
use super::filter_history::FilterHistory;
use crate::limits::{
    SUBSCRIPTION_DELAYED_MAX, SUBSCRIPTION_FAIR_KEYS_MAX, SUBSCRIPTION_OPEN_MAX, SUBSCRIPTION_RETRIES_MAX,
};
use expired_leases::ExpiredLeases;
use hashbrown::HashMap;
use key_queues::KeyQueues;
use open_record::{Open, Status};
use pages::Pages;
use parking::Parked;
use replay::{Origin, Resumed, Saved};
use rescan::Rescan;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

/// Largest seek count; it then wraps to 0.
pub const SEEKS_MAX: u32 = (1 << 24) - 1;
/// Consumer id of restored leases.
const RESTORED_CONSUMER: u32 = 0;

/// The state of a newly scanned record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// Already settled according to the restored state.
    Settled,
    /// Unsettled, but not deliverable yet.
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
    ready: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
    parked: DueIndex<Parked>,
    /// With key order, the oldest unsettled record of each key, if it is open or parked.
    blockers: HashMap<u64, u64>,
    queues: KeyQueues,
    /// Listed records that are behind the blocker of their key, because they were delivered before
    /// key order was enabled. They may be dead or in their last attempt.
    early: BTreeMap<u64, Open>,
    /// The last settled offset of each key that has only evicted records and no stored backlog. A
    /// replay needs it to discover the key.
    anchors: BTreeMap<u64, u64>,
    rescan: Rescan,
    turns_count: u64,
    pages: Pages,
    /// Whether the subscription has a filter.
    has_filter: bool,
    /// Whether compaction may remove records from the partition.
    pub(super) is_compacted: bool,
    /// Held records that a rescan or a replay did not find, and that are not counted as lost yet.
    missing_count: u64,
    pub(super) filter_history: FilterHistory,
    dead_count: usize,
    fenced_count: usize,
    leased_count: usize,
    /// Delayed records that are not open yet.
    schedule: Option<Box<Schedule>>,
    /// When to check for delayed and parked records that are due.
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
    /// From this offset on, a replay infers the held records from the keys of the listed ones. Below it,
    /// the restored state describes every unsettled record.
    keyed_from: u64,
    /// Offsets and keys of records settled while an earlier record of the key is open. This happens
    /// when the earlier record's acknowledgement was lost in a restart.
    out_of_order: BTreeMap<u64, u64>,
    /// Offsets that must not be delivered. They count as settled.
    cancelled: BTreeSet<u64>,
    /// An offset and the number of cancellations from there on, once they have been counted.
    cancelled_ahead: Cell<Option<(u64, u64)>>,
    /// The start and end of the last run of cancelled offsets that was measured.
    cancelled_run: Cell<(u64, u64)>,
    /// Offsets whose delay no longer applies.
    promoted: BTreeSet<u64>,
    expired_leases: ExpiredLeases,
    /// The stored progress, if it could not be decoded.
    invalid: Option<Box<[u8]>>,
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
    /// Records that the subscription's filter rejected.
    pub filtered: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.dead += more.dead;
        self.lost += more.lost;
        self.dropped += more.dropped;
        self.filtered += more.filtered;
    }
}

impl Progress {
    /// Creates an empty state that starts at offset `next`.
    #[must_use]
    pub fn new(next: u64) -> Self {
        Self {
            next,
            open: BTreeMap::new(),
            ready: BTreeSet::new(),
            waiting: BTreeSet::new(),
            parked: DueIndex::default(),
            blockers: HashMap::new(),
            queues: KeyQueues::default(),
            early: BTreeMap::new(),
            anchors: BTreeMap::new(),
            rescan: Rescan::default(),
            turns_count: 0,
            pages: Pages::default(),
            has_filter: false,
            is_compacted: false,
            missing_count: 0,
            filter_history: FilterHistory::default(),
            dead_count: 0,
            fenced_count: 0,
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
            out_of_order: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            cancelled_ahead: Cell::new(None),
            cancelled_run: Cell::new((0, 0)),
            promoted: BTreeSet::new(),
            expired_leases: ExpiredLeases::default(),
            invalid: None,
            resumed: Resumed::default(),
            since_ns: 0,
            seeks: 0,
            totals: Totals::default(),
        }
    }

    /// Restarts at `next`, skipping records appended before `since_ns`. Earlier ack ids become
    /// stale, and cancellations and promotions are forgotten.
    pub fn seek(&mut self, next: u64, since_ns: i64) {
        self.release_leases();
        let (released, pages) = (std::mem::take(&mut self.released), self.pages.cleared());
        let seeks = (self.seeks + 1) & SEEKS_MAX;
        let Self { totals, filter_history, .. } = *self;
        *self = Self { pages, released, since_ns, seeks, totals, filter_history, ..Self::new(next) };
    }

    /// Releases all leases and forgets the open records, before the state is replaced or discarded.
    pub(crate) fn release_leases(&mut self) {
        for (offset, open) in std::mem::take(&mut self.open) {
            self.count_out(offset, open.status, open.size);
        }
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
        let delayed = self.schedule.as_deref().and_then(Schedule::floor).unwrap_or(u64::MAX);
        self.oldest_tracked().unwrap_or(u64::MAX).min(self.next).min(delayed)
    }

    /// Returns the lowest offset that is open, parked or at the start of a backlog.
    fn oldest_tracked(&self) -> Option<u64> {
        let held = self.queues.by_first().first().map(|(offset, _)| *offset);
        [self.open.keys().next().copied(), self.parked.first_from(0), held].into_iter().flatten().min()
    }

    /// Counts the records that are open, held or parked.
    fn tracked_count(&self) -> u64 {
        (self.unsettled_count() + self.parked.len()) as u64 + self.queues.backlog_count()
    }

    /// Returns the first offset that retention must keep, including what a replay would need.
    #[must_use]
    pub fn kept_from(&self) -> u64 {
        let listed = self.resumed.listed.first_key_value();
        let after = self.anchors.values().min().copied().unwrap_or(u64::MAX);
        listed.map_or(u64::MAX, |(offset, _)| *offset).min(after).min(self.floor())
    }

    /// Counts the unsettled records below `end`. This is an estimate until [`Progress::is_counted`].
    #[must_use]
    pub fn left_count(&self, end: u64) -> u64 {
        let listed = self.resumed.listed.range(self.next..).filter(|(_, known)| **known != Saved::Settled);
        let unseen = end.saturating_sub(self.unread_from()) - self.cancelled_count(self.unread_from(), end);
        self.tracked_count()
            + listed.count() as u64
            + self.resumed.held.count()
            + self.delayed_count()
            + unseen
    }

    /// Returns `true` if [`Progress::left_count`] has the exact number of held records.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        !self.is_replaying()
            || !self.infers_keys() && !self.resumed.is_ordered && self.resumed.held.is_empty()
    }

    /// Returns the number of open records that the persisted state lists.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.open.len() + self.early.len()
    }

    /// Returns the number of records waiting to be dead-lettered.
    #[must_use]
    pub fn dead_count(&self) -> usize {
        self.dead_count
    }

    /// Returns `true` if the in-flight limit is reached.
    #[must_use]
    pub fn is_full(&self, policy: &Policy) -> bool {
        // A key awaiting a rescan counts as one open record.
        let count = self.unsettled_count() + self.anchors.len();
        count >= policy.in_flight_max
            && (policy.drops_oldest
                || count >= SUBSCRIPTION_OPEN_MAX
                || count - self.waiting.len() >= policy.in_flight_max)
    }

    /// Returns `true` if a parked or held record may be opened. Early and fenced records do not count
    /// towards the limit here, because they may be waiting for it.
    fn can_open(&self, policy: &Policy) -> bool {
        let unleased = if policy.is_fair { self.ready.len() } else { 0 };
        self.open.len() - self.waiting.len() - self.fenced_count - unleased < policy.in_flight_max
            && self.open.len() < SUBSCRIPTION_OPEN_MAX
    }

    /// Returns how many more records may be leased. More than that can become ready when retry
    /// delays end.
    #[must_use]
    pub fn leases_left(&self, policy: &Policy) -> usize {
        let early = self.early.values().filter(|open| matches!(open.status, Status::InFlight { .. }));
        policy.in_flight_max.saturating_sub(self.leased_count + self.leases_ahead().count() + early.count())
    }

    /// Returns `true` if one more record may be leased.
    pub(crate) fn may_lease(&self, policy: &Policy) -> bool {
        self.leased_count + self.resumed.listed.len() + self.early.len() < policy.in_flight_max
            || self.leases_left(policy) > 0
    }

    /// Returns `true` if another record may be scanned.
    #[must_use]
    pub fn has_room(&self, policy: &Policy) -> bool {
        if self.is_replaying() && (policy.is_fair || !self.parked.is_empty() && self.can_open(policy)) {
            // Turns and parked records wait for the end of the replay.
            return true;
        }
        let has_room = if policy.is_fair {
            self.queues.len() < SUBSCRIPTION_FAIR_KEYS_MAX
        } else {
            !self.is_full(policy) || self.drops(policy)
        };
        has_room
            && self.delayed_count() < SUBSCRIPTION_DELAYED_MAX
            && self.parked.len() < SUBSCRIPTION_RETRIES_MAX
    }

    /// Returns `true` if the oldest open record may be dropped. A dead record is never dropped.
    fn drops(&self, policy: &Policy) -> bool {
        let is_dead = |(_, open): (&u64, &Open)| matches!(open.status, Status::Dead(_));
        policy.drops_oldest && !self.open.first_key_value().is_some_and(is_dead)
    }

    /// Settles the oldest record and returns its offset if the unsettled records exceed the limit.
    pub fn drop_oldest(&mut self, policy: &Policy) -> Option<u64> {
        if !self.drops(policy) || self.tracked_count() <= policy.in_flight_max as u64 {
            return None;
        }
        let oldest = self.oldest_tracked()?;
        if self.open.contains_key(&oldest) || self.parked.get(oldest).is_some() {
            self.settle(oldest);
        } else {
            // An evicted record must be found first.
            let &(_, key) = self.queues.by_first().first()?;
            self.queues.get(key)?.position(oldest)?;
            self.remove_from_backlog(oldest, key);
        }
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
        self.admit(policy, offset, Origin::appended(key, self.scanned_ns), now_ns)
    }

    #[inline]
    fn admit(&mut self, policy: &Policy, offset: u64, origin: Origin, now_ns: i64) -> Offer {
        debug_assert!(offset >= self.next, "record {offset} was already scanned, next is {}", self.next);
        self.adopt_parked(policy);
        self.pass(offset);
        let key = if origin.was_delayed { 0 } else { origin.key };
        let (is_replayed, is_detached) = (self.is_replaying(), offset < self.resumed.replay_from);
        let is_listed = is_replayed && self.resumed.listed.contains_key(&offset);
        let known = self.resumed.replay(offset, key, self.keyed_from);
        if is_replayed && !is_listed {
            self.resumed.held.uncount(offset, key);
        }
        let leased_until_ns = self.resumed.leased_until_ns;
        self.advance(offset + 1);
        if let Some(offer) = (is_replayed && !is_listed).then(|| self.paged_offer(offset, origin)).flatten() {
            return offer;
        }
        let attempts = match known {
            Some(Saved::Settled) => {
                if !origin.was_delayed {
                    self.note_out_of_order(offset, key);
                }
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
            Some(Saved::Open { until_ns, .. }) if until_ns.min(origin.expiry_ns) > now_ns => {
                Status::Waiting { until_ns: until_ns.min(origin.expiry_ns) }
            }
            _ => Status::Ready,
        };
        let open = Open { is_detached, ..Open::with_origin(origin, attempts, status) };
        let is_ordered = policy.by_key && key != 0;
        if is_listed {
            if !self.reopen(offset, open, is_ordered) {
                return Offer::Blocked;
            }
        } else if !origin.was_delayed && self.hold(policy, offset, key) {
            return Offer::Blocked;
        } else {
            if is_ordered {
                self.set_blocker(key, offset);
            }
            self.enter(offset, open);
        }
        if matches!(status, Status::InFlight { .. }) {
            self.begin_turn(policy, offset);
        }
        if status == Status::Ready {
            Offer::Ready
        } else {
            Offer::Blocked
        }
    }

    /// Opens a listed record. Returns `false` if it must wait for an earlier record of its key.
    fn reopen(&mut self, offset: u64, open: Open, is_ordered: bool) -> bool {
        let is_first = !is_ordered || self.claim_key(offset, open.key, open.is_detached);
        if is_first {
            self.enter(offset, open);
        } else {
            self.due_ns = self.due_ns.min(open.status.until_ns());
            self.early.insert(offset, open);
        }
        is_first
    }

    /// Returns the state of a replayed, unlisted record if the progress pages determine it.
    fn paged_offer(&self, offset: u64, origin: Origin) -> Option<Offer> {
        if self.parked.get(offset).is_some() {
            return Some(Offer::Blocked);
        }
        let rest = self
            .queues
            .get(origin.key)?
            .overflow
            .filter(|rest| offset <= rest.last && !origin.was_delayed)?;
        Some(if offset < rest.from { Offer::Settled } else { Offer::Blocked })
    }

    /// Looks up a listed record, whether or not it is behind a blocker.
    fn find(&mut self, offset: u64) -> Option<&mut Open> {
        self.open.get_mut(&offset).or_else(|| self.early.get_mut(&offset))
    }

    /// Adds an open record that is not held.
    fn enter(&mut self, offset: u64, open: Open) {
        debug_assert!(offset < self.next, "record {offset} was not scanned");
        debug_assert!(
            !self.open.contains_key(&offset) && !self.early.contains_key(&offset),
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
            Status::Waiting { .. } => _ = self.waiting.insert(offset),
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
        if let Some(held) = self.early.get_mut(&offset) {
            held.status = status;
            self.due_ns = self.due_ns.min(status.until_ns());
            return;
        }
        let open = self.open.get_mut(&offset).expect("only an open record has a status");
        let (before, size) = (std::mem::replace(&mut open.status, status), open.size);
        self.count_out(offset, before, size);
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

    /// Skips the next scanned record, and returns 1 if it is known to be unsettled.
    /// A held record is counted at the end of the replay instead, if it is missing from its range.
    pub(crate) fn skip_and_count(&mut self, offset: u64, key: u64) -> u64 {
        let listed = self.resumed.listed.get(&offset);
        let is_unsettled = listed.map_or(offset >= self.resumed.end, |known| *known != Saved::Settled);
        self.skip(offset, key);
        is_unsettled.into()
    }

    /// Advances to `to`, skipping offsets that have no record.
    pub fn pass(&mut self, to: u64) {
        if self.next < to && self.is_replaying() {
            if self.infers_keys() {
                self.resumed.mark_unreadable(self.next, to);
            } else {
                self.reopen_unreadable_leases(to);
            }
        }
        self.advance(to);
    }

    fn advance(&mut self, to: u64) {
        self.next = self.next.max(to);
        let is_needless = self.resumed.end == 0 && self.resumed.listed.is_empty();
        if self.next >= self.resumed.end && !is_needless {
            self.missing_count += if self.resumed.held.is_purged { 0 } else { self.resumed.held.count() };
            // Keep only records that were acknowledged before being scanned.
            let listed = self.resumed.listed.split_off(&self.next);
            self.resumed =
                Resumed { listed, has_new_parked: self.resumed.has_new_parked, ..Resumed::default() };
        }
    }

    /// Removes an open or parked record. If it was the blocker of its key, this unblocks the next one.
    pub fn settle(&mut self, offset: u64) {
        self.end_turn(offset);
        let Some(open) = self.open.remove(&offset) else {
            match self.early.remove(&offset) {
                Some(open) => self.release_key(offset, open.key),
                None => self.settle_parked(offset),
            }
            return;
        };
        self.count_out(offset, open.status, open.size);
        if !open.was_delayed {
            if self.is_replaying() {
                self.resumed.settle(offset, open.key);
            }
            self.release_key(offset, open.key);
        }
    }

    fn count_out(&mut self, offset: u64, status: Status, size: u32) {
        match status {
            Status::Ready => _ = self.ready.remove(&offset),
            Status::Dead(_) => self.dead_count -= 1,
            Status::Fenced => self.fenced_count -= 1,
            Status::Suspect => {}
            Status::Waiting { .. } => _ = self.waiting.remove(&offset),
            Status::InFlight { consumer, .. } => {
                self.leased_count -= 1;
                if consumer == RESTORED_CONSUMER {
                    self.inherited_count -= 1;
                } else {
                    self.released.push((consumer, size));
                }
            }
        }
    }
}
