//! Reading: where a read starts, and the stored batches from an offset on.

use super::lifetimes::{expiry_ns, given_ttl_s};
use super::parse::parsed;
use super::partition::Entry;
use super::{Counters, Log};
use crate::arena::Slice;
use crate::envelope::{Envelope, ENVELOPE_LEN};

/// Where a read begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The oldest record that is retained.
    Earliest,
    /// The next record to be appended.
    Latest,
    /// This offset.
    Offset(u64),
    /// The first record appended at or after this time, ns since the Unix epoch.
    Time(i64),
}

/// One stored batch.
#[derive(Clone, Copy)]
pub struct Batch<'a> {
    /// Its envelope.
    pub envelope: Envelope,
    /// Offset of its first record.
    pub base: u64,
    /// RecordBatch v2 bytes.
    pub bytes: &'a [u8],
    /// Where memory holds it; `None` when it came from disk.
    entry: Option<Entry>,
}

impl<'a> Batch<'a> {
    /// A batch that was read from disk and verified.
    #[must_use]
    pub fn from_disk(envelope: Envelope, base: u64, bytes: &'a [u8]) -> Self {
        Self { envelope, base, bytes, entry: None }
    }

    /// Offset after its last record.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.base + u64::from(self.envelope.records_count)
    }
}

/// An owned copy of a record.
pub struct Found {
    /// Payload.
    pub value: Vec<u8>,
    /// Whether the value is null.
    pub is_tombstone: bool,
    /// Key.
    pub key: Option<Vec<u8>>,
    /// Headers in order. `None` is a null value.
    pub headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    /// Media type.
    pub content_type: Option<String>,
    /// The producer's time, ms since the Unix epoch.
    pub timestamp_ms: i64,
    /// The record's own TTL in seconds, or 0.
    pub ttl_s: u32,
    /// Append time, ns since the Unix epoch.
    pub append_ns: i64,
}

impl Log {
    /// Returns the in-memory record at `offset`, or `None` if it is absent or expired.
    #[must_use]
    pub fn find(&self, handle: u32, offset: u64, now_ns: i64) -> Option<Found> {
        if offset < self.part(handle).start_offset() {
            return None;
        }
        let batch = self.batches(handle, offset).next()?;
        self.found_in(self.part(handle).topic, &batch, offset, now_ns)
    }

    /// Returns the record at `offset` in `batch`, or `None` if it is absent or expired.
    #[must_use]
    pub fn found_in(&self, topic: u32, batch: &Batch<'_>, offset: u64, now_ns: i64) -> Option<Found> {
        let mut scratch = Vec::new();
        let records = crate::batch::records(batch.bytes, &mut scratch).ok()?;
        let record = records.flatten().find(|r| u64::try_from(r.offset) == Ok(offset))?;
        let ttl_s = record.ttl_s.unwrap_or_default();
        let append_ns = batch.envelope.append_ns;
        let given_s = given_ttl_s(&batch.envelope, batch.bytes, || self.topic_ttl_s(topic, append_ns));
        let expiry_ns = expiry_ns(record.ttl_s, given_s, append_ns);
        if expiry_ns != 0 && expiry_ns.max(batch.envelope.expiry_ns) <= now_ns {
            return None;
        }
        Some(Found {
            value: record.value.unwrap_or_default().to_vec(),
            is_tombstone: record.value.is_none(),
            key: record.key.map(<[u8]>::to_vec),
            headers: record.headers.nullable().map(|(n, v)| (n.to_vec(), v.map(<[u8]>::to_vec))).collect(),
            content_type: record.content_type.map(str::to_owned),
            timestamp_ms: record.timestamp_ms,
            ttl_s,
            append_ns,
        })
    }

    /// Returns the number of readable records in live topics, as of the last [`Log::expire`].
    #[must_use]
    pub fn records_held(&self) -> u64 {
        let Counters {
            records,
            restored_records,
            evicted_records,
            retired_records,
            expired_records,
            cut_records,
            ..
        } = self.counters;
        let gone = evicted_records + retired_records + expired_records + cut_records;
        records + restored_records - gone - self.hidden_records
    }

    /// Resolves a start position to an offset. Seals the pending batch first, so clients read their
    /// own writes.
    pub fn resolve(&mut self, handle: u32, start: Start) -> u64 {
        self.seal_part(handle);
        let part = self.part(handle);
        match start {
            Start::Earliest => {
                self.purged_until(handle, part.low).unwrap_or_default().max(part.start_offset())
            }
            Start::Latest => self.latest(handle),
            Start::Offset(offset) => offset,
            Start::Time(ns) => self.first_since(handle, ns),
        }
    }

