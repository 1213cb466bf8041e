//! Reads one partition during a pull, leases its deliverable records and encodes them.

mod delayed;
mod dry_run;
pub(super) mod expired;
mod fair;
mod replaced;
mod rescan;
mod scattered;
mod sqs;

use super::batch_index::BatchIndex;
use super::key_locks::KeyLocks;
use super::local_partition::{Source, Unwritten};
use super::outcome_router::Outcomes;
use super::page_reader::Read;
use super::record_cache::RecordCache;
use super::requests_and_stats::{Gaps, MS_NS, PullRequest, Pulled, widen};
use crate::batch::{self, RecordRef, original_idempotency_key};
use crate::delay;
use crate::delivery::ack_id::{AckId, AckKeys};
use crate::delivery::due_index::Due;
use crate::delivery::job_stats::JobStats;
use crate::delivery::key_limits::KeyLimits;
use crate::delivery::key_rates::KeyRates;
use crate::delivery::outcomes::Job;
use crate::delivery::progress::{LogUpdate, Offer, Policy, Progress, Totals};
use crate::delivery::record_read::BatchInfo;
use crate::envelope::ENVELOPE_LEN;
use crate::log::page::{Page, Want};
use crate::log::{Batch, LOST_TAIL_OFFSETS, Log, expiry_ns};
use crate::offset_set::OffsetSet;
use crate::read::encode::{self, Form, Origin};
use crate::read::encode_cache::EncodeCache;
use crate::read::reader::Filter;
use crate::time_format::Clock;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// A record with the facts of its batch; `None` if it is no longer readable.
type Found<'r> = Option<(&'r BatchInfo, &'r RecordRef<'r>)>;

/// Returns the hash of a key; 0 for none.
pub(super) fn hash_of(key: Option<&[u8]>) -> u64 {
    key.map_or(0, |key| xxh3_64(key).max(1))
}

pub(super) fn key_hash(record: &RecordRef<'_>) -> u64 {
    hash_of(record.key)
}

/// Where a record can be read.
enum Tier {
    Memory,
    /// In this page, which was read from disk.
    Page(Arc<Page>),
    /// On disk and not yet read.
    Disk,
}

/// Why a scan of new records ended.
enum ScanEnd {
    Exhausted,
    /// The response or scan size limit was reached.
    Full,
    /// The partition's in-flight limit was reached.
    NoRoom,
}

/// One pull's pass over one partition. Each step returns `false` if it stopped at a pull limit.
pub(super) struct Scan<'a> {
    pub subscription: u64,
    pub policy: &'a Policy,
    pub outcomes: &'a mut Outcomes,
    pub job_stats: &'a mut Option<Box<JobStats>>,
    pub filter: &'a Filter,
    pub page: Option<&'a Arc<Page>>,
    pub index: &'a mut BatchIndex,
    pub cache: &'a mut RecordCache,
    /// The number of partitions that share the cache.
    pub partitions_count: usize,
    pub show_topic: bool,
    /// Append time from which keyed records wait for other partitions.
    pub fence_from_ns: i64,
    /// Delayed records that were appended before this time must lock their keys.
    pub lock_before_ns: i64,
    pub locks: &'a KeyLocks,
    pub key_limits: &'a mut KeyLimits,
    pub key_rates: &'a mut KeyRates,
    /// Deliveries that the subscription has made so far.
    pub sequence: u64,
    /// Whether the scan only updates the counts, and stops where it would lease a record.
    pub is_dry_run: bool,
    /// Whether it may lease several records of a key.
    pub leases_batches: bool,
    /// The partition's replaced offsets, whether the scan has settled a ready one, and whether the log
    /// tracks the partition's deliveries.
    pub replaced: Option<&'a OffsetSet>,
    pub has_settled_replaced: bool,
    pub reports_starts: bool,
    pub redrive_topic: Option<&'a str>,
    pub source: &'a mut Source,
    pub log: &'a Log,
    pub clock: &'a mut Clock,
    pub encoded: &'a mut EncodeCache,
    pub keys: &'a AckKeys,
    pub request: &'a PullRequest,
    pub now_ns: i64,
    pub until_ns: i64,
    pub start: usize,
    /// Batch bytes scanned by the pull so far.
    pub scanned_bytes: usize,
    /// The limit of `scanned_bytes`, beyond what the pull has delivered.
    pub budget_bytes: usize,
    /// With fair delivery, whether the search for new keys has stopped at that limit.
    pub is_behind: bool,
    pub totals: Totals,
    pub redelivered: u64,
    pub gaps: &'a mut Gaps,
    pub unwritten: Unwritten,
    /// The page with which a scan continues, and the read that a delivery needs.
    pub want: Option<Want>,
    pub want_records: Option<Read>,
    pub delivered: Pulled,
    pub out: &'a mut Vec<u8>,
}

