//! The delivery state machine for one partition of a subscription. It performs no I/O.
//!
//! Records are scanned in offset order. A scanned record is *open* until it is settled. An open
//! record is *held* while an earlier record with the same key is open.
//!
//! Invariants:
//! - Every record below `next` that is not open is settled.
//! - With key order, only the oldest open record of a key is not held.
//! - At most `in_flight_max` records are open and not held.
//!
//! Persisted state lists offsets but no keys, so restoring it *replays* the log from the first
//! listed offset. See `docs/design/delivery.md`.

mod gates;

pub(crate) use gates::Timeout;

use super::{leases, leb};
use crate::limits::SUBSCRIPTION_IN_FLIGHT_MAX;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::AddAssign;

/// Limits, ordering and retry rules for delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Maximum number of open records per partition, excluding held ones.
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

/// Why a record is dead-lettered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// It reached the maximum number of attempts.
    Attempts,
    /// A consumer terminated it.
    Terminated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// Deliverable now.
    Ready,
    /// Leased to a consumer.
    InFlight { until_ns: i64, consumer: u32 },
    /// Waiting for its retry delay to end.
    Waiting { until_ns: i64 },
    /// Waits for older records of its key in other partitions.
    Fenced,
    /// Waits to make its last attempt in isolation.
    Suspect,
    /// Waiting to be copied to the dead-letter topic.
    Dead(Cause),
}

impl Status {
    /// Returns when the status times out; [`i64::MAX`] if never.
    fn until_ns(self) -> i64 {
        match self {
            Self::InFlight { until_ns, .. } | Self::Waiting { until_ns } => until_ns,
            Self::Ready | Self::Fenced | Self::Suspect | Self::Dead(_) => i64::MAX,
        }
    }
}

/// Delivery counts of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// Total deliveries. The latest ack id carries this number.
    pub delivered: u16,
    /// Deliveries that do not count as attempts, for example because they were deferred.
    pub untried: u16,
}

impl Attempts {
    /// Returns the number of attempts that count towards the limit.
    #[must_use]
    pub fn count(self) -> u16 {
        self.delivered - self.untried
    }

    fn are_used_up(self, policy: &Policy) -> bool {
        policy.attempts_max != 0 && self.count() >= policy.attempts_max
    }
}

#[derive(Clone, Copy, Debug)]
struct Open {
    /// Key hash; 0 if the record has no key.
    key: u64,
    /// Offset of the next open record with the same key; 0 if none.
    later: u64,
    attempts: Attempts,
    /// Encoded size of the last delivery.
    size: u32,
    status: Status,
    append_ns: i64,
    /// When its TTL ends; [`i64::MAX`] if it has none or this is not known yet.
    expiry_ns: i64,
    /// Position of its last delivery among all deliveries of the subscription.
    sequence: u64,
    /// Whether it no longer has to wait for other partitions.
    is_in_order: bool,
    /// Whether it already got its last attempt back after a timeout.
    is_refunded: bool,
}

impl Open {
    fn new(key: u64, attempts: Attempts, status: Status, append_ns: i64) -> Self {
        Self {
            key,
            later: 0,
            attempts,
            size: 0,
            status,
            append_ns,
            expiry_ns: i64::MAX,
            sequence: 0,
            is_in_order: false,
            is_refunded: false,
        }
    }
}

/// The newest tracked open record of a key, and the key's number of held records.
#[derive(Clone, Copy, Debug)]
struct Newest {
    offset: u64,
    held_count: usize,
}

/// Held records of one key that were evicted from memory and must be found by rescanning the log.
#[derive(Clone, Copy, Debug)]
struct Overflow {
    /// All of the records are in `from..=last`.
    from: u64,
    last: u64,
    /// Number of records when first scanned. Some may expire and unreadable ones may reappear, so
    /// only the offset range shows when a rescan is complete.
    count: u64,
    /// Offset of the key's last settled record. Set while a rescan for this key is in progress.
    after: Option<u64>,
}

/// The persisted state of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Saved {
    Open {
        attempts: Attempts,
        is_in_flight: bool,
        /// End of the retry delay or lease in Unix nanoseconds; 0 if deliverable now.
        until_ns: i64,
    },
    /// A record that ran out of attempts is encoded as open, and is marked dead again on replay.
    Dead(Attempts, Cause),
    /// Listed only because later records with the same key may be open.
    Settled,
}

