//! How far a subscription has come in one partition: which records are settled, in flight, waiting, held or dead.
//!
//! In: records in the order of their offsets, what consumers say of them, the time. Out: which to give next, and a state that
//! a later life of the node goes on from. Invariants: a record below `next` that is not open is settled; of a key only the
//! oldest open record is not held; at most `in_flight_max` records are open and not held. Drawn in `docs/design/delivery.md`.

mod gates;

pub(crate) use gates::Timeout;

use super::{leases, leb};
use crate::limits::SUBSCRIPTION_IN_FLIGHT_MAX;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::AddAssign;

/// What decides when a record is given again, and how often.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Records of a partition that may be open without being held.
    pub in_flight_max: usize,
    /// Records of a partition that are remembered while they wait for their key.
    pub held_max: usize,
    /// Whether the records of a key are given one after another.
    pub by_key: bool,
    /// How long a record waits after its first, second, … failure, ns; the last step counts for all later ones.
    pub retry_ns: Vec<i64>,
    /// Attempts after which a record is dead; 0: never.
    pub attempts_max: u16,
    /// Whether a new record takes the place of the oldest that is open, when as many are as may be.
    pub drops_oldest: bool,
}

/// Why a record is dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Its attempts are used up.
    Attempts,
    /// A consumer gave it up.
    Terminated,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    /// To be given.
    Ready,
    /// Given to a consumer; its lease ends then.
    InFlight { until_ns: i64, consumer: u32 },
    /// To be given from then on.
    Waiting { until_ns: i64 },
    /// Waits for older records of its key in other partitions.
    Fenced,
    /// Waits to make its last attempt in isolation.
    Suspect,
    /// To be stored elsewhere.
    Dead(Cause),
}

impl Status {
    /// When that ends by itself; [`i64::MAX`]: never.
    fn until_ns(self) -> i64 {
        match self {
            Self::InFlight { until_ns, .. } | Self::Waiting { until_ns } => until_ns,
            Self::Ready | Self::Fenced | Self::Suspect | Self::Dead(_) => i64::MAX,
        }
    }
}

/// How often a record was given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// In all: the number that the ack id of the last one has.
    pub given: u16,
    /// Of these, those that nobody made: the record came back untried.
    pub untried: u16,
}

impl Attempts {
    /// Those that count.
    #[must_use]
    pub fn count(self) -> u16 {
        self.given - self.untried
    }

    fn are_used_up(self, policy: &Policy) -> bool {
        policy.attempts_max != 0 && self.count() >= policy.attempts_max
    }
}

#[derive(Clone, Copy, Debug)]
struct Open {
    /// Hash of its key; 0: it has none.
    key: u64,
    /// Offset of the next open record of its key; 0: there is none.
    later: u64,
    attempts: Attempts,
    /// Bytes it took when it was last given.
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

/// The newest open record of a key that is remembered, and how many of the key are held.
#[derive(Clone, Copy, Debug)]
struct Newest {
    offset: u64,
    held_count: usize,
}

/// Records of a key that wait behind those that are remembered.
#[derive(Clone, Copy, Debug)]
struct Rest {
    /// None of them lies before, nor behind `last`.
    from: u64,
    last: u64,
    /// As many were open when they were looked at. Some may be over when they are looked for, and one that could not be read
    /// then may be there: only where they lie says that there are no more.
    count: u64,
    /// The last record of the key that was settled, once it is their turn: the log is being looked through for them.
    after: Option<u64>,
}

/// What an earlier life said of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    Open {
        attempts: Attempts,
        is_in_flight: bool,
        /// It waits until then, or its lease lasts; ns since the Unix epoch. 0: it is to be given now.
        until_ns: i64,
    },
    /// A written state has the attempts only of one that has used them up, and that one is found dead when it is looked at.
    Dead(Attempts, Cause),
    /// Only its key matters: later records of this key may be open.
    Settled,
}

impl Known {
    fn new(attempts: Attempts, status: Status) -> Self {
        let (is_in_flight, until_ns) = match status {
            Status::Dead(cause) => return Self::Dead(attempts, cause),
            Status::InFlight { until_ns, .. } => (true, until_ns),
            Status::Waiting { until_ns } => (false, until_ns),
            Status::Ready | Status::Fenced | Status::Suspect => (false, 0),
        };
        Self::Open { attempts, is_in_flight, until_ns }
    }

    /// As a written state has it.
    fn code(self) -> u64 {
        match self {
            Self::Settled => SETTLED,
            Self::Dead(_, Cause::Terminated) => TERMINATED,
            Self::Dead(attempts, Cause::Attempts) => Self::new(attempts, Status::Ready).code(),
            Self::Open { attempts, is_in_flight, .. } => {
                let (given, untried) = (u64::from(attempts.given), u64::from(attempts.untried));
                OPEN + (untried << 17 | given << 1 | u64::from(is_in_flight))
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
                    Attempts { given: (open >> 1) as u16, untried: u16::try_from(open >> 17).ok()? };
                let is_in_flight = open & 1 == 1;
                (attempts.untried <= attempts.given).then_some(Self::Open {
                    attempts,
                    is_in_flight,
                    until_ns: 0,
                })
            }
        }
    }