impl Scan<'_> {
    pub fn run(&mut self) -> bool {
        if self.policy.is_fair {
            return self.deliver_fairly();
        }
        let progress = &mut self.source.progress;
        progress.reopen_detached(self.policy, self.now_ns);
        let was_replaying = progress.is_replaying();
        let is_done =
            if progress.has_deferred() { self.deliver_with_delayed() } else { self.deliver_available() };
        // Delayed records and stored backlogs wait for the end of the replay.
        let has_replayed = was_replaying && !self.source.progress.is_replaying();
        is_done && (!has_replayed || self.deliver_with_delayed())
    }

    fn deliver_available(&mut self) -> bool {
        if self.leases_batches {
            return self.deliver_batches();
        }
        if !self.policy.drops_oldest {
            let is_through = self.deliver_ready();
            if !is_through || self.source.progress.keys.rescan_from().is_none() {
                return is_through && self.new_records();
            }
            loop {
                let is_through = self.rescan();
                let is_paused = self.source.progress.keys.rescan_from().is_some();
                if !self.deliver_ready() {
                    return false;
                }
                // Settling a rescanned record that has expired may start its key's next rescan.
                if is_paused || self.source.progress.keys.rescan_from().is_none() {
                    return self.new_records() && is_through;
                }
            }
        }
        // Scan everything, including records on disk, before delivering: only the newest survive.
        if !self.source.burst.is_active() {
            self.skip_dropped();
        }
        self.rescan() && self.new_records() && (self.want.is_some() || self.deliver_ready())
    }

    /// Without a filter, drops the records that `drop_oldest` would discard without reading them.
    fn skip_dropped(&mut self) {
        // Assume that all empty offsets are among the newest, so that no extra record is dropped.
        let kept = self.source.empty_count(self.log).saturating_add(self.policy.in_flight_max as u64);
        let start_offset = self.log.partition(self.source.handle).last_stable_offset().saturating_sub(kept);
        // Only a scan tells the delayed records from the others.
        let start_offset =
            start_offset.min(self.log.first_delay_from(self.source.handle, self.source.progress.next()));
        let hidden = self.source.unread_hidden_count(self.log, start_offset);
        let progress = &mut self.source.progress;
        // Restored progress must be replayed first to find the records blocked by key order.
        let is_new = progress.resumed.is_new_from(progress.next());
        let is_sure = self.filter.is_empty() && progress.since_ns == 0 && is_new;
        if progress.next() < start_offset && is_sure && !progress.has_dead() {
            let (from, count) = progress.drop_below(start_offset);
            self.drop(from, start_offset, count.saturating_sub(hidden));
        }
    }

    fn drop(&mut self, from: u64, to: u64, count: u64) {
        self.totals.dropped += count;
        self.report_gap("dropped", from, to);
    }

    fn report_gap(&mut self, why: &'static str, from: u64, to: u64) {
        widen(self.gaps, (self.source.topic_id, self.source.number, why), from, to);
        self.unwritten = self.unwritten.max(Unwritten::Delivered);
    }

    /// Skips a page's offsets without records up to `to`. Rows that were removed from a segment had expired.
    fn pass_in_page(&mut self, page: &Page, to: u64) {
        for removed in page.removed().after(self.source.progress.next()).iter().take_while(|it| it.start < to)
        {
            self.pass_hidden_and_missing(page, removed.start.max(self.source.progress.next()));
            self.pass_removed(removed.end.min(to));
        }
        self.pass_hidden_and_missing(page, to);
    }

    /// Skips a page's offsets up to `to`. Hidden ones are not lost.
    fn pass_hidden_and_missing(&mut self, page: &Page, to: u64) {
        for missing in page.hidden().subtract_from(self.source.progress.next()..to) {
            self.source.progress.pass(missing.start);
            self.pass(missing.end, false);
        }
        self.source.progress.pass(to);
    }

    /// Skips offsets without records, counting and reporting those that were lost.
    fn pass(&mut self, to: u64, is_corrupt: bool) {
        let next = self.source.progress.next();
        if next >= to {
            return;
        }
        let hole =
            if is_corrupt { Some((to, "damaged")) } else { self.log.gap_at(self.source.handle, next, to) };
        if let Some((end, why)) = hole {
            let hidden = self.source.unread_hidden_count(self.log, end);
            let lost = self.source.progress.skip_lost(end).saturating_sub(hidden);
            let has_skip = self.log.partition(self.source.handle).skipped_ranges(next..end).any(|it| it.1);
            if lost > 0 || has_skip {
                // After a crash or a restore, offsets jump ahead. The width of that gap says nothing about the
                // number of records lost. The subscription may already be some way into it.
                let is_jump = why == "lost_tail" || (!is_corrupt && end - next > LOST_TAIL_OFFSETS / 2);
                self.totals.lost += if is_jump { 0 } else { lost };
                self.report_gap(why, next, end);
            }
        }
        self.pass_removed(to);
    }

    /// Skips offsets that are hidden, or whose records expired, were compacted or were removed as settled.
    /// Only expiry counts as a loss.
    fn pass_removed(&mut self, to: u64) {
        let (log, next) = (self.log, self.source.progress.next());
        if next >= to {
            return;
        }
        for settled in log.storage.settled_offsets(self.source.handle).within(next..to) {
            self.pass_unsettled(settled.start);
            self.source.progress.pass(settled.end);
        }
        self.pass_unsettled(to);
    }

    /// Like [`Scan::pass_removed`], for offsets outside the partition's settled ranges.
    fn pass_unsettled(&mut self, to: u64) {
        let next = self.source.progress.next();
        if next >= to {
            return;
        }
        if self.log.topics().may_have_compacted(self.source.topic)
            || to - next > LOST_TAIL_OFFSETS / 2
            || self.log.partition(self.source.handle).may_be_hidden(next..to)
        {
            if self.source.progress.is_replaying() {
                // As without a restore, a record that awaited redelivery is lost.
                self.count_expired(|progress| progress.skip_removed(to.min(progress.unread_from())));
            }
            self.source.progress.pass(to);
        } else {
            let hidden = self.source.unread_hidden_count(self.log, to);
            self.count_expired(|progress| progress.skip_removed(to).saturating_sub(hidden));
        }
    }

    /// Counts the records that `settle` returns as lost.
    #[cold]
    fn count_expired(&mut self, settle: impl FnOnce(&mut Progress) -> u64) {
        self.totals.lost += settle(&mut self.source.progress);
        self.unwritten = self.unwritten.max(Unwritten::Delivered);
    }

    fn matches_filter(&mut self, record: &RecordRef<'_>) -> bool {
        if self.filter.is_empty() {
            return true;
        }
        let is_match = self.filter.takes(record);
        self.source.progress.filter_history.has_matched |= is_match;
        is_match
    }

    /// Keeps acknowledged retention from taking a record that the filter has rejected for a finished one.
    fn note_filtered(&mut self, offset: u64) {
        let config = self.log.topics().get(self.source.topic).config.as_deref();
        if config.is_some_and(|it| it.retention_acknowledged)
            && !self.source.progress.cancelled.contains(offset)
        {
            let Progress { filtered, pages, .. } = &mut self.source.progress;
            filtered.insert(pages, offset, self.log.storage.settled_offsets(self.source.handle));
        }
    }

    fn count_filtered(&mut self, count: u64) {
        self.totals.filtered += count;
        self.source.progress.filter_history.rejected += count;
    }

    fn is_full(&self) -> bool {
        let is_full = self.delivered.messages >= self.request.messages_max;
        is_full || self.out.len() - self.start >= self.request.bytes_max
    }

    /// Returns `true` if another record may be scanned.
    #[inline]
    fn has_room(&self) -> bool {
        let progress = &self.source.progress;
        progress.has_room(self.policy)
            && !self.is_at_lock_limit()
            && !(self.leases_batches && self.is_far_ahead())
            && (!self.source.burst.is_active() || progress.is_below_drop_limit(self.policy))
    }

    #[inline]
    fn is_at_lock_limit(&self) -> bool {
        let progress = &self.source.progress;
        self.source.is_redrive
            && progress.open.fenced_count() >= KeyLocks::PENDING_MAX
            && !progress.is_replaying()
    }

    fn is_over_budget(&self) -> bool {
        self.scanned_bytes >= self.budget_bytes + (self.out.len() - self.start)
    }

    /// Returns `true` if the record at `offset` has left the memory tier.
    fn is_evicted(&self, offset: u64) -> bool {
        self.log.storage.disk.has_disk() && offset < self.log.partition(self.source.handle).memory_start()
    }

    /// Locates the record at `offset`. Sets `want` if it must first be read from disk.
    fn tier(&mut self, offset: u64) -> Tier {
        let source = &*self.source;
        let has_unresolved_seek = self.log.storage.disk.has_disk() && source.progress.since_ns != 0;
        if !has_unresolved_seek && !self.is_evicted(offset) {
            return Tier::Memory;
        }
        let has = |page: &&Arc<Page>| page.covers(source.topic_id, source.number, offset);
        if let Some(page) = self.page.filter(has).filter(|_| !has_unresolved_seek) {
            return Tier::Page(Arc::clone(page));
        }
        // Keep the first request, so that reading earlier records does not wait behind new ones.
        self.want = self.want.or(Some(self.page_request(offset)));
        Tier::Disk
    }

    fn page_request(&self, offset: u64) -> Want {
        Want {
            topic_id: self.source.topic_id,
            partition: self.source.number,
            offset,
            since_ns: self.source.progress.since_ns,
            end: self.log.partition(self.source.handle).memory_start(),
            records: 0,
        }
    }

    /// Delivers redeliveries and records that became due or were unblocked by key order.
    fn deliver_ready(&mut self) -> bool {
        if self.waits_for_restored_leases() {
            return true;
        }
        let mut from = 0;
        while let Some(offset) = self.source.progress.open.first_ready(from) {
            from = offset + 1;
            if self.policy.is_fair && !self.is_dry_run && self.waits_for_key(offset) {
                continue;
            }
            if !self.source.progress.leases().may_grant(self.policy) {
                return true;
            }
            if self.is_full() || self.is_over_budget() {
                return false;
            }
            if !self.read_record(offset, |scan, found| scan.deliver_found(offset, found)) {
                return true;
            }
            if self.leases_batches {
                self.deliver_followers(offset);
            }
        }
        true
    }

    /// Delivers or settles a ready record. Returns `true` if it was neither, and is needed again.
    fn deliver_found(&mut self, offset: u64, found: Found<'_>) -> bool {
        if self.is_replaced(offset) {
            self.settle_replaced(offset);
            return false;
        }
        let Some((batch, record)) = found.filter(|(batch, record)| !self.is_expired(batch, record)) else {
            self.lose(offset);
            return false;
        };
        // The wall clock may have stepped back since the record was released.
        let due_ns = self.log.storage.clock.delivery_ns(record.headers, batch.append_ns);
        if !self.matches_filter(record) {
            // The filter has changed since the record was scanned.
            self.source.progress.settle(offset);
            self.note_filtered(offset);
            self.count_filtered(1);
            self.unwritten = Unwritten::Settled;
            false
        } else if self.postpone_if_early(offset, due_ns) {
            self.note_expiry(batch, record, offset);
            true
        } else if self.is_dry_run {
            // This ends the scan, which is limited to one message.
            self.delivered.messages += 1;
            true
        } else {
            self.waits_for_job(record, offset)
                || due_ns.is_some() && !self.acquire_key(record, offset)
                || !self.deliver(batch, record, offset)
        }
    }

    /// Settles an open record that is no longer readable and counts it as lost.
    fn lose(&mut self, offset: u64) {
        self.source.progress.settle(offset);
        self.unwritten = Unwritten::Settled;
        self.totals.lost += 1;
    }

    /// Scans new records and delivers those that are not blocked.
    fn new_records(&mut self) -> bool {
        loop {
            self.source.skip_hidden(self.log);
            let next = self.source.progress.next();
            let last_stable = self.log.partition(self.source.handle).last_stable_offset();
            if next >= last_stable || !self.has_room() {
                return true;
            }
            let (log, handle) = (self.log, self.source.handle);
            match self.tier(next) {
                Tier::Disk => return true,
                Tier::Memory => {
                    match self
                        .batches(log.partitions().committed_batches(handle, next, &log.storage.memory), None)
                    {
                        // Any remaining offsets before the end are hidden or have expired.
                        ScanEnd::Exhausted => self.pass_removed(last_stable),
                        ScanEnd::Full => return false,
                        ScanEnd::NoRoom => return true,
                    }
                }
                Tier::Page(page) => match self.batches(page.batches(next), Some(&page)) {
                    ScanEnd::Exhausted => {
                        // A corrupt range starts here, or the page ends.
                        let after = self.source.progress.next();
                        match page.gap_at(after) {
                            Some((_, to)) => self.pass(to, true),
                            None => self.pass_in_page(&page, page.gap_after(after).unwrap_or(page.end())),
                        }
                    }
                    ScanEnd::Full => return false,
                    ScanEnd::NoRoom => return true,
                },
            }
        }
    }

    fn batches<'b>(&mut self, batches: impl Iterator<Item = Batch<'b>>, page: Option<&Page>) -> ScanEnd {
        for batch in batches {
            let mut blocked_count = 0;
            let is_scanned = self.batch(&batch, page, &mut blocked_count);
            self.index_ahead(&batch, page, blocked_count);
            if !is_scanned {
                return ScanEnd::Full;
            }
            if !self.has_room() {
                return ScanEnd::NoRoom;
            }
        }
        ScanEnd::Exhausted
    }

    /// Scans the new records of one batch, which is in `page` or in memory. Counts those that it leaves
    /// for later.
    fn batch(&mut self, batch: &Batch<'_>, page: Option<&Page>, blocked_count: &mut usize) -> bool {
        let leases = !self.policy.is_fair;
        if leases && self.is_full() || self.is_over_budget() {
            return false;
        }
        self.scanned_bytes += ENVELOPE_LEN + batch.bytes.len();
        match page {
            Some(page) => self.pass_in_page(page, batch.base),
            None => self.pass(batch.base, false),
        }
        self.source.progress.begin_batch(batch.envelope.append_ns);
        let mut scratch = Vec::new();
        let from = self.source.progress.next();
        let mut records = batch::records(batch.bytes, &mut scratch).expect("stored batches were verified");
        records.resume(self.source.scan_position, from);
        let (end, batch) = (batch.end(), &self.batch_info(batch, self.now_ns));
        // Cleaning may remove these records at any time.
        let settled = Some(self.log.storage.settled_offsets(self.source.handle)).filter(|it| from < it.end());
        while let (position, Some(record)) = (records.position(), records.next()) {
            let record = record.expect("stored batches were verified");
            let offset = u64::try_from(record.offset).unwrap_or_default();
            if offset < from {
                continue;
            }
            let has_room = self.has_room();
            if !has_room || leases && self.is_full() {
                self.source.scan_position = position;
                // Pass any offset gap, or its removal by retention would count as a loss.
                self.source.progress.pass(offset);
                return !has_room;
            }
            let due_ns = delay::due_ns(record.headers, batch.append_ns);
            let wall_due_ns = self.wall_due_ns(batch, &record);
            let is_ordered = due_ns.is_none()
                && (wall_due_ns.is_none()
                    || self.policy.is_fair
                    || self.source.progress.is_in_held_range(offset, key_hash(&record)));
            let key = if is_ordered { key_hash(&record) } else { 0 };
            let is_expired = self.is_expired(batch, &record);
            // A new filter does not apply to a record that is leased or dead.
            let is_match = self.matches_filter(&record);
            self.follow_marker(&record);
            let is_replaced = self.is_replaced(offset);
            let is_unwanted = !is_match
                || is_replaced
                || self.source.progress.cancelled.contains(offset)
                || settled.is_some_and(|it| it.contains(offset));
            if is_unwanted && !self.source.progress.resumed.outlives_ttl(offset) {
                let is_held = self.source.progress.is_in_held_range(offset, key);
                self.source.progress.uncount_held(offset, key);
                let count = self.source.progress.skip_and_count(offset, key);
                if !is_match && !is_expired && (count > 0 || is_held) {
                    self.note_filtered(offset);
                }
                if is_replaced && (count > 0 || is_held) {
                    self.source.progress.record_replaced(offset);
                }
                self.count_filtered(if is_match { 0 } else { count });
                continue;
            }
            if is_expired && !self.source.progress.resumed.outlives_ttl(offset) {
                self.count_expired(|progress| progress.skip_and_count(offset, key));
                continue;
            }
            if self.is_dry_run && offset >= self.source.progress.unread_from() {
                self.source.progress.pass(offset);
                return false;
            }
            let mut offer = if let Some(due_ns) = due_ns {
                self.unwritten = self.unwritten.max(Unwritten::Delivered);
                self.source.progress.offer_delayed(
                    self.policy,
                    Due { ns: due_ns, offset },
                    key_hash(&record),
                    self.now_ns,
                )
            } else {
                self.source.progress.offer(self.policy, offset, key, self.now_ns)
            };
            if wall_due_ns.is_some() && offer == Offer::Ready && self.postpone_if_early(offset, wall_due_ns) {
                offer = Offer::Blocked;
            }
            if !leases && offer == Offer::Ready && !self.source.progress.is_replaying() {
                self.source.progress.queue_for_turn(offset, None);
                offer = Offer::Blocked;
            }
            let is_deferred = self.leases_batches || self.waits_for_restored_leases();
            *blocked_count += usize::from(offer == Offer::Blocked || is_deferred);
            if offer == Offer::Ready
                && leases
                && !is_deferred
                && !self.policy.drops_oldest
                && !self.is_dry_run
                && self.source.progress.leases().may_grant(self.policy)
            {
                if !self.waits_for_job(&record, offset) && (is_ordered || self.acquire_key(&record, offset)) {
                    self.deliver(batch, &record, offset);
                }
            } else if is_expired {
                self.source.progress.set_expiry(offset, self.now_ns);
            } else if offer == Offer::Blocked {
                self.note_expiry(batch, &record, offset);
            }
            while let Some(oldest) = self.source.progress.drop_oldest(self.policy) {
                self.drop(oldest, oldest + 1, 1);
            }
        }
        self.scanned_bytes += scratch.len();
        // Removed rows are hidden too, but count as lost.
        let page = page.filter(|page| page.removed().after(end).is_empty());
        self.source.progress.pass(page.map_or(end, |page| page.hidden().skip(end).min(page.end()).max(end)));
        true
    }

    fn is_expired(&self, batch: &BatchInfo, record: &RecordRef<'_>) -> bool {
        let is_over = |ns: i64| (1..=self.now_ns).contains(&ns);
        is_over(batch.expiry_ns) && is_over(expiry_ns(record.ttl_s, batch.default_ttl_s, batch.append_ns))
    }

    /// Passes the end of a record's TTL, if it has one, to the partition's progress.
    fn note_expiry(&mut self, batch: &BatchInfo, record: &RecordRef<'_>, offset: u64) {
        if batch.expiry_ns != 0 {
            let topic_ttl_s = self.log.topics().ttl_s(self.source.topic, batch.append_ns);
            let end_ns = expiry_ns(record.ttl_s, topic_ttl_s, batch.append_ns);
            self.source.progress.set_expiry(offset, if end_ns > self.now_ns { end_ns } else { i64::MAX });
        }
    }

    /// Returns `true` if a ready record that was published with a delay need not wait for its key.
    fn acquire_key(&mut self, record: &RecordRef<'_>, offset: u64) -> bool {
        let is_ordered = self.policy.by_key && record.key.is_some();
        !is_ordered || self.source.progress.acquire_key(offset, key_hash(record))
    }

    /// Returns `true` if a keyed record needs a lock that is not granted, or another record has locked its key.
    #[inline]
    fn waits_for_lock(&mut self, batch: &BatchInfo, record: &RecordRef<'_>, offset: u64) -> bool {
        let source = &mut *self.source;
        let is_contender = source.is_redrive
            || self.lock_before_ns != i64::MIN
                && source.progress.open.mark_contender(offset, batch.append_ns < self.lock_before_ns);
        (is_contender || self.locks.is_active())
            && !self.locks.allows(key_hash(record), source.id(), is_contender)
    }

    /// Copies what the destinations of a record's outcome need, if it has any. Returns `true` for a request.
    fn note_job(&mut self, batch: &BatchInfo, record: &RecordRef<'_>, offset: u64) -> bool {
        let source = self.source.job_source(self.log, self.policy.has_history);
        let Some(job) = Job::of(record, batch.append_ns, source) else { return false };
        self.source.progress.outcomes.jobs.insert(offset, self.outcomes.encode_job(job));
        !job.reply_to.is_empty()
    }

    /// Delivers a ready record. Returns `false` instead if it has to wait for a delay or for other partitions.
    fn deliver(&mut self, batch: &BatchInfo, record: &RecordRef<'_>, offset: u64) -> bool {
        if self.policy.is_sqs_queue && !self.is_receivable(record, offset) {
            return false;
        }
        if self.waits_for_queue_delay(batch, offset) {
            self.note_expiry(batch, record, offset);
            return false;
        }
        let may_have_moved = self.policy.by_key && batch.append_ns >= self.fence_from_ns;
        if may_have_moved && self.source.progress.open.fence(offset) {
            return false;
        }
        if self.policy.by_key && record.key.is_some() && self.waits_for_lock(batch, record, offset) {
            self.source.progress.open.fence_for_lock(offset);
            return false;
        }
        if self.key_rates.is_enabled() && record.key.is_some() {
            self.key_rates.charge(key_hash(record), self.now_ns);
        }
        self.note_expiry(batch, record, offset);
        let may_have_destination = self.policy.has_history || { record.headers }.next().is_some();
        let is_request =
            may_have_destination && self.policy.has_outcomes && self.note_job(batch, record, offset);
        let is_instant = self.has_instant_leases();
        let source = &mut *self.source;
        let before = self.out.len();
        debug_assert!(
            source.progress.open.is_below_lease_limit(self.policy),
            "leasing record {offset} exceeds the in-flight limit"
        );
        let mut attempts = source.progress.open.deliver(offset, self.until_ns, self.request.consumer);
        if self.reports_starts {
            source.progress.replacements.log_updates.push(LogUpdate::Started {
                subscription: self.subscription,
                offset,
                until_ns: self.until_ns,
            });
        }
        if !source.progress.replacements.remote_waits.is_empty() {
            source.progress.replacements.remote_waits.remove(&offset);
        }
        if self.request.is_prefetch {
            attempts = source.progress.prefetch(self.policy, offset);
        } else if is_instant {
            source.progress.keep_until_next_pull(self.policy, offset);
        }
        self.unwritten = self.unwritten.max(Unwritten::Delivered);
        let until_ms = self.until_ns.div_euclid(MS_NS);
        let id = AckId {
            subscription: self.subscription.wrapping_add(source.progress.seeks()),
            topic_id: source.topic_id,
            partition: source.number,
            offset,
            attempt: attempts.delivered,
            epoch: batch.epoch,
            until_ms: until_ms as u64,
        };
        let topic = self.show_topic.then(|| source.topic_name(self.log, record));
        let partition = u32::from(source.number);
        let origin = Origin { topic_id: source.topic_id, topic, partition, json_values: false };
        let (clock, encoded, keys) = (&mut *self.clock, &mut *self.encoded, self.keys);
        let of = (source.topic_id, source.number, self.show_topic);
        let idempotency_key = original_idempotency_key(record, source.is_redrive);
        let original_id = source.original_id(record);
        let mut write = |out: &mut Vec<u8>| {
            let attempt = attempts.count();
            encoded.write(of, offset, out, |out| encode::write_members(out, clock, &origin, record));
            if let Some(key) = idempotency_key {
                encode::write_idempotency_key(out, key);
            }
            if let Some(id) = original_id {
                out.extend_from_slice(b",\"job_id\":");
                serde_json::to_writer(&mut *out, id).expect("a vector accepts any write");
            }
            if attempts.delivered > 1 || original_id.is_some() {
                out.extend_from_slice(b",\"redelivered\":true");
            }
            if attempts.needs_confirmation() {
                out.extend_from_slice(b",\"confirm_start\":true");
            }
            if is_request {
                out.extend_from_slice(b",\"reply_in_ack\":true");
            }
            encode::write_lease(out, clock, attempt, until_ms, |out| keys.seal(&id, out));
        };
        match self.request.form {
            Form::Json => {
                if self.out.last() == Some(&b'}') {
                    self.out.push(b',');
                }
                write(self.out);
            }
            Form::Ndjson => {
                write(self.out);
                self.out.push(b'\n');
            }
            Form::Sse => {
                self.out.extend_from_slice(b"event: message\ndata: ");
                write(self.out);
                self.out.extend_from_slice(b"\n\n");
            }
            Form::WsJson => encode::write_frame(self.out, 1, write),
            Form::Binary | Form::WsBinary => unreachable!("a subscription has no binary form"),
        }
        self.sequence += 1;
        let size = self.out.len() - before;
        let due_ns = source.progress.open.record_delivery(offset, size, self.sequence, self.now_ns);
        if attempts.delivered == 1 {
            let since_ns = batch.append_ns.max(due_ns.unwrap_or(0));
            self.job_stats.get_or_insert_default().waits.add(since_ns, self.now_ns);
        }
        self.delivered.messages += 1;
        self.delivered.needs_commit |= self.policy.by_key && record.key.is_some();
        self.redelivered += u64::from(attempts.delivered > 1);
        true
    }
}
