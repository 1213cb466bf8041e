//! The open records of a partition, with their indexes and counts by status.

use super::open_record::LeaseInfo;
use super::{Attempts, Cause, Open, Policy, RESTORED_CONSUMER, Status};
use crate::limits::{SUBSCRIPTION_IN_FLIGHT_MAX, SUBSCRIPTION_OPEN_MAX, SUBSCRIPTION_PARKED_DEAD_MAX};
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::ops::RangeBounds;

/// With a high in-flight limit, due records are opened only while fewer than this many are ready.
const READY_MAX: usize = 1_000;

/// The records that are ready, leased, withheld, dead or waiting for a retry.
#[derive(Clone, Debug)]
pub(crate) struct OpenRecords {
    by_offset: BTreeMap<u64, Open>,
    ready: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
    dead: BTreeSet<u64>,
    fenced_count: usize,
    leased_count: usize,
    /// Number of records whose lease was restored from persisted state.
    inherited_count: usize,
    /// No lease or retry delay ends before this time.
    pub(super) due_ns: i64,
    /// Consumer id and size of each record that is no longer in flight.
    pub(super) released: Vec<(u32, u32)>,
    /// Whether a record may be a contender that is leased or about to be.
    pub(crate) has_contenders: bool,
    /// Whether the records are stored in the progress pages, and which have changed since the last page.
    is_paged: bool,
    changed: BTreeSet<u64>,
}

impl Default for OpenRecords {
    fn default() -> Self {
        Self {
            by_offset: BTreeMap::new(),
            ready: BTreeSet::new(),
            waiting: BTreeSet::new(),
            dead: BTreeSet::new(),
            fenced_count: 0,
            leased_count: 0,
            inherited_count: 0,
            due_ns: i64::MAX,
            released: Vec::new(),
            has_contenders: false,
            is_paged: false,
            changed: BTreeSet::new(),
        }
    }
}

impl OpenRecords {
    pub(super) fn with_released(released: Vec<(u32, u32)>) -> Self {
        Self { released, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(super) fn first_offset(&self) -> Option<u64> {
        self.by_offset.keys().next().copied()
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        self.by_offset.contains_key(&offset)
    }

    pub(super) fn get(&self, offset: u64) -> Option<&Open> {
        self.by_offset.get(&offset)
    }

    /// Only [`OpenRecords::set_status`] may change the kind of the record's status.
    pub(super) fn get_mut(&mut self, offset: u64) -> Option<&mut Open> {
        let open = self.by_offset.get_mut(&offset)?;
        if self.is_paged {
            self.changed.insert(offset);
        }
        Some(open)
    }

    pub(super) fn is_paged(&self) -> bool {
        self.is_paged
    }

    pub(super) fn set_paged(&mut self, is_paged: bool) {
        self.is_paged = is_paged;
    }

    /// Notes that the next page needs the entry of a record.
    #[inline]
    pub(super) fn note_changed(&mut self, offset: u64) {
        if self.is_paged {
            self.changed.insert(offset);
        }
    }

    pub(super) fn changed(&self) -> &BTreeSet<u64> {
        &self.changed
    }

    pub(super) fn take_changed(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn iter(&self) -> btree_map::Iter<'_, u64, Open> {
        self.by_offset.iter()
    }

    pub(super) fn values(&self) -> btree_map::Values<'_, u64, Open> {
        self.by_offset.values()
    }

    pub(super) fn range(&self, offsets: impl RangeBounds<u64>) -> btree_map::Range<'_, u64, Open> {
        self.by_offset.range(offsets)
    }

    pub(super) fn ready(&self) -> &BTreeSet<u64> {
        &self.ready
    }

    pub(super) fn waiting(&self) -> &BTreeSet<u64> {
        &self.waiting
    }

    pub(super) fn dead(&self) -> &BTreeSet<u64> {
        &self.dead
    }

    pub(crate) fn leased_count(&self) -> usize {
        self.leased_count
    }

    pub(super) fn inherited_count(&self) -> usize {
        self.inherited_count
    }

    pub(super) fn insert(&mut self, offset: u64, mut open: Open) {
        open.is_detached |= self.is_paged;
        self.note_changed(offset);
        self.count_in(offset, open.status);
        let before = self.by_offset.insert(offset, open);
        debug_assert!(before.is_none(), "record {offset} is already open");
    }

