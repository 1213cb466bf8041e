//! The fingerprints of job ids, in groups that are freed as their jobs are settled.
//!
//! A fingerprint has no offset, so only a whole group can be removed. A group that is mostly settled is
//! therefore *reloaded*: the driver reads its sources again, and the ids of its unsettled jobs replace it.
//! Each reload at least halves a group, and a table keeps at most two ids per unsettled message.

use super::checks::PartitionId;
use super::indexed::IndexedKeys;
use super::settled_offsets::SettledOffsets;
use crate::batch::EVICTABLE_DELAY_S;
use crate::disk::KeyEntry;
use crate::log::clock::seconds;
use crate::offset_set::OffsetSet;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeMap;
use std::ops::Range;

/// Seconds after its last append for which a group is not reloaded. Most jobs are settled by then.
const RELOAD_DELAY_S: u64 = 5;
/// Seconds after which a reload that did not finish is tried again.
const RELOAD_RETRY_S: u64 = 60;

/// The offsets of a group's ids in one source and partition.
struct Span {
    offsets: Range<u64>,
    /// How many of `offsets` were unsettled at the last sweep, if it has seen them all.
    unsettled_count: Option<u64>,
}

#[derive(Default)]
struct Group {
    count: u64,
    /// By source and partition handle. A span is removed once it is settled.
    spans: HashMap<(u64, u32), Span>,
    /// The ids beyond two per unsettled message, at the last sweep.
    excess_count: u64,
    reload_from_ns: i64,
}

/// Selects the ids of one group's unsettled jobs from its sources. It may run on any thread.
#[derive(Default)]
pub struct JobIdReload {
    /// The unsettled offsets, by source and partition. Each partition has its handle.
    unsettled: BTreeMap<(u64, PartitionId), (u32, OffsetSet)>,
    /// By source, handle and offset. A source can have an entry twice.
    found: BTreeMap<(u64, u32, u64), KeyEntry>,
}

impl JobIdReload {
    /// Returns the sources to read.
    #[must_use]
    pub fn sources(&self) -> Vec<u64> {
        let mut sources: Vec<u64> = self.unsettled.keys().map(|(source, _)| *source).collect();
        sources.dedup();
        sources
    }

    /// Keeps an entry of `source` if it is the id of an unsettled job.
    pub fn add(&mut self, source: u64, entry: &KeyEntry) {
        if entry.job_delay_s.is_some_and(|delay_s| delay_s != EVICTABLE_DELAY_S)
            && let Some((handle, offsets)) = self.unsettled.get(&(source, (entry.topic_id, entry.partition)))
            && offsets.contains(entry.offset)
        {
            self.found.insert((source, *handle, entry.offset), *entry);
        }
    }
}

/// Fingerprints whose groups are removed once all of their jobs are settled.
pub(super) struct JobIdTable {
    /// A group's expiry time is its last append time. It only orders eviction.
    pub indexed: IndexedKeys,
    groups: BTreeMap<u16, Group>,
    /// The group that is being reloaded, unless it has changed since.
    reloading: Option<u16>,
}

impl JobIdTable {
    pub(super) fn new() -> Self {
        Self { indexed: IndexedKeys::new(), groups: BTreeMap::new(), reloading: None }
    }

    pub(super) fn insert(&mut self, (source, handle): (u64, u32), entry: &KeyEntry) {
        let number = self.indexed.insert(source, entry, 0, entry.append_ns.max(1));
        self.reloading.take_if(|reloading| *reloading == number);
        let group = self.groups.entry(number).or_default();
        group.count += 1;
        group.reload_from_ns = group.reload_from_ns.max(entry.append_ns + seconds(RELOAD_DELAY_S));
        let first = Span { offsets: entry.offset..entry.offset, unsettled_count: None };
        let span = group.spans.entry((source, handle)).or_insert(first);
        span.offsets = span.offsets.start.min(entry.offset)..span.offsets.end.max(entry.offset + 1);
        span.unsettled_count = None;
    }

    fn remove(&mut self, number: u16) {
        self.reloading.take_if(|reloading| *reloading == number);
        self.groups.remove(&number);
        self.indexed.remove_group(number);
    }

    /// Removes the oldest groups until at most `count_max` keys are left. Returns the number removed.
    pub(super) fn evict(&mut self, count_max: usize) -> usize {
        let count_before = self.indexed.count();
        while self.indexed.count() > count_max {
            self.remove(self.indexed.first_to_expire().expect("the keys are in a group"));
        }
        count_before - self.indexed.count()
    }

    /// Removes the groups whose jobs are all settled, and counts the excess ids of the others.
    pub(super) fn remove_settled(&mut self, settled: &SettledOffsets) {
        let mut empty = Vec::new();
        for (number, group) in &mut self.groups {
            let mut unsettled_count = 0;
            group.spans.retain(|(_, handle), span| {
                unsettled_count += span.count_unsettled(settled, *handle);
                span.unsettled_count != Some(0)
            });
            group.excess_count = group.count.saturating_sub(2 * unsettled_count);
            empty.extend(group.spans.is_empty().then_some(*number));
        }
        for number in empty {
            self.remove(number);
        }
        self.indexed.purge_removed();
    }

    /// Begins to reload the group with the most excess ids, if any. `ids` maps a handle to its partition.
    pub(super) fn begin_reload(
        &mut self,
        settled: &SettledOffsets,
        ids: impl Fn(u32) -> PartitionId,
        now_ns: i64,
    ) -> Option<JobIdReload> {
        let due = self.groups.iter_mut().filter(|(_, it)| it.excess_count > 0 && it.reload_from_ns <= now_ns);
        let (number, group) = due.max_by_key(|(_, group)| group.excess_count)?;
        group.reload_from_ns = now_ns + seconds(RELOAD_RETRY_S);
        self.reloading = Some(*number);
        let unsettled = group.spans.iter().map(|(&(source, handle), span)| {
            let offsets = match settled.0.get(&handle) {
                Some(settled) => settled.offsets.missing_from(span.offsets.clone()).into_iter().collect(),
                None => std::iter::once(span.offsets.clone()).collect(),
            };
            ((source, ids(handle)), (handle, offsets))
        });
        Some(JobIdReload { unsettled: unsettled.collect(), found: BTreeMap::new() })
    }

    /// Replaces a group with the ids that the last reload has found in all of its sources.
    pub(super) fn finish_reload(&mut self, reload: &JobIdReload) {
        let Some(number) = self.reloading else { return };
        self.remove(number);
        for (&(source, handle, _), entry) in &reload.found {
            self.insert((source, handle), entry);
        }
    }

    /// Forgets purged or dropped partitions.
    pub(super) fn forget(&mut self, handles: &HashSet<u32>) {
        self.reloading = None;
        for group in self.groups.values_mut() {
            group.spans.retain(|(_, handle), _| !handles.contains(handle));
        }
    }
}

impl Span {
    /// Returns the number of unsettled offsets. It counts again only if a report may have changed them.
    fn count_unsettled(&mut self, settled: &SettledOffsets, handle: u32) -> u64 {
        let Range { start, end } = self.offsets;
        let Some(settled) = settled.0.get(&handle) else { return end - start };
        if start < settled.offset || (start < settled.reported.end && settled.reported.start < end) {
            self.unsettled_count = None;
        }
        *self.unsettled_count.get_or_insert_with(|| end - start - settled.offsets.count(start..end))
    }
}
