//! Computes the start offset that retention calls for, without removing anything.
//!
//! The leader of a replicated partition proposes the result; see [`super::start_offsets`].

use super::Retention;
use crate::envelope::ENVELOPE_LEN;
use crate::log::memory::MemoryTier;
use crate::log::partitions::Partitions;
use crate::log::partitions::cloud_range::CloudRange;
use crate::log::partitions::expiry_schedule::Expiring;
use crate::log::partitions::retention_excess::Excess;
use crate::log::partitions::stored_batch::{StoredBatch, TtlIndex};
use crate::log::replication::Replication;
use crate::log::storage::Storage;
use crate::log::topics::Topics;

/// The progress of a walk over a partition's disk or cloud data, which takes several calls.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    /// The local start offset when the walk began. The totals are invalid once it changes.
    pub(super) retained_start: u64,
    /// The proposed start offset.
    offset: u64,
    /// The readable data between the two.
    removed: Expiring,
}

impl Plan {
    /// Creates a plan that removes nothing yet.
    pub(crate) fn new(retained_start: u64) -> Self {
        Self { retained_start, offset: retained_start, removed: Expiring::default() }
    }
}

impl Retention {
    /// Returns a partition's handle if the last [`Log::overdue`] call started a plan for it.
    pub(super) fn planned_partition(&self, topic_id: u64, number: u16, topics: &Topics) -> Option<u32> {
        topics.find_partition(topic_id, number).filter(|handle| self.plans.contains_key(handle))
    }

    /// Extends a partition's plan over its next disk batches. Returns `true` if it removes all.
    pub(super) fn plan_stored(
        &mut self,
        handle: u32,
        batches: &[StoredBatch],
        ttls: &TtlIndex,
        storage: &mut Storage,
        replication: &mut Replication,
    ) -> bool {
        batches.iter().all(|batch| {
            let Some((mut plan, mut excess)) = self.resume_plan(handle, storage, replication) else {
                return false;
            };
            if batch.end() <= plan.offset {
                return true;
            }
            let partition = &mut storage.partitions[handle];
            if batch.base >= partition.memory_start() || partition.cloud.is_some() {
                return false;
            }
            if plan.offset == plan.retained_start {
                partition.on_disk.raise_oldest(batch.append_ns);
            }
            if excess.is_none() {
                return false;
            }
            // Records that are missing from the index count toward the excess, so they go first.
            let from = plan.offset.max(batch.base);
            let unlisted =
                (from - plan.offset).saturating_sub(storage.partitions.expiry.unreadable_count(handle));
            excess.subtract(Expiring { records: unlisted, bytes: 0 });
            plan.removed.records += unlisted;
            let usage = storage.partitions.usage_of(handle, batch, ttls, from, &storage.topics);
            let is_newest =
                plan.removed.records + usage.records >= storage.partitions.visible_records(handle);
            let removed = Expiring { records: usage.records, bytes: usage.bytes };
            let to = if excess.takes(batch.append_ns, removed, is_newest) {
                batch.end()
            } else {
                storage.partitions.stored_offset_after(
                    handle,
                    batch,
                    ttls,
                    from,
                    excess.records,
                    &storage.topics,
                )
            };
            self.extend_plan(handle, plan, to.min(excess.end), removed, storage, replication) >= batch.end()
        })
    }

    /// Extends a partition's plan over its next cloud ranges. Returns `true` if it removes all and
    /// has not reached the end of the cloud-only data.
    pub(super) fn plan_cloud(
        &mut self,
        handle: u32,
        ranges: &[CloudRange],
        storage: &mut Storage,
        replication: &mut Replication,
    ) -> bool {
        ranges.iter().all(|range| {
            let Some((plan, excess)) = self.resume_plan(handle, storage, replication) else { return false };
            if range.end <= plan.offset {
                return true;
            }
            let Some(cloud) = &mut storage.partitions[handle].cloud else { return false };
            if plan.offset == plan.retained_start {
                cloud.held.raise_oldest(range.oldest_ns);
            }
            let cloud_end = cloud.end;
            let held = storage.partitions.live_from(handle, range, plan.offset);
            let is_newest = plan.removed.records + held.records >= storage.partitions.visible_records(handle);
            let to = range.start_after(plan.offset, held, &excess, is_newest).min(cloud_end);
            (range.end..cloud_end).contains(&self.extend_plan(handle, plan, to, held, storage, replication))
        })
    }

    /// Returns a partition's plan and the excess that it leaves, unless the plan is outdated.
    fn resume_plan(
        &self,
        handle: u32,
        storage: &Storage,
        replication: &Replication,
    ) -> Option<(Plan, Excess)> {
        let plan = *self.plans.get(&handle)?;
        let mut excess = self.excess_over_limits(handle, storage.clock.now_ns(), storage, replication);
        excess.subtract(plan.removed);
        (plan.retained_start == storage.partitions[handle].retained_start
            && replication.decides_start(handle, &storage.partitions))
        .then_some((plan, excess))
    }

    /// Proposes the start offset `to` and returns the plan's new offset. `removed` is the size of
    /// the whole batch or range, which is exact whenever the walk continues.
    fn extend_plan(
        &mut self,
        handle: u32,
        mut plan: Plan,
        to: u64,
        removed: Expiring,
        storage: &mut Storage,
        replication: &mut Replication,
    ) -> u64 {
        if to > plan.offset {
            plan.offset = to;
            plan.removed.records += removed.records;
            plan.removed.bytes += removed.bytes;
            self.plans.insert(handle, plan);
            replication.propose_start(handle, to, &storage.topics, &storage.partitions, &mut storage.disk);
        }
        plan.offset
    }
}

impl Partitions {
    /// Returns the start offset that removes `excess` from a partition without evicted records.
    pub(super) fn plan_in_memory(
        &self,
        handle: u32,
        mut excess: Excess,
        topics: &Topics,
        memory: &MemoryTier,
    ) -> u64 {
        let partition = &self[handle];
        let mut start = partition.retained_start;
        for (at, entry) in (0..).map_while(|at| Some((at, partition.index.get(at)?))) {
            if excess.is_none() || start >= excess.end {
                break;
            }
            let (envelope, total, bytes) = memory.stored_at(entry.position);
            let is_newest = partition.index.get(at + 1).is_none_or(|next| next.base >= partition.visible);
            let live = self
                .unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &(start..u64::MAX), topics)
                .live;
            let live = Expiring { records: live, bytes: total as u64 };
            if !excess.takes(envelope.append_ns, live, is_newest) {
                if excess.records > 0 {
                    start = self.offset_after(handle, entry, start, excess.records, topics, memory);
                }
                break;
            }
            start = entry.base + u64::from(envelope.records_count);
            excess.subtract(live);
        }
        start.min(excess.end).max(partition.retained_start)
    }
}
