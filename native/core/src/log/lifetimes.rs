//! TTL expiry: removes expired records from the totals and drops fully expired batches.
//!
//! A record uses its own TTL, or else the topic's TTL at append time, and never expires early.
//! Partitions without TTLs have no state here. Expiry does not move the log start offset and is not
//! reported as a gap.

use super::parse::{base_offset, is_compacted, parsed};
use super::partition::{Entry, Tier};
use super::time::{seconds, whole_second, SECOND_NS};
use super::topic_record::TopicRecord;
use super::Log;
use crate::batch;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::limits::TTL_HISTORY_MAX;
use crate::problem::{Code, Problem};
use crate::ring::Position;
use hashbrown::{HashMap, HashSet};
use std::collections::{BTreeMap, BTreeSet};

/// An in-memory expiry pass visits this many records, or the scheduled batches divided by
/// `PASS_SHARE` if that is more. This amortizes a possible scan of a partition's whole index.
const PASS_RECORDS_MIN: usize = 1024;
const PASS_SHARE: usize = 256;
/// Maximum expiry entries per pass over disk and cloud data.
const PASS_DATES_MAX: usize = 4096;

/// Returns a record's expiry time, ns since the Unix epoch, or 0 for never. An own TTL of 0 counts
/// as unset.
#[must_use]
pub fn expiry_ns(own_ttl_s: Option<u32>, topic_ttl_s: u64, append_ns: i64) -> i64 {
    match own_ttl_s.filter(|ttl| *ttl > 0).map_or(topic_ttl_s, u64::from) {
        0 => 0,
        ttl_s => append_ns.saturating_add(seconds(ttl_s)),
    }
}

/// Returns the default TTL in seconds for a batch's records, or 0 for none. Calls `of_topic` if the
/// envelope does not determine it.
pub fn given_ttl_s(envelope: &Envelope, batch: &[u8], of_topic: impl FnOnce() -> u64) -> u64 {
    if envelope.expiry_ns == 0 {
        return 0;
    }
    envelope.given_ttl_s(batch::least_ttl_s(batch)).unwrap_or_else(of_topic)
}

/// Returns a topic's TTL history: `recorded`, or the current TTL alone if no history is recorded.
fn lifetimes_of(recorded: &[(i64, u64)], ttl_s: u64) -> Vec<(i64, u64)> {
    if recorded.is_empty() && ttl_s > 0 {
        return vec![(i64::MIN, ttl_s)];
    }
    recorded.to_vec()
}

/// Records and bytes that expire in the same second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Expiring {
    pub records: u64,
    pub bytes: u64,
}

/// The expiry schedule and TTL histories of a log.
#[derive(Default)]
pub(super) struct Lifetimes {
    /// In-memory batches with pending expiries: (next expiry, partition handle, base offset).
    pub(super) due: BTreeSet<(i64, u32, u64)>,
    /// Per partition, the number of retained offsets that have no readable record.
    unreadable: HashMap<u32, u64>,
    /// Expiry schedule of evicted data, keyed by (second, partition, generation). The generation is
    /// 0 on disk, or else the number of the [`super::partition::Cold`].
    evicted_schedule: BTreeMap<(i64, u32, u64), Expiring>,
    /// TTL history per topic, as (effective from, seconds). It is also stored in the topic record.
    ttl_history: HashMap<u32, Vec<(i64, u64)>>,
    /// Time up to which in-memory expiry has been applied.
    pub(super) until_ns: i64,
    /// Expiry progress on disk and in the cloud: all earlier seconds, and partitions below this
    /// handle in this second.
    moved_until: (i64, u32),
    /// A second, and the partitions whose evicted data was expired through it ahead of the others.
    ahead: (i64, HashSet<u32>),
}

impl Lifetimes {
    /// Returns the number of retained offsets in a partition that have no readable record.
    pub(super) fn unreadable_count(&self, handle: u32) -> u64 {
        self.unreadable.get(&handle).copied().unwrap_or_default()
    }

    /// Adds to a partition's count of unreadable offsets.
    pub(super) fn add_unreadable(&mut self, handle: u32, count: u64) {
        if count > 0 {
            *self.unreadable.entry(handle).or_default() += count;
        }
    }

