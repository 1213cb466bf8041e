//! Replaced ranges: the offsets of the jobs that a later record with their idempotency key has replaced.
//!
//! They are stored and replicated like settled ranges, but each page has a fixed block of offsets, so the
//! leader can rewrite a page while an earlier version waits for its commit. The leader also notes which
//! records have started. It adds the other replaced ones to the settled ranges, which frees their space.
//!
//! Starts are known only in memory and for one epoch. A record whose start is unknown is not removed. A crash
//! between a replacing record and its page affects only an unacknowledged publish, and the retry or the first
//! scan of that record writes the page again.

mod leader;

use super::pages::SettledPage;
use crate::log::offsets::PartitionId;
use crate::log::topics::record_kinds::REPLACED_RANGES;
use crate::log::{RemoteRequest, seconds};
use crate::offset_set::OffsetSet;
use hashbrown::HashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Offsets in a page.
const BLOCK_OFFSETS: u64 = 1_024;
/// Offsets below the log start offset that stay listed, so that a subscription which has not reached them
/// does not count them as lost.
const REMOVED_OFFSETS_KEPT: u64 = 1 << 20;
/// Ranges of started offsets that a leader remembers for a partition.
pub const STARTED_RANGES_MAX: usize = 65_536;
/// Seconds after the end of its last lease for which a subscription counts as active in a partition.
const ACTIVE_READER_S: u64 = 600;

/// The committed replaced offsets of one partition.
#[derive(Default)]
pub struct Replaced {
    offsets: OffsetSet,
    /// The version in which each page last changed, by its first offset, and the reverse.
    versions: BTreeMap<u64, u64>,
    pages: BTreeMap<u64, u64>,
}

impl Replaced {
    /// Returns the offsets. Some may be below the log start offset.
    #[must_use]
    pub fn offsets(&self) -> &OffsetSet {
        &self.offsets
    }

    /// Returns a number that grows whenever offsets are added.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.pages.last_key_value().map_or(0, |(version, _)| *version)
    }

    /// Iterates over the blocks of offsets that have changed after `version`.
    pub fn blocks_since(&self, version: u64) -> impl Iterator<Item = Range<u64>> + '_ {
        self.pages.range(version + 1..).map(|(_, first)| *first..first.saturating_add(BLOCK_OFFSETS))
    }
}

/// What the leader of a partition knows in one epoch.
#[derive(Default)]
pub(in crate::log) struct Led {
    epoch: u32,
    /// The replaced offsets whose pages are not committed.
    uncommitted: OffsetSet,
    /// From this offset on, a record that is not in `started` was never delivered.
    known_from: u64,
    started: OffsetSet,
    /// The replaced offsets that were never delivered, and are not in the settled ranges yet.
    removable: OffsetSet,
    /// The ids of the redrive topics whose copies were told that their jobs are not replaced.
    pub copies_topics: BTreeSet<u64>,
    /// By subscription id, the highest offset that it has delivered, and until when it counts as active.
    readers: HashMap<u64, (u64, i64)>,
}

impl Led {
    /// Returns whether any subscription has delivered a record, if that is known.
    pub fn has_started(&self, offset: u64) -> Option<bool> {
        let has_started = self.started.contains(offset);
        (has_started || offset >= self.known_from).then_some(has_started)
    }

    /// Returns whether an active subscription has delivered only records below `offset`.
    pub fn has_reader_behind(&mut self, offset: u64, now_ns: i64) -> bool {
        self.readers.retain(|_, (_, active_until_ns)| *active_until_ns > now_ns);
        self.readers.values().any(|(highest, _)| *highest < offset)
    }
}

/// The replaced ranges of the stored partitions.
#[derive(Default)]
pub struct ReplacedRanges {
    by_partition: HashMap<PartitionId, Replaced>,
    led: HashMap<PartitionId, Led>,
    /// The pages to append at the end of the tick.
    unwritten: BTreeMap<PartitionId, BTreeSet<u64>>,
    with_removable: BTreeSet<PartitionId>,
    version: u64,
    /// The requests to other partitions that the driver has yet to take.
    pub remote_requests: Vec<RemoteRequest>,
}

impl ReplacedRanges {
    /// Returns a partition's replaced offsets, unless it has none.
    #[inline]
    #[must_use]
    pub fn of(&self, partition_id: PartitionId) -> Option<&Replaced> {
        self.by_partition.get(&partition_id)
    }

    /// Returns whether a record has been replaced.
    #[inline]
    #[must_use]
    pub fn contains(&self, partition_id: PartitionId, offset: u64) -> bool {
        self.of(partition_id).is_some_and(|it| it.offsets.contains(offset))
    }

    /// Returns whether subscriptions must pass a partition's deliveries to [`ReplacedRanges::note_started`].
    #[inline]
    pub fn tracks_starts(&self, partition_id: PartitionId) -> bool {
        self.led.contains_key(&partition_id)
    }