impl Saved {
    fn new(attempts: Attempts, status: Status) -> Self {
        let (is_in_flight, until_ns) = match status {
            Status::Dead(cause) => return Self::Dead(attempts, cause),
            Status::InFlight { until_ns, .. } => (true, until_ns),
            Status::Waiting { until_ns } => (false, until_ns),
            Status::Ready | Status::Fenced | Status::Suspect => (false, 0),
        };
        Self::Open { attempts, is_in_flight, until_ns }
    }

    /// Returns the integer that represents this state in the encoding.
    fn code(self) -> u64 {
        match self {
            Self::Settled => SETTLED,
            Self::Dead(_, Cause::Terminated) => TERMINATED,
            Self::Dead(attempts, Cause::Attempts) => Self::new(attempts, Status::Ready).code(),
            Self::Open { attempts, is_in_flight, .. } => {
                let (delivered, untried) = (u64::from(attempts.delivered), u64::from(attempts.untried));
                OPEN + (untried << 17 | delivered << 1 | u64::from(is_in_flight))
            }
        }
    }

    fn of(code: u64) -> Option<Self> {
        match code {
            SETTLED => Some(Self::Settled),
            TERMINATED => Some(Self::Dead(Attempts::default(), Cause::Terminated)),
            code => {
                let open = code - OPEN;
                let attempts =
                    Attempts { delivered: (open >> 1) as u16, untried: u16::try_from(open >> 17).ok()? };
                let is_in_flight = open & 1 == 1;
                (attempts.untried <= attempts.delivered).then_some(Self::Open {
                    attempts,
                    is_in_flight,
                    until_ns: 0,
                })
            }
        }
    }

    /// Returns the end of the retry delay; 0 if there is none.
    fn waits_until_ns(self) -> i64 {
        match self {
            Self::Open { is_in_flight: false, until_ns, .. } => until_ns,
            _ => 0,
        }
    }

    /// Returns the lease expiry if the record was in flight; `Some(0)` if the lease was not
    /// inherited.
    fn leased_until_ns(self) -> Option<i64> {
        match self {
            Self::Open { is_in_flight: true, until_ns, .. } => Some(until_ns),
            _ => None,
        }
    }