    /// Until when it waits; 0: it does not.
    fn waits_until_ns(self) -> i64 {
        match self {
            Self::Open { is_in_flight: false, until_ns, .. } => until_ns,
            _ => 0,
        }
    }

    /// Of one that was in flight: until when it stays so; 0: it does not.
    fn leased_until_ns(self) -> Option<i64> {
        match self {
            Self::Open { is_in_flight: true, until_ns, .. } => Some(until_ns),
            _ => None,
        }
    }

    /// The same of one that does.
    fn lease_end_ns(self) -> Option<i64> {
        self.leased_until_ns().filter(|until_ns| *until_ns != 0)
    }
}

/// What a record is that is looked at for the first time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    /// Settled in an earlier life.
    Settled,
    /// Open, and not to be given now.
    Kept,
    /// To be given.
    Ready,
}

/// The attempt is over: nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale;

/// How far a subscription has come in one partition.
#[derive(Clone, Debug)]
pub struct Progress {
    next: u64,
    open: BTreeMap<u64, Open>,
    /// The newest open record of each key, where keys matter.
    newest: HashMap<u64, Newest>,
    ready: BTreeSet<u64>,
    /// Those that wait for their key, by offset. They are apart, for there may be many, and nothing goes through all of them.
    /// One that was given before keys mattered may be dead, or in flight for the last time.
    held: BTreeMap<u64, Open>,
    /// Of keys that would fill that alone, what it does not have.
    rests: HashMap<u64, Rest>,
    rest_count: u64,
    /// From where on the log is to be looked through once more, for rests whose turn it is; how many these are, and of how many of
    /// them no record is open.
    again: Option<u64>,
    again_count: usize,
    free_count: usize,
    dead_count: usize,
    fenced_count: usize,
    /// Append time of the batch that is being offered, and the latest such time.
    batch_ns: i64,
    scanned_ns: i64,
    timeouts: Vec<Timeout>,
    /// How many of the open ones are in flight since an earlier life.
    inherited_count: usize,
    /// No lease or wait ends before this.
    due_ns: i64,
    /// Whose records are in flight no more, and how many bytes they took, one entry a record.
    released: Vec<(u32, u32)>,
    /// Below this the subscription gave records without the order of keys: a state names all that are open there, and held
    /// ones count as the others.
    keyed_from: u64,
    /// How many of the held are below.
    early_count: usize,
    /// Offsets and keys of records that are settled behind an open one of their key, as those are not that wait for it: an earlier
    /// life gave them, and its word of that one was lost.
    out_of_turn: BTreeMap<u64, u64>,
    resumed: Resumed,
    /// Only records appended from then on, ns since the Unix epoch, until one was found; 0: all.
    pub since_ns: i64,
    /// How often it began anew, modulo 2^24: ack ids carry it, so that those from before are known.
    seeks: u32,
    /// What became of records in all lives.
    pub totals: Totals,
}

/// Records that no consumer settled, and why. All only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Records given up, whose dead letters are stored or cannot be any more.
    pub dead: u64,
    /// Records that were not settled when retention or damage took them.
    pub lost: u64,
    /// Records that were not settled when newer ones took their place.
    pub dropped: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.dead += more.dead;
        self.lost += more.lost;
        self.dropped += more.dropped;
    }
}

/// What is left of an earlier life until all of it was looked at.
#[derive(Clone, Debug, Default)]
struct Resumed {
    /// Below this a record that is not named is settled, unless keys matter there and an earlier one of its key is named.
    end: u64,
    named: BTreeMap<u64, Known>,
    /// Keys of named records that were looked at, and the newest settled record of each, which is named for it.
    keys: HashMap<u64, Option<u64>>,
    /// A named record was gone before it was looked at: any later one may have waited for it.
    is_blind: bool,
    /// When the last lease ends that was running.
    leased_until_ns: i64,
}

impl Progress {
    /// One that begins at an offset.
    #[must_use]
    pub fn new(next: u64) -> Self {
        Self {
            next,
            open: BTreeMap::new(),
            newest: HashMap::new(),
            ready: BTreeSet::new(),
            held: BTreeMap::new(),
            rests: HashMap::new(),
            rest_count: 0,
            again: None,
            again_count: 0,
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
            out_of_turn: BTreeMap::new(),
            resumed: Resumed::default(),
            since_ns: 0,
            seeks: 0,
            totals: Totals::default(),
        }
    }

    /// Begins anew at an offset, with records appended since a time (0: with all). Ack ids from before are stale.
    pub fn seek(&mut self, next: u64, since_ns: i64) {
        for open in std::mem::take(&mut self.open).into_values() {
            self.release(open.status, open.size);
        }
        let released = std::mem::take(&mut self.released);
        let seeks = (self.seeks + 1) & SEEKS_MAX;
        *self = Self { released, since_ns, seeks, totals: self.totals, ..Self::new(next) };
    }

    /// How often that was done, modulo 2^24.
    #[must_use]
    pub fn seeks(&self) -> u64 {
        self.seeks.into()
    }

    /// First offset that was not looked at.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Everything below is settled.
    #[must_use]
    pub fn floor(&self) -> u64 {
        let again = self.again.filter(|_| self.free_count > 0).unwrap_or(self.next);
        self.open.keys().next().copied().unwrap_or(again).min(again)
    }

