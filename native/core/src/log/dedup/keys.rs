//! The table of idempotency keys.

use crate::problem::{Code, Problem};
use hashbrown::{HashMap, HashSet, HashTable};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::{BuildHasher, RandomState};

/// A publish removes this many more expired keys than it adds. The cap keeps the first publish
/// after a pause from paying for all of them.
const EXPIRED_MORE_COUNT: usize = 8;

/// Number of hash table shards, one per byte value.
const TABLES_COUNT: usize = 256;

/// The deduplication entry for one idempotency key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DedupEntry {
    /// Hash of the key.
    pub key: u128,
    /// Partition handle.
    pub handle: u32,
    /// Hash of key, headers and value.
    pub content: u64,
    /// Offset of the stored record.
    pub offset: u64,
    /// Append time, ms since the Unix epoch.
    pub append_ms: i64,
    /// Expiry time of the entry, ns since the Unix epoch.
    pub until_ns: i64,
}

/// The node's idempotency keys, each kept for its topic's deduplication window.
pub struct Keys {
    /// Sharded by one byte of the hash, because resizing a table blocks publishes.
    tables: Box<[HashTable<DedupEntry>]>,
    count: usize,
    /// Min-heap of (expiry, key, partition). Windows differ by topic, so insertion order is not
    /// expiry order.
    by_end: BinaryHeap<Reverse<(i64, u128, u32)>>,
    count_max: usize,
    /// Secret seed that keeps clients from choosing colliding keys.
    seed: u64,
}

/// Mixes both halves of a key with the secret seed into a table hash.
#[allow(clippy::cast_possible_truncation)] // the halves of a product
fn table_hash(seed: u64, key: u128) -> u64 {
    let product = u128::from(key as u64 ^ seed) * u128::from((key >> 64) as u64 ^ seed.rotate_left(32));
    product as u64 ^ (product >> 64) as u64
}

/// Selects a shard, using hash bits that the table itself does not use.
fn table_of(hash: u64) -> usize {
    usize::from(hash.to_be_bytes()[3])
}

impl Keys {
    /// An empty table of at most `count_max` keys.
    #[must_use]
    pub fn new(count_max: usize) -> Self {
        let tables = vec![HashTable::new(); TABLES_COUNT].into_boxed_slice();
        Self { tables, count: 0, by_end: BinaryHeap::new(), count_max, seed: RandomState::new().hash_one(0) }
    }