    /// Returns the lease expiry if the record still has a lease.
    fn lease_end_ns(self) -> Option<i64> {
        self.leased_until_ns().filter(|until_ns| *until_ns != 0)
    }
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

/// Restored state, kept until the log has been replayed up to `end`.
#[derive(Clone, Debug, Default)]
struct Resumed {
    /// An unlisted record below this offset is settled, unless key order applies and an earlier
    /// record of its key is listed.
    end: u64,
    listed: BTreeMap<u64, Saved>,
    /// Keys of the listed records replayed so far, each with its newest settled offset.
    keys: HashMap<u64, Option<u64>>,
    /// Whether a listed record disappeared before replay, so any later record may have been held by
    /// it.
    has_unknown_keys: bool,
    /// Expiry of the last outstanding lease.
    leased_until_ns: i64,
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
            batch_ns: 0,
            scanned_ns: 0,
            timeouts: Vec::new(),
            inherited_count: 0,
            due_ns: i64::MAX,
            released: Vec::new(),
            keyed_from: 0,
            early_count: 0,
            out_of_order: BTreeMap::new(),
            resumed: Resumed::default(),
            since_ns: 0,
            seeks: 0,
            totals: Totals::default(),
        }
    }

    /// Restarts at `next`, skipping records appended before `since_ns`. Earlier ack ids become
    /// stale.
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
        self.open.keys().next().copied().unwrap_or(rescan_from).min(rescan_from)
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
        let unseen = end.saturating_sub(self.next.max(self.resumed.end));
        (self.open.len() + self.held.len() + listed.count()) as u64 + self.overflow_count + unseen
    }

    /// Returns `true` if [`Progress::left_count`] includes all held records.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.next.max(self.keyed_from) >= self.resumed.end
    }

    /// Returns the number of records that count towards the in-flight limit.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.open.len() + self.early_count
    }

    /// Returns the number of records blocked by key order.
    #[must_use]
    pub fn held_count(&self) -> u64 {
        (self.held.len() - self.early_count) as u64 + self.overflow_count
    }

    /// Returns the offset of the first held record of each key.
    pub fn next_of_keys(&self) -> impl Iterator<Item = u64> + '_ {
        self.open.values().map(|open| open.later).filter(|later| *later != 0)
    }

    /// Returns the number of records waiting to be dead-lettered.
    #[must_use]
    pub fn dead_count(&self) -> usize {
        self.dead_count
    }

    /// Returns the numbers of restored leases on replayed and on not yet replayed records.
    #[must_use]
    pub fn inherited_counts(&self) -> (usize, usize) {
        (self.inherited_count, self.leases_ahead().count())
    }

    /// Returns the offset and expiry of each restored lease that has not been replayed.
    fn leases_ahead(&self) -> impl Iterator<Item = (u64, i64)> + '_ {
        let listed = self.resumed.listed.range(self.next..);
        listed.filter_map(|(offset, known)| Some((*offset, known.lease_end_ns()?)))
    }

    /// Returns `true` if the in-flight limit or the held limit is reached.
    #[must_use]
    pub fn is_full(&self, policy: &Policy) -> bool {
        let held_count = self.held.len() - self.early_count;
        // A key awaiting a rescan counts as one open record.
        self.unsettled_count() + self.free_count >= policy.in_flight_max || held_count >= policy.held_max
    }

    /// Returns `true` if another record may be scanned.
    #[must_use]
    pub fn has_room(&self, policy: &Policy) -> bool {
        !self.is_full(policy) || self.drops(policy)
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

    /// Remembers a settled record whose key has an open record. A replay would otherwise reopen it.
    fn note_out_of_order(&mut self, offset: u64, key: u64) {
        if offset >= self.keyed_from && self.newest.contains_key(&key) {
            self.out_of_order.insert(offset, key);
        }
    }

    /// Registers the newest record of a key. Holds it and returns `true` if an earlier one is open.
    fn hold_back(&mut self, offset: u64, open: Open) -> bool {
        let Some(newest) = self.newest.get_mut(&open.key) else {
            self.newest.insert(open.key, Newest { offset, held_count: 0 });
            return false;
        };
        let before = std::mem::replace(&mut newest.offset, offset);
        newest.held_count += 1;
        self.find(before).expect("the newest of a key is open").later = offset;
        self.due_ns = self.due_ns.min(open.status.until_ns());
        self.held.insert(offset, open);
        self.early_count += usize::from(offset < self.keyed_from);
        true
    }

    /// Evicts most held records of the heaviest key, so that it cannot block other keys. If no key
    /// dominates, scanning simply pauses until records are settled.
    fn evict_heaviest_key(&mut self, policy: &Policy) {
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
    fn free(&mut self, key: u64, offset: u64) {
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
    fn settled_before_overflows(&self) -> impl Iterator<Item = u64> + '_ {
        let overflows = self.overflows.iter().filter(|_| self.free_count > 0);
        overflows.filter(|(key, _)| !self.newest.contains_key(key)).filter_map(|(_, rest)| rest.after)
    }

    /// Looks up an open record, held or not.
    fn find(&mut self, offset: u64) -> Option<&mut Open> {
        self.open.get_mut(&offset).or_else(|| self.held.get_mut(&offset))
    }

    /// Adds an open record that is not held.
    fn enter(&mut self, offset: u64, open: Open) {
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
            Status::InFlight { .. } | Status::Waiting { .. } => {
                self.due_ns = self.due_ns.min(status.until_ns());
            }
        }
    }

    /// Changes a record's status. For a held record, it takes effect once the key is unblocked.
    fn set_status(&mut self, offset: u64, status: Status) {
        if offset >= self.next {
            let known = Saved::new(*self.attempts(offset), status);
            self.resumed.listed.insert(offset, known);
            return;
        }
        if let Some(held) = self.held.get_mut(&offset) {
            held.status = status;
            self.due_ns = self.due_ns.min(status.until_ns());
            return;
        }
        let open = self.open.get_mut(&offset).expect("only an open record has a status");
        let (before, size) = (std::mem::replace(&mut open.status, status), open.size);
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

    /// Leases a ready record to a consumer and returns its updated attempt counts.
    pub fn deliver(&mut self, offset: u64, until_ns: i64, consumer: u32) -> Attempts {
        assert!(self.ready.remove(&offset), "record {offset} is ready");
        let open = self.open.get_mut(&offset).expect("a ready record is open");
        open.attempts.delivered = open.attempts.delivered.saturating_add(1);
        open.status = Status::InFlight { until_ns, consumer };
        self.due_ns = self.due_ns.min(until_ns);
        open.attempts
    }

    /// Stores the encoded size of a record that was just delivered.
    pub fn set_size(&mut self, offset: u64, size: usize) {
        self.record_delivery(offset, size, 0);
    }

    /// Like [`Progress::set_size`], and also stores the position of the delivery among all deliveries of the subscription.
    pub(crate) fn record_delivery(&mut self, offset: u64, size: usize, sequence: u64) {
        let open = self.open.get_mut(&offset).expect("a delivered record is open");
        open.size = u32::try_from(size).unwrap_or(u32::MAX);
        (open.sequence, open.is_in_order) = (sequence, true);
    }

    /// Sets when the TTL of a record ends. No retry delay lasts longer, so an expired record does not block its key.
    pub(crate) fn set_expiry(&mut self, offset: u64, expiry_ns: i64) {
        let Some(open) = self.find(offset) else { return };
        open.expiry_ns = expiry_ns;
        if matches!(open.status, Status::Waiting { until_ns } if until_ns > expiry_ns) {
            self.set_status(offset, Status::Waiting { until_ns: expiry_ns });
        }
    }

    /// Returns `true` if a restored record is still leased or dead. Expiry must not free its key yet.
    pub(crate) fn outlives_ttl(&self, offset: u64) -> bool {
        let known = self.resumed.listed.get(&offset);
        known.is_some_and(|known| known.lease_end_ns().is_some() || matches!(known, Saved::Dead(..)))
    }

    /// Returns when the last lease ends, including leases from before a restart; 0 if there is none.
    #[must_use]
    pub fn leased_until_ns(&self) -> i64 {
        let ends = self.listed().into_iter().filter_map(|(_, known)| known.leased_until_ns());
        ends.map(|until_ns| if until_ns == 0 { self.resumed.leased_until_ns } else { until_ns })
            .max()
            .unwrap_or(0)
    }

    /// Returns the consumer id of each released lease, without draining them.
    pub fn released(&self) -> impl Iterator<Item = u32> + '_ {
        self.released.iter().map(|(consumer, _)| *consumer)
    }

    /// Drains the released leases as (consumer id, size in bytes).
    pub fn take_released(&mut self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.released.drain(..)
    }

    /// Settles all records leased to a consumer and returns their number.
    pub fn ack_all(&mut self, of: u32) -> usize {
        let is_its = |open: &Open| matches!(open.status, Status::InFlight { consumer, .. } if consumer == of);
        let offsets: Vec<u64> =
            self.open.iter().filter(|(_, open)| is_its(open)).map(|(at, _)| *at).collect();
        for offset in &offsets {
            self.settle(*offset);
        }
        offsets.len()
    }

    /// Returns a record's attempt counts, or `Stale` unless this attempt is in flight.
    fn in_flight(&mut self, offset: u64, attempt: u16) -> Result<&mut Attempts, Stale> {
        let is_leased = if offset < self.next {
            self.find(offset).is_some_and(|open| matches!(open.status, Status::InFlight { .. }))
        } else {
            self.resumed.listed.get(&offset).is_some_and(|known| known.lease_end_ns().is_some())
        };
        is_leased.then(|| self.attempts(offset)).filter(|attempts| attempts.delivered == attempt).ok_or(Stale)
    }

    /// Returns the attempt counts of an open record, which may still be awaiting replay.
    fn attempts(&mut self, offset: u64) -> &mut Attempts {
        if offset < self.next {
            return &mut self.find(offset).expect("it is open").attempts;
        }
        match self.resumed.listed.get_mut(&offset) {
            Some(Saved::Open { attempts, .. }) => attempts,
            _ => unreachable!("record {offset} is listed as open"),
        }
    }

    /// Acknowledges an in-flight record, or one leased until `until_ns` before a restart.
    ///
    /// # Errors
    /// `Stale` if the attempt has ended.
    pub fn ack(&mut self, offset: u64, attempt: u16, until_ns: i64, now_ns: i64) -> Result<(), Stale> {
        if offset < self.next {
            self.in_flight(offset, attempt)?;
            self.settle(offset);
            return Ok(());
        }
        let (is_open, until_ns) = match self.resumed.listed.get(&offset) {
            // Its lease may have been extended since the ack id was made.
            Some(Saved::Open { attempts, is_in_flight: true, .. }) if attempts.delivered == attempt => {
                (true, until_ns.max(self.resumed.leased_until_ns))
            }
            // Delivered after the state was persisted.
            Some(Saved::Open { attempts, .. }) => (attempts.delivered < attempt, until_ns),
            Some(Saved::Dead(..) | Saved::Settled) => (false, until_ns),
            None => {
                let has_room = self.resumed.listed.len() < SUBSCRIPTION_IN_FLIGHT_MAX;
                (offset >= self.resumed.end && has_room, until_ns)
            }
        };
        if !is_open || until_ns <= now_ns {
            return Err(Stale);
        }
        self.resumed.listed.insert(offset, Saved::Settled);
        Ok(())
    }

    /// Removes an open record. Unless it was held itself, this unblocks the next record of its key.
    pub fn settle(&mut self, offset: u64) {
        let Some(open) = self.open.remove(&offset) else { return self.settle_held(offset) };
        match open.status {
            Status::Ready => _ = self.ready.remove(&offset),
            Status::Dead(_) => self.dead_count -= 1,
            Status::InFlight { .. } => self.release(open.status, open.size),
            Status::Fenced => self.fenced_count -= 1,
            Status::Waiting { .. } | Status::Suspect => {}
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

    /// Removes a held record that was delivered before the state was restored.
    fn settle_held(&mut self, offset: u64) {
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

    fn count_held_out(&mut self, key: u64) {
        self.newest.get_mut(&key).expect("its key has open records").held_count -= 1;
    }

    /// Fails an attempt. Redelivery follows after `delay_ns`, or on the retry schedule if `None`.
    ///
    /// # Errors
    /// `Stale` if the attempt has ended.
    pub fn nack(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        delay_ns: Option<i64>,
        now_ns: i64,
    ) -> Result<(), Stale> {
        let count = self.in_flight(offset, attempt)?.count();
        let step = usize::from(count).min(policy.retry_ns.len());
        let scheduled_ns = step.checked_sub(1).map_or(0, |step| policy.retry_ns[step]);
        self.fail(policy, offset, now_ns.saturating_add(delay_ns.unwrap_or(scheduled_ns)), now_ns);
        Ok(())
    }

    /// Schedules redelivery after `delay_ns` without counting the attempt.
    ///
    /// # Errors
    /// `Stale` if the attempt has ended.
    pub fn defer(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        delay_ns: i64,
        now_ns: i64,
    ) -> Result<(), Stale> {
        let attempts = self.in_flight(offset, attempt)?;
        attempts.untried = attempts.untried.saturating_add(1).min(attempts.delivered);
        self.fail(policy, offset, now_ns.saturating_add(delay_ns), now_ns);
        Ok(())
    }

    /// Sets the expiry of a record's lease.
    ///
    /// # Errors
    /// `Stale` if the attempt has ended.
    pub fn extend(&mut self, offset: u64, attempt: u16, until_ns: i64) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?;
        if offset >= self.next {
            self.set_status(offset, Status::InFlight { until_ns, consumer: RESTORED_CONSUMER });
            self.resumed.leased_until_ns = self.resumed.leased_until_ns.max(until_ns);
        } else if let Some(Open { status: Status::InFlight { until_ns: ends_ns, .. }, .. }) =
            self.find(offset)
        {
            *ends_ns = until_ns;
        }
        self.due_ns = self.due_ns.min(until_ns);
        Ok(())
    }

    /// Marks an in-flight record for dead-lettering.
    ///
    /// # Errors
    /// `Stale` if the attempt has ended.
    pub fn terminate(&mut self, offset: u64, attempt: u16) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?;
        self.set_status(offset, Status::Dead(Cause::Terminated));
        Ok(())
    }

    fn release(&mut self, before: Status, size: u32) {
        match before {
            Status::InFlight { consumer: RESTORED_CONSUMER, .. } => self.inherited_count -= 1,
            Status::InFlight { consumer, .. } => self.released.push((consumer, size)),
            _ => {}
        }
    }

    fn fail(&mut self, policy: &Policy, offset: u64, until_ns: i64, now_ns: i64) {
        let until_ns = self.find(offset).map_or(until_ns, |open| until_ns.min(open.expiry_ns));
        let status = if self.attempts(offset).are_used_up(policy) {
            Status::Dead(Cause::Attempts)
        } else if until_ns <= now_ns {
            Status::Ready
        } else {
            Status::Waiting { until_ns }
        };
        self.set_status(offset, status);
    }

    /// Returns a lower bound for the next lease or retry deadline; [`i64::MAX`] if none.
    #[must_use]
    pub fn due_ns(&self) -> i64 {
        self.due_ns
    }

    /// Ends overdue leases and retry delays. Returns the number of expired leases.
    pub fn expire(&mut self, policy: &Policy, now_ns: i64) -> usize {
        if now_ns < self.due_ns {
            return 0;
        }
        let mut over = Vec::new();
        self.timeouts.clear();
        self.due_ns = i64::MAX;
        for (offset, open) in self.open.iter().chain(self.held.range(..self.keyed_from)) {
            match open.status {
                Status::InFlight { until_ns, .. } | Status::Waiting { until_ns } if until_ns > now_ns => {
                    self.due_ns = self.due_ns.min(until_ns);
                }
                Status::InFlight { .. } => {
                    over.push((*offset, true));
                    self.timeouts.push(Timeout { offset: *offset, sequence: open.sequence });
                }
                Status::Waiting { .. } => over.push((*offset, false)),
                _ => {}
            }
        }
        let mut due_ns = self.due_ns;
        for (offset, until_ns) in self.leases_ahead() {
            if until_ns > now_ns {
                due_ns = due_ns.min(until_ns);
            } else {
                over.push((offset, true));
            }
        }
        self.due_ns = due_ns;
        for (offset, is_lease) in &over {
            if *is_lease {
                self.fail(policy, *offset, now_ns, now_ns);
            } else {
                self.set_status(*offset, Status::Ready);
            }
        }
        over.iter().filter(|(_, is_lease)| *is_lease).count()
    }

    /// Returns `true` if any record is waiting to be dead-lettered.
    #[must_use]
    pub fn has_dead(&self) -> bool {
        self.dead_count > 0 || !self.resumed.listed.is_empty() && self.dead().next().is_some()
    }

    /// Returns the offset, attempt count and cause of each record waiting to be dead-lettered.
    pub fn dead(&self) -> impl Iterator<Item = (u64, u16, Cause)> + '_ {
        let dead = self.open.iter().filter_map(|(offset, open)| match open.status {
            Status::Dead(cause) => Some((*offset, open.attempts.count(), cause)),
            _ => None,
        });
        // Include restored records, which are not replayed until the first pull.
        let ahead = self.resumed.listed.range(self.next..).filter_map(|(offset, known)| match known {
            Saved::Dead(attempts, cause) => Some((*offset, attempts.count(), *cause)),
            _ => None,
        });
        dead.take(self.dead_count).chain(ahead)
    }

    /// Settles a dead record. Returns `false` and does nothing if it is no longer dead.
    pub fn settle_dead(&mut self, offset: u64) -> bool {
        if matches!(self.resumed.listed.get(&offset), Some(Saved::Dead(..))) {
            self.resumed.listed.insert(offset, Saved::Settled);
            return true;
        }
        let is_dead = self.open.get(&offset).is_some_and(|open| matches!(open.status, Status::Dead(_)));
        if is_dead {
            self.settle(offset);
        }
        is_dead
    }

    /// Settles everything below `low` and returns the number of records that were unsettled.
    pub fn settle_below(&mut self, low: u64) -> u64 {
        let mut count = 0;
        // Held records move into `open` as their predecessors are settled.
        while let Some(offset) = self.open.keys().next().copied().filter(|offset| *offset < low) {
            self.settle(offset);
            count += 1;
        }
        self.rescan_from = self.rescan_from.map(|rescan_from| rescan_from.max(low));
        count + self.skip_lost(low)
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

    /// Returns `true` if the restored state covers no record at or above `offset`.
    #[must_use]
    pub fn is_new_from(&self, offset: u64) -> bool {
        self.resumed.end <= offset && self.resumed.listed.range(offset..).next().is_none()
    }

    /// Serializes the state for [`Progress::decode`].
    #[must_use]
    pub fn encode(&self, policy: &Policy) -> Vec<u8> {
        self.write(policy, &self.listed())
    }

    /// Serializes the state and, if needed, the lease record for [`Progress::inherit`].
    #[must_use]
    pub fn encode_with_leases(&self, policy: &Policy) -> (Vec<u8>, Option<Vec<u8>>) {
        let listed = self.listed();
        let state = self.write(policy, &listed);
        let ends = listed.iter().filter_map(|(offset, known)| Some((*offset, known.leased_until_ns()?)));
        let leases = leases::encode(&state, self.last_lease_ns(&listed), ends);
        (state, leases)
    }

    /// Returns the latest lease expiry.
    fn last_lease_ns(&self, listed: &[(u64, Saved)]) -> i64 {
        listed
            .iter()
            .filter_map(|(_, known)| known.leased_until_ns())
            .fold(self.resumed.leased_until_ns, i64::max)
    }

    /// Returns the records that the persisted state must list, in offset order.
    fn listed(&self) -> Vec<(u64, Saved)> {
        let open = self.open.iter().chain(self.held.range(..self.keyed_from));
        let mut listed: Vec<_> =
            open.map(|(offset, open)| (*offset, Saved::new(open.attempts, open.status))).collect();
        let has_settled = self.free_count > 0 || !self.out_of_order.is_empty();
        if self.early_count > 0 || has_settled || !self.resumed.listed.is_empty() {
            listed.extend(self.resumed.listed.iter().map(|(offset, known)| (*offset, *known)));
            let settled = self.settled_before_overflows().chain(self.out_of_order.keys().copied());
            listed.extend(settled.map(|offset| (offset, Saved::Settled)));
            listed.sort_unstable_by_key(|(offset, _)| *offset);
            // A settled record may come from more than one of these sources.
            listed.dedup_by_key(|(offset, _)| *offset);
        }
        listed
    }

    fn write(&self, policy: &Policy, listed: &[(u64, Saved)]) -> Vec<u8> {
        let end = self.next.max(self.resumed.end);
        // Without key order, records are settled in any order and all open ones are listed.
        let keyed_from = if policy.by_key { self.keyed_from } else { self.keyed_from.max(self.next) };
        let mut out = (self.seeks << 8 | VERSION).to_le_bytes().to_vec();
        out.extend_from_slice(&(listed.len() as u32).to_le_bytes());
        out.extend_from_slice(&end.to_le_bytes());
        out.extend_from_slice(&keyed_from.to_le_bytes());
        out.extend_from_slice(&self.since_ns.to_le_bytes());
        out.extend_from_slice(&self.last_lease_ns(listed).to_le_bytes());
        for count in [self.totals.dead, self.totals.lost, self.totals.dropped] {
            leb::write(&mut out, count);
        }
        write_runs(&mut out, listed.iter().map(|(offset, known)| (*offset, known.code())));
        let waiting = listed.iter().map(|(offset, known)| (*offset, known.waits_until_ns() as u64));
        write_runs(&mut out, waiting.filter(|(_, until_ns)| *until_ns != 0));
        out
    }

    /// Clamps freshly decoded state to the partition's `end`, so that later appends count as new.
    #[must_use]
    pub fn up_to(mut self, end: u64) -> Self {
        self.resumed.listed.split_off(&end);
        self.resumed.end = self.resumed.end.min(end);
        self.keyed_from = self.keyed_from.min(end);
        self.next = self.next.min(end);
        self
    }

    /// Parses the output of [`Progress::encode`]; `None` if it is corrupt or of an unknown version.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (head, rest) = bytes.split_first_chunk()?;
        let (count, rest) = rest.split_first_chunk()?;
        let (end, rest) = rest.split_first_chunk()?;
        let (keyed_from, rest) = rest.split_first_chunk()?;
        let (since_ns, rest) = rest.split_first_chunk()?;
        let (leased_until_ns, mut rest) = rest.split_first_chunk()?;
        let (count, end) = (u32::from_le_bytes(*count), u64::from_le_bytes(*end));
        let head = u32::from_le_bytes(*head);
        if head & 0xff != VERSION || count as usize > 4 * SUBSCRIPTION_IN_FLIGHT_MAX {
            return None;
        }
        let mut totals = Totals::default();
        for total in [&mut totals.dead, &mut totals.lost, &mut totals.dropped] {
            *total = leb::read(&mut rest)?;
        }
        let mut listed = BTreeMap::new();
        while listed.len() < count as usize {
            let (first, last, code) = read_run(&mut rest, &listed, count as usize)?;
            let known = Saved::of(code)?;
            if known != Saved::Settled && last >= end {
                return None;
            }
            listed.extend((first..=last).map(|offset| (offset, known)));
        }
        let mut waiting = BTreeMap::new();
        while !rest.is_empty() {
            let (first, last, until) = read_run(&mut rest, &waiting, listed.len())?;
            waiting.extend((first..=last).map(|offset| (offset, i64::try_from(until).unwrap_or(i64::MAX))));
        }
        for (offset, at_ns) in waiting {
            match listed.get_mut(&offset)? {
                Saved::Open { is_in_flight: false, until_ns, .. } => *until_ns = at_ns,
                _ => return None,
            }
        }
        let next = listed.keys().next().copied().unwrap_or(end).min(end);
        let leased_until_ns = i64::from_le_bytes(*leased_until_ns);
        let resumed = Resumed { end, listed, leased_until_ns, ..Resumed::default() };
        let keyed_from = u64::from_le_bytes(*keyed_from);
        let (since_ns, seeks) = (i64::from_le_bytes(*since_ns), head >> 8);
        Some(Self { keyed_from, resumed, since_ns, seeks, totals, ..Self::new(next) })
    }

    /// Like [`Progress::decode`], but leases stay valid. `leases` is the lease record, or empty.
    #[must_use]
    pub fn inherit(bytes: &[u8], leases: &[u8]) -> Option<Self> {
        let mut progress = Self::decode(bytes)?;
        let ends = leases::Ends::decode(bytes, progress.resumed.leased_until_ns, leases);
        for (offset, known) in &mut progress.resumed.listed {
            if let Saved::Open { is_in_flight: true, until_ns, .. } = known {
                *until_ns = ends.of(*offset);
            }
        }
        progress.due_ns = progress.leases_ahead().map(|(_, until_ns)| until_ns).min().unwrap_or(i64::MAX);
        Some(progress)
    }
}

