//! The delivery state machine for one partition of a subscription. It performs no I/O.
//!
//! Records are scanned in offset order. All records below the *floor* are settled, as with the ack floor of
//! NATS. Until a scanned record is settled, it is in one of these places:
//!
//! | Place | Records | Persisted as |
//! |---|---|---|
//! | `open` | *Open*: ready, leased, dead, or waiting for a retry | A list in the progress record, or pages if there are many |
//! | `keys` | *Held*: never delivered, and waiting for their key | An offset range per key |
//! | `parked` | *Parked*: waiting for a retry, once there are many | Progress pages |
//! | `delays` | Delayed and not yet due | A watermark and offset ranges |
//!
//! Invariants:
//! - With key order, only the *blocker* of a key is leased, except for its `followers` in a FIFO queue. A delayed
//!   record competes for the key once it is due.
//! - With fair delivery, keys are served round-robin, and a record is leased only in the *turn* of its key.
//! - At most `in_flight_max` records are leased, and `SUBSCRIPTION_OPEN_MAX` are open.
//!
//! The list has offsets but usually no keys, so restoring it *replays* the log from the first listed
//! offset. The replay infers nothing from one record about another, because any of them may have been
//! removed; only progress that 0.4.0 or earlier wrote needs that. See `docs/design/delivery.md`.
//!
//! Each part has a type that maintains its own indexes and does not depend on [`Progress`]: [`OpenRecords`],
//! [`KeyOrder`], [`Delays`], [`Failures`], [`Settlements`], [`Cancellations`], [`Pages`], and [`Resumed`] for
//! restored state. [`Progress`] moves records between them: see `attempts`, `parking`, `turns`, `delayed`,
//! `unblocking` and `removal`. `leases`, `inspect` and `by_state` report states.

mod age;
mod attempt_counts;
mod attempts;
mod backlog_offsets;
mod by_state;
mod cancellation;
mod cancellations;
mod compression;
mod cross_partition_waits;
mod delayed;
mod delays;
mod encoding;
mod expired_leases;
mod failed_records;
mod failures;
mod filtered;
mod followers;
mod held_ranges;
mod inspect;
mod invalid;
mod invariants;
mod job_reports;
mod job_state;
mod key_order;
mod key_queues;
mod last_errors;
mod leases;
mod open_record;
mod open_records;
mod outcome_queues;
mod page_format;
mod paged_record;
mod paged_records;
mod paged_state;
mod pages;
mod parked;
mod parking;
mod policy;
mod priorities;
mod promotion;
mod removal;
mod replaced;
mod replacements;
mod replay;
mod rescan;
mod resumed;
mod search;
mod settled_ranges;
mod settlements;
mod skipping;
mod stopping;
mod turns;
mod unblocking;
mod unlocated;
mod unread_delays;
mod upcoming;

pub use attempt_counts::Attempts;
pub(super) use attempt_counts::LatestAttempt;
pub use by_state::StateCounts;
pub use cancellations::CancelResult;
pub(crate) use failures::Timeout;
pub use inspect::{DeliveryState, RecordState};
pub use job_reports::JobReport;
pub use open_record::{Cause, Stale};

pub use paged_record::{bundle, bundled_page_numbers, lacks_pages};
pub use pages::PageWrites;
pub use policy::Policy;
pub(super) use replacements::{LeasedJob, LogUpdate, RemoteWait};
pub use settlements::Settlement;
pub(super) use unread_delays::UnreadDelays;

use super::delay_schedule::Schedule;
use super::due_index::DueIndex;
use super::filter_history::FilterHistory;
use crate::limits::{
    SUBSCRIPTION_DELAYED_MAX, SUBSCRIPTION_FAIR_KEYS_MAX, SUBSCRIPTION_OPEN_MAX, SUBSCRIPTION_RETRIES_MAX,
};
use cancellations::Cancellations;
use delays::Delays;
use failures::Failures;
use filtered::FilteredOffsets;
use job_reports::JobReports;
use key_order::KeyOrder;
use key_queues::Held;
use last_errors::LastErrors;
use open_record::{LeaseInfo, Open, Origin, RESTORED_CONSUMER, Status};
use open_records::OpenRecords;
use outcome_queues::OutcomeQueues;
use pages::Pages;
use parked::Parked;
use replacements::Replacements;
use resumed::{Resumed, Saved};
use search::Search;
use settlements::Settlements;
use std::ops::AddAssign;

