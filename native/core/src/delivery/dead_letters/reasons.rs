//! Remembers why consumers failed records, for their dead letters. Reasons are not persisted.

use super::RecordId;
use std::collections::HashMap;
use std::sync::Arc;

/// Memory for the newest reasons. About as much again may hold older ones.
const GENERATION_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Approximate size of a map entry, without its text.
const ENTRY_BYTES: usize = 64;

/// The last failure reason of each record. At the memory limit, the older half is evicted.
#[derive(Default)]
pub struct FailureReasons {
    newer: HashMap<RecordId, Arc<str>>,
    older: HashMap<RecordId, Arc<str>>,
    /// An upper bound for the size of `newer`. Removals do not lower it.
    newer_bytes: usize,
}

impl FailureReasons {
    /// Returns `true` if no record has a reason.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.newer.is_empty() && self.older.is_empty()
    }

    /// Returns the last reason of a record.
    #[must_use]
    pub fn get(&self, record: RecordId) -> Option<&str> {
        self.newer.get(&record).or_else(|| self.older.get(&record)).map(|reason| &**reason)
    }

    /// Sets the reason of `records`, which share one copy of the text.
    pub fn insert(&mut self, records: impl IntoIterator<Item = RecordId>, reason: &str) {
        if self.newer_bytes > GENERATION_BYTES_MAX {
            self.evict_if_full();
        }
        let reason: Arc<str> = reason.into();
        self.newer_bytes += reason.len();
        for record in records {
            self.newer.insert(record, Arc::clone(&reason));
            self.newer_bytes += ENTRY_BYTES;
        }
    }

    /// Forgets the reason of a record.
    pub fn remove(&mut self, record: RecordId) {
        self.newer.remove(&record);
        self.older.remove(&record);
    }

    fn evict_if_full(&mut self) {
        let size = |reason: &Arc<str>| ENTRY_BYTES + reason.len().div_ceil(Arc::strong_count(reason));
        self.newer_bytes = self.newer.values().map(size).sum();
        // The margin keeps the next count at least a quarter of the limit away.
        if self.newer_bytes > GENERATION_BYTES_MAX / 4 * 3 {
            self.older = std::mem::take(&mut self.newer);
            self.newer_bytes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(offset: u64) -> RecordId {
        ((1, 0), offset)
    }

    #[test]
    fn only_the_oldest_reasons_are_evicted() {
        let (mut reasons, text) = (FailureReasons::default(), "x".repeat(1_024));
        (0..50_000).for_each(|offset| reasons.insert([record(offset)], &text));
        let kept: Vec<_> = (0..50_000).filter(|offset| reasons.get(record(*offset)).is_some()).collect();
        assert!((7_000..16_000).contains(&kept.len()), "{} reasons", kept.len());
        assert_eq!(kept[0], 50_000 - kept.len() as u64);
    }

    #[test]
    fn removed_reasons_evict_nothing() {
        let (mut reasons, text) = (FailureReasons::default(), "x".repeat(1_024));
        reasons.insert([record(0)], "first");
        for offset in 1..50_000 {
            reasons.insert([record(offset)], &text);
            reasons.remove(record(offset));
        }
        assert_eq!(reasons.get(record(0)), Some("first"));
        reasons.remove(record(0));
        assert!(reasons.is_empty());
    }
}
