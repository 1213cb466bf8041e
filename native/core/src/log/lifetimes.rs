//! Lifetimes of records: what can no longer be read is not counted, and a batch of which nothing is left goes.
//!
//! In: batches as they are stored and dropped, and node time. Out: how many records of a partition are over. Invariants:
//! a record's lifetime is its own, else the topic's at the time of its append; nothing is over before append time plus
//! lifetime; a partition without lifetimes has no entry here. The low offset stays: what expired is no gap.

use super::parse::{base_offset, parsed};
use super::partition::Tier;
use super::time::{seconds, whole_second, SECOND_NS};
use super::topic_record::TopicRecord;
use super::Log;
use crate::batch;
use crate::envelope::{Envelope, ENVELOPE_LEN};
use crate::limits::TOPIC_LIFETIMES_MAX;
use crate::problem::{Code, Problem};
use crate::ring::Position;
use hashbrown::{HashMap, HashSet};
use std::collections::{BTreeMap, BTreeSet};

/// A pass over memory looks at so many records, or at this part of as many as there are batches when that is more: a pass may
/// go through the whole index of a partition, and must be worth it.
const PASS_RECORDS_MIN: usize = 1024;
const PASS_SHARE: usize = 256;
/// A pass over what memory has let go of looks at so many dates; the next one goes on behind them.
const PASS_DATES_MAX: usize = 4096;

/// When a record's lifetime is over, ns since the Unix epoch; 0 is never. An own lifetime of 0 is none.
#[must_use]
pub fn expiry_ns(own_ttl_s: Option<u32>, topic_ttl_s: u64, append_ns: i64) -> i64 {
    match own_ttl_s.filter(|ttl| *ttl > 0).map_or(topic_ttl_s, u64::from) {
        0 => 0,
        ttl_s => append_ns.saturating_add(seconds(ttl_s)),
    }
}

/// The lifetime in seconds of the records of a batch that have none of their own; 0 is none. `of_topic` gives that of its topic.
pub fn given_ttl_s(envelope: &Envelope, batch: &[u8], of_topic: impl FnOnce() -> u64) -> u64 {
    if envelope.expiry_ns == 0 {
        return 0;
    }
    envelope.given_ttl_s(batch::least_ttl_s(batch)).unwrap_or_else(of_topic)
}

/// The lifetimes of a topic, from which append time on: those that its record names, else its present one, if it has any.
fn lifetimes_of(recorded: &[(i64, u64)], ttl_s: u64) -> Vec<(i64, u64)> {
    if recorded.is_empty() && ttl_s > 0 {
        return vec![(i64::MIN, ttl_s)];
    }
    recorded.to_vec()
}

/// Records and bytes of which nothing is left at some second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Dated {
    pub records: u64,
    pub bytes: u64,
}

/// What is known of the lifetimes in one log.
#[derive(Default)]
pub(super) struct Lifetimes {
    /// Every held batch of which something will expire: when next, its partition's handle, its base offset.
    pub(super) due: BTreeSet<(i64, u32, u64)>,
    /// Records from the low offset of a partition on that are over, by handle.
    over: HashMap<u32, u64>,
    /// What left memory: when how much of which partition is over, in whole seconds. The number is 0 for what lies on disk,
    /// else that of its [`super::partition::Cold`].
    dates: BTreeMap<(i64, u32, u64), Dated>,
    /// Lifetimes of a topic whose batches saw more than one, by topic: from which append time on, seconds. Its record has them,
    /// too.
    changes: HashMap<u32, Vec<(i64, u64)>>,
    /// Time up to which `over` was counted in memory.
    pub(super) until_ns: i64,
    /// How far it was counted on disk and in the cloud: all before this second, and in it the partitions below this handle.
    moved_until: (i64, u32),
    /// Partitions that were counted there up to the end of this second, ahead of the others.
    ahead: (i64, HashSet<u32>),
}