    /// Returns the number of tracked keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.count
    }

    /// Returns whether no keys are tracked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the unexpired entry for a key in one partition.
    #[must_use]
    pub fn find(&self, key: u128, handle: u32, now_ns: i64) -> Option<DedupEntry> {
        let known = |e: &DedupEntry| e.key == key && e.handle == handle && e.until_ns > now_ns;
        let hash = table_hash(self.seed, key);
        self.tables[table_of(hash)].find(hash, known).copied()
    }

    /// Returns an unexpired entry for a key in any partition.
    #[must_use]
    pub fn find_anywhere(&self, key: u128, now_ns: i64) -> Option<DedupEntry> {
        let known = |e: &DedupEntry| e.key == key && e.until_ns > now_ns;
        let hash = table_hash(self.seed, key);
        self.tables[table_of(hash)].find(hash, known).copied()
    }

    /// Ensures that there is capacity for one more key.
    ///
    /// # Errors
    /// `too_many_requests` if the table is full. Unexpired keys are never evicted.
    pub fn reserve(&mut self, now_ns: i64) -> Result<(), Problem> {
        self.reserve_many(1, now_ns)
    }

    /// Like [`Keys::reserve`], for `count` keys.
    pub fn reserve_many(&mut self, count: usize, now_ns: i64) -> Result<(), Problem> {
        let room = self.count_max.saturating_sub(count);
        self.expire(now_ns, (count + EXPIRED_MORE_COUNT).max(self.count.saturating_sub(room)));
        // Replicated keys can exceed the limit. That must not block a publish without keys.
        if count == 0 || self.count + count <= self.count_max {
            return Ok(());
        }
        let bound = self.count_max;
        Err(Problem::new(
            Code::TooManyRequests,
            format!("the idempotency key table is full (dedup_keys_max is {bound}); retry after the deduplication window or publish without a key"),
        ))
    }

    /// Inserts a key after a successful [`Keys::reserve`].
    pub fn insert(&mut self, entry: DedupEntry) {
        self.by_end.push(Reverse((entry.until_ns, entry.key, entry.handle)));
        let seed = self.seed;
        let hash = table_hash(seed, entry.key);
        self.tables[table_of(hash)].insert_unique(hash, entry, |e| table_hash(seed, e.key));
        self.count += 1;
    }

    /// Inserts a key read from the log. If a partition has the key twice, the later record wins.
    ///
    /// The limit is not enforced, so acknowledged keys are never lost. New keys are rejected until
    /// there is capacity.
    pub fn restore(&mut self, entry: DedupEntry, now_ns: i64) {
        if entry.until_ns <= now_ns {
            return;
        }
        let same = |e: &DedupEntry| e.key == entry.key && e.handle == entry.handle;
        let hash = table_hash(self.seed, entry.key);
        match self.tables[table_of(hash)].find_mut(hash, same) {
            Some(known) if known.offset >= entry.offset => {}
            Some(known) => {
                *known = entry;
                self.by_end.push(Reverse((entry.until_ns, entry.key, entry.handle)));
            }
            None => self.insert(entry),
        }
    }

    /// Removes the key of a truncated record.
    pub(crate) fn remove(&mut self, key: u128, handle: u32, offset: u64) {
        let same = |e: &DedupEntry| e.key == key && e.handle == handle && e.offset == offset;
        let hash = table_hash(self.seed, key);
        if let Ok(slot) = self.tables[table_of(hash)].find_entry(hash, same) {
            slot.remove();
            self.count -= 1;
        }
    }

    /// Extends all keys that are live at `start_ns` by the length of the downtime
    /// `start_ns..end_ns`.
    pub fn extend_by_downtime(&mut self, start_ns: i64, end_ns: i64) {
        self.retain(|entry| entry.until_ns > start_ns);
        for entry in self.tables.iter_mut().flatten() {
            entry.until_ns = entry.until_ns.saturating_add((end_ns - start_ns).max(0));
        }
        self.by_end = self.tables.iter().flatten().map(|e| Reverse((e.until_ns, e.key, e.handle))).collect();
    }

    /// Extends the keys of the given partitions to their new deduplication windows. Never shortens
    /// an entry.
    pub(crate) fn extend(&mut self, windows_s: &HashMap<u32, u64>, until_ns: impl Fn(i64, u64) -> i64) {
        for entry in self.tables.iter_mut().flatten() {
            let Some(&window_s) = windows_s.get(&entry.handle) else { continue };
            let later_ns = until_ns(entry.append_ms, window_s);
            if later_ns > entry.until_ns {
                entry.until_ns = later_ns;
                self.by_end.push(Reverse((later_ns, entry.key, entry.handle)));
            }
        }
    }

    /// Removes the keys of purged partitions.
    pub fn forget(&mut self, handles: &HashSet<u32>) {
        if !self.is_empty() {
            self.retain(|entry| !handles.contains(&entry.handle));
            self.by_end.retain(|Reverse((_, _, handle))| !handles.contains(handle));
        }
    }

    fn retain(&mut self, stays: impl Fn(&DedupEntry) -> bool) {
        self.tables.iter_mut().for_each(|table| table.retain(|entry| stays(entry)));
        self.count = self.tables.iter().map(HashTable::len).sum();
    }

    /// Removes slightly more than `count` expired keys ahead of replicated keys, which bypass
    /// [`Keys::reserve`].
    pub(crate) fn expire_for_replicated(&mut self, count: usize, now_ns: i64) {
        self.expire(now_ns, count + EXPIRED_MORE_COUNT);
    }

    /// Removes up to `count_max` expired keys.
    pub(crate) fn expire(&mut self, now_ns: i64, count_max: usize) {
        let mut count = 0;
        while let Some(&Reverse((until, key, handle))) = self.by_end.peek() {
            if until > now_ns || count == count_max {
                break;
            }
            self.by_end.pop();
            let same = |e: &DedupEntry| e.key == key && e.handle == handle && e.until_ns == until;
            let hash = table_hash(self.seed, key);
            if let Ok(slot) = self.tables[table_of(hash)].find_entry(hash, same) {
                slot.remove();
                self.count -= 1;
                count += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::batch::key_hash;

    #[test]
    fn restored_keys_may_exceed_the_limit_and_keep_their_window() {
        let mut keys = Keys::new(1);
        let entry = |name: &[u8], offset, until_ns| DedupEntry {
            key: key_hash(name),
            handle: 0,
            content: 1,
            offset,
            append_ms: 0,
            until_ns,
        };
        for known in [entry(b"a", 4, 50), entry(b"b", 5, 60), entry(b"a", 6, 70), entry(b"a", 4, 50)] {
            keys.restore(known, 0);
        }
        keys.restore(entry(b"over", 7, 10), 10);
        assert_eq!((keys.len(), keys.find(key_hash(b"a"), 0, 0)), (2, Some(entry(b"a", 6, 70))));
        assert_eq!(keys.reserve(50).unwrap_err().code, Code::TooManyRequests);
        keys.extend_by_downtime(55, 1_055);
        assert!(keys.find(key_hash(b"b"), 0, 1_059).is_some() && keys.reserve(1_059).is_err());
        assert_eq!(keys.find(key_hash(b"b"), 0, 1_060), None);
        assert_eq!(keys.reserve(1_070), Ok(()));
    }

    #[test]
    fn reserve_removes_expired_keys_incrementally() {
        let mut keys = Keys::new(1_000);
        let entry = |number: u64, until_ns| DedupEntry {
            key: key_hash(&number.to_le_bytes()),
            handle: 0,
            content: 1,
            offset: number,
            append_ms: 0,
            until_ns,
        };
        (0..1_000).for_each(|number| keys.insert(entry(number, 10)));
        keys.reserve(10).unwrap();
        assert_eq!(keys.len(), 1_000 - 1 - EXPIRED_MORE_COUNT);
        // An expired key can be reused even before it is removed.
        for again in [entry(998, 20), entry(999, 20)] {
            assert_eq!(keys.find(again.key, 0, 10), None);
            keys.insert(again);
            assert_eq!(keys.find(again.key, 0, 10), Some(again));
        }
        keys.reserve_many(500, 10).unwrap();
        assert!(keys.len() <= 500);
        keys.reserve_many(998, 10).unwrap();
        assert_eq!(keys.reserve_many(999, 10).unwrap_err().code, Code::TooManyRequests);
        assert_eq!((keys.len(), keys.find(entry(999, 20).key, 0, 19)), (2, Some(entry(999, 20))));
        // Downtime does not revive expired keys.
        keys.insert(entry(1, 15));
        keys.extend_by_downtime(15, 1_000);
        assert_eq!((keys.len(), keys.find(entry(1, 15).key, 0, 15)), (2, None));
    }

    #[test]
    fn a_long_window_does_not_keep_keys_of_a_short_one() {
        let mut keys = Keys::new(2);
        for (name, until_ns) in [(b"a", 1000), (b"b", 10)] {
            keys.reserve(0).unwrap();
            let key = key_hash(name);
            keys.insert(DedupEntry { key, handle: 0, content: 1, offset: 4, append_ms: 0, until_ns });
        }
        keys.reserve(10).unwrap();
        assert_eq!((keys.len(), keys.find_anywhere(key_hash(b"a"), 10).is_some()), (1, true));
    }

    #[test]
    fn full_key_table_rejects_until_keys_expire() {
        let mut keys = Keys::new(1);
        let key = key_hash(b"k");
        let entry = DedupEntry { key, handle: 3, content: 1, offset: 4, append_ms: 0, until_ns: 100 };
        keys.reserve(0).unwrap();
        keys.insert(entry);
        assert_eq!(keys.find(key, 3, 99), Some(entry));
        assert_eq!((keys.find(key, 2, 99), keys.find_anywhere(key, 99)), (None, Some(entry)));
        assert_eq!(keys.reserve(99).unwrap_err().code, Code::TooManyRequests);
        assert_eq!(keys.find(key, 3, 100), None);
        keys.reserve(100).unwrap();
        assert!(keys.is_empty());
    }
}