    /// What lies below is needed no more, nor by a later life: that looks again from the first record that is named.
    #[must_use]
    pub fn kept_from(&self) -> u64 {
        let named = self.resumed.named.first_key_value();
        let after = self.settled_before_rests().min().unwrap_or(u64::MAX);
        named.map_or(u64::MAX, |(offset, _)| *offset).min(after).min(self.floor())
    }

    /// Records below `end` that are not settled. What an earlier life left counts as far as it is named: which records waited
    /// for their key is known once all was looked at.
    #[must_use]
    pub fn left_count(&self, end: u64) -> u64 {
        let named = self.resumed.named.range(self.next..).filter(|(_, known)| **known != Known::Settled);
        let unseen = end.saturating_sub(self.next.max(self.resumed.end));
        (self.open.len() + self.held.len() + named.count()) as u64 + self.rest_count + unseen
    }

    /// Whether [`Progress::left_count`] knows of all that wait for their key.
    #[must_use]
    pub fn is_counted(&self) -> bool {
        self.next.max(self.keyed_from) >= self.resumed.end
    }

    /// Records that are open and not held.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.open.len() + self.early_count
    }

    /// Records that wait for their key.
    #[must_use]
    pub fn held_count(&self) -> u64 {
        (self.held.len() - self.early_count) as u64 + self.rest_count
    }

    /// Records that are free once the one before them of their key is settled.
    pub fn next_of_keys(&self) -> impl Iterator<Item = u64> + '_ {
        self.open.values().map(|open| open.later).filter(|later| *later != 0)
    }

    /// Records that are to be stored elsewhere.
    #[must_use]
    pub fn dead_count(&self) -> usize {
        self.dead_count
    }

    /// Records that are in flight since an earlier life: those that are open, and those that were not looked at yet.
    #[must_use]
    pub fn inherited_counts(&self) -> (usize, usize) {
        (self.inherited_count, self.leases_ahead().count())
    }

    /// Offset and lease end of the latter.
    fn leases_ahead(&self) -> impl Iterator<Item = (u64, i64)> + '_ {
        let named = self.resumed.named.range(self.next..);
        named.filter_map(|(offset, known)| Some((*offset, known.lease_end_ns()?)))
    }

    /// Whether as many records are open, or held, as may be.
    #[must_use]
    pub fn is_full(&self, policy: &Policy) -> bool {
        let held_count = self.held.len() - self.early_count;
        // A key whose next record is yet to be found has one that is open.
        self.unsettled_count() + self.free_count >= policy.in_flight_max || held_count >= policy.held_max
    }

    /// Whether another record may be looked at.
    #[must_use]
    pub fn has_room(&self, policy: &Policy) -> bool {
        !self.is_full(policy) || self.drops(policy)
    }

    /// Whether the oldest open record may make room for a new one. One that is dead stays until it is stored elsewhere.
    fn drops(&self, policy: &Policy) -> bool {
        let is_dead = |(_, open): (&u64, &Open)| matches!(open.status, Status::Dead(_));
        policy.drops_oldest && !self.open.first_key_value().is_some_and(is_dead)
    }

    /// Settles the oldest open record when more are open than may be, held ones included; its offset.
    pub fn drop_oldest(&mut self, policy: &Policy) -> Option<u64> {
        if !self.drops(policy) || self.open.len() + self.held.len() <= policy.in_flight_max {
            return None;
        }
        let oldest = *self.open.keys().next().expect("more are open than may be");
        self.settle(oldest);
        Some(oldest)
    }

    /// The first record to give at or above an offset.
    #[must_use]
    pub fn first_ready(&self, from: u64) -> Option<u64> {
        self.ready.range(from..).next().copied()
    }

    /// Takes the next record in; `key` is the hash of its key, 0 when it has none. What lies between it and the one before
    /// is settled.
    pub fn offer(&mut self, policy: &Policy, offset: u64, key: u64, now_ns: i64) -> Offer {
        debug_assert!(offset >= self.next, "record {offset} was looked at, next is {}", self.next);
        self.pass(offset);
        let known = self.resumed.look(offset, key, self.keyed_from);
        let leased_until_ns = self.resumed.leased_until_ns;
        self.go_on(offset + 1);
        let attempts = match known {
            Some(Known::Settled) => {
                self.note_out_of_turn(offset, key);
                return Offer::Settled;
            }
            Some(Known::Open { attempts, .. } | Known::Dead(attempts, _)) => attempts,
            None => Attempts::default(),
        };
        let status = match known {
            Some(Known::Dead(_, cause)) => Status::Dead(cause),
            Some(Known::Open { is_in_flight: true, until_ns, .. }) if until_ns != 0 => {
                Status::InFlight { until_ns, consumer: NOBODY }
            }
            // Whoever has it may still settle it: there is no attempt after this one.
            Some(Known::Open { is_in_flight: true, .. }) if attempts.are_used_up(policy) => {
                Status::InFlight { until_ns: leased_until_ns, consumer: NOBODY }
            }
            _ if attempts.are_used_up(policy) => Status::Dead(Cause::Attempts),
            Some(Known::Open { until_ns, .. }) if until_ns > now_ns => Status::Waiting { until_ns },
            _ => Status::Ready,
        };
        let open = Open::new(key, attempts, status, self.scanned_ns);
        if policy.by_key && key != 0 {
            if let Some(rest) = self.rests.get_mut(&key) {
                rest.last = offset;
                rest.count += 1;
                self.rest_count += 1;
                return Offer::Kept;
            }
            if self.hold_back(offset, open) {
                if self.held.len() - self.early_count >= policy.held_max {
                    self.thin_out(policy);
                }
                return Offer::Kept;
            }
        }
        self.enter(offset, open);
        if status == Status::Ready {
            Offer::Ready
        } else {
            Offer::Kept
        }
    }

    /// A record is settled that waits for no other any more. Where its key has an open one, a later life would take it to.
    fn note_out_of_turn(&mut self, offset: u64, key: u64) {
        if offset >= self.keyed_from && self.newest.contains_key(&key) {
            self.out_of_turn.insert(offset, key);
        }
    }

    /// Notes the newest record of a key; `true` when an earlier one is open: it is held then.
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

    /// As many records are held as may be: a key that has a large share of them keeps the first ones only, so that what has
    /// other keys goes past it. Without such a key all wait until some are settled: they soon are.
    fn thin_out(&mut self, policy: &Policy) {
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
            // What was given before keys mattered is somebody's, or waits for its time.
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
            self.rests.insert(key, Rest { from, last, count, after: None });
            self.rest_count += count;
        }
    }

    /// From where on the log is to be looked through once more, up to `next`: by [`Progress::offer_again`] and
    /// [`Progress::pass_again`].
    #[must_use]
    pub fn again(&self) -> Option<u64> {
        self.again
    }

    /// Looks at a record once more that is still to be given: if it is the turn of its key, it is held or ready now.
    pub fn offer_again(&mut self, policy: &Policy, offset: u64, key: u64) {
        let Some(rest) = self.rests.get_mut(&key).filter(|rest| rest.after.is_some() && offset >= rest.from)
        else {
            return;
        };
        rest.from = offset;
        let newest = self.newest.get(&key);
        if newest.is_some_and(|newest| newest.held_count >= policy.held_max / HELD_SHARE / 2) {
            // Those are enough until they are settled.
            rest.after = None;
            self.leave_rest();
            return;
        }
        rest.from += 1;
        let counted = rest.count.min(1);
        rest.count -= counted;
        self.rest_count -= counted;
        // Where some were not found, `pass_again` says so once all was looked through.
        let is_last = rest.count == 0 && offset >= rest.last;
        let open = Open::new(key, Attempts::default(), Status::Ready, self.batch_ns);
        if !self.hold_back(offset, open) {
            self.free_count -= 1;
            self.enter(offset, open);
        }
        if is_last {
            self.rests.remove(&key);
            self.leave_rest();
        }
    }

    /// The log was looked through again up to there; how many records are gone that were waiting.
    pub fn pass_again(&mut self, to: u64) -> u64 {
        let Some(again) = self.again else { return 0 };
        self.again = Some(again.max(to));
        if to < self.next {
            return 0;
        }
        let before = self.rest_count;
        self.rests.retain(|_, rest| rest.after.is_none());
        self.rest_count = self.rests.values().map(|rest| rest.count).sum();
        (self.again, self.again_count, self.free_count) = (None, 0, 0);
        before - self.rest_count
    }

    fn leave_rest(&mut self) {
        self.again_count -= 1;
        if self.again_count == 0 {
            self.again = None;
        }
    }

    /// Nothing of a key is open any more but what lies in its rest, if it has one: the log is looked through for that.
    fn free(&mut self, key: u64, offset: u64) {
        self.newest.remove(&key);
        let Some(rest) = self.rests.get_mut(&key) else { return };
        self.free_count += 1;
        if rest.after.replace(offset).is_none() {
            self.again_count += 1;
            self.again = Some(self.again.map_or(rest.from, |again| again.min(rest.from)));
        }
    }

    /// The last settled record of each key of which no record is open but some wait: a later life has to know that.
    fn settled_before_rests(&self) -> impl Iterator<Item = u64> + '_ {
        let rests = self.rests.iter().filter(|_| self.free_count > 0);
        rests.filter(|(key, _)| !self.newest.contains_key(key)).filter_map(|(_, rest)| rest.after)
    }

    /// An open record, held or not.
    fn find(&mut self, offset: u64) -> Option<&mut Open> {
        self.open.get_mut(&offset).or_else(|| self.held.get_mut(&offset))
    }

    /// Takes a record in that waits for no other.
    fn enter(&mut self, offset: u64, open: Open) {
        self.count_in(offset, open.status);
        self.open.insert(offset, open);
    }

    fn count_in(&mut self, offset: u64, status: Status) {
        self.inherited_count += usize::from(matches!(status, Status::InFlight { consumer: NOBODY, .. }));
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

    /// Gives another status to a record that was in flight or waiting. A held one keeps it until its key is free.
    fn turn(&mut self, offset: u64, status: Status) {
        if offset >= self.next {
            let known = Known::new(*self.attempts(offset), status);
            self.resumed.named.insert(offset, known);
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

    /// Takes the next record in that is not to be given: it is settled.
    pub fn skip(&mut self, offset: u64, key: u64) {
        self.pass(offset);
        if self.resumed.look(offset, key, self.keyed_from).is_some_and(|known| known != Known::Settled) {
            self.resumed.settle(offset, key);
        }
        self.go_on(offset + 1);
    }

    /// Passes over offsets that have no record any more.
    pub fn pass(&mut self, to: u64) {
        if self.next < to {
            self.resumed.overlook(self.next, to);
        }
        self.go_on(to);
    }

    fn go_on(&mut self, to: u64) {
        self.next = self.next.max(to);
        let is_needless = self.resumed.end == 0 && self.resumed.named.is_empty();
        if self.next >= self.resumed.end && !is_needless {
            // Left is what was acknowledged in this life before it was looked at.
            let named = self.resumed.named.split_off(&self.next);
            self.resumed = Resumed { named, ..Resumed::default() };
        }
    }

    /// Gives a ready record to a consumer until a time; how often it was given now.
    pub fn deliver(&mut self, offset: u64, until_ns: i64, consumer: u32) -> Attempts {
        assert!(self.ready.remove(&offset), "record {offset} is ready");
        let open = self.open.get_mut(&offset).expect("a ready record is open");
        open.attempts.given = open.attempts.given.saturating_add(1);
        open.status = Status::InFlight { until_ns, consumer };
        self.due_ns = self.due_ns.min(until_ns);
        open.attempts
    }

    /// Notes how many bytes a record took that was just given.
    pub fn weigh(&mut self, offset: u64, size: usize) {
        self.record_delivery(offset, size, 0);
    }

    /// Like [`Progress::weigh`], and also stores the position of the delivery among all deliveries of the subscription.
    pub(crate) fn record_delivery(&mut self, offset: u64, size: usize, sequence: u64) {
        let open = self.open.get_mut(&offset).expect("a record that is given is open");
        open.size = u32::try_from(size).unwrap_or(u32::MAX);
        (open.sequence, open.is_in_order) = (sequence, true);
    }

    /// Sets when the TTL of a record ends. No retry delay lasts longer, so an expired record does not block its key.
    pub(crate) fn set_expiry(&mut self, offset: u64, expiry_ns: i64) {
        let Some(open) = self.find(offset) else { return };
        open.expiry_ns = expiry_ns;
        if matches!(open.status, Status::Waiting { until_ns } if until_ns > expiry_ns) {
            self.turn(offset, Status::Waiting { until_ns: expiry_ns });
        }
    }

    /// Returns `true` if a restored record is still leased or dead. Expiry must not free its key yet.
    pub(crate) fn outlives_ttl(&self, offset: u64) -> bool {
        let known = self.resumed.named.get(&offset);
        known.is_some_and(|known| known.lease_end_ns().is_some() || matches!(known, Known::Dead(..)))
    }

    /// Returns when the last lease ends, including leases from before a restart; 0 if there is none.
    #[must_use]
    pub fn leased_until_ns(&self) -> i64 {
        let ends = self.named().into_iter().filter_map(|(_, known)| known.leased_until_ns());
        ends.map(|until_ns| if until_ns == 0 { self.resumed.leased_until_ns } else { until_ns })
            .max()
            .unwrap_or(0)
    }

    /// Whose records are in flight no more and were not taken yet.
    pub fn released(&self) -> impl Iterator<Item = u32> + '_ {
        self.released.iter().map(|(consumer, _)| *consumer)
    }

    /// Takes whose records are in flight no more, and how many bytes they took; once for each record.
    pub fn take_released(&mut self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.released.drain(..)
    }

    /// Settles all that a consumer has; how many records that were.
    pub fn ack_all(&mut self, of: u32) -> usize {
        let is_its = |open: &Open| matches!(open.status, Status::InFlight { consumer, .. } if consumer == of);
        let offsets: Vec<u64> =
            self.open.iter().filter(|(_, open)| is_its(open)).map(|(at, _)| *at).collect();
        for offset in &offsets {
            self.settle(*offset);
        }
        offsets.len()
    }

    /// The attempts of a record that is in flight with this one.
    fn in_flight(&mut self, offset: u64, attempt: u16) -> Result<&mut Attempts, Stale> {
        let is_leased = if offset < self.next {
            self.find(offset).is_some_and(|open| matches!(open.status, Status::InFlight { .. }))
        } else {
            self.resumed.named.get(&offset).is_some_and(|known| known.lease_end_ns().is_some())
        };
        is_leased.then(|| self.attempts(offset)).filter(|attempts| attempts.given == attempt).ok_or(Stale)
    }

    /// Those of a record that is open, or was so in an earlier life and was not looked at yet.
    fn attempts(&mut self, offset: u64) -> &mut Attempts {
        if offset < self.next {
            return &mut self.find(offset).expect("it is open").attempts;
        }
        match self.resumed.named.get_mut(&offset) {
            Some(Known::Open { attempts, .. }) => attempts,
            _ => unreachable!("record {offset} is named as open"),
        }
    }

    /// Settles a record that is in flight, or one that an earlier life gave until `until_ns`.
    ///
    /// # Errors
    /// When this attempt is over.
    pub fn ack(&mut self, offset: u64, attempt: u16, until_ns: i64, now_ns: i64) -> Result<(), Stale> {
        if offset < self.next {
            self.in_flight(offset, attempt)?;
            self.settle(offset);
            return Ok(());
        }
        let (is_open, until_ns) = match self.resumed.named.get(&offset) {
            // Its lease may have been extended since the ack id was made.
            Some(Known::Open { attempts, is_in_flight: true, .. }) if attempts.given == attempt => {
                (true, until_ns.max(self.resumed.leased_until_ns))
            }
            // Given since that was written.
            Some(Known::Open { attempts, .. }) => (attempts.given < attempt, until_ns),
            Some(Known::Dead(..) | Known::Settled) => (false, until_ns),
            None => {
                let has_room = self.resumed.named.len() < SUBSCRIPTION_IN_FLIGHT_MAX;
                (offset >= self.resumed.end && has_room, until_ns)
            }
        };
        if !is_open || until_ns <= now_ns {
            return Err(Stale);
        }
        self.resumed.named.insert(offset, Known::Settled);
        Ok(())
    }

    /// Takes an open record out; the next one of its key is held no more, unless this one was held itself.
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
        if !self.out_of_turn.is_empty() {
            self.out_of_turn.retain(|at, key| *key != open.key || (1..*at).contains(&open.later));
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

    /// Takes a held record out, which an earlier life gave.
    fn settle_held(&mut self, offset: u64) {
        let Some(Open { key, later, .. }) = self.held.remove(&offset) else { return };
        self.early_count -= usize::from(offset < self.keyed_from);
        let mut earlier = self.open.range_mut(..offset).chain(self.held.range_mut(..offset)).rev();
        let before = earlier.find(|(_, open)| open.later == offset);
        let (before, open) = before.expect("an earlier one of its key is open");
        open.later = later;
        let before = *before;
        self.count_held_out(key);
        self.note_out_of_turn(offset, key);
        if later == 0 {
            self.newest.get_mut(&key).expect("its key has open records").offset = before;
        }
    }

    fn count_held_out(&mut self, key: u64) {
        self.newest.get_mut(&key).expect("its key has open records").held_count -= 1;
    }

    /// Takes a record back, to be given again after `delay_ns`, or when the policy says.
    ///
    /// # Errors
    /// When this attempt is over.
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

    /// Takes a record back that its consumer did not try, to be given again after `delay_ns`: this attempt does not count.
    ///
    /// # Errors
    /// When this attempt is over.
    pub fn defer(
        &mut self,
        policy: &Policy,
        offset: u64,
        attempt: u16,
        delay_ns: i64,
        now_ns: i64,
    ) -> Result<(), Stale> {
        let attempts = self.in_flight(offset, attempt)?;
        attempts.untried = attempts.untried.saturating_add(1).min(attempts.given);
        self.fail(policy, offset, now_ns.saturating_add(delay_ns), now_ns);
        Ok(())
    }

    /// Lets the lease of a record end at another time.
    ///
    /// # Errors
    /// When this attempt is over.
    pub fn extend(&mut self, offset: u64, attempt: u16, until_ns: i64) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?;
        if offset >= self.next {
            self.turn(offset, Status::InFlight { until_ns, consumer: NOBODY });
            self.resumed.leased_until_ns = self.resumed.leased_until_ns.max(until_ns);
        } else if let Some(Open { status: Status::InFlight { until_ns: ends_ns, .. }, .. }) =
            self.find(offset)
        {
            *ends_ns = until_ns;
        }
        self.due_ns = self.due_ns.min(until_ns);
        Ok(())
    }

    /// Gives a record up: it is dead.
    ///
    /// # Errors
    /// When this attempt is over.
    pub fn terminate(&mut self, offset: u64, attempt: u16) -> Result<(), Stale> {
        self.in_flight(offset, attempt)?;
        self.turn(offset, Status::Dead(Cause::Terminated));
        Ok(())
    }

    fn release(&mut self, before: Status, size: u32) {
        match before {
            Status::InFlight { consumer: NOBODY, .. } => self.inherited_count -= 1,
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
        self.turn(offset, status);
    }

    /// Before this no lease or wait ends; [`i64::MAX`]: there is none.
    #[must_use]
    pub fn due_ns(&self) -> i64 {
        self.due_ns
    }

    /// Ends the leases and waits that are over; how many leases that were.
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
                self.turn(*offset, Status::Ready);
            }
        }
        over.iter().filter(|(_, is_lease)| *is_lease).count()
    }

    /// Whether [`Progress::dead`] has any.
    #[must_use]
    pub fn has_dead(&self) -> bool {
        self.dead_count > 0 || !self.resumed.named.is_empty() && self.dead().next().is_some()
    }

    /// Dead records: offset, attempts and why.
    pub fn dead(&self) -> impl Iterator<Item = (u64, u16, Cause)> + '_ {
        let dead = self.open.iter().filter_map(|(offset, open)| match open.status {
            Status::Dead(cause) => Some((*offset, open.attempts.count(), cause)),
            _ => None,
        });
        // What an earlier life left is not looked at before somebody pulls.
        let ahead = self.resumed.named.range(self.next..).filter_map(|(offset, known)| match known {
            Known::Dead(attempts, cause) => Some((*offset, attempts.count(), *cause)),
            _ => None,
        });
        dead.take(self.dead_count).chain(ahead)
    }

    /// Settles a dead record; `false` for one that is not dead any more, which stays as it is.
    pub fn bury(&mut self, offset: u64) -> bool {
        if matches!(self.resumed.named.get(&offset), Some(Known::Dead(..))) {
            self.resumed.named.insert(offset, Known::Settled);
            return true;
        }
        let is_dead = self.open.get(&offset).is_some_and(|open| matches!(open.status, Status::Dead(_)));
        if is_dead {
            self.settle(offset);
        }
        is_dead
    }

    /// Settles everything below an offset; how many records were not settled.
    pub fn give_up(&mut self, low: u64) -> u64 {
        let mut count = 0;
        // A held record is free once those before it are settled.
        while let Some(offset) = self.open.keys().next().copied().filter(|offset| *offset < low) {
            self.settle(offset);
            count += 1;
        }
        self.again = self.again.map(|again| again.max(low));
        count + self.pass_lost(low)
    }

    /// Passes over offsets that nobody can read any more; how many records of them were not settled.
    pub fn pass_lost(&mut self, to: u64) -> u64 {
        let left = self.left_count(to);
        self.pass(to);
        // Which records are wanted since a time is known once the first of them was found.
        if self.since_ns == 0 {
            left - self.left_count(to)
        } else {
            0
        }
    }

    /// Whether nothing from an offset on was settled, or looked at in an earlier life.
    #[must_use]
    pub fn is_new_from(&self, offset: u64) -> bool {
        self.resumed.end <= offset && self.resumed.named.range(offset..).next().is_none()
    }

    /// The state that a later life goes on from.
    #[must_use]
    pub fn encode(&self, policy: &Policy) -> Vec<u8> {
        self.write(policy, &self.named())
    }

    /// The same, and what [`Progress::inherit`] needs beside it, if anything.
    #[must_use]
    pub fn encode_with_leases(&self, policy: &Policy) -> (Vec<u8>, Option<Vec<u8>>) {
        let named = self.named();
        let state = self.write(policy, &named);
        let ends = named.iter().filter_map(|(offset, known)| Some((*offset, known.leased_until_ns()?)));
        let leases = leases::encode(&state, self.last_lease_ns(&named), ends);
        (state, leases)
    }

    /// When the last lease ends.
    fn last_lease_ns(&self, named: &[(u64, Known)]) -> i64 {
        named
            .iter()
            .filter_map(|(_, known)| known.leased_until_ns())
            .fold(self.resumed.leased_until_ns, i64::max)
    }

    /// What a state says of single records, in their order.
    fn named(&self) -> Vec<(u64, Known)> {
        let open = self.open.iter().chain(self.held.range(..self.keyed_from));
        let mut named: Vec<_> =
            open.map(|(offset, open)| (*offset, Known::new(open.attempts, open.status))).collect();
        let has_settled = self.free_count > 0 || !self.out_of_turn.is_empty();
        if self.early_count > 0 || has_settled || !self.resumed.named.is_empty() {
            named.extend(self.resumed.named.iter().map(|(offset, known)| (*offset, *known)));
            let settled = self.settled_before_rests().chain(self.out_of_turn.keys().copied());
            named.extend(settled.map(|offset| (offset, Known::Settled)));
            named.sort_unstable_by_key(|(offset, _)| *offset);
            // One that was settled may be named for both.
            named.dedup_by_key(|(offset, _)| *offset);
        }
        named
    }

    fn write(&self, policy: &Policy, named: &[(u64, Known)]) -> Vec<u8> {
        let end = self.next.max(self.resumed.end);
        // Without the order of keys those that were looked at are settled in any order: all that are open are named.
        let keyed_from = if policy.by_key { self.keyed_from } else { self.keyed_from.max(self.next) };
        let mut out = (self.seeks << 8 | VERSION).to_le_bytes().to_vec();
        out.extend_from_slice(&(named.len() as u32).to_le_bytes());
        out.extend_from_slice(&end.to_le_bytes());
        out.extend_from_slice(&keyed_from.to_le_bytes());
        out.extend_from_slice(&self.since_ns.to_le_bytes());
        out.extend_from_slice(&self.last_lease_ns(named).to_le_bytes());
        for count in [self.totals.dead, self.totals.lost, self.totals.dropped] {
            leb::write(&mut out, count);
        }
        write_runs(&mut out, named.iter().map(|(offset, known)| (*offset, known.code())));
        let waiting = named.iter().map(|(offset, known)| (*offset, known.waits_until_ns() as u64));
        write_runs(&mut out, waiting.filter(|(_, until_ns)| *until_ns != 0));
        out
    }

    /// The same, just decoded, where the partition ends below it: nothing was there yet, and what comes is new.
    #[must_use]
    pub fn up_to(mut self, end: u64) -> Self {
        self.resumed.named.split_off(&end);
        self.resumed.end = self.resumed.end.min(end);
        self.keyed_from = self.keyed_from.min(end);
        self.next = self.next.min(end);
        self
    }

    /// The state that [`Progress::encode`] wrote; `None` when it is of no version that this node knows, or damaged.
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
        if ![1, VERSION].contains(&(head & 0xff)) || count as usize > 4 * SUBSCRIPTION_IN_FLIGHT_MAX {
            return None;
        }
        let mut totals = Totals::default();
        if head & 0xff == VERSION {
            for total in [&mut totals.dead, &mut totals.lost, &mut totals.dropped] {
                *total = leb::read(&mut rest)?;
            }
        }
        let mut named = BTreeMap::new();
        while named.len() < count as usize {
            let (first, last, code) = read_run(&mut rest, &named, count as usize)?;
            let known = Known::of(code)?;
            if known != Known::Settled && last >= end {
                return None;
            }
            named.extend((first..=last).map(|offset| (offset, known)));
        }
        let mut waiting = BTreeMap::new();
        while !rest.is_empty() {
            let (first, last, until) = read_run(&mut rest, &waiting, named.len())?;
            waiting.extend((first..=last).map(|offset| (offset, i64::try_from(until).unwrap_or(i64::MAX))));
        }
        for (offset, at_ns) in waiting {
            match named.get_mut(&offset)? {
                Known::Open { is_in_flight: false, until_ns, .. } => *until_ns = at_ns,
                _ => return None,
            }
        }
        let next = named.keys().next().copied().unwrap_or(end).min(end);
        let leased_until_ns = i64::from_le_bytes(*leased_until_ns);
        let resumed = Resumed { end, named, leased_until_ns, ..Resumed::default() };
        let keyed_from = u64::from_le_bytes(*keyed_from);
        let (since_ns, seeks) = (i64::from_le_bytes(*since_ns), head >> 8);
        Some(Self { keyed_from, resumed, since_ns, seeks, totals, ..Self::new(next) })
    }

    /// The same where what was in flight stays so until its lease ends; `leases` is what was written beside it, or empty.
    #[must_use]
    pub fn inherit(bytes: &[u8], leases: &[u8]) -> Option<Self> {
        let mut progress = Self::decode(bytes)?;
        let ends = leases::Ends::decode(bytes, progress.resumed.leased_until_ns, leases);
        for (offset, known) in &mut progress.resumed.named {
            if let Known::Open { is_in_flight: true, until_ns, .. } = known {
                *until_ns = ends.of(*offset);
            }
        }
        progress.due_ns = progress.leases_ahead().map(|(_, until_ns)| until_ns).min().unwrap_or(i64::MAX);
        Some(progress)
    }
}

