//! When the oldest record was appended that can be read of what memory has let go of.
//!
//! In: partitions whose oldest record on disk, or in the cloud, went or is over, and what was found behind it. Out: where to
//! look, the oldest times first. Invariants: the time that a partition shows is never later than that of its oldest record, and
//! is that time unless the partition is in doubt; each is in doubt once a tier; no look goes over what an earlier one passed.

use super::partition::Tier;
use super::stored::{Lifespans, StoredBatch};
use super::time::whole_second;
use super::{Batch, Log};
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeSet;

/// Partitions of one tier whose time may be too early.
#[derive(Default)]
struct Doubts {
    /// By the time that they show.
    by_time: BTreeSet<(i64, u32)>,
    handles: HashSet<u32>,
    /// Offsets below which nothing of a partition can be read, where a look found them.
    passed: HashMap<u32, u64>,
}

/// Those of a log.
#[derive(Default)]
pub(super) struct Oldest {
    disk: Doubts,
    cloud: Doubts,
}

impl Oldest {
    fn of(&mut self, tier: Tier) -> &mut Doubts {
        match tier {
            Tier::Disk => &mut self.disk,
            Tier::Cloud => &mut self.cloud,
        }
    }

    /// Forgets partitions whose topics are gone.
    pub(super) fn forget(&mut self, handles: &HashSet<u32>) {
        for doubts in [&mut self.disk, &mut self.cloud] {
            doubts.by_time.retain(|(_, handle)| !handles.contains(handle));
            doubts.handles.retain(|handle| !handles.contains(handle));
            doubts.passed.retain(|handle, _| !handles.contains(handle));
        }
    }
}

/// Where the oldest record of a partition is to be looked for in a tier: offsets `[from, end)`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InDoubt {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Nothing below this offset can be read from the tier.
    pub from: u64,
    /// Where the next tier begins.
    pub end: u64,
}

impl Log {
    /// The oldest record of a partition in a tier may be another by now.
    pub(super) fn doubt(&mut self, handle: u32, tier: Tier) {
        let part = self.part(handle);
        let held = if tier == Tier::Disk { part.moved } else { part.in_cloud() };
        let doubts = self.oldest.of(tier);
        if held.records > 0 && doubts.handles.insert(handle) {
            doubts.by_time.insert((held.oldest_ns, handle));
        }
    }

    /// The same, where a look could not be had.
    pub fn doubt_again(&mut self, topic_id: u64, partition: u16, tier: Tier) {
        if let Some(handle) = self.known_part(topic_id, partition) {
            self.doubt(handle, tier);
        }
    }

    /// Partitions in doubt that show the oldest times, at most `count_max`. They are so no longer: each is to be looked at.
    pub fn take_doubts(&mut self, tier: Tier, count_max: usize) -> Vec<InDoubt> {
        let mut found = Vec::new();
        for _ in 0..count_max {
            let Some((_, handle)) = self.oldest.of(tier).by_time.pop_first() else { break };
            self.oldest.of(tier).handles.remove(&handle);
            let offsets = self.in_doubt(handle, tier);
            if !offsets.is_empty() {
                let part = self.part(handle);
                let (topic_id, partition) = (self.topics.get(part.topic).id, part.number);
                found.push(InDoubt { topic_id, partition, from: offsets.start, end: offsets.end });
            }
        }
        found
    }

    /// The offsets of a partition in a tier that may have its oldest record.
    fn in_doubt(&mut self, handle: u32, tier: Tier) -> std::ops::Range<u64> {
        let passed = self.oldest.of(tier).passed.get(&handle).copied().unwrap_or_default();
        let part = self.part(handle);
        match tier {
            Tier::Disk => part.low.max(part.cold_end()).max(passed)..part.memory_low(),
            Tier::Cloud => part.low.max(passed)..part.cold_end(),
        }
    }

    /// Looks for the oldest record on disk among batches that follow what was passed; `false`: it is behind them.
    pub fn find_on_disk(&mut self, batches: &[StoredBatch], lifespans: &Lifespans) -> bool {
        for batch in batches {
            let Some(handle) = self.known_part(batch.topic_id, batch.partition) else { return true };
            let offsets = self.in_doubt(handle, Tier::Disk);
            if batch.base >= offsets.end {
                return true; // memory has it
            }
            if batch.end() <= offsets.start {
                continue;
            }
            if self.weigh(handle, batch, lifespans, offsets.start).records > 0 {
                self.parts[handle as usize].moved.oldest_ns = batch.append_ns;
                return true;
            }
            self.oldest.disk.passed.insert(handle, batch.end());
        }
        false
    }

    /// Looks for the oldest record in the cloud among batches that follow what was passed, and reach up to `end`; `false`: it is
    /// behind them.
    pub fn find_in_cloud<'a>(
        &mut self,
        topic_id: u64,
        partition: u16,
        batches: impl Iterator<Item = Batch<'a>>,
        end: u64,
    ) -> bool {
        let Some(handle) = self.known_part(topic_id, partition) else { return true };
        let offsets = self.in_doubt(handle, Tier::Cloud);
        // As these records are counted.
        let until_ns = self.lifetimes.moved_until_ns(handle);
        for batch in batches {
            if batch.base >= offsets.end {
                return true; // all went meanwhile
            }
            let mut is_there = false;
            self.each_expiry(handle, &batch.envelope, batch.bytes, |offset, expiry_ns| {
                let is_over = expiry_ns != 0 && whole_second(expiry_ns) <= until_ns;
                is_there |= !is_over && offsets.contains(&offset);
            });
            if is_there {
                if let Some(cold) = &mut self.parts[handle as usize].cold {
                    cold.held.oldest_ns = batch.envelope.append_ns;
                }
                return true;
            }
        }
        self.oldest.cloud.passed.insert(handle, end);
        end >= offsets.end
    }
}

#[cfg(test)]
mod tests;