    /// Removes a record, and releases its lease if it has one.
    pub(super) fn remove(&mut self, offset: u64) -> Option<Open> {
        let open = self.by_offset.remove(&offset)?;
        self.note_changed(offset);
        self.count_out(offset, open.status, open.size);
        Some(open)
    }

    /// Releases all leases and forgets the records, before the progress is replaced or discarded.
    pub fn clear(&mut self) {
        for (offset, open) in std::mem::take(&mut self.by_offset) {
            self.count_out(offset, open.status, open.size);
        }
        self.due_ns = i64::MAX;
    }

    pub(super) fn set_status(&mut self, offset: u64, status: Status) {
        let open = self.get_mut(offset).expect("only an open record has a status");
        let (before, size) = (std::mem::replace(&mut open.status, status), open.size);
        self.count_out(offset, before, size);
        self.count_in(offset, status);
    }

    /// Leases a ready record to a consumer and returns its updated attempt counts.
    pub fn deliver(&mut self, offset: u64, until_ns: i64, consumer: u32) -> Attempts {
        assert!(self.ready.remove(&offset), "record {offset} is ready");
        self.note_changed(offset);
        let open = self.by_offset.get_mut(&offset).expect("a ready record is open");
        debug_assert_eq!(open.status, Status::Ready, "record {offset} is not deliverable");
        open.attempts.lease();
        open.lease = LeaseInfo::new(until_ns, consumer);
        open.status = Status::InFlight { until_ns, consumer };
        self.leased_count += 1;
        self.due_ns = self.due_ns.min(until_ns);
        open.attempts
    }

    /// Stores the encoded size and the time of a delivery, and its position among all
    /// deliveries of the subscription. Returns the due time of a record that was published with a delay.
    pub(crate) fn record_delivery(
        &mut self,
        offset: u64,
        size: usize,
        sequence: u64,
        now_ns: i64,
    ) -> Option<i64> {
        let open = self.by_offset.get_mut(&offset).expect("a delivered record is open");
        open.size = u32::try_from(size).unwrap_or(u32::MAX);
        (open.sequence, open.lease.leased_ns, open.is_in_order) = (sequence, now_ns, true);
        open.was_delayed.then_some(open.since_ns)
    }