/// Run-length encodes (offset, value) pairs sorted by offset. Adjacent records usually share a
/// state.
fn write_runs(out: &mut Vec<u8>, numbers: impl Iterator<Item = (u64, u64)>) {
    let numbers: Vec<_> = numbers.collect();
    let mut last = 0;
    for run in numbers.chunk_by(|one, next| next.0 == one.0 + 1 && next.1 == one.1) {
        let (first, number) = run[0];
        leb::write(out, first - last);
        leb::write(out, number);
        leb::write(out, run.len() as u64 - 1);
        last = first + run.len() as u64 - 1;
    }
}

/// Consumes one run as (first offset, last offset, value). Returns `None` if it is corrupt,
/// overlaps `known`, or would grow `known` beyond `count_max`.
fn read_run<T>(rest: &mut &[u8], known: &BTreeMap<u64, T>, count_max: usize) -> Option<(u64, u64, u64)> {
    let before = known.last_key_value().map(|(before, _)| *before);
    let first = before.unwrap_or(0).checked_add(leb::read(rest)?)?;
    let number = leb::read(rest)?;
    let more = leb::read(rest)?;
    let last = first.checked_add(more)?;
    let is_new = before.is_none_or(|before| before < first);
    (is_new && known.len() as u64 + more < count_max as u64).then_some((first, last, number))
}

