//! Duplicate detection: the node's idempotency keys, and the batches whose keys are not indexed yet.
//!
//! A key is kept for at least its topic's deduplication window, excluding downtime. It is in `keys`
//! with its receipt until its window is sealed. Then only a fingerprint stays in `indexed`, and a
//! publish that matches one waits for `lookups` to read the receipt from disk. Producer sequences
//! are kept per partition. Recovery reads index sections 6 and 7, oldest window first.

mod fingerprints;
pub(super) mod indexed;
mod key_shard;
pub(super) mod keys;
pub(super) mod lookups;
pub(super) mod producer_eviction;
pub(super) mod producers;
pub(super) mod released;

use super::clock::{millis, seconds, LogClock};
use super::memory::MemoryTier;
use super::storage::Storage;
use super::topics::config::Config;
use crate::arena::Slice;
use crate::batch::Keyed;
use crate::disk::{KeyEntry, KEY_ENTRY_LEN};
use crate::limits::WINDOW_BYTES_MAX;
use crate::problem::{Code, Problem};
use hashbrown::{HashMap, HashSet};
use indexed::IndexedKeys;
use keys::{DedupEntry, Keys};
use lookups::{KeyLookups, Lookup};
use producer_eviction::{ExcessProducers, KEYS_PER_PRODUCER};
use released::ReleasedKeys;
use std::collections::VecDeque;

/// Maximum batches per [`Deduplicator::unindexed`] call, which blocks publishes.
const UNINDEXED_COUNT_MAX: usize = 4096;

/// Expired idempotency keys removed per sweep call. On an idle node nothing else removes them.
const KEYS_EXPIRED_MAX: usize = 4096;

/// The number of fingerprints that take as much memory as one key with its receipt.
const FINGERPRINTS_PER_KEY: usize = 20;

/// A topic may use this many times the capacity that is still free. One topic therefore stops at
/// 8/9 of the capacity, and a topic with fewer keys can always add more than a topic with many.
const FREE_CAPACITY_FACTOR: usize = 8;

/// The partition in which a key is unique.
#[derive(Clone, Copy)]
pub struct KeyScope {
    pub(super) topic_id: u64,
    handle: u32,
    partition: u16,
}

/// Log bytes containing batches whose idempotency keys are not yet in a window index.
pub struct UnindexedKeyBatches {
    /// LSN of the first such batch.
    pub first_lsn: u64,
    /// The log bytes starting at `first_lsn`.
    pub slices: Vec<Slice>,
    /// Positions of the batches with idempotency keys, relative to `first_lsn`.
    pub keyed: Vec<u32>,
}

/// The idempotency keys of a node, and where the log has keys that are not indexed yet.
pub struct Deduplicator {
    /// The keys that are not indexed on disk.
    pub keys: Keys,
    /// The keys that are.
    pub indexed: IndexedKeys,
    /// The disk lookups of indexed keys.
    pub lookups: KeyLookups,
    /// The cancelled records, whose keys no longer detect duplicates.
    pub(crate) released: ReleasedKeys,
    /// The producers that count towards the capacity.
    pub excess_producers: ExcessProducers,
    /// Publishes that were rejected because their topic had used up its share of the capacity.
    pub rejected_count: u64,
    /// The memory for keys, in fingerprints.
    capacity: usize,
    /// The number of keys whose index fits on disk.
    disk_capacity: usize,
    /// Ascending LSNs of unindexed batches that contain idempotency keys.
    keyed_lsns: VecDeque<u64>,
    /// The longest deduplication window of any topic since startup.
    window_s_max: u64,
    /// Deduplication windows, by topic id, that replicated topic records have extended since the
    /// last sweep.
    longer_windows: HashMap<u64, u64>,
}

impl Deduplicator {
    pub(super) fn new(keys_max: usize) -> Self {
        Self {
            keys: Keys::new(),
            indexed: IndexedKeys::new(),
            lookups: KeyLookups::default(),
            released: ReleasedKeys::default(),
            excess_producers: ExcessProducers::default(),
            rejected_count: 0,
            capacity: keys_max.saturating_mul(FINGERPRINTS_PER_KEY),
            disk_capacity: usize::MAX,
            keyed_lsns: VecDeque::new(),
            window_s_max: Config::default().dedup_window_s,
            longer_windows: HashMap::new(),
        }
    }

