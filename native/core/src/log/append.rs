//! Appending: single records that share a batch per tick, and whole batches.

use super::cleanup::check_compactable;
use super::dedup::{DedupEntry, Producer, Producers, SequenceCheck};
use super::durable::{Level, VisibilityUpdate};
use super::extended_records::message_bytes;
use super::partition::{Entry, NOT_PENDING};
use super::time::{millis, seconds};
use super::{Log, Pending, PENDING_BYTES};
use crate::batch::{self, Builder, Keyed, Record, Verified, HEADER_LEN};
use crate::envelope::{Envelope, ENVELOPE_LEN, KIND_BATCH};
use crate::ids;
use crate::limits::CLOCK_STEP_S_MAX;
use crate::problem::{Code, Problem};
use hashbrown::HashSet;
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_64;

/// A record to publish.
#[derive(Clone, Copy, Debug, Default)]
pub struct NewRecord<'a> {
    /// Key that determines the partition and ordering.
    pub key: Option<&'a [u8]>,
    /// The payload.
    pub value: &'a [u8],
    /// Whether the value is null. `value` is then ignored.
    pub is_tombstone: bool,
    /// Name and value, in order.
    pub headers: &'a [(&'a [u8], &'a [u8])],
    /// TTL in seconds. `None` uses the topic's TTL.
    pub ttl_s: Option<u32>,
    /// Media type of the payload.
    pub content_type: Option<&'a [u8]>,
    /// Deduplicates retries within the topic's deduplication window.
    pub idempotency_key: Option<&'a [u8]>,
}

/// A precondition for a conditional append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// The last offset must be this.
    Last(u64),
    /// There must be no readable record.
    Empty,
}

/// Options for a publish.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// An explicit target partition.
    pub partition: Option<u32>,
    /// Producer id, epoch and sequence for deduplication.
    pub producer: Option<Producer>,
    /// Precondition that the partition must meet.
    pub expect: Option<Expect>,
    /// Keeps keyless records of one connection together.
    pub sticky: u64,
}

/// Where a record was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// Index of the topic.
    pub topic: u32,
    /// Partition number.
    pub partition: u32,
    /// Offset of the record.
    pub offset: u64,
    /// Append time, ms since the Unix epoch.
    pub append_ms: i64,
    /// It was stored by an earlier publish.
    pub duplicate: bool,
}

/// Where a batch was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchReceipt {
    /// Where its first record was stored.
    pub first: Receipt,
    /// Records in it.
    pub count: u32,
}

/// Returns an upper bound on the ring bytes a record needs, assuming its own batch and
/// maximum-length varints.
fn footprint(record: &NewRecord<'_>) -> usize {
    let numbers = 10;
    let headers: usize = record.headers.iter().map(|(n, v)| n.len() + v.len() + 2 * numbers).sum();
    let reserved = [record.key, record.content_type, record.idempotency_key];
    let reserved: usize = reserved.iter().map(|part| part.unwrap_or_default().len() + 2 * numbers).sum();
    ENVELOPE_LEN + HEADER_LEN + 8 * numbers + record.value.len() + headers + reserved
}

fn encoded<'a>(record: &NewRecord<'a>, timestamp_ms: i64) -> Record<'a> {
    Record {
        timestamp_ms,
        key: record.key,
        value: (!record.is_tombstone).then_some(record.value),
        headers: record.headers,
        ttl_s: record.ttl_s,
        idempotency_key: record.idempotency_key,
        content_type: record.content_type,
    }
}

fn conflict(offset: impl std::fmt::Display) -> Problem {
    let detail = format!("this idempotency key was already used for a different message at offset {offset}");
    Problem::new(Code::IdempotencyConflict, detail)
}

fn content_hash(record: &NewRecord<'_>) -> u64 {
    let headers = record.headers.iter().copied();
    batch::content_hash(record.key, record.content_type, Some(record.value), headers)
}