impl Resumed {
    /// Returns the restored state of the next scanned record; `None` if the record is new.
    fn replay(&mut self, offset: u64, key: u64, keyed_from: u64) -> Option<Saved> {
        let listed = self.listed.get(&offset).copied();
        if offset >= self.end {
            self.listed.remove(&offset);
            return listed;
        }
        match listed {
            Some(Saved::Settled) => {
                if key != 0 {
                    self.keys.entry(key).or_default();
                    self.settle(offset, key);
                }
                Some(Saved::Settled)
            }
            Some(open) => {
                self.listed.remove(&offset);
                if key != 0 {
                    self.keys.entry(key).or_default();
                }
                Some(open)
            }
            None if key != 0
                && offset >= keyed_from
                && (self.has_unknown_keys || self.keys.contains_key(&key)) =>
            {
                Some(Saved::Open { attempts: Attempts::default(), is_in_flight: false, until_ns: 0 })
            }
            None => Some(Saved::Settled),
        }
    }

    /// Notes that `[from, to)` is unreadable. The keys of listed records in it are unknown, so all
    /// later keyed records are treated as open unless listed as settled. The entries stay listed so
    /// that the next restore does the same.
    fn mark_unreadable(&mut self, from: u64, to: u64) {
        self.has_unknown_keys |= from < self.end && self.listed.range(from..to).next().is_some();
    }

    /// Lists a record settled during replay, so that the next restore knows that only later records
    /// of its key may be open.
    fn settle(&mut self, offset: u64, key: u64) {
        if let Some(newest) = self.keys.get_mut(&key).filter(|newest| **newest < Some(offset)) {
            if let Some(before) = newest.replace(offset) {
                self.listed.remove(&before);
            }
            self.listed.insert(offset, Saved::Settled);
        }
    }
}

/// Format version of a progress record.
const VERSION: u32 = 2;
/// Largest seek count; it then wraps to 0.
pub const SEEKS_MAX: u32 = (1 << 24) - 1;
/// A key with more than `held_max / HELD_SHARE` held records is eligible for eviction.
const HELD_SHARE: usize = 8;
/// Encoded record states. Open records use values from `OPEN` upwards.
const SETTLED: u64 = 0;
const TERMINATED: u64 = 1;
const OPEN: u64 = 2;
/// Consumer id of restored leases.
const RESTORED_CONSUMER: u32 = 0;
