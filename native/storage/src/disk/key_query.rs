//! Searches section 6 of a window index, or log bytes that have no index yet.

use super::Corruption;
use super::dedup_index::{KEY_ENTRY_LEN, KeyEntry};
use super::index_keys::{Section, open_sized};
use super::slice_stream::Stream;
use crate::batch::{FailureHash, LOOKUP_KIND_BITS, LookupKind, history_key_hash, key_hash};
use crate::envelope::{ENVELOPE_LEN, Envelope};
use std::ops::RangeInclusive;

/// A topic id, a partition and an offset.
pub type Place = (u64, u16, u64);

const FIRST_PLACE: Place = (0, 0, 0);
const LAST_PLACE: Place = (u64::MAX, u16::MAX, u64::MAX);

/// The entries that a search wants, as a range in the order of section 6.
#[derive(Clone, Debug)]
pub struct KeyQuery {
    range: RangeInclusive<(u128, Place)>,
    /// The earliest append time of a match.
    pub since_ns: i64,
}

impl KeyQuery {
    /// Finds the messages that have `id` as their idempotency key or their job id.
    #[must_use]
    pub fn messages(id: &[u8]) -> Self {
        Self::of_hashes(key_hash(id), LookupKind::Message as u128)
    }

    /// Finds those messages, and the job's dead letters, redriven copies and history records.
    #[must_use]
    pub fn job_records(id: &[u8]) -> Self {
        Self::of_hashes(key_hash(id), LOOKUP_KIND_BITS)
    }

    /// Finds the history records with a message key, from `start` to the end of its partition.
    #[must_use]
    pub fn history_of_key(key: &[u8], start: Place) -> Self {
        let hash = history_key_hash(key);
        Self { range: (hash, start)..=(hash, (start.0, start.1, u64::MAX)), since_ns: i64::MIN }
    }

    /// Finds the history records of the failures of one task, or of all.
    #[must_use]
    pub fn failures(task: Option<&[u8]>, since_ns: i64) -> Self {
        let (first, last) = FailureHash::range(task).into_inner();
        Self { range: (first, FIRST_PLACE)..=(last, LAST_PLACE), since_ns }
    }

    fn of_hashes(hash: u128, bits: u128) -> Self {
        Self { range: (hash & !bits, FIRST_PLACE)..=(hash | bits, LAST_PLACE), since_ns: i64::MIN }
    }

    /// Returns the first possible match, encoded like the suffix of an index key.
    #[must_use]
    pub fn first_key(&self) -> Vec<u8> {
        encode(*self.range.start())
    }

    /// Like [`KeyQuery::first_key`], for the last possible match.
    #[must_use]
    pub fn last_key(&self) -> Vec<u8> {
        encode(*self.range.end())
    }

    /// Returns the [`fingerprint`] that all matches have.
    #[must_use]
    pub fn fingerprint(&self) -> u32 {
        fingerprint(self.range.start().0)
    }

    /// Returns `true` if an entry matches.
    #[must_use]
    pub fn matches(&self, entry: &KeyEntry) -> bool {
        let append_ns = if entry.append_ns == 0 { entry.content as i64 } else { entry.append_ns };
        self.range.contains(&order_of(entry)) && append_ns >= self.since_ns
    }

    /// Returns the places of the records in a batch that its index entries would match.
    ///
    /// # Errors
    /// The batch is corrupt.
    pub fn find_in_batch(&self, envelope: &Envelope, bytes: &[u8]) -> Result<Vec<Place>, Corruption> {
        let mut entries = Vec::new();
        KeyEntry::push_all(envelope, bytes, &mut entries)?;
        Ok(entries.iter().filter(|entry| self.matches(entry)).map(KeyEntry::place).collect())
    }

    /// Returns the matches in a value of section 6, and whether the next value may have more.
    ///
    /// # Errors
    /// The value is corrupt.
    pub fn find_in(&self, value: &[u8]) -> Result<(Vec<KeyEntry>, bool), Corruption> {
        let entries = open_sized(value, Section::Keys, KEY_ENTRY_LEN)?.1.as_chunks::<KEY_ENTRY_LEN>().0;
        let start = entries.partition_point(|it| order_of(&KeyEntry::read(it)) < *self.range.start());
        let end = entries.partition_point(|it| order_of(&KeyEntry::read(it)) <= *self.range.end());
        let found = entries[start..end].iter().map(KeyEntry::read).filter(|it| self.matches(it));
        Ok((found.collect(), end == entries.len()))
    }
}

impl KeyEntry {
    /// Returns the place of its record.
    #[inline]
    #[must_use]
    pub fn place(&self) -> Place {
        (self.topic_id, self.partition, self.offset)
    }
}

fn encode((hash, (topic_id, partition, offset)): (u128, Place)) -> Vec<u8> {
    [&hash.to_be_bytes()[..], &topic_id.to_be_bytes(), &partition.to_be_bytes(), &offset.to_be_bytes()]
        .concat()
}

fn order_of(entry: &KeyEntry) -> (u128, Place) {
    (entry.key, entry.place())
}

/// Returns 32 bits of a hash that do not depend on its [`LookupKind`].
#[must_use]
pub fn fingerprint(hash: u128) -> u32 {
    (hash >> 96) as u32
}

/// Returns the entries that section 6 will have for unindexed log bytes. `keyed` is as in [`super::seal`].
///
/// # Errors
/// A batch is corrupt.
pub fn unindexed_entries(parts: &[&[u8]], keyed: &[u32]) -> Result<Vec<KeyEntry>, Corruption> {
    let (mut stream, mut scratch, mut entries, mut at) = (Stream::new(parts), Vec::new(), Vec::new(), 0);
    for &next in keyed {
        stream.advance(u64::from(next - at));
        at = next;
        let (envelope, length) = stream.envelope(u64::from(at), &mut scratch)?;
        let bytes = stream.peek(length, &mut scratch).expect("an envelope is whole");
        KeyEntry::push_all(&envelope, &bytes[ENVELOPE_LEN..], &mut entries)?;
    }
    Ok(entries)
}