impl Lifetimes {
    /// Offsets of a partition from its low one on that have no record to be read.
    pub(super) fn over(&self, handle: u32) -> u64 {
        self.over.get(&handle).copied().unwrap_or_default()
    }

    /// So many offsets more have none.
    pub(super) fn add_over(&mut self, handle: u32, count: u64) {
        if count > 0 {
            *self.over.entry(handle).or_default() += count;
        }
    }

    /// So many offsets from the low one on have none.
    pub(super) fn set_over(&mut self, handle: u32, count: u64) {
        if count > 0 {
            self.over.insert(handle, count);
        } else {
            self.over.remove(&handle);
        }
    }

    /// So much of a partition is over at this second.
    pub(super) fn add_date(&mut self, at_ns: i64, handle: u32, cold: u64, dated: Dated) {
        let sum = self.dates.entry((at_ns, handle, cold)).or_default();
        sum.records += dated.records;
        sum.bytes += dated.bytes;
    }

    /// So much on disk, or in the cloud, went or moved before its date.
    pub(super) fn take_date(&mut self, at_ns: i64, handle: u32, cold: u64, dated: Dated) {
        let key = (at_ns, handle, cold);
        // Of a window whose index was built again after damage, less is taken back than was counted, or more.
        let Some(sum) = self.dates.get_mut(&key) else { return };
        sum.records = sum.records.saturating_sub(dated.records);
        sum.bytes = sum.bytes.saturating_sub(dated.bytes);
        if *sum == Dated::default() {
            self.dates.remove(&key);
        }
    }

    /// Forgets topics, and the partitions that they had, when their batches are gone.
    pub(super) fn forget(&mut self, topics: &[u32], handles: &HashSet<u32>) {
        for topic in topics {
            self.changes.remove(topic);
        }
        self.dates.retain(|(_, handle, _), _| !handles.contains(handle));
        self.ahead.1.retain(|handle| !handles.contains(handle));
    }

    /// What of a partition is over in the second that runs: some of it may be over by now.
    pub(super) fn of_this_second(&self, handle: u32, cold: u64, now_ns: i64) -> Dated {
        let of = |cold| self.dates.get(&(whole_second(now_ns), handle, cold)).copied().unwrap_or_default();
        let (disk, cloud) = (of(0), if cold == 0 { Dated::default() } else { of(cold) });
        Dated { records: disk.records + cloud.records, bytes: disk.bytes + cloud.bytes }
    }

    /// The second up to which a partition was counted on disk and in the cloud.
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

    /// Whether the last pass has left something on disk or in the cloud that was over at its time.
    pub(super) fn is_late(&self, now_ns: i64) -> bool {
        self.moved_until.0 <= now_ns
    }

    /// Whether something in memory is over and not counted out yet.
    pub(super) fn is_behind(&self, now_ns: i64) -> bool {
        self.due.first().is_some_and(|(at_ns, ..)| *at_ns <= now_ns)
    }
}

/// What is left of a batch.
#[derive(Clone, Copy)]
pub(super) struct Rest {
    /// Records that are not over, in the offsets asked for.
    pub live: u64,
    /// When the next record of the whole batch is over; 0 is never.
    pub next_ns: i64,
}

impl Log {
    /// The lifetime that a topic gave to records appended at this time, in seconds; 0 is none.
    #[must_use]
    pub fn topic_ttl_s(&self, topic: u32, append_ns: i64) -> u64 {
        let changes = self.lifetimes.changes.get(&topic);
        let found = changes.and_then(|c| c.iter().rev().find(|(since_ns, _)| *since_ns <= append_ns));
        found.map_or_else(
            || self.topics.get(topic).config.as_deref().map_or(0, |c| c.ttl_s),
            |(_, ttl_s)| *ttl_s,
        )
    }

    /// The lifetimes that a topic gave to records that name none: from which append time on, seconds. Ascending; none, when
    /// they live for ever.
    #[must_use]
    pub fn topic_lifetimes(&self, topic: u32) -> Vec<(i64, u64)> {
        let ttl_s = self.topics.get(topic).config.as_deref().map_or(0, |c| c.ttl_s);
        lifetimes_of(&self.recorded_lifetimes(topic), ttl_s)
    }