/// Appends numbers by ascending offsets. Consumers take records that follow each other, and say the same of them: most are told in
/// runs.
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

/// Takes the next run: its first and last offset, and its number. `None` when it is damaged, does not follow those that are `known`, or makes
/// them more than `count_max`.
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
    /// What is known of a record that is looked at now; `None` where nobody has seen it.
    fn look(&mut self, offset: u64, key: u64, keyed_from: u64) -> Option<Known> {
        let named = self.named.get(&offset).copied();
        if offset >= self.end {
            self.named.remove(&offset);
            return named;
        }
        match named {
            Some(Known::Settled) => {
                if key != 0 {
                    self.keys.entry(key).or_default();
                    self.settle(offset, key);
                }
                Some(Known::Settled)
            }
            Some(open) => {
                self.named.remove(&offset);
                if key != 0 {
                    self.keys.entry(key).or_default();
                }
                Some(open)
            }
            None if key != 0 && offset >= keyed_from && (self.is_blind || self.keys.contains_key(&key)) => {
                Some(Known::Open { attempts: Attempts::default(), is_in_flight: false, until_ns: 0 })
            }
            None => Some(Known::Settled),
        }
    }

    /// Nobody can look at the records in `[from, to)` any more. Which keys those had that were open is not known, so what
    /// has a key is open from here on unless it is named as settled. They stay named: the next life must know it, too.
    fn overlook(&mut self, from: u64, to: u64) {
        self.is_blind |= from < self.end && self.named.range(from..to).next().is_some();
    }

    /// A record was settled before all was looked at: the next life must know that later ones of its key may be open, and
    /// earlier ones are not.
    fn settle(&mut self, offset: u64, key: u64) {
        if let Some(newest) = self.keys.get_mut(&key).filter(|newest| **newest < Some(offset)) {
            if let Some(before) = newest.replace(offset) {
                self.named.remove(&before);
            }
            self.named.insert(offset, Known::Settled);
        }
    }
}

/// Version 1 had neither totals nor until when records wait.
const VERSION: u32 = 2;
/// Largest count of seeks; the next one is 0.
pub const SEEKS_MAX: u32 = (1 << 24) - 1;
/// A key that has more than one part in so many of all that may be held does not keep all of them.
const HELD_SHARE: usize = 8;
/// What stands for a named record that is settled, or was given up; for an open one it is a number from `OPEN` on.
const SETTLED: u64 = 0;
const TERMINATED: u64 = 1;
const OPEN: u64 = 2;
/// Has what is in flight since an earlier life.
const NOBODY: u32 = 0;