    /// Returns the start offset for a reader that wants only new records.
    #[must_use]
    pub fn latest(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        // Uncommitted records may be truncated and their offsets reassigned.
        if self.is_replicated(part.slot) {
            part.visible
        } else {
            part.end
        }
    }

    /// Seals a partition's pending batch, if it has one.
    pub fn settle(&mut self, handle: u32) {
        self.seal_part(handle);
    }

    /// Returns whether the topic `id` was deleted or its table index now belongs to another topic.
    #[must_use]
    pub fn is_deleted(&self, topic: u32, id: u64) -> bool {
        let entry = self.topics.get(topic);
        entry.deleted_ns != 0 || entry.id != id
    }

    /// Returns `ns` if a seek to that time must search evicted data, or 0 if memory suffices.
    #[must_use]
    pub fn time_on_disk(&self, handle: u32, ns: i64) -> i64 {
        let part = self.part(handle);
        let is_whole = self.disk.is_none() || part.low >= part.memory_start();
        let oldest = part.index.get(0).map(|entry| self.envelope_at(entry).0.append_ns);
        if is_whole || oldest.is_some_and(|oldest| oldest < ns) {
            0
        } else {
            ns.max(1)
        }
    }

    /// Offset in memory of the first record appended at or after `ns`.
    #[must_use]
    pub fn first_since(&self, handle: u32, ns: i64) -> u64 {
        let part = self.part(handle);
        let (mut low, mut high) = (0, part.index.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            let entry = part.index.get(middle).expect("inside the index");
            if self.envelope_at(entry).0.append_ns < ns {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        part.index.get(low).map_or_else(|| self.latest(handle), |e| e.base.max(part.start_offset()))
    }

    /// Iterates over visible in-memory batches, starting with the one that contains or follows
    /// `offset`.
    pub fn batches(&self, handle: u32, offset: u64) -> impl Iterator<Item = Batch<'_>> + '_ {
        let part = self.part(handle);
        let first = part.index.find(offset);
        (first..part.index.len())
            .map(move |at| self.batch(part.index.get(at).expect("inside the index")))
            .take_while(move |batch| batch.base < part.visible)
            .skip_while(move |batch| batch.end() <= offset)
    }

    fn batch(&self, entry: Entry) -> Batch<'_> {
        let (envelope, total, bytes) = self.stored_at(entry.position);
        Batch { envelope, base: entry.base, bytes: &bytes[ENVELOPE_LEN..total], entry: Some(entry) }
    }

    /// Returns a zero-copy view of an in-memory batch that stays valid after eviction.
    #[must_use]
    pub fn lease(&self, batch: &Batch<'_>) -> Option<Slice> {
        let whole = self.ring.slice(batch.entry?.position, ENVELOPE_LEN + batch.bytes.len())?;
        Some(whole.sub(ENVELOPE_LEN..ENVELOPE_LEN + batch.bytes.len()))
    }

    /// Oldest and newest append time of what a partition has in memory, ns since the Unix epoch.
    #[must_use]
    pub fn memory_times(&self, handle: u32) -> Option<(i64, i64)> {
        let index = &self.part(handle).index;
        let last = index.get(index.len().checked_sub(1)?)?;
        Some((self.envelope_at(index.get(0)?).0.append_ns, self.envelope_at(last).0.append_ns))
    }

    /// Returns the append times of the first and last batch in the ring in constant time, or `None`
    /// if it is empty.
    #[must_use]
    pub fn ring_times(&self) -> Option<(i64, i64)> {
        let first = self.ring.first_chunk().filter(|chunk| !chunk.is_empty())?;
        let oldest_ns = parsed(first.bytes()).0.append_ns;
        Some((oldest_ns, self.appended_ns.max(oldest_ns)))
    }

    /// Oldest and newest append time of a partition, ns since the Unix epoch.
    #[must_use]
    pub fn time_range(&self, handle: u32) -> Option<(i64, i64)> {
        let part = self.part(handle);
        let left = [part.in_cloud(), part.moved].into_iter().filter(|held| held.records > 0);
        let left = left.map(|held| (held.oldest_ns, held.newest_ns));
        left.chain(self.memory_times(handle)).reduce(|(oldest, _), (_, newest)| (oldest, newest))
    }
}