    /// Returns the consumer id of each released lease, without draining them.
    pub fn released(&self) -> impl Iterator<Item = u32> + '_ {
        self.released.iter().map(|(consumer, _)| *consumer)
    }

    fn count_in(&mut self, offset: u64, status: Status) {
        self.inherited_count +=
            usize::from(matches!(status, Status::InFlight { consumer: RESTORED_CONSUMER, .. }));
        match status {
            Status::Ready => _ = self.ready.insert(offset),
            Status::Dead(_) => _ = self.dead.insert(offset),
            Status::Fenced => self.fenced_count += 1,
            Status::Withheld | Status::Suspect => {}
            Status::InFlight { .. } => self.leased_count += 1,
            Status::Waiting { .. } => _ = self.waiting.insert(offset),
        }
        self.due_ns = self.due_ns.min(status.until_ns());
    }

    fn count_out(&mut self, offset: u64, status: Status, size: u32) {
        match status {
            Status::Ready => _ = self.ready.remove(&offset),
            Status::Dead(_) => _ = self.dead.remove(&offset),
            Status::Fenced => self.fenced_count -= 1,
            Status::Withheld | Status::Suspect => {}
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

    /// Withholds a ready record until [`OpenRecords::unfence`] releases it. Returns `false` if the record need not wait.
    pub(crate) fn fence(&mut self, offset: u64) -> bool {
        let open = &self.by_offset[&offset];
        let must_wait = open.key != 0 && !open.was_delayed && !open.is_in_order;
        if must_wait {
            self.set_status(offset, Status::Fenced);
        }
        must_wait
    }

    /// Returns `true` if a ready record must lock its key. A delayed one must from the first time that it `may_have_moved`.
    pub(crate) fn mark_contender(&mut self, offset: u64, may_have_moved: bool) -> bool {
        let open = self.by_offset.get_mut(&offset).expect("a ready record is open");
        open.is_contender |= may_have_moved && open.was_delayed && open.key != 0;
        self.has_contenders |= open.is_contender;
        open.is_contender
    }

    /// Makes the records wait for other partitions again before their next delivery.
    pub(crate) fn recheck_order(&mut self) {
        self.by_offset.values_mut().for_each(|open| open.is_in_order = false);
    }

    /// Withholds a ready record until [`OpenRecords::unfence`] finds its key free.
    pub(crate) fn fence_for_lock(&mut self, offset: u64) {
        self.set_status(offset, Status::Fenced);
    }

    /// Releases the fenced records whose key hash and append time pass `is_in_order`, and whose key `is_free`,
    /// given whether they are contenders. Returns `true` if there were any.
    pub(crate) fn unfence(
        &mut self,
        is_in_order: impl Fn(u64, i64) -> bool,
        is_free: impl Fn(u64, bool) -> bool,
    ) -> bool {
        let before = self.fenced_count;
        for (offset, open) in &mut self.by_offset {
            let is_next = || open.is_in_order || open.was_delayed || is_in_order(open.key, open.since_ns);
            if open.status == Status::Fenced && is_next() && is_free(open.key, open.is_contender) {
                (open.status, open.is_in_order) = (Status::Ready, true);
                self.ready.insert(*offset);
                self.fenced_count -= 1;
            }
        }
        self.fenced_count < before
    }

    pub(crate) fn ready_count(&self) -> usize {
        self.ready.len()
    }

    pub(crate) fn fenced_count(&self) -> usize {
        self.fenced_count
    }

    /// Withholds a record whose lease just timed out if it has exactly one attempt left, and returns `true` if so.
    ///
    /// If an older delivery timed out too (`is_behind_timeout`), the record gets its last attempt back, but only once.
    pub(crate) fn suspect(&mut self, policy: &Policy, offset: u64, is_behind_timeout: bool) -> bool {
        let Some(open) = self.by_offset.get_mut(&offset).filter(|_| policy.attempts_max > 1) else {
            return false;
        };
        match open.status {
            Status::Ready if open.attempts.count() == policy.attempts_max - 1 => {
                _ = self.ready.remove(&offset);
            }
            Status::Dead(Cause::Attempts) if is_behind_timeout && !open.attempts.was_refunded() => {
                open.attempts.refund_timeout();
                self.dead.remove(&offset);
            }
            _ => return false,
        }
        open.status = Status::Suspect;
        self.note_changed(offset);
        true
    }

    /// Makes a suspect record ready. Returns `false` if it was settled in the meantime.
    pub(crate) fn release_suspect(&mut self, offset: u64) -> bool {
        let is_suspect = self.by_offset.get(&offset).is_some_and(|open| open.status == Status::Suspect);
        if is_suspect {
            self.set_status(offset, Status::Ready);
        }
        is_suspect
    }

    pub(crate) fn is_ready_or_in_flight(&self, offset: u64) -> bool {
        self.by_offset
            .get(&offset)
            .is_some_and(|open| matches!(open.status, Status::Ready | Status::InFlight { .. }))
    }

    /// Counts the open records that wait for their first delivery. This visits every open record.
    pub(crate) fn postponed_count(&self) -> u64 {
        let is_postponed =
            |open: &&Open| open.attempts.delivered == 0 && matches!(open.status, Status::Waiting { .. });
        self.by_offset.values().filter(is_postponed).count() as u64
    }

    /// Returns `true` if fair delivery needs the key of an open record.
    pub(crate) fn lacks_key(&self, offset: u64) -> bool {
        self.by_offset.get(&offset).is_some_and(|open| open.was_delayed && open.key == 0 && !open.has_turn)
    }

    /// With fair delivery, returns `true` if another due record may be opened to join its key's queue.
    pub(super) fn can_queue(&self) -> bool {
        self.ready.len() < 2 * SUBSCRIPTION_IN_FLIGHT_MAX
    }

    /// Returns the number of open records that do not count towards the in-flight limit.
    pub(super) fn exempt_count(&self, policy: &Policy) -> usize {
        let parked = if policy.parks_dead { self.dead().len().min(SUBSCRIPTION_PARKED_DEAD_MAX) } else { 0 };
        self.waiting.len() + parked
    }

    /// Returns `true` if a parked or held record may be opened. Early and fenced records do not count
    /// towards the limit here, because they may be waiting for it.
    pub(super) fn can_open(&self, policy: &Policy) -> bool {
        let unleased = if policy.is_fair { self.ready.len() } else { 0 };
        self.by_offset.len() - self.exempt_count(policy) - self.fenced_count - unleased < policy.in_flight_max
            && self.by_offset.len() < SUBSCRIPTION_OPEN_MAX
            && (policy.is_fair || self.needs_ready(policy))
    }

    /// Returns `false` if so many records are ready that more would only lengthen the progress record.
    pub(super) fn needs_ready(&self, policy: &Policy) -> bool {
        policy.in_flight_max <= SUBSCRIPTION_IN_FLIGHT_MAX || self.ready.len() < READY_MAX
    }

    /// Returns `true` if the oldest open record may be dropped. A dead record is never dropped.
    pub(super) fn drops(&self, policy: &Policy) -> bool {
        let is_dead = |(_, open): (&u64, &Open)| matches!(open.status, Status::Dead(_));
        policy.drops_oldest && !self.by_offset.first_key_value().is_some_and(is_dead)
    }

    /// Returns whether one more lease stays within the in-flight limit.
    pub(crate) fn is_below_lease_limit(&self, policy: &Policy) -> bool {
        self.leased_count < policy.in_flight_max
    }

    pub(super) fn check_invariants(&self, next: u64) {
        let mut ready = self.ready.iter();
        let (mut leased, mut inherited, mut waiting, mut fenced, mut dead) = (0, 0, 0, 0, 0);
        for (offset, open) in &self.by_offset {
            assert!(*offset < next, "open record {offset} was not scanned");
            assert!(self.due_ns <= open.status.until_ns(), "record {offset} times out before the next check");
            assert!(
                open.attempts.untried <= open.attempts.delivered,
                "record {offset} has negative attempts"
            );
            match open.status {
                Status::Ready => assert_eq!(ready.next(), Some(offset), "wrong set of ready records"),
                Status::InFlight { consumer, .. } => {
                    leased += 1;
                    inherited += usize::from(consumer == RESTORED_CONSUMER);
                }
                Status::Waiting { .. } => waiting += 1,
                Status::Fenced => fenced += 1,
                Status::Dead(_) => dead += 1,
                Status::Withheld | Status::Suspect => {}
            }
        }
        assert_eq!(ready.next(), None, "wrong set of ready records");
        assert_eq!(self.leased_count, leased, "wrong number of leases");
        assert_eq!(self.inherited_count, inherited, "wrong number of restored leases");
        assert_eq!(self.waiting.len(), waiting, "wrong number of retries");
        assert_eq!(self.fenced_count, fenced, "wrong number of fenced records");
        assert_eq!(self.dead.len(), dead, "wrong number of dead records");
    }

    /// Returns the first deliverable offset at or above `from`.
    pub fn first_ready(&self, from: u64) -> Option<u64> {
        self.ready.range(from..).next().copied()
    }

    /// Returns when the TTL of a record ends, or [`i64::MAX`] for never, if its delivery has recorded that.
    pub(crate) fn delivered_expiry_ns(&self, offset: u64) -> Option<i64> {
        self.get(offset).filter(|_| self.was_delivered_here(offset)).map(|open| open.expiry_ns)
    }

    /// Drains the released leases as (consumer id, size in bytes).
    pub fn take_released(&mut self) -> impl Iterator<Item = (u32, u32)> + '_ {
        self.released.drain(..)
    }

    /// Returns the offsets of the records that are leased to a consumer.
    pub fn leased_to(&self, of: u32) -> Vec<u64> {
        let is_its = |open: &Open| matches!(open.status, Status::InFlight { consumer, .. } if consumer == of);
        self.iter().filter(|(_, open)| is_its(open)).map(|(at, _)| *at).collect()
    }

    /// Returns `true` if a record was delivered since the progress was loaded, and is still open.
    #[inline]
    pub(crate) fn was_delivered_here(&self, offset: u64) -> bool {
        self.get(offset).is_some_and(|open| open.sequence != 0)
    }

    /// Returns the key of an open record if it has had its turn.
    pub(crate) fn key_with_turn(&self, offset: u64) -> Option<u64> {
        self.get(offset).filter(|open| open.has_turn).map(|open| open.key)
    }
}
