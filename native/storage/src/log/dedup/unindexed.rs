//! Searches the batches whose keys are in no window index yet.
//!
//! The first search of a complete region of the log leaves the fingerprints of its keys behind, and later
//! searches skip the regions that lack theirs. A publish pays nothing for this.

use super::Deduplicator;
use crate::arena::Slice;
use crate::disk::{self, Corruption, KeyEntry, KeyQuery};
use crate::log::memory::MemoryTier;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The size of a region. A batch belongs to the one in which it starts.
const REGION_BYTES: u64 = 128 * 1024;

/// The sorted fingerprints of a region, once it has been searched.
type Fingerprints = Arc<OnceLock<Box<[u32]>>>;

/// The fingerprints of the complete regions, by first LSN.
#[derive(Default)]
pub(super) struct RegionFilters(BTreeMap<u64, Fingerprints>);

impl RegionFilters {
    /// Drops the regions that end at or before `lsn`.
    pub(super) fn remove_below(&mut self, lsn: u64) {
        while let Some(first) = self.0.first_entry().filter(|first| first.key() + REGION_BYTES <= lsn) {
            first.remove();
        }
    }
}

/// The batches of one region that have idempotency keys. They can be searched without the engine's lock.
pub struct UnindexedKeyBatches {
    /// LSN of the first batch.
    pub first_lsn: u64,
    slices: Vec<Slice>,
    /// Positions of the batches, relative to `first_lsn`.
    keyed: Vec<u32>,
    fingerprints: Option<Fingerprints>,
}

impl UnindexedKeyBatches {
    /// Returns the matches of a query.
    ///
    /// # Errors
    /// A batch is corrupt.
    pub fn find(&self, query: &KeyQuery) -> Result<Vec<KeyEntry>, Corruption> {
        let parts: Vec<&[u8]> = self.slices.iter().map(|slice| &**slice).collect();
        let entries = disk::unindexed_entries(&parts, &self.keyed)?;
        if let Some(fingerprints) = &self.fingerprints {
            fingerprints.get_or_init(|| {
                let mut sorted: Box<[u32]> = entries.iter().map(|it| disk::fingerprint(it.key)).collect();
                sorted.sort_unstable();
                sorted
            });
        }
        Ok(entries.into_iter().filter(|entry| query.matches(entry)).collect())
    }
}

impl Deduplicator {
    /// Returns the keys in about `bytes_max` of the unindexed batches from `lsn` on, and the LSN after them.
    pub(in crate::log) fn unindexed_from(
        &mut self,
        lsn: u64,
        bytes_max: u64,
        memory: &MemoryTier,
    ) -> Result<(Vec<KeyEntry>, u64), Corruption> {
        self.untrack_keyed_batches_below(memory.evicted_lsn());
        let (lsns, head_lsn) = (&self.keyed_lsns, memory.ring().head_lsn());
        if lsns.back().is_none_or(|last| *last < lsn) {
            return Ok((Vec::new(), head_lsn));
        }
        let start = lsns.partition_point(|&at| at < lsn);
        let first_lsn = lsns[start];
        let end = lsns.partition_point(|&at| at < first_lsn + bytes_max);
        let end_lsn = lsns.get(end).copied().unwrap_or(head_lsn);
        let slices = memory.ring().range(first_lsn, end_lsn);
        let parts: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
        let keyed: Vec<u32> = lsns.range(start..end).map(|at| (at - first_lsn) as u32).collect();
        Ok((disk::unindexed_entries(&parts, &keyed)?, end_lsn))
    }

    /// Returns the newest unindexed batches below `below_lsn` that may match a query, or `None` if there
    /// are none.
    pub fn unindexed(
        &mut self,
        query: &KeyQuery,
        below_lsn: u64,
        memory: &MemoryTier,
    ) -> Option<UnindexedKeyBatches> {
        self.untrack_keyed_batches_below(memory.evicted_lsn());
        let (lsns, head_lsn) = (&self.keyed_lsns, memory.ring().head_lsn());
        let mut end = lsns.partition_point(|&at| at < below_lsn);
        loop {
            let region = lsns[end.checked_sub(1)?] / REGION_BYTES * REGION_BYTES;
            let start = lsns.partition_point(|&at| at < region);
            let end_lsn = lsns.get(end).copied().unwrap_or(head_lsn);
            let is_complete = region + REGION_BYTES <= end_lsn;
            let fingerprints = is_complete.then(|| &*self.region_filters.0.entry(region).or_default());
            let known = fingerprints.and_then(|it| it.get());
            if known.is_some_and(|it| it.binary_search(&query.fingerprint()).is_err()) {
                end = start;
                continue;
            }
            let first_lsn = lsns[start];
            return Some(UnindexedKeyBatches {
                first_lsn,
                slices: memory.ring().range(first_lsn, end_lsn),
                keyed: lsns.range(start..end).map(|at| (at - first_lsn) as u32).collect(),
                fingerprints: fingerprints.cloned(),
            });
        }
    }
}