impl Log {
    /// Appends one record. It becomes visible when the tick is sealed.
    ///
    /// # Errors
    /// The record is rejected and nothing is stored.
    pub fn publish(
        &mut self,
        topic: u32,
        record: &NewRecord<'_>,
        options: &Options,
        now_ns: i64,
    ) -> Result<Receipt, Problem> {
        self.publish_one(topic, record, options, now_ns, false)
    }

    /// Appends one record. `is_admitted` skips the admission checks, which the caller has done for
    /// a group of records.
    fn publish_one(
        &mut self,
        topic: u32,
        record: &NewRecord<'_>,
        options: &Options,
        now_ns: i64,
        is_admitted: bool,
    ) -> Result<Receipt, Problem> {
        let now_ns = self.advance(now_ns);
        let handle = self.choose_partition(topic, record, options)?;
        self.check_partition_leader(handle)?;
        let number = u32::from(self.part(handle).number);
        let stored = |offset: u64, append_ms: i64, duplicate: bool| Receipt {
            topic,
            partition: number,
            offset,
            append_ms,
            duplicate,
        };
        if self.compacts(topic) {
            check_compactable(record.key, record.ttl_s, Code::InvalidMember)?;
        }
        let mut remember = None;
        if let Some(key) = record.idempotency_key {
            let (key, content) = (batch::key_hash(key), content_hash(record));
            if let Some(known) = self.keys.find(key, handle, now_ns) {
                if known.content != content {
                    return Err(conflict(known.offset));
                }
                self.counters.duplicates += 1;
                return Ok(stored(known.offset, known.append_ms, true));
            }
            self.keys.reserve(now_ns)?;
            remember = Some((key, content));
        }
        if let Some(SequenceCheck::Duplicate { base, append_ms }) =
            self.check_sequence(handle, options.producer, 1)?
        {
            self.counters.duplicates += 1;
            return Ok(stored(base, append_ms, true));
        }
        if !is_admitted {
            self.admit(topic, handle, footprint(record), record.value.len() as u64, options.expect)?;
        }
        let (topic_ttl, window_s) = match self.topics.get(topic).config.as_deref() {
            Some(config) => (config.ttl_s, config.dedup_window_s),
            None => (0, super::topics::Config::default().dedup_window_s),
        };
        let (offset, append_ns) = self.add(handle, record, topic_ttl, now_ns, options.producer)?;
        let append_ms = millis(append_ns);
        if let Some((key, content)) = remember {
            let until_ns = append_ns + seconds(window_s);
            self.keys.insert(DedupEntry { key, part: handle, content, offset, append_ms, until_ns });
        }
        if let Some(producer) = options.producer {
            self.producers(handle).record(producer, 1, offset, append_ms);
        }
        self.counters.records += 1;
        self.counters.value_bytes += record.value.len() as u64;
        self.traffic.add(topic, self.topics.get(topic), 1, record.value.len());
        Ok(stored(offset, append_ms, false))
    }