    /// Records that a subscription has leased a record until `until_ns`.
    pub fn note_started(&mut self, partition_id: PartitionId, subscription: u64, offset: u64, until_ns: i64) {
        let Some(led) = self.led.get_mut(&partition_id) else { return };
        let (highest, active_until_ns) = led.readers.entry(subscription).or_default();
        (*highest, *active_until_ns) =
            (offset.max(*highest), until_ns.saturating_add(seconds(ACTIVE_READER_S)));
        led.removable.remove(offset..offset + 1);
        led.started.insert(offset..offset + 1);
        if led.started.range_count() > STARTED_RANGES_MAX {
            let oldest_end = led.started.within(0..u64::MAX).next().map_or(0, |range| range.end);
            led.known_from = led.known_from.max(oldest_end);
            led.started.remove_ranges_below(oldest_end);
        }
    }

    /// Stops sending a partition's replacements to a redrive topic, which has no unsettled copies.
    pub fn forget_copies_topic(&mut self, partition_id: PartitionId, topic_id: u64) {
        if let Some(led) = self.led.get_mut(&partition_id) {
            led.copies_topics.remove(&topic_id);
        }
    }

    /// Returns whether pages wait for the end of the tick.
    #[inline]
    pub(in crate::log) fn has_unwritten(&self) -> bool {
        !self.unwritten.is_empty()
    }

    /// Applies a committed page, and forgets the ranges far below `retained_start`.
    pub(super) fn apply(&mut self, page: SettledPage, retained_start: u64) {
        let SettledPage { partition_id, key, ranges, .. } = page;
        let stored = self.by_partition.entry(partition_id).or_default();
        if let Some(version) = stored.versions.remove(&key) {
            stored.pages.remove(&version);
        }
        if let Some(ranges) = ranges {
            if let Some(led) = self.led.get_mut(&partition_id) {
                for range in &ranges {
                    led.uncommitted.remove(range.clone());
                }
            }
            self.version += 1;
            stored.versions.insert(key, self.version);
            stored.pages.insert(self.version, key);
            stored.offsets.extend(ranges);
        }
        stored.offsets.remove_ranges_below(retained_start.saturating_sub(REMOVED_OFFSETS_KEPT));
        if stored.versions.is_empty() {
            self.by_partition.remove(&partition_id);
        }
    }

    /// Forgets a partition that was purged, or whose slot was dropped. Returns the deletions of its pages.
    pub(in crate::log) fn forget(&mut self, partition_id: PartitionId) -> Vec<SettledPage> {
        self.led.remove(&partition_id);
        self.unwritten.remove(&partition_id);
        let keys = self.by_partition.remove(&partition_id).into_iter().flat_map(|it| it.versions.into_keys());
        keys.map(|key| page(partition_id, key, None)).collect()
    }

    /// Returns the pages that start at `keys`, and the deletions of those far below `start_offset`.
    fn changes(
        &self,
        partition_id: PartitionId,
        keys: &BTreeSet<u64>,
        start_offset: u64,
    ) -> Vec<SettledPage> {
        let stored = self.by_partition.get(&partition_id);
        let sets = [stored.map(|it| &it.offsets), self.led.get(&partition_id).map(|it| &it.uncommitted)];
        let is_obsolete =
            |key: &u64| key.saturating_add(BLOCK_OFFSETS + REMOVED_OFFSETS_KEPT) <= start_offset;
        let written = keys.iter().copied().filter(|key| !is_obsolete(key)).map(|key| {
            let block = key..key.saturating_add(BLOCK_OFFSETS);
            let all: OffsetSet = sets.iter().flatten().flat_map(|set| set.within(block.clone())).collect();
            page(partition_id, key, Some(all.within(block).collect()))
        });
        let obsolete = stored.into_iter().flat_map(|it| it.versions.keys().copied()).take_while(is_obsolete);
        written.chain(obsolete.map(|key| page(partition_id, key, None))).collect()
    }
}

fn page(partition_id: PartitionId, key: u64, ranges: Option<Vec<Range<u64>>>) -> SettledPage {
    SettledPage { kind: REPLACED_RANGES, partition_id, key, ranges }
}

/// Returns the keys and values of the `$sys.subscriptions` records that list `offsets` as replaced.
#[must_use]
pub fn replaced_range_records(
    partition_id: PartitionId,
    slot: u16,
    offsets: &OffsetSet,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let (mut records, mut from) = (Vec::new(), 0);
    while let Some(first) = offsets.within(from..u64::MAX).next().map(|range| range.start) {
        let start = first - first % BLOCK_OFFSETS;
        from = start.saturating_add(BLOCK_OFFSETS);
        let (key, value) =
            page(partition_id, start, Some(offsets.within(start..from).collect())).encode(slot);
        records.push((key, value.unwrap_or_default()));
    }
    records
}