    /// Sets a partition's count of unreadable offsets.
    pub(super) fn set_unreadable(&mut self, handle: u32, count: u64) {
        if count > 0 {
            self.unreadable.insert(handle, count);
        } else {
            self.unreadable.remove(&handle);
        }
    }

    /// Schedules evicted records and bytes to expire at `at_ns`.
    pub(super) fn schedule_evicted(&mut self, at_ns: i64, handle: u32, cold: u64, dated: Expiring) {
        let sum = self.evicted_schedule.entry((at_ns, handle, cold)).or_default();
        sum.records += dated.records;
        sum.bytes += dated.bytes;
    }

    /// Cancels the scheduled expiry of records and bytes that were removed or changed tier.
    pub(super) fn unschedule_evicted(&mut self, at_ns: i64, handle: u32, cold: u64, dated: Expiring) {
        let key = (at_ns, handle, cold);
        // The amounts may not match if the window's index was rebuilt after corruption.
        let Some(sum) = self.evicted_schedule.get_mut(&key) else { return };
        sum.records = sum.records.saturating_sub(dated.records);
        sum.bytes = sum.bytes.saturating_sub(dated.bytes);
        if *sum == Expiring::default() {
            self.evicted_schedule.remove(&key);
        }
    }

    /// Returns whether any of the partitions has records that will expire, in any tier.
    pub(super) fn has_pending(&self, handles: &HashSet<u32>) -> bool {
        self.due.iter().chain(self.evicted_schedule.keys()).any(|(_, handle, _)| handles.contains(handle))
    }

    /// Removes the state of purged topics and their partitions.
    pub(super) fn forget(&mut self, topics: &[u32], handles: &HashSet<u32>) {
        for topic in topics {
            self.ttl_history.remove(topic);
        }
        self.evicted_schedule.retain(|(_, handle, _), _| !handles.contains(handle));
        self.ahead.1.retain(|handle| !handles.contains(handle));
    }

    /// Returns a partition's evicted data that expires in the current second, and so may have
    /// expired already.
    pub(super) fn expiring_this_second(&self, handle: u32, cold: u64, now_ns: i64) -> Expiring {
        let of = |cold| {
            self.evicted_schedule.get(&(whole_second(now_ns), handle, cold)).copied().unwrap_or_default()
        };
        let (disk, cloud) = (of(0), if cold == 0 { Expiring::default() } else { of(cold) });
        Expiring { records: disk.records + cloud.records, bytes: disk.bytes + cloud.bytes }
    }

    /// Returns the second through which a partition's disk and cloud expiry has been applied.
    pub(super) fn moved_until_ns(&self, handle: u32) -> i64 {
        let (second_ns, end) = self.moved_until;
        let until_ns = if handle < end { second_ns } else { second_ns - SECOND_NS };
        let (ahead_ns, handles) = &self.ahead;
        if *ahead_ns > until_ns && handles.contains(&handle) {
            *ahead_ns
        } else {
            until_ns
        }
    }

    /// Returns whether expiry of disk and cloud data lags behind `now_ns`.
    pub(super) fn is_late(&self, now_ns: i64) -> bool {
        self.moved_until.0 <= now_ns
    }

    /// Returns whether in-memory records have expired but are still counted.
    pub(super) fn is_behind(&self, now_ns: i64) -> bool {
        self.due.first().is_some_and(|(at_ns, ..)| *at_ns <= now_ns)
    }
}

/// The unexpired part of a batch.
#[derive(Clone, Copy)]
pub(super) struct Unexpired {
    /// Unexpired records within the requested offsets.
    pub live: u64,
    /// Next expiry time in the whole batch, or 0 for never.
    pub next_ns: i64,
}

impl Log {
    /// Returns the topic's TTL in seconds that applied at `append_ns`, or 0 for none.
    #[must_use]
    pub fn topic_ttl_s(&self, topic: u32, append_ns: i64) -> u64 {
        let changes = self.lifetimes.ttl_history.get(&topic);
        let found = changes.and_then(|c| c.iter().rev().find(|(since_ns, _)| *since_ns <= append_ns));
        found.map_or_else(
            || self.topics.get(topic).config.as_deref().map_or(0, |c| c.ttl_s),
            |(_, ttl_s)| *ttl_s,
        )
    }