    /// What memory has of a topic and was looked at, since some of it was over: partition, base offset, and what was left of it.
    /// Asked for where a record is about to tell other lifetimes.
    pub(super) fn looked_at(&self, topic: u32, record: &TopicRecord) -> Vec<(u32, u64, Rest)> {
        let mut found = Vec::new();
        if self.topic_lifetimes(topic) == lifetimes_of(&record.lifetimes, record.config.ttl_s) {
            return found;
        }
        for &handle in self.topics.get(topic).parts.as_slice() {
            let index = &self.part(handle).index;
            for entry in (0..index.len()).filter_map(|at| index.get(at)) {
                if (1..=self.lifetimes.until_ns).contains(&self.envelope_at(entry).0.expiry_ns) {
                    found.push((handle, entry.base, self.rest_at(handle, entry.position)));
                }
            }
        }
        found
    }

    /// Counts these again: messages of a leader that knew the lifetimes of their topic may come before the record that names them.
    pub(super) fn look_again(&mut self, looked_at: Vec<(u32, u64, Rest)>) {
        for (handle, base, before) in looked_at {
            let index = &self.part(handle).index;
            let entry = index.get(index.find(base)).expect("a topic's record takes no batch away");
            let now = self.rest_at(handle, entry.position);
            if before.next_ns != 0 {
                self.lifetimes.due.remove(&(before.next_ns, handle, base));
            }
            self.schedule(handle, base, now.next_ns);
            if now.live <= before.live {
                self.count_out(handle, before.live - now.live);
            } else {
                let back = now.live - before.live;
                self.lifetimes.set_over(handle, self.lifetimes.over(handle).saturating_sub(back));
                self.counters.expired_records -= back;
                if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
                    self.hidden_records += back;
                }
            }
            if now.live == 0 {
                self.drop_empty(handle, &[base]);
                self.end_second(handle);
            }
        }
    }

    /// What is left of a batch in memory.
    fn rest_at(&self, handle: u32, position: Position) -> Rest {
        let (envelope, total, bytes) = self.stored_at(position);
        self.rest(handle, &envelope, &bytes[ENVELOPE_LEN..total], &(self.part(handle).low..u64::MAX))
    }

    /// Records of a partition that can be read, those of the open tick included.
    #[must_use]
    pub fn readable(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        part.end - part.low - self.lifetimes.over.get(&handle).copied().unwrap_or_default()
    }

    /// What the record of a topic says of its lifetimes: nothing, when all that is kept has the present one.
    pub(super) fn recorded_lifetimes(&self, topic: u32) -> Vec<(i64, u64)> {
        self.lifetimes.changes.get(&topic).cloned().unwrap_or_default()
    }

    /// Takes up what the newest record of a topic says of its lifetimes.
    pub(super) fn restore_lifetimes(&mut self, topic: u32, lifetimes: &[(i64, u64)]) {
        if let Some((since_ns, _)) = lifetimes.last() {
            // What is appended from now on comes after the change, also where the clock went back.
            self.last_ns = self.last_ns.max(*since_ns);
            self.lifetimes.changes.insert(topic, lifetimes.to_vec());
        } else {
            self.lifetimes.changes.remove(&topic);
        }
    }

    /// Forgets the lifetimes of which a topic keeps nothing, and says whether it may have one more.
    ///
    /// # Errors
    /// `topic_conflict` at the bound: without one of them messages would come back that are over, or go before they are.
    pub(super) fn admit_ttl(&mut self, topic: u32) -> Result<(), Problem> {
        self.seal(self.last_ns);
        let oldest_ns = self.kept_since(topic).unwrap_or(i64::MAX);
        let Some(changes) = self.lifetimes.changes.get_mut(&topic) else { return Ok(()) };
        let first = changes.iter().rposition(|(since_ns, _)| *since_ns <= oldest_ns);
        changes.drain(..first.unwrap_or_default());
        if changes.len() < TOPIC_LIFETIMES_MAX {
            return Ok(());
        }
        let detail = format!(
            "topic keeps messages of {} lifetimes, the bound is topic_lifetimes_max {TOPIC_LIFETIMES_MAX}: give messages a \
             ttl_s of their own, or use a new topic",
            changes.len()
        );
        Err(Problem::new(Code::TopicConflict, detail).at("/ttl_s"))
    }

    /// No message that a topic keeps was appended before this time; `None` when it keeps none.
    fn kept_since(&self, topic: u32) -> Option<i64> {
        // A low offset that is not written down yet would fall again with a crash.
        let is_unwritten = |handle: &u32| self.disk.as_ref().is_some_and(|disk| disk.lows.contains(handle));
        // Also what is over was appended under some lifetime, and lies on disk until its window goes.
        let oldest = |handle: &u32| match self.part(*handle) {
            part if part.low < part.memory_low() || is_unwritten(handle) => Some(i64::MIN),
            _ => self.time_range(*handle).map(|(oldest, _)| oldest),
        };
        self.topics.get(topic).parts.as_slice().iter().filter_map(oldest).min()
    }

    /// Takes note of a topic's new lifetime, which was admitted: it holds for what is appended from now on.
    pub(super) fn change_ttl(&mut self, topic: u32, old_ttl_s: u64, new_ttl_s: u64) {
        // One nanosecond later than all that is stored, so that append times tell on which side of the change they are.
        self.last_ns += 1;
        let since_ns = self.last_ns;
        if self.kept_since(topic).is_none() {
            self.lifetimes.changes.remove(&topic);
            return;
        }
        let changes =
            self.lifetimes.changes.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, old_ttl_s)]));
        changes.push((since_ns, new_ttl_s));
    }

    /// Records that a topic gains partitions now, as an entry in its TTL history that repeats the current TTL.
    ///
    /// The history is persisted and replicated with the topic, and versions that do not know such entries read them correctly.
    pub(super) fn record_growth(&mut self, topic: u32, ttl_s: u64, now_ns: i64) {
        self.seal(now_ns);
        self.last_ns = self.last_ns.max(now_ns) + 1;
        let changes = self.lifetimes.changes.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, ttl_s)]));
        // Subscriptions need only the first and the latest growth.
        if let Some(second) = (1..changes.len()).filter(|at| changes[at - 1].1 == changes[*at].1).nth(1) {
            changes.remove(second);
        }
        if changes.len() < TOPIC_LIFETIMES_MAX {
            changes.push((self.last_ns, ttl_s));
        }
    }

    /// Returns the append times at which a topic first and last gained partitions, in ascending order.
    pub(crate) fn growth_times(&self, topic: u32) -> impl DoubleEndedIterator<Item = i64> + '_ {
        let changes = self.lifetimes.changes.get(&topic).map_or(&[][..], Vec::as_slice);
        changes.windows(2).filter(|pair| pair[0].1 == pair[1].1).map(|pair| pair[1].0)
    }

    /// Takes note of a batch that was stored.
    pub(super) fn schedule(&mut self, handle: u32, base: u64, expiry_ns: i64) {
        if expiry_ns != 0 {
            self.lifetimes.due.insert((expiry_ns, handle, base));
        }
    }

    /// What is left of a batch, `live` counted over `offsets`.
    pub(super) fn rest(
        &self,
        handle: u32,
        envelope: &Envelope,
        batch: &[u8],
        offsets: &std::ops::Range<u64>,
    ) -> Rest {
        let base = base_offset(batch);
        let until_ns = self.lifetimes.until_ns;
        if envelope.expiry_ns == 0 || envelope.expiry_ns > until_ns {
            let end = base + u64::from(envelope.records_count);
            let live = offsets.end.min(end).saturating_sub(offsets.start.max(base));
            return Rest { live, next_ns: envelope.expiry_ns };
        }
        let mut rest = Rest { live: 0, next_ns: 0 };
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

    /// Takes the oldest batch of a partition out of the index and gives how many of its records could still be read. The
    /// low offset rises behind it.
    pub(super) fn pop_oldest(&mut self, handle: u32, count: u32, total: usize, rest: Rest) -> u64 {
        let part = &mut self.parts[handle as usize];
        let base = part.index.pop().expect("the caller found it there").base;
        let end = base + u64::from(count);
        let span = end.saturating_sub(part.low);
        part.low = part.low.max(end);
        part.bytes -= total as u64;
        if rest.next_ns != 0 {
            self.lifetimes.due.remove(&(rest.next_ns, handle, base));
        }
        self.account(handle, span, rest.live);
        self.note_low(handle);
        rest.live
    }

    /// Offset after the first `count` records that can be read of the oldest batch in memory, which has more.
    pub(super) fn offset_behind(&self, handle: u32, count: u64) -> u64 {
        let part = self.part(handle);
        if !self.lifetimes.over.contains_key(&handle) {
            return part.low + count;
        }
        let entry = part.index.get(0).expect("the caller found it there");
        let (envelope, total, bytes) = self.stored_at(entry.position);
        let (mut left, mut to) = (count, part.low);
        self.each_expiry(handle, &envelope, &bytes[ENVELOPE_LEN..total], |offset, expiry_ns| {
            let is_live = expiry_ns == 0 || expiry_ns > self.lifetimes.until_ns;
            if left > 0 && offset >= part.low && is_live {
                (left, to) = (left - 1, offset + 1);
            }
        });
        to
    }

    /// Raises the low offset inside the oldest batch and gives how many records left by that could still be read.
    pub(super) fn raise_low(&mut self, handle: u32, to: u64) -> u64 {
        let part = self.part(handle);
        let offsets = part.low..to;
        if offsets.is_empty() {
            return 0;
        }
        let live = if self.lifetimes.over.contains_key(&handle) {
            part.index.get(0).map_or(0, |entry| {
                let (envelope, total, bytes) = self.stored_at(entry.position);
                self.rest(handle, &envelope, &bytes[ENVELOPE_LEN..total], &offsets).live
            })
        } else {
            to - part.low
        };
        self.parts[handle as usize].low = to;
        self.account(handle, offsets.end - offsets.start, live);
        self.note_low(handle);
        live
    }

    /// Of `span` offsets that fell below the low offset, `live` had records that could be read.
    pub(super) fn account(&mut self, handle: u32, span: u64, live: u64) {
        let over = self.lifetimes.over(handle);
        if over > 0 {
            // Where a record's own lifetime ends first, the others of its batch go by the lifetime of their topic, which may be heard of late.
            let left = self.part(handle).end - self.part(handle).low;
            self.lifetimes.set_over(handle, over.saturating_sub(span.saturating_sub(live)).min(left));
        }
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records -= live;
        }
    }

    /// Counts out what is over by now; batches of which nothing is left leave the index, and the bound of `discard=new`
    /// with it.
    pub fn expire(&mut self, now_ns: i64) {
        let now_ns = self.advance(now_ns);
        self.expire_moved(now_ns);
        // Less than a second ahead of what lies on disk: there a batch counts as it did here.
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
            self.end_second(handle);
        }
    }

    /// A batch came after a time to which memory was counted out, and some of it was over by then: that counts at once, as all else.
    pub(super) fn expire_late(&mut self, handle: u32, base: u64, expiry_ns: i64) {
        if expiry_ns == 0 || expiry_ns > self.lifetimes.until_ns {
            return;
        }
        self.lifetimes.due.remove(&(expiry_ns, handle, base));
        if self.expire_batch(handle, base, expiry_ns) {
            self.drop_empty(handle, &[base]);
            self.end_second(handle);
        }
    }

    /// How far one pass over what is over in memory goes. What is over at the same time goes together.
    fn pass_until(&self, now_ns: i64) -> i64 {
        let records_max = PASS_RECORDS_MIN.max(self.lifetimes.due.len() / PASS_SHARE);
        let (mut records, mut until_ns) = (0, 0);
        for &(at_ns, handle, base) in self.lifetimes.due.iter().take_while(|(at_ns, ..)| *at_ns <= now_ns) {
            let index = &self.part(handle).index;
            let entry = index.get(index.find(base)).expect("a batch that leaves takes its date along");
            records += self.envelope_at(entry).0.records_count as usize;
            if records > records_max && until_ns != 0 && at_ns > until_ns {
                return until_ns;
            }
            until_ns = at_ns;
        }
        now_ns
    }

    /// Whether [`Log::expire`] has left something on disk or in the cloud for its next pass: until then retention takes nothing.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.lifetimes.is_late(self.last_ns)
    }

    /// Counts out what is over by now of what lies on disk or in the cloud, as far as one pass goes.
    pub(super) fn expire_moved(&mut self, now_ns: i64) {
        let until_ns = now_ns.div_euclid(SECOND_NS) * SECOND_NS;
        let mut looked = 0;
        while let Some(first) = self.lifetimes.dates.first_entry().filter(|first| first.key().0 <= until_ns) {
            let (second_ns, handle, cold) = *first.key();
            // What ends in one second of a partition is over together.
            let counted = (second_ns, handle + 1);
            if looked >= PASS_DATES_MAX && counted > self.lifetimes.moved_until {
                return;
            }
            looked += 1;
            self.lifetimes.moved_until = self.lifetimes.moved_until.max(counted);
            let dated = first.remove();
            self.expire_dated(handle, cold, dated);
        }
        self.lifetimes.moved_until = self.lifetimes.moved_until.max((until_ns + SECOND_NS, 0));
    }

    /// Memory has counted out what is over of a partition within a second, and its batches may be on disk alone by now: there
    /// this second ends for all of the partition.
    pub(super) fn end_second(&mut self, handle: u32) {
        let second_ns = whole_second(self.lifetimes.until_ns);
        if self.disk.is_none() || self.lifetimes.moved_until_ns(handle) >= second_ns {
            return;
        }
        let of_partition = (second_ns, handle, 0)..=(second_ns, handle, u64::MAX);
        let ending: Vec<_> =
            self.lifetimes.dates.range(of_partition).map(|(key, dated)| (*key, *dated)).collect();
        for (key, dated) in ending {
            self.lifetimes.dates.remove(&key);
            self.expire_dated(handle, key.2, dated);
        }
        if self.lifetimes.ahead.0 != second_ns {
            self.lifetimes.ahead = (second_ns, HashSet::new());
        }
        self.lifetimes.ahead.1.insert(handle);
    }

    /// The date of records on disk, or in the cloud, has come.
    fn expire_dated(&mut self, handle: u32, cold: u64, dated: Dated) {
        if cold != 0 {
            self.expire_cold(handle, cold, dated);
            return;
        }
        let gone = self.take_moved(handle, dated);
        self.count_out(handle, gone.records);
        self.doubt(handle, Tier::Disk);
    }

    /// So many more records of a partition are over.
    pub(super) fn count_out(&mut self, handle: u32, count: u64) {
        self.lifetimes.add_over(handle, count);
        self.counters.expired_records += count;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records -= count;
        }
    }

    /// Counts the records of a batch whose lifetime ended since `since_ns`. `true` when none is left.
    fn expire_batch(&mut self, handle: u32, base: u64, since_ns: i64) -> bool {
        let part = self.part(handle);
        let entry = part.index.get(part.index.find(base)).filter(|entry| entry.base == base);
        let (envelope, total, bytes) =
            self.stored_at(entry.expect("a batch that leaves takes its date along").position);
        // Its leader may not have heard yet that the topic has a shorter lifetime: what was over before its date counts with it.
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
        self.count_out(handle, over);
        if live > 0 {
            self.schedule(handle, base, next_ns);
        }
        live == 0
    }

    /// Takes batches of which nothing can be read, of ascending base offsets, out of a partition's index.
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