    /// Returns the number of remembered keys.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len() + self.indexed.count()
    }

    /// Returns the bytes allocated for keys and fingerprints.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.keys.bytes() + self.indexed.bytes()
    }

    /// Returns the capacity in use, in fingerprints.
    fn used(&self) -> usize {
        let in_memory = self.keys.len() + self.excess_producers.count() * KEYS_PER_PRODUCER;
        in_memory * FINGERPRINTS_PER_KEY + self.indexed.count()
    }

    /// Returns the percentage in use of the memory or the disk space for keys, whichever is higher.
    #[must_use]
    pub fn used_percent(&self) -> usize {
        (self.used() * 100 / self.capacity.max(1)).max(self.key_count() * 100 / self.disk_capacity.max(1))
    }

    /// Limits the disk space for unexpired keys, which deleting messages does not free.
    pub fn set_disk_bytes_max(&mut self, bytes: usize) {
        self.disk_capacity = bytes / KEY_ENTRY_LEN;
    }

    /// Checks that a topic may add `count` keys. Replicated and recovered keys bypass this.
    ///
    /// # Errors
    /// `too_many_requests` if the topic has used up its share. Unexpired keys are never evicted.
    pub(super) fn reserve(&mut self, scope: KeyScope, count: usize, now_ns: i64) -> Result<(), Problem> {
        if count == 0 {
            return Ok(());
        }
        self.keys.expire_ahead_of(count, now_ns);
        let (in_memory, indexed) =
            (self.keys.count_of(scope.topic_id), self.indexed.count_of(scope.topic_id));
        let producers = self.excess_producers.count_of(scope.topic_id);
        // The limit applies to the last of the keys, as if they were published one by one.
        let fits = |key_cost: usize, used: usize, capacity: usize| {
            let added = (count - 1) * key_cost;
            let free = capacity.saturating_sub(used + added);
            (in_memory + producers * KEYS_PER_PRODUCER) * key_cost + indexed + added
                < free.saturating_mul(FREE_CAPACITY_FACTOR)
        };
        let resource = if !fits(FINGERPRINTS_PER_KEY, self.used(), self.capacity) {
            "memory"
        } else if !fits(1, self.key_count(), self.disk_capacity) {
            "log space"
        } else {
            return Ok(());
        };
        self.rejected_count += 1;
        let detail = format!(
            "the topic has used up its share of this node's {resource} for deduplication, with {} idempotency keys and {producers} short-lived producer ids; retry later, lower its dedup_window_s, or reuse producers",
            in_memory + indexed
        );
        Err(Problem::new(Code::TooManyRequests, detail))
    }

    /// Requests a disk lookup for each key that needs one. Returns true if any is not finished.
    pub fn request_lookups(
        &mut self,
        topic_id: u64,
        keys: impl IntoIterator<Item = u128>,
        now_ns: i64,
    ) -> bool {
        let mut is_waiting = false;
        for key in keys {
            let Some(candidates) = self.indexed.candidates(topic_id, key, now_ns) else { continue };
            let lookup = self.lookups.get_or_request((topic_id, key), candidates.sources, now_ns);
            is_waiting |= matches!(lookup, Lookup::Requested(_) | Lookup::Searching);
        }
        is_waiting
    }

    /// Returns the unexpired entry for a key in one partition, unless the key was released.
    ///
    /// # Errors
    /// `busy` if that takes a disk lookup, which is then requested, or if the lookup failed.
    #[inline(never)] // keeps appends without a key short
    pub fn find(
        &mut self,
        scope: KeyScope,
        key: u128,
        now_ns: i64,
        clock: &LogClock,
    ) -> Result<Option<DedupEntry>, Problem> {
        let KeyScope { topic_id, handle, partition } = scope;
        if let Some(known) = self.keys.find(key, handle, now_ns) {
            if !self.released.contains((topic_id, partition, known.offset)) {
                return Ok(Some(known));
            }
            self.keys.remove(key, handle, known.offset);
        }
        let Some(candidates) = self.indexed.candidates(topic_id, key, now_ns) else { return Ok(None) };
        let found = match self.lookups.get_or_request((topic_id, key), candidates.sources, now_ns) {
            Lookup::Done(found) => found,
            Lookup::Requested(_) | Lookup::Searching => return Err(lookup_pending()),
            Lookup::Failed => {
                let detail = "the idempotency key may have been used, but its index cannot be read; retry";
                return Err(Problem::new(Code::Busy, detail));
            }
        };
        let newest =
            found.iter().filter(|entry| entry.partition == partition).max_by_key(|entry| entry.offset);
        let known = newest.map(|&KeyEntry { content, offset, append_ns, .. }| {
            let until_ns = clock.downtime.kept_until(append_ns, append_ns + candidates.window_ns);
            DedupEntry { key, topic_id, handle, content, offset, append_ms: millis(append_ns), until_ns }
        });
        Ok(known.filter(|known| {
            known.until_ns > now_ns && !self.released.contains((topic_id, partition, known.offset))
        }))
    }

    /// Returns the first record's deduplication entry if every record in the batch is a duplicate.
    ///
    /// # Errors
    /// `idempotency_conflict` if a key was used for a different message, appears twice in the
    /// batch, or only some records are duplicates. Batches are stored atomically. Also the errors
    /// of [`Deduplicator::find`].
    pub(super) fn find_duplicate_batch(
        &mut self,
        scope: KeyScope,
        keys: &[Keyed],
        count: u32,
        now_ns: i64,
        clock: &LogClock,
    ) -> Result<Option<DedupEntry>, Problem> {
        if self.request_lookups(scope.topic_id, keys.iter().map(|key| key.key), now_ns) {
            return Err(lookup_pending());
        }
        let conflict = |detail: String| Err(Problem::new(Code::IdempotencyConflict, detail));
        let (mut first, mut known) = (None, 0);
        let mut seen = HashSet::new();
        for key in keys {
            if !seen.insert(key.key) {
                return conflict(format!("record {} repeats an idempotency key of its batch", key.delta));
            }
            let Some(found) = self.find(scope, key.key, now_ns, clock)? else { continue };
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

    /// Records that the batch just appended, of `size` bytes, has idempotency keys.
    pub(super) fn track_keyed_batch(&mut self, size: usize, memory: &MemoryTier) {
        self.untrack_keyed_batches_below(memory.evicted_lsn());
        self.keyed_lsns.push_back(memory.ring().head_lsn() - size as u64);
    }

    /// Stops tracking keyed batches below `lsn`, which are now indexed or evicted.
    pub(super) fn untrack_keyed_batches_below(&mut self, lsn: u64) {
        while self.keyed_lsns.front().is_some_and(|&at| at < lsn) {
            self.keyed_lsns.pop_front();
        }
    }

    /// Returns the positions, relative to `first_lsn`, of batches with idempotency keys in
    /// `[first_lsn, end_lsn)`.
    pub(super) fn keyed_batch_positions(&self, first_lsn: u64, end_lsn: u64) -> Vec<u32> {
        let index_of = |lsn| self.keyed_lsns.partition_point(|&at| at < lsn);
        let inside = self.keyed_lsns.range(index_of(first_lsn)..index_of(end_lsn));
        inside.map(|at| (at - first_lsn) as u32).collect()
    }

    /// Returns whether the oldest tracked batch with idempotency keys is at `lsn`.
    pub(super) fn is_oldest_keyed_batch(&self, lsn: u64) -> bool {
        self.keyed_lsns.front() == Some(&lsn)
    }

    /// Stops tracking the truncated batches at `lsns`, which must be sorted.
    pub(super) fn forget_keyed(&mut self, lsns: &[u64]) {
        self.keyed_lsns.retain(|lsn| lsns.binary_search(lsn).is_err());
    }

    /// Tracks a re-appended batch at its new LSN.
    pub(super) fn relocate_keyed_batch(&mut self, from_lsn: u64, to_lsn: u64) {
        if let Some(at) = self.keyed_lsns.iter().position(|at| *at == from_lsn) {
            self.keyed_lsns.remove(at);
            self.keyed_lsns.push_back(to_lsn);
        }
    }

    /// Returns the newest unindexed batches with idempotency keys below `below_lsn`, or `None` if
    /// there are none.
    pub fn unindexed(&mut self, below_lsn: u64, memory: &MemoryTier) -> Option<UnindexedKeyBatches> {
        self.untrack_keyed_batches_below(memory.evicted_lsn());
        let end = self.keyed_lsns.partition_point(|&at| at < below_lsn);
        let end_lsn = self.keyed_lsns.get(end).copied().unwrap_or_else(|| memory.ring().head_lsn());
        let last_lsn = *self.keyed_lsns.get(end.checked_sub(1)?)?;
        // Relative positions must fit in 32 bits.
        let least_lsn = last_lsn.saturating_sub(WINDOW_BYTES_MAX);
        let start = self.keyed_lsns.partition_point(|&at| at < least_lsn);
        let found = self.keyed_lsns.range(start.max(end.saturating_sub(UNINDEXED_COUNT_MAX))..end);
        let first_lsn = *found.clone().next()?;
        let keyed = found.map(|at| (at - first_lsn) as u32).collect();
        Some(UnindexedKeyBatches { first_lsn, slices: memory.ring().range(first_lsn, end_lsn), keyed })
    }

    /// Records a topic's deduplication window.
    pub(super) fn record_dedup_window(&mut self, window_s: u64) {
        self.window_s_max = self.window_s_max.max(window_s);
    }

    /// Extends the keys of a topic to a longer window at the next sweep.
    pub(super) fn extend_dedup_window(&mut self, topic_id: u64, window_s: u64) {
        self.longer_windows.insert(topic_id, window_s);
    }

    /// Extends all keys that are live at `start_ns` by the downtime `start_ns..end_ns`.
    pub(super) fn extend_by_downtime(&mut self, start_ns: i64, end_ns: i64) {
        self.keys.extend_by_downtime(start_ns, end_ns);
        self.indexed.extend_by_downtime(start_ns, end_ns);
    }

    /// Removes the keys of purged or dropped partitions. Their fingerprints stay until they expire,
    /// and are false positives.
    pub(super) fn forget(&mut self, handles: &HashSet<u32>) {
        self.keys.forget(handles);
        self.lookups.invalidate_all();
        for &handle in handles {
            self.excess_producers.remove(handle);
        }
    }

    /// Applies the windows that were extended since the last call, and removes some expired keys.
    pub(super) fn expire_keys(&mut self, now_ns: i64, clock: &LogClock) {
        if !self.longer_windows.is_empty() {
            let windows_s = std::mem::take(&mut self.longer_windows);
            let until_ns =
                |append_ns, window_s| clock.downtime.kept_until(append_ns, append_ns + seconds(window_s));
            self.keys.extend(&windows_s, until_ns);
            self.indexed.extend(&windows_s, until_ns);
        }
        self.keys.expire(now_ns, KEYS_EXPIRED_MAX);
        self.indexed.expire(now_ns);
        self.lookups.expire(now_ns);
    }

    /// Returns the earliest append time that is still within any topic's deduplication window.
    #[must_use]
    pub fn dedup_window_start_ns(&self, now_ns: i64, clock: &LogClock) -> i64 {
        clock.downtime.kept_since(now_ns, seconds(self.window_s_max))
    }
}

impl Storage {
    /// Returns the scope of the keys of a partition.
    #[must_use]
    pub fn key_scope(&self, handle: u32) -> KeyScope {
        let partition = &self.partitions[handle];
        KeyScope { topic_id: self.topics.get(partition.topic).id, handle, partition: partition.number }
    }

    /// Records that the driver can now find a key on disk in `source`, and keeps only its
    /// fingerprint. In recovery, call this after all downtime is recorded and before any publish.
    pub fn index_key(&mut self, source: u64, entry: &KeyEntry, now_ns: i64) {
        let Some(handle) = self.topics.find_partition(entry.topic_id, entry.partition) else { return };
        let window_ns = seconds(self.topics.get(self.partitions[handle].topic).config().dedup_window_s);
        let until_ns = self.clock.downtime.kept_until(entry.append_ns, entry.append_ns + window_ns);
        // A follower keeps keys for longer, and the topic's window may have been shortened.
        let removed = self.dedup.keys.remove(entry.key, handle, entry.offset);
        let extra_ns = removed.map_or(0, |known| (known.until_ns - until_ns).max(0));
        if until_ns + extra_ns > now_ns {
            self.dedup.indexed.insert(source, entry, window_ns + extra_ns, until_ns + extra_ns);
            self.dedup.lookups.invalidate((entry.topic_id, entry.key));
        }
    }
}

fn lookup_pending() -> Problem {
    Problem::new(Code::Busy, "the idempotency key is being looked up on disk; retry")
}

/// Lowers a topic's count of keys, and removes the topic at zero.
fn subtract(counts: &mut HashMap<u64, usize>, topic_id: u64, count: usize) {
    let left = counts.get_mut(&topic_id).expect("the topic has keys");
    *left -= count;
    if *left == 0 {
        counts.remove(&topic_id);
    }
}