    /// Appends records to one partition atomically. All are validated before any is stored.
    ///
    /// # Errors
    /// The first validation failure, or `invalid_member` if the records map to different
    /// partitions. Nothing is stored.
    pub fn publish_all(
        &mut self,
        topic: u32,
        records: &[NewRecord<'_>],
        options: &Options,
        now_ns: i64,
    ) -> Result<Vec<Receipt>, Problem> {
        let now_ns = self.advance(now_ns);
        let mut chosen = None;
        let (mut bytes, mut largest) = (0, 0);
        let mut trial = Builder::default();
        let mut keyed: HashMap<u128, u64> = HashMap::new();
        for (at, record) in records.iter().enumerate() {
            let handle = self.choose_partition(topic, record, options)?;
            if *chosen.get_or_insert(handle) != handle {
                let detail = "messages of an atomic publish belong to different partitions; give them one key or partition=";
                return Err(Problem::new(Code::InvalidMember, detail).at(format!("/messages/{at}")));
            }
            if let Some(key) = record.idempotency_key {
                let (key, content) = (batch::key_hash(key), content_hash(record));
                if let Some(known) = self.keys.find(key, handle, now_ns).filter(|k| k.content != content) {
                    return Err(conflict(known.offset).at(format!("/messages/{at}")));
                }
                if *keyed.entry(key).or_insert(content) != content {
                    let detail = "this idempotency key is used for a different message in the same publish";
                    return Err(Problem::new(Code::IdempotencyConflict, detail).at(format!("/messages/{at}")));
                }
            }
            if self.compacts(topic) {
                check_compactable(record.key, record.ttl_s, Code::InvalidMember)
                    .map_err(|problem| problem.at(format!("/messages/{at}")))?;
            }
            // Catch encoding errors before anything is stored.
            trial.clear();
            trial
                .push(&encoded(record, millis(now_ns)))
                .map_err(|error| Problem::from(error).at(format!("/messages/{at}")))?;
            bytes += footprint(record);
            largest = largest.max(record.value.len());
        }
        let Some(handle) = chosen else { return Ok(Vec::new()) };
        self.check_partition_leader(handle)?;
        let new_keys = keyed.keys().filter(|key| self.keys.find(**key, handle, now_ns).is_none()).count();
        self.keys.reserve_many(new_keys, now_ns)?;
        // A retry gets its original receipts, regardless of what has been appended since.
        let is_repeat = new_keys == 0 && records.iter().all(|record| record.idempotency_key.is_some());
        if !is_repeat {
            self.admit(topic, handle, bytes, largest as u64, options.expect)?;
        }
        let options = Options { expect: None, ..*options };
        records.iter().map(|record| self.publish_one(topic, record, &options, now_ns, true)).collect()
    }

    /// Appends a batch that [`batch::verify_extended`] accepts, without waiting for the end of the tick.
    ///
    /// # Errors
    /// The batch is rejected and nothing is stored.
    pub fn publish_batch(
        &mut self,
        topic: u32,
        bytes: &[u8],
        verified: &Verified,
        options: &Options,
        now_ns: i64,
    ) -> Result<BatchReceipt, Problem> {
        let now_ns = self.advance(now_ns);
        let header = &verified.header;
        let producer = (header.producer_id >= 0).then_some(Producer {
            id: header.producer_id,
            epoch: header.producer_epoch,
            sequence: header.base_sequence,
        });
        let options = Options { producer, ..*options };
        let handle = self.choose_partition(topic, &NewRecord::default(), &options)?;
        self.check_partition_leader(handle)?;
        let count = u32::try_from(header.records_count).unwrap_or_default();
        let receipt = |offset: u64, append_ms: i64, duplicate: bool| {
            let partition = u32::from(self.parts[handle as usize].number);
            BatchReceipt { first: Receipt { topic, partition, offset, append_ms, duplicate }, count }
        };
        if let Some(SequenceCheck::Duplicate { base, append_ms }) =
            self.check_sequence(handle, producer, header.records_count)?
        {
            let receipt = receipt(base, append_ms, true);
            self.counters.duplicates += 1;
            return Ok(receipt);
        }
        let keys = if verified.has_keys { batch::keyed(bytes, &mut Vec::new())? } else { Vec::new() };
        if let Some(first) = self.find_duplicate_batch(handle, &keys, count, now_ns)? {
            let receipt = receipt(first.offset, first.append_ms, true);
            self.counters.duplicates += 1;
            return Ok(receipt);
        }
        self.check_batch_records(topic, bytes, verified)?;
        if verified.has_delays {
            self.check_batch_delays(topic, bytes, now_ns)?;
        }
        if verified.is_extended {
            self.admit_extended("a batch beyond the limits of HTTP publishes")?;
        }
        let (topic_ttl, window_s, uses_append_time) = match self.topics.get(topic).config.as_deref() {
            Some(config) => (config.ttl_s, config.dedup_window_s, config.uses_append_time()),
            None => (0, super::topics::Config::default().dedup_window_s, false),
        };
        let restamped = uses_append_time.then(|| batch::with_timestamp(bytes, millis(now_ns))).transpose()?;
        let bytes = restamped.as_deref().unwrap_or(bytes);
        self.keys.reserve_many(keys.len(), now_ns)?;
        let receipt = receipt(0, 0, false);
        let total = ENVELOPE_LEN + bytes.len();
        let size = self.admitted_size(bytes, total);
        self.admit(topic, handle, size, message_bytes(bytes, verified) as u64, options.expect)?;
        self.seal_part(handle);
        if self.is_pinned(topic) {
            self.pinned_bytes += total as u64;
        }
        let base = self.parts[handle as usize].end;
        // Records without their own TTL use the topic's.
        let topics = (topic_ttl > 0 && verified.ttl_count < count).then_some(topic_ttl);
        let ttl = verified.ttl_s_min.map(u64::from).into_iter().chain(topics).min();
        let expiry_ns = ttl.map_or(0, |ttl| now_ns + seconds(ttl));
        self.parts[handle as usize].end += u64::from(count);
        self.store(handle, base, count, now_ns, expiry_ns, bytes.len(), |out, epoch| {
            out.copy_from_slice(bytes);
            batch::stamp(out, i64::try_from(base).expect("offsets are below 2^63"), epoch);
        });
        if !keys.is_empty() {
            self.note_keyed(total);
        }
        let append_ms = millis(now_ns);
        if let Some(producer) = producer {
            self.producers(handle).record(producer, header.records_count, base, append_ms);
        }
        let until_ns = now_ns + seconds(window_s);
        for Keyed { delta, key, content } in keys {
            let offset = base + u64::from(delta);
            self.keys.insert(DedupEntry { key, part: handle, content, offset, append_ms, until_ns });
        }
        self.counters.records += u64::from(count);
        self.counters.value_bytes += bytes.len() as u64;
        self.traffic.add(topic, self.topics.get(topic), count, bytes.len());
        Ok(BatchReceipt { first: Receipt { offset: base, append_ms, ..receipt.first }, ..receipt })
    }

    /// Returns the first record's deduplication entry if every record in the batch is a duplicate.
    ///
    /// # Errors
    /// `idempotency_conflict` if a key was used for a different message, appears twice in the
    /// batch, or only some records are duplicates. Batches are stored atomically.
    fn find_duplicate_batch(
        &self,
        handle: u32,
        keys: &[Keyed],
        count: u32,
        now_ns: i64,
    ) -> Result<Option<DedupEntry>, Problem> {
        let conflict = |detail: String| Err(Problem::new(Code::IdempotencyConflict, detail));
        let (mut first, mut known) = (None, 0);
        let mut seen = HashSet::new();
        for key in keys {
            if !seen.insert(key.key) {
                return conflict(format!("record {} repeats an idempotency key of its batch", key.delta));
            }
            let Some(found) = self.keys.find(key.key, handle, now_ns) else { continue };
            if found.content != key.content {
                let offset = found.offset;
                return conflict(format!(
                    "record {}: its idempotency key was already used for a different message at offset {offset}",
                    key.delta
                ));
            }
            first.get_or_insert(found);
            known += 1;
        }
        if known > 0 && (known < keys.len() || keys.len() < count as usize) {
            let all = count;
            return conflict(format!(
                "{known} of {all} records were stored before; publish the new records separately"
            ));
        }
        Ok(first)
    }

    /// Advances the log's clock to `now_ns` and returns it. The clock never moves backward.
    pub fn advance(&mut self, now_ns: i64) -> i64 {
        self.last_ns = self.last_ns.max(now_ns);
        self.last_ns
    }

    /// Advances the clock to a replicated envelope's append time. A large jump counts as downtime,
    /// so one node's wrong clock cannot make another delete data.
    pub(super) fn sync_clock(&mut self, append_ns: i64) {
        if let Some(noted_ns) = self.unrecorded_skew(self.last_ns, append_ns) {
            self.add_downtime(noted_ns, append_ns);
        }
        self.advance(append_ns);
    }

    /// Returns the start of the part of a clock skew that is not yet recorded as downtime, or
    /// `None` if that part is below `CLOCK_STEP_S_MAX`.
    pub(super) fn unrecorded_skew(&self, start_ns: i64, end_ns: i64) -> Option<i64> {
        let noted_ns = self.downtime.spans().last().map_or(start_ns, |(_, end_ns)| start_ns.max(*end_ns));
        // Skew often grows with every batch, and recording it visits every idempotency key.
        (end_ns.saturating_sub(noted_ns) >= seconds(CLOCK_STEP_S_MAX)).then_some(noted_ns)
    }

    fn choose_partition(
        &self,
        topic: u32,
        record: &NewRecord<'_>,
        options: &Options,
    ) -> Result<u32, Problem> {
        let bound = self.bound_part(topic, record, options)?;
        Ok(bound.unwrap_or_else(|| self.free_part(topic, options.sticky)))
    }

    /// Returns the partition selected by the explicit number, key, producer or idempotency key, in
    /// that order. `None` means any partition will do.
    ///
    /// # Errors
    /// `invalid_parameter` if the partition does not exist.
    pub fn bound_part(
        &self,
        topic: u32,
        record: &NewRecord<'_>,
        options: &Options,
    ) -> Result<Option<u32>, Problem> {
        let parts = self.topics.get(topic).parts.as_slice();
        let count = u32::try_from(parts.len()).expect("partitions_max is below 2^32");
        if let Some(number) = options.partition {
            return parts.get(number as usize).copied().map(Some).ok_or_else(|| {
                let name = self.topics.get(topic).name_str();
                let detail = format!("partition {number} of topic {name} does not exist, it has {count}");
                Problem::new(Code::InvalidParameter, detail)
            });
        }
        if count == 1 {
            return Ok(Some(parts[0]));
        }
        let number = if let Some(key) = record.key {
            let config = self.topics.get(topic).config.as_deref();
            config.map(|config| config.partitioner).unwrap_or_default().partition(key, count)
        } else if let Some(producer) = options.producer {
            ids::partition_of_key(&producer.id.to_le_bytes(), count)
        } else if let Some(key) = record.idempotency_key {
            ids::partition_of_key(key, count)
        } else {
            return Ok(None);
        };
        Ok(Some(parts[number as usize]))
    }

    /// Picks a partition for keyless records, preferring one that this node leads. Equal `sticky`
    /// values pick the same partition.
    #[must_use]
    pub fn free_part(&self, topic: u32, sticky: u64) -> u32 {
        let parts = self.topics.get(topic).parts.as_slice();
        let hash = xxh3_64(&sticky.to_le_bytes());
        let pick = |count: usize| usize::try_from(hash % count as u64).expect("below a usize");
        if !self.leads_all() {
            let led = || parts.iter().copied().filter(|part| self.leads(*part));
            if let Some(part) = led().nth(pick(led().count().max(1))) {
                return part;
            }
        }
        parts[pick(parts.len())]
    }

    fn check_sequence(
        &self,
        handle: u32,
        producer: Option<Producer>,
        count: i32,
    ) -> Result<Option<SequenceCheck>, Problem> {
        let Some(producer) = producer else { return Ok(None) };
        self.parts[handle as usize].producers.as_ref().map(|p| p.check(producer, count)).transpose()
    }

    pub(super) fn producers(&mut self, handle: u32) -> &mut Producers {
        self.parts[handle as usize].producers.get_or_insert_with(Box::default)
    }

    fn admit(
        &mut self,
        topic: u32,
        handle: u32,
        size: usize,
        value_bytes: u64,
        expect: Option<Expect>,
    ) -> Result<(), Problem> {
        let part = self.part(handle);
        let last = part.end.checked_sub(1);
        let holds = match expect {
            None => true,
            Some(Expect::Last(offset)) => last == Some(offset),
            Some(Expect::Empty) => part.low == part.end,
        };
        if !holds {
            let last = last.map_or_else(|| "none".to_owned(), |l| l.to_string());
            return Err(Problem::new(
                Code::ExpectationFailed,
                format!("the partition's last offset is {last}"),
            ));
        }
        let memory_max = self.setup.memory_bytes_max;
        if size > memory_max / 4 {
            let detail = format!("{size} bytes exceed a quarter of the memory tier of {memory_max} bytes");
            return Err(Problem::new(Code::TooLarge, detail));
        }
        self.admit_to_disk(topic, handle, size)?;
        let Some(config) = self.topics.get(topic).config.as_deref() else { return Ok(()) };
        if value_bytes > config.message_bytes_max {
            let bound = config.message_bytes_max;
            let detail =
                format!("payload of {value_bytes} bytes exceeds max_message_bytes {bound} of the topic");
            return Err(Problem::new(Code::TooLarge, detail));
        }
        if self.disk.is_none()
            && config.discard_new
            && self.pinned_bytes + size as u64 > self.pinned_bytes_max()
        {
            let held = self.pinned_bytes;
            let detail =
                format!("topics with discard=new hold {held} bytes; the limit is half of {memory_max}");
            return Err(Problem::new(Code::StorageFull, detail));
        }
        Ok(())
    }

    fn add(
        &mut self,
        handle: u32,
        record: &NewRecord<'_>,
        topic_ttl_s: u64,
        now_ns: i64,
        producer: Option<Producer>,
    ) -> Result<(u64, i64), Problem> {
        let pending = self.parts[handle as usize].pending;
        let shared = pending != NOT_PENDING && producer.is_none();
        let bytes_max = PENDING_BYTES.min(self.setup.memory_bytes_max / 8);
        let at = if shared && self.pending[pending as usize].has_room(bytes_max) {
            pending as usize
        } else {
            self.seal_part(handle);
            let builder = self.spare.pop().unwrap_or_default();
            let base = self.parts[handle as usize].end;
            self.parts[handle as usize].pending =
                u32::try_from(self.pending.len()).expect("bounded by partitions");
            self.pending.push(Pending {
                part: handle,
                builder,
                base,
                append_ns: now_ns,
                expiry_ns: 0,
                producer,
                has_keys: false,
            });
            self.pending.len() - 1
        };
        let pending = &mut self.pending[at];
        let append_ns = pending.append_ns;
        let before =
            if pending.builder.is_empty() { 0 } else { ENVELOPE_LEN + pending.builder.encoded_len() };
        if let Err(error) = pending.builder.push(&encoded(record, millis(append_ns))) {
            if pending.builder.is_empty() {
                self.pending.pop();
                self.parts[handle as usize].pending = NOT_PENDING;
            }
            return Err(error.into());
        }
        pending.has_keys |= record.idempotency_key.is_some();
        let ttl = record.ttl_s.filter(|ttl| *ttl > 0).map_or(topic_ttl_s, u64::from);
        if ttl > 0 {
            let expiry = append_ns + seconds(ttl);
            pending.expiry_ns = if pending.expiry_ns == 0 { expiry } else { pending.expiry_ns.min(expiry) };
        }
        let after = ENVELOPE_LEN + pending.builder.encoded_len();
        let part = &mut self.parts[handle as usize];
        let offset = part.end;
        part.end += 1;
        let topic = part.topic;
        if self.is_pinned(topic) {
            self.pinned_bytes += (after - before) as u64;
        }
        if producer.is_some() {
            // A record with a producer sequence never shares its batch.
            self.seal_part(handle);
        }
        Ok((offset, append_ns))
    }

    /// Seals all pending batches into the ring.
    pub fn seal(&mut self, _now_ns: i64) {
        while let Some(last) = self.pending.last() {
            self.seal_part(last.part);
        }
    }

    /// Seals pending batches, ends the tick, and returns the watched partitions that changed.
    pub fn end_tick(&mut self, now_ns: i64) -> Vec<u32> {
        self.seal(now_ns);
        self.end_disk_tick();
        std::mem::take(&mut self.woken)
    }

    /// Like [`Log::end_tick`], but leaves appends at level `memory` to a later tick's commit if
    /// nothing waits for them. [`Log::is_dirty`] then stays true.
    pub fn end_tick_lazily(&mut self, now_ns: i64) -> Vec<u32> {
        self.seal(now_ns);
        if !self.can_defer_commit() {
            self.end_disk_tick();
        }
        std::mem::take(&mut self.woken)
    }

    /// Seals a partition's pending batch, if it has one.
    pub(super) fn seal_part(&mut self, handle: u32) {
        let at = std::mem::replace(&mut self.parts[handle as usize].pending, NOT_PENDING);
        if at == NOT_PENDING {
            return;
        }
        let mut done = self.pending.swap_remove(at as usize);
        if let Some(moved) = self.pending.get(at as usize) {
            self.parts[moved.part as usize].pending = at;
        }
        let count = done.builder.count();
        let size = done.builder.encoded_len();
        let base = i64::try_from(done.base).expect("offsets are below 2^63");
        let builder = &done.builder;
        let producer =
            done.producer.map(|p| batch::Producer { id: p.id, epoch: p.epoch, sequence: p.sequence });
        self.store(handle, done.base, count, done.append_ns, done.expiry_ns, size, |out, epoch| {
            builder.finish_in_place(out, base, epoch, producer);
        });
        if done.has_keys {
            self.note_keyed(ENVELOPE_LEN + size);
        }
        done.builder.clear();
        if self.spare.len() < 64 {
            self.spare.push(done.builder);
        }
    }

    #[allow(clippy::too_many_arguments)] // one batch's envelope, spelled out once
    fn store(
        &mut self,
        handle: u32,
        base: u64,
        count: u32,
        append_ns: i64,
        expiry_ns: i64,
        size: usize,
        write: impl FnOnce(&mut [u8], i32),
    ) {
        let total = ENVELOPE_LEN + size;
        if let Some(topic) = self.unrecorded.filter(|topic| *topic == self.parts[handle as usize].topic) {
            // Followers reject batches of unknown topics, so log the topic record first.
            self.record_topic(topic, append_ns);
        }
        self.make_room(total);
        let part = &self.parts[handle as usize];
        let (slot, number, topic) = (part.slot, part.number, part.topic);
        let epoch = self.slots.epoch(slot);
        let sequence = self.ends.assign_sequence(slot, epoch);
        let envelope = Envelope {
            kind: KIND_BATCH,
            slot,
            epoch,
            partition: number,
            sequence,
            topic_id: self.topics.get(topic).id,
            append_ns,
            expiry_ns,
            records_count: count,
        };
        self.appended_ns = append_ns;
        let position = self.ring.append(total, |out| {
            write(&mut out[ENVELOPE_LEN..], i32::try_from(epoch).unwrap_or(i32::MAX));
            envelope.seal(out);
        });
        let part = &mut self.parts[handle as usize];
        part.index.push(Entry { base, position });
        part.newest_ns = part.newest_ns.max(append_ns);
        part.bytes += total as u64;
        let end = base + u64::from(count);
        let is_replicated = self.is_replicated(slot);
        let is_hidden = self.disk.is_some() && (is_replicated || self.level_of(topic) != Level::Memory);
        let part = &mut self.parts[handle as usize];
        if !is_hidden {
            part.visible = end;
            self.shown.push(handle);
            if part.watchers > 0 {
                self.woken.push(handle);
            }
        }
        if let Some(disk) = &mut self.disk {
            disk.touch();
            if is_hidden && !is_replicated {
                part.hidden_bytes += total as u64;
                let length = u32::try_from(total).expect("a batch is bounded");
                disk.hide(self.ring.head_lsn(), VisibilityUpdate { part: handle, length, end });
            }
        }
        if is_replicated {
            self.replicate_local_batch(handle, &envelope, position, is_hidden);
        }
        self.schedule(handle, base, expiry_ns);
        self.counters.batches += 1;
        self.work.add(slot, u64::from(count), total);
        if !is_hidden {
            self.retire_after_visible(handle);
        }
    }
}