/// Largest seek count; it then wraps to 0.
pub const SEEKS_MAX: u32 = (1 << 24) - 1;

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

/// The delivery state of a subscription in one partition.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    next: u64,
    pub(crate) open: OpenRecords,
    pub(super) parked: DueIndex<Parked>,
    pub(crate) keys: KeyOrder,
    pub(super) pages: Pages,
    /// Whether compaction may remove records from the partition.
    pub(super) is_compacted: bool,
    pub(super) filter_history: FilterHistory,
    /// The records that the filter has rejected while the topic had acknowledged retention.
    pub(super) filtered: FilteredOffsets,
    pub(super) delays: Delays,
    /// When to check for delayed and parked records that are due.
    release_ns: i64,
    /// Append time of the batch that is being offered, and the latest such time.
    batch_ns: i64,
    scanned_ns: i64,
    pub(super) failures: Failures,
    /// From this offset on, a replay infers the held records from the keys of the listed ones. Below it,
    /// the restored state describes every unsettled record.
    keyed_from: u64,
    pub(crate) cancelled: Cancellations,
    pub(super) replacements: Replacements,
    pub(super) last_errors: LastErrors,
    reports: JobReports,
    pub(crate) settlements: Settlements,
    /// The outcomes that their destinations have not stored yet.
    pub outcomes: OutcomeQueues,

    /// The stored progress, if it could not be decoded.
    invalid: Option<Box<[u8]>>,
    pub(super) resumed: Resumed,
    pub(super) search: Search,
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
        Self { next, release_ns: i64::MAX, ..Self::default() }
    }

    /// Restarts at `next`, skipping records appended before `since_ns`. Earlier ack ids become
    /// stale, and promotions and errors are forgotten. Cancelled records stay cancelled.
    pub fn seek(&mut self, next: u64, since_ns: i64) {
        if self.is_invalid() {
            self.settlements.forget_acks_below(u64::MAX);
        } else if self.since_ns == 0 {
            // Until a time is resolved to an offset, any unsettled record may be before it.
            self.record_unsettled_below(if since_ns == 0 { next } else { u64::MAX }, Settlement::Skipped);
        }
        self.open.clear();
        let open = OpenRecords::with_released(std::mem::take(&mut self.open.released));
        let old = std::mem::replace(self, Self::new(next));
        let Self { mut pages, filter_history, mut cancelled, settlements, mut outcomes, totals, .. } = old;
        outcomes.jobs.clear();
        cancelled.recovery = None;
        let (pages, seeks) = (pages.cleared(), (old.seeks + 1) & SEEKS_MAX);
        *self = Self {
            open,
            pages,
            filter_history,
            filtered: old.filtered,
            cancelled,
            settlements,
            outcomes,
            since_ns,
            seeks,
            totals,
            ..Self::new(next)
        };
        if since_ns == 0 {
            self.finish_seek(next);
        }
    }

    /// Sets the offset at which a seek, by time or not, ends.
    pub(crate) fn finish_seek(&mut self, next: u64) {
        self.pass(next);
        self.since_ns = 0;
        self.settlements.forget_from(&mut self.pages, self.next);
        self.filtered.forget_from(&mut self.pages, self.next);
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
        self.oldest_tracked().unwrap_or(u64::MAX).min(self.next).min(self.delays.min_offset())
    }

    /// Returns the lowest offset that is open, parked or at the start of a backlog.
    fn oldest_tracked(&self) -> Option<u64> {
        let held = self.keys.queues.by_first().first().map(|(offset, _)| *offset);
        [self.open.first_offset(), self.parked.first_from(0), held].into_iter().flatten().min()
    }

    /// Counts the records that are open, held or parked.
    fn tracked_count(&self) -> u64 {
        (self.unsettled_count() + self.parked.len()) as u64 + self.keys.queues.backlog_count()
    }

    /// Returns the first offset that retention must keep, including what a replay would need.
    #[must_use]
    pub fn kept_from(&self) -> u64 {
        let listed = self.resumed.listed.first_key_value();
        let after = self.keys.anchors.values().min().copied().unwrap_or(u64::MAX);
        listed
            .map_or(u64::MAX, |(offset, _)| *offset)
            .min(after)
            .min(self.floor())
            .min(self.outcomes.first_unresolved())
    }

    /// Counts the unsettled records below `end`. This is an estimate until [`Progress::is_counted`].
    #[must_use]
    pub fn left_count(&self, end: u64) -> u64 {
        let listed = self.resumed.listed.range(self.next..).filter(|(_, known)| **known != Saved::Settled);
        let unread = self.unread_from()..end.max(self.unread_from());
        // A consumer can acknowledge a record whose lease a crash kept from being stored.
        let acked =
            self.resumed.listed.range(unread.clone()).filter(|(at, _)| !self.cancelled.contains(**at));
        let unseen =
            unread.end - unread.start - self.cancelled.count(unread.start, end) - acked.count() as u64;
        self.tracked_count()
            + listed.count() as u64
            + self.resumed.held.count()
            + self.delays.count()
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
        self.open.len() + self.keys.early.len()
    }

    /// Returns the number of records waiting to be dead-lettered.
    #[must_use]
    pub fn dead_count(&self) -> usize {
        self.open.dead().len()
    }

    /// Returns `true` if the in-flight limit is reached.
    #[must_use]
    pub fn is_full(&self, policy: &Policy) -> bool {
        // A key awaiting a rescan counts as one open record.
        let count = self.unsettled_count() + self.keys.anchors.len();
        count >= policy.in_flight_max
            && (policy.drops_oldest
                || count >= SUBSCRIPTION_OPEN_MAX
                || count - self.open.exempt_count(policy) >= policy.in_flight_max)
    }

    /// Returns `true` if another record may be scanned.
    #[must_use]
    pub fn has_room(&self, policy: &Policy) -> bool {
        if self.is_replaying() && self.waits_for_replay(policy) {
            return true;
        }
        let has_room = if policy.is_fair {
            self.keys.queues.len() < SUBSCRIPTION_FAIR_KEYS_MAX
        } else {
            !self.is_full(policy) || self.open.drops(policy)
        };
        has_room
            && self.delays.count() < SUBSCRIPTION_DELAYED_MAX
            && self.parked.len() < SUBSCRIPTION_RETRIES_MAX
    }

    /// Returns `true` if turns, parked records or the keys of delayed ones may wait for the end of the replay.
    /// Fenced records do too, because the partition's key report is incomplete until then.
    fn waits_for_replay(&self, policy: &Policy) -> bool {
        let has_unleased = !self.open.ready().is_empty() || self.open.fenced_count() > 0;
        policy.is_fair
            || !self.parked.is_empty() && self.open.can_open(policy)
            || policy.by_key && has_unleased && self.open.len() < SUBSCRIPTION_OPEN_MAX
    }

    /// Returns `true` if `drop_oldest` has room for one more record without dropping any.
    pub(crate) fn is_below_drop_limit(&self, policy: &Policy) -> bool {
        self.tracked_count() < policy.in_flight_max as u64
    }

    /// Settles the oldest record and returns its offset if the unsettled records exceed the limit.
    pub fn drop_oldest(&mut self, policy: &Policy) -> Option<u64> {
        if !self.open.drops(policy) || self.tracked_count() <= policy.in_flight_max as u64 {
            return None;
        }
        let oldest = self.oldest_tracked()?;
        if self.open.contains(oldest) || self.parked.get(oldest).is_some() {
            self.settle(oldest);
        } else {
            // An evicted record must be found first.
            let &(_, key) = self.keys.queues.by_first().first()?;
            self.keys.queues.get(key)?.position(oldest)?;
            self.remove_from_backlog(oldest, key);
        }
        self.settlements.record(&mut self.pages, oldest..oldest + 1, Settlement::Dropped);
        Some(oldest)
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
        let lease = if is_listed { self.leases().info(offset) } else { LeaseInfo::default() };
        self.advance(offset + 1);
        if let Some(offer) = (is_replayed && !is_listed).then(|| self.paged_offer(offset, origin)).flatten() {
            return offer;
        }
        let attempts = match known {
            Some(Saved::Settled) => {
                if !origin.was_delayed {
                    self.keys.note_out_of_order(offset, key, self.keyed_from);
                }
                return Offer::Settled;
            }
            // The lease was not inherited, so it ends here.
            Some(Saved::Open { mut attempts, is_in_flight: true, until_ns: 0 })
                if attempts.is_unstarted() && !attempts.are_used_up(policy) =>
            {
                attempts.expire();
                attempts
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
            Some(Saved::Open { until_ns, .. }) => {
                let until_ns = policy.limit_wait(until_ns, origin, attempts).min(origin.expiry_ns);
                if until_ns > now_ns { Status::Waiting { until_ns } } else { Status::Ready }
            }
            _ => Status::Ready,
        };
        let open = Open { lease, is_detached, ..Open::with_origin(origin, attempts, status) };
        let is_ordered = policy.by_key && key != 0;
        if is_listed {
            if !self.keys.reopen(&mut self.open, offset, open, policy.by_key) {
                return Offer::Blocked;
            }
        } else if !origin.was_delayed
            && self.keys.hold(&self.open, policy, Held { offset, append_ns: self.scanned_ns }, key)
        {
            return Offer::Blocked;
        } else {
            if is_ordered {
                self.keys.set_blocker(key, offset);
            }
            self.open.insert(offset, open);
        }
        if matches!(status, Status::InFlight { .. }) {
            self.keys.begin_turn(&mut self.open, policy.is_fair, offset);
        }
        if status == Status::Ready { Offer::Ready } else { Offer::Blocked }
    }

    /// Returns the state of a replayed, unlisted record if the progress pages determine it.
    fn paged_offer(&self, offset: u64, origin: Origin) -> Option<Offer> {
        if self.parked.get(offset).is_some() {
            return Some(Offer::Blocked);
        }
        let rest = self
            .keys
            .queues
            .get(origin.key)?
            .overflow
            .filter(|rest| offset <= rest.last && !origin.was_delayed)?;
        Some(if offset < rest.from { Offer::Settled } else { Offer::Blocked })
    }

    /// Looks up a listed record, whether or not it is behind a blocker.
    fn find(&mut self, offset: u64) -> Option<&mut Open> {
        if let Some(early) = self.keys.early.get_mut(&offset) {
            self.open.note_changed(offset);
            return Some(early);
        }
        self.open.get_mut(offset)
    }

    /// Changes a record's status. A held record becomes deliverable only once the key is unblocked.
    fn set_status(&mut self, offset: u64, status: Status) {
        if offset >= self.next {
            let known = Saved::new(*self.attempts(offset), status);
            self.resumed.listed.insert(offset, known);
            match status {
                Status::Dead(_) => _ = self.resumed.dead.insert(offset),
                Status::InFlight { until_ns, .. } => {
                    self.resumed.leased.insert(offset);
                    self.resumed.leased_until_ns = self.resumed.leased_until_ns.max(until_ns);
                    self.open.due_ns = self.open.due_ns.min(until_ns);
                }
                _ => {}
            }
            return;
        }
        if self.keys.is_follower(&self.open, offset) {
            self.keys.set_follower_status(&mut self.open, offset, status);
        } else {
            self.open.set_status(offset, status);
        }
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
            self.keys.rescan.missing_count +=
                if self.resumed.held.is_purged { 0 } else { self.resumed.held.count() };
            // Keep only records that were acknowledged before being scanned.
            let listed = self.resumed.listed.split_off(&self.next);
            self.resumed =
                Resumed { listed, has_new_parked: self.resumed.has_new_parked, ..Resumed::default() };
        }
    }

    /// Removes an open or parked record. If it was the blocker of its key, this unblocks the next one.
    pub fn settle(&mut self, offset: u64) {
        self.last_errors.forget(&mut self.pages, offset);
        self.reports.forget(offset);
        self.outcomes.forget_job(offset);
        self.keys.end_turn(&mut self.open, offset);
        let Some(open) = self.open.remove(offset) else {
            match self.keys.early.remove(&offset) {
                Some(open) => {
                    self.open.note_changed(offset);
                    self.release_key(offset, open.key);
                }
                None => self.settle_parked(offset),
            }
            return;
        };
        if !open.was_delayed && self.is_replaying() {
            self.resumed.settle(offset, open.key);
        }
        self.release_key(offset, open.key);
    }
}