    /// Returns a topic's TTL history as ascending (effective from, seconds) pairs. Empty if it has
    /// no TTL.
    #[must_use]
    pub fn topic_ttl_history(&self, topic: u32) -> Vec<(i64, u64)> {
        let ttl_s = self.topics.get(topic).config.as_deref().map_or(0, |c| c.ttl_s);
        lifetimes_of(&self.recorded_lifetimes(topic), ttl_s)
    }

    /// If `record` changes a topic's TTL history, returns its partly expired in-memory batches as
    /// (partition, base offset, unexpired part).
    pub(super) fn batches_to_recount(&self, topic: u32, record: &TopicRecord) -> Vec<(u32, u64, Unexpired)> {
        let mut found = Vec::new();
        if self.topic_ttl_history(topic) == lifetimes_of(&record.lifetimes, record.config.ttl_s) {
            return found;
        }
        for &handle in self.topics.get(topic).parts.as_slice() {
            let index = &self.part(handle).index;
            for entry in (0..index.len()).filter_map(|at| index.get(at)) {
                if (1..=self.lifetimes.until_ns).contains(&self.envelope_at(entry).0.expiry_ns) {
                    found.push((handle, entry.base, self.unexpired_at(handle, entry.position)));
                }
            }
        }
        found
    }

    /// Recomputes the expiry of batches after a TTL change. Replicated batches can arrive before
    /// the topic record that sets their TTL.
    pub(super) fn recount_expiry(&mut self, looked_at: Vec<(u32, u64, Unexpired)>) {
        for (handle, base, before) in looked_at {
            let index = &self.part(handle).index;
            let entry = index.get(index.find(base)).expect("applying a topic record removes no batch");
            let now = self.unexpired_at(handle, entry.position);
            if before.next_ns != 0 {
                self.lifetimes.due.remove(&(before.next_ns, handle, base));
            }
            self.schedule(handle, base, now.next_ns);
            if now.live <= before.live {
                self.count_expired(handle, before.live - now.live);
            } else {
                let back = now.live - before.live;
                self.lifetimes
                    .set_unreadable(handle, self.lifetimes.unreadable_count(handle).saturating_sub(back));
                self.counters.expired_records -= back;
                if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
                    self.hidden_records += back;
                }
            }
            if now.live == 0 {
                self.drop_empty(handle, &[base]);
                self.expire_current_second(handle);
            }
        }
    }

    /// Returns the unexpired part of the in-memory batch at `position`.
    fn unexpired_at(&self, handle: u32, position: Position) -> Unexpired {
        let (envelope, total, bytes) = self.stored_at(position);
        self.unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &(self.part(handle).low..u64::MAX))
    }

    /// Returns the partitions that have records which will expire. It visits every such batch.
    #[must_use]
    pub fn partitions_with_ttls(&self) -> HashSet<u32> {
        let pending = self.lifetimes.due.iter().chain(self.lifetimes.evicted_schedule.keys());
        pending.map(|(_, handle, _)| *handle).collect()
    }

    /// Records of a partition that can be read, those of the open tick included.
    #[must_use]
    pub fn readable(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        part.end - part.low - self.lifetimes.unreadable.get(&handle).copied().unwrap_or_default()
    }

    /// Returns the TTL history to store in the topic record. Empty if all retained records use the
    /// current TTL.
    pub(super) fn recorded_lifetimes(&self, topic: u32) -> Vec<(i64, u64)> {
        self.lifetimes.ttl_history.get(&topic).cloned().unwrap_or_default()
    }

    /// Loads the TTL history from a topic's newest record.
    pub(super) fn restore_ttl_history(&mut self, topic: u32, lifetimes: &[(i64, u64)]) {
        if let Some((since_ns, _)) = lifetimes.last() {
            // New appends must sort after the change, even if the clock moved backward.
            self.last_ns = self.last_ns.max(*since_ns);
            self.lifetimes.ttl_history.insert(topic, lifetimes.to_vec());
        } else {
            self.lifetimes.ttl_history.remove(&topic);
        }
    }

    /// Trims unused entries from a topic's TTL history and checks that one more fits.
    ///
    /// # Errors
    /// `topic_conflict` if the history is full. Dropping an entry would revive expired messages or
    /// expire others early.
    pub(super) fn admit_ttl(&mut self, topic: u32) -> Result<(), Problem> {
        self.seal(self.last_ns);
        let oldest_ns = self.kept_since(topic).unwrap_or(i64::MAX);
        let Some(changes) = self.lifetimes.ttl_history.get_mut(&topic) else { return Ok(()) };
        let first = changes.iter().rposition(|(since_ns, _)| *since_ns <= oldest_ns);
        changes.drain(..first.unwrap_or_default());
        if changes.len() < TTL_HISTORY_MAX {
            return Ok(());
        }
        let detail = format!(
            "topic retains messages from {} TTL settings and the limit is ttl_history_max {TTL_HISTORY_MAX}: give messages a \
             ttl_s of their own, or use a new topic",
            changes.len()
        );
        Err(Problem::new(Code::TopicConflict, detail).at("/ttl_s"))
    }

    /// Returns a lower bound on the append times of a topic's retained messages, or `None` if it
    /// has none.
    fn kept_since(&self, topic: u32) -> Option<i64> {
        // A start offset that is not yet persisted would move back after a crash.
        let is_unwritten = |handle: &u32| self.disk.as_ref().is_some_and(|disk| disk.lows.contains(handle));
        // Expired records also need their TTL entry, since they stay on disk until their window is
        // deleted.
        let oldest = |handle: &u32| match self.part(*handle) {
            // Only other nodes know what this partition retains.
            part if !self.stores(part.slot) => Some(i64::MIN),
            part if part.low < part.memory_start() || is_unwritten(handle) => Some(i64::MIN),
            _ => self.time_range(*handle).map(|(oldest, _)| oldest),
        };
        self.topics.get(topic).parts.as_slice().iter().filter_map(oldest).min()
    }

    /// Records a TTL change for future appends. [`Log::admit_ttl`] must have succeeded.
    pub(super) fn change_ttl(&mut self, topic: u32, old_ttl_s: u64, new_ttl_s: u64) {
        // Advance by 1 ns so that append times show which side of the change a record is on.
        self.last_ns += 1;
        let since_ns = self.last_ns;
        if self.kept_since(topic).is_none() {
            self.lifetimes.ttl_history.remove(&topic);
            return;
        }
        let changes =
            self.lifetimes.ttl_history.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, old_ttl_s)]));
        changes.push((since_ns, new_ttl_s));
    }

    /// Records that a topic gains partitions now, as an entry in its TTL history that repeats the
    /// current TTL.
    ///
    /// The history is persisted and replicated with the topic, and versions that do not know such
    /// entries read them correctly.
    pub(super) fn record_growth(&mut self, topic: u32, ttl_s: u64, now_ns: i64) {
        self.seal(now_ns);
        self.last_ns = self.last_ns.max(now_ns) + 1;
        let changes =
            self.lifetimes.ttl_history.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, ttl_s)]));
        // Subscriptions need only the first and the latest growth.
        if let Some(second) = (1..changes.len()).filter(|at| changes[at - 1].1 == changes[*at].1).nth(1) {
            changes.remove(second);
        }
        if changes.len() < TTL_HISTORY_MAX {
            changes.push((self.last_ns, ttl_s));
        }
    }

    /// Returns the append times at which a topic first and last gained partitions, in ascending
    /// order.
    pub(crate) fn growth_times(&self, topic: u32) -> impl DoubleEndedIterator<Item = i64> + '_ {
        let changes = self.lifetimes.ttl_history.get(&topic).map_or(&[][..], Vec::as_slice);
        changes.windows(2).filter(|pair| pair[0].1 == pair[1].1).map(|pair| pair[1].0)
    }

    /// Schedules a batch's next expiry, unless `expiry_ns` is 0.
    pub(super) fn schedule(&mut self, handle: u32, base: u64, expiry_ns: i64) {
        if expiry_ns != 0 {
            self.lifetimes.due.insert((expiry_ns, handle, base));
        }
    }

    /// Returns a batch's next expiry and its number of unexpired records within `offsets`.
    pub(super) fn unexpired(
        &self,
        handle: u32,
        envelope: &Envelope,
        batch: &[u8],
        offsets: &std::ops::Range<u64>,
    ) -> Unexpired {
        let base = base_offset(batch);
        let until_ns = self.lifetimes.until_ns;
        if envelope.expiry_ns == 0 || envelope.expiry_ns > until_ns {
            let end = base + u64::from(envelope.records_count);
            let mut live = offsets.end.min(end).saturating_sub(offsets.start.max(base));
            if is_compacted(envelope, batch) {
                live = 0;
                self.each_expiry(handle, envelope, batch, |offset, _| {
                    live += u64::from(offsets.contains(&offset));
                });
            }
            return Unexpired { live, next_ns: envelope.expiry_ns };
        }
        let mut rest = Unexpired { live: 0, next_ns: 0 };
        self.each_expiry(handle, envelope, batch, |offset, expiry_ns| {
            if expiry_ns == 0 || expiry_ns > until_ns {
                rest.live += u64::from(offsets.contains(&offset));
                rest.next_ns = earlier(rest.next_ns, expiry_ns);
            }
        });
        rest
    }

    pub(super) fn each_expiry(
        &self,
        handle: u32,
        envelope: &Envelope,
        batch: &[u8],
        mut take: impl FnMut(u64, i64),
    ) {
        let mut scratch = Vec::new();
        let records = batch::records(batch, &mut scratch).expect("stored batches were verified");
        let found: Vec<_> = records
            .map(|record| {
                let record = record.expect("stored batches were verified");
                let offset = u64::try_from(record.offset).expect("stored batches have offsets");
                (offset, record.ttl_s.filter(|ttl_s| *ttl_s > 0))
            })
            .collect();
        let given_s = envelope.given_ttl_s(found.iter().filter_map(|(_, own_s)| *own_s).min());
        let given_s =
            given_s.unwrap_or_else(|| self.topic_ttl_s(self.part(handle).topic, envelope.append_ns));
        for (offset, own_s) in found {
            take(offset, expiry_ns(own_s, given_s, envelope.append_ns));
        }
    }

    /// Removes a partition's oldest in-memory batch and advances the start offset past it. Returns
    /// the number of readable records removed.
    pub(super) fn pop_oldest(&mut self, handle: u32, count: u32, total: usize, rest: Unexpired) -> u64 {
        let part = &mut self.parts[handle as usize];
        let base = part.index.pop().expect("the caller checked that the batch exists").base;
        let end = base + u64::from(count);
        let span = end.saturating_sub(part.low);
        part.low = part.low.max(end);
        part.bytes -= total as u64;
        if rest.next_ns != 0 {
            self.lifetimes.due.remove(&(rest.next_ns, handle, base));
        }
        self.account(handle, span, rest.live);
        self.mark_start_offset_dirty(handle);
        rest.live
    }

    /// Returns the offset after the first `count` readable records from offset `from` of an
    /// in-memory batch, which must have more.
    pub(super) fn offset_after(&self, handle: u32, entry: Entry, from: u64, count: u64) -> u64 {
        if !self.lifetimes.unreadable.contains_key(&handle) {
            return from + count;
        }
        let (envelope, total, bytes) = self.stored_at(entry.position);
        let (mut left, mut to) = (count, from);
        self.each_expiry(handle, &envelope, &bytes[ENVELOPE_LEN..total], |offset, expiry_ns| {
            let is_live = expiry_ns == 0 || expiry_ns > self.lifetimes.until_ns;
            if left > 0 && offset >= from && is_live {
                (left, to) = (left - 1, offset + 1);
            }
        });
        to
    }

    /// Advances the start offset within the oldest batch. Returns the number of readable records
    /// removed.
    pub(super) fn raise_start_offset(&mut self, handle: u32, to: u64) -> u64 {
        let part = self.part(handle);
        let offsets = part.low..to;
        if offsets.is_empty() {
            return 0;
        }
        let live = if self.lifetimes.unreadable.contains_key(&handle) {
            part.index.get(0).map_or(0, |entry| {
                let (envelope, total, bytes) = self.stored_at(entry.position);
                self.unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &offsets).live
            })
        } else {
            to - part.low
        };
        self.parts[handle as usize].low = to;
        self.account(handle, offsets.end - offsets.start, live);
        self.mark_start_offset_dirty(handle);
        live
    }

    /// Updates the totals after the start offset advanced by `span` offsets, of which `live` were
    /// readable.
    pub(super) fn account(&mut self, handle: u32, span: u64, live: u64) {
        let over = self.lifetimes.unreadable_count(handle);
        if over > 0 {
            // Clamp the count: records in a mixed-TTL batch depend on the topic's TTL, which a
            // replica may learn late.
            let left = self.part(handle).end - self.part(handle).low;
            self.lifetimes.set_unreadable(handle, over.saturating_sub(span.saturating_sub(live)).min(left));
        }
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records -= live;
        }
    }

    /// Runs one bounded expiry pass. Fully expired batches leave the index and stop counting toward
    /// the `discard=new` limit.
    pub fn expire(&mut self, now_ns: i64) {
        let now_ns = self.advance(now_ns);
        self.expire_moved(now_ns);
        // Stay within a second of disk expiry, so that a batch counts the same after eviction.
        let now_ns = now_ns.min(self.lifetimes.moved_until.0 - 1);
        let is_due = |pending: &super::Pending| pending.expiry_ns != 0 && pending.expiry_ns <= now_ns;
        if self.pending.iter().any(is_due) {
            self.seal(now_ns);
        }
        if !self.lifetimes.is_behind(now_ns) {
            return;
        }
        self.seal(now_ns);
        let until_ns = self.pass_until(now_ns);
        let later = self.lifetimes.due.split_off(&(until_ns + 1, 0, 0));
        let due = std::mem::replace(&mut self.lifetimes.due, later);
        self.lifetimes.until_ns = until_ns;
        let mut empty: HashMap<u32, Vec<u64>> = HashMap::new();
        for (since_ns, handle, base) in due {
            if self.expire_batch(handle, base, since_ns) {
                empty.entry(handle).or_default().push(base);
            }
        }
        for (handle, mut bases) in empty {
            bases.sort_unstable();
            self.drop_empty(handle, &bases);
            self.expire_current_second(handle);
        }
    }

    /// Applies expiry to a batch that arrived after the expiry pass had already passed its expiry
    /// time.
    pub(super) fn expire_late(&mut self, handle: u32, base: u64, expiry_ns: i64) {
        if expiry_ns == 0 || expiry_ns > self.lifetimes.until_ns {
            return;
        }
        self.lifetimes.due.remove(&(expiry_ns, handle, base));
        if self.expire_batch(handle, base, expiry_ns) {
            self.drop_empty(handle, &[base]);
            self.expire_current_second(handle);
        }
    }

    /// Returns the time that one bounded in-memory pass can reach. Records with equal expiry stay
    /// in one pass.
    fn pass_until(&self, now_ns: i64) -> i64 {
        let records_max = PASS_RECORDS_MIN.max(self.lifetimes.due.len() / PASS_SHARE);
        let (mut records, mut until_ns) = (0, 0);
        for &(at_ns, handle, base) in self.lifetimes.due.iter().take_while(|(at_ns, ..)| *at_ns <= now_ns) {
            let index = &self.part(handle).index;
            let entry = index.get(index.find(base)).expect("scheduled batches are in the index");
            records += self.envelope_at(entry).0.records_count as usize;
            if records > records_max && until_ns != 0 && at_ns > until_ns {
                return until_ns;
            }
            until_ns = at_ns;
        }
        now_ns
    }

    /// Returns whether [`Log::expire`] has a backlog of disk or cloud data. Retention pauses until
    /// it is cleared.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.lifetimes.is_late(self.last_ns)
    }

    /// Runs one bounded expiry pass over disk and cloud data.
    pub(super) fn expire_moved(&mut self, now_ns: i64) {
        let until_ns = now_ns.div_euclid(SECOND_NS) * SECOND_NS;
        let mut looked = 0;
        while let Some(first) =
            self.lifetimes.evicted_schedule.first_entry().filter(|first| first.key().0 <= until_ns)
        {
            let (second_ns, handle, cold) = *first.key();
            // Never split one partition's second across passes.
            let counted = (second_ns, handle + 1);
            if looked >= PASS_DATES_MAX && counted > self.lifetimes.moved_until {
                return;
            }
            looked += 1;
            self.lifetimes.moved_until = self.lifetimes.moved_until.max(counted);
            let dated = first.remove();
            self.apply_expiry(handle, cold, dated);
        }
        self.lifetimes.moved_until = self.lifetimes.moved_until.max((until_ns + SECOND_NS, 0));
    }

    /// Expires a partition's evicted data through the second that in-memory expiry has reached, so
    /// that the tiers agree about batches that have since been evicted.
    pub(super) fn expire_current_second(&mut self, handle: u32) {
        let second_ns = whole_second(self.lifetimes.until_ns);
        if self.disk.is_none() || self.lifetimes.moved_until_ns(handle) >= second_ns {
            return;
        }
        let of_partition = (second_ns, handle, 0)..=(second_ns, handle, u64::MAX);
        let ending: Vec<_> =
            self.lifetimes.evicted_schedule.range(of_partition).map(|(key, dated)| (*key, *dated)).collect();
        for (key, dated) in ending {
            self.lifetimes.evicted_schedule.remove(&key);
            self.apply_expiry(handle, key.2, dated);
        }
        if self.lifetimes.ahead.0 != second_ns {
            self.lifetimes.ahead = (second_ns, HashSet::new());
        }
        self.lifetimes.ahead.1.insert(handle);
    }

    /// Applies one scheduled expiry to the disk or cloud totals.
    fn apply_expiry(&mut self, handle: u32, cold: u64, dated: Expiring) {
        if cold != 0 {
            self.expire_cold(handle, cold, dated);
            return;
        }
        let gone = self.take_moved(handle, dated);
        self.count_expired(handle, gone.records);
        self.mark_oldest_stale(handle, Tier::Disk);
    }

    /// Counts `count` more records of a partition as expired.
    pub(super) fn count_expired(&mut self, handle: u32, count: u64) {
        self.lifetimes.add_unreadable(handle, count);
        self.counters.expired_records += count;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records -= count;
        }
    }

    /// Counts a batch's records that have expired since `since_ns`. Returns `true` if no live
    /// record remains.
    fn expire_batch(&mut self, handle: u32, base: u64, since_ns: i64) -> bool {
        let part = self.part(handle);
        let entry = part.index.get(part.index.find(base)).filter(|entry| entry.base == base);
        let (envelope, total, bytes) =
            self.stored_at(entry.expect("scheduled batches are in the index").position);
        // The leader may not have known of a shorter topic TTL, so the first pass also counts
        // earlier expiries.
        let is_first = since_ns == envelope.expiry_ns;
        let (mut over, mut live, mut next_ns) = (0, 0, 0);
        self.each_expiry(handle, &envelope, &bytes[ENVELOPE_LEN..total], |offset, expiry_ns| {
            if expiry_ns == 0 || expiry_ns > self.lifetimes.until_ns {
                live += u64::from(offset >= part.low);
                next_ns = earlier(next_ns, expiry_ns);
            } else if offset >= part.low && (is_first || expiry_ns >= since_ns) {
                over += 1;
            }
        });
        self.count_expired(handle, over);
        if live > 0 {
            self.schedule(handle, base, next_ns);
        }
        live == 0
    }

    /// Removes fully expired batches, given by ascending base offset, from a partition's index.
    pub(super) fn drop_empty(&mut self, handle: u32, bases: &[u64]) {
        let part = self.part(handle);
        let entries = bases.iter().filter_map(|base| part.index.get(part.index.find(*base)));
        let bytes: u64 = entries.map(|entry| self.envelope_at(entry).1 as u64).sum();
        if self.is_pinned(part.topic) {
            self.pinned_bytes -= bytes;
        }
        let part = &mut self.parts[handle as usize];
        part.bytes -= bytes;
        part.index.remove(bases);
    }

    pub(super) fn stored_at(&self, position: Position) -> (Envelope, usize, &[u8]) {
        let chunk = self.ring.chunk(position.chunk).expect("indexed batches are held");
        let bytes = &chunk.bytes()[position.byte as usize..];
        let (envelope, total) = parsed(bytes);
        (envelope, total, bytes)
    }
}

fn earlier(one_ns: i64, other_ns: i64) -> i64 {
    if one_ns == 0 || other_ns == 0 {
        one_ns.max(other_ns)
    } else {
        one_ns.min(other_ns)
    }
}
