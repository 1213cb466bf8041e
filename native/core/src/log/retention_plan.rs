//! Computes the start offset that retention calls for, without removing anything.
//!
//! The leader of a replicated partition proposes the result; see [`super::start_offsets`].

use super::cold::ColdRange;
use super::lifetimes::Expiring;
use super::retention::Excess;
use super::stored::{Lifespans, StoredBatch};
use super::Log;
use crate::envelope::ENVELOPE_LEN;

/// The progress of a walk over a partition's disk or cloud data, which takes several calls.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    /// The local start offset when the walk began. The totals are invalid once it changes.
    low: u64,
    /// The proposed start offset.
    offset: u64,
    /// The readable data between the two.
    removed: Expiring,
}

impl Plan {
    /// Creates a plan that removes nothing yet.
    pub(super) fn new(low: u64) -> Self {
        Self { low, offset: low, removed: Expiring::default() }
    }
}

impl Log {
    /// Returns how far a led partition exceeds its limits, or `None` unless this node should
    /// propose a start offset. The previous proposal must have been applied first.
    pub(super) fn excess_to_propose(&self, handle: u32, now_ns: i64) -> Option<Excess> {
        let is_ready = self.decides_start(handle) && self.recorded_start(handle) <= self.part(handle).low;
        is_ready.then(|| self.excess_over_limits(handle, now_ns)).filter(|excess| !excess.is_none())
    }

    /// Returns a partition's handle if the last [`Log::overdue`] call started a plan for it.
    pub(super) fn planned_part(&self, topic_id: u64, number: u16) -> Option<u32> {
        self.known_part(topic_id, number).filter(|handle| self.starts.plans.contains_key(handle))
    }

    /// Returns the start offset that removes `excess` from a partition without evicted records.
    pub(super) fn plan_in_memory(&self, handle: u32, mut excess: Excess) -> u64 {
        let part = self.part(handle);
        let mut start = part.low;
        for (at, entry) in (0..).map_while(|at| Some((at, part.index.get(at)?))) {
            if excess.is_none() || start >= excess.end {
                break;
            }
            let (envelope, total, bytes) = self.stored_at(entry.position);
            let is_newest = part.index.get(at + 1).is_none_or(|next| next.base >= part.visible);
            let live =
                self.unexpired(handle, &envelope, &bytes[ENVELOPE_LEN..total], &(start..u64::MAX)).live;
            let live = Expiring { records: live, bytes: total as u64 };
            if !excess.takes(envelope.append_ns, live, is_newest) {
                if excess.records > 0 {
                    start = self.offset_after(handle, entry, start, excess.records);
                }
                break;
            }
            start = entry.base + u64::from(envelope.records_count);
            excess.subtract(live);
        }
        start.min(excess.end).max(part.low)
    }

    /// Extends a partition's plan over its next disk batches. Returns `true` if it removes all.
    pub(super) fn plan_stored(
        &mut self,
        handle: u32,
        batches: &[StoredBatch],
        lifespans: &Lifespans,
    ) -> bool {
        batches.iter().all(|batch| {
            let Some((mut plan, mut excess)) = self.resume_plan(handle) else { return false };
            if batch.end() <= plan.offset {
                return true;
            }
            let part = &mut self.parts[handle as usize];
            if batch.base >= part.memory_start() || part.cold.is_some() {
                return false;
            }
            if plan.offset == plan.low {
                part.moved.raise_oldest(batch.append_ns);
            }
            if excess.is_none() {
                return false;
            }
            // Records that are missing from the index count toward the excess, so they go first.
            let from = plan.offset.max(batch.base);
            let unlisted = (from - plan.offset).saturating_sub(self.lifetimes.unreadable_count(handle));
            excess.subtract(Expiring { records: unlisted, bytes: 0 });
            plan.removed.records += unlisted;
            let usage = self.usage_of(handle, batch, lifespans, from);
            let is_newest = plan.removed.records + usage.records >= self.visible_records(handle);
            let removed = Expiring { records: usage.records, bytes: usage.bytes };
            let to = if excess.takes(batch.append_ns, removed, is_newest) {
                batch.end()
            } else {
                self.stored_offset_after(handle, batch, lifespans, from, excess.records)
            };
            self.extend_plan(handle, plan, to.min(excess.end), removed) >= batch.end()
        })
    }

    /// Extends a partition's plan over its next cloud ranges. Returns `true` if it removes all and
    /// has not reached the end of the cloud-only data.
    pub(super) fn plan_cold(&mut self, handle: u32, ranges: &[ColdRange]) -> bool {
        ranges.iter().all(|range| {
            let Some((plan, excess)) = self.resume_plan(handle) else { return false };
            if range.end <= plan.offset {
                return true;
            }
            let Some(cold) = &mut self.parts[handle as usize].cold else { return false };
            if plan.offset == plan.low {
                cold.held.raise_oldest(range.oldest_ns);
            }
            let cold_end = cold.end;
            let held = self.live_from(handle, range, plan.offset);
            let is_newest = plan.removed.records + held.records >= self.visible_records(handle);
            let to = range.start_after(plan.offset, held, &excess, is_newest).min(cold_end);
            (range.end..cold_end).contains(&self.extend_plan(handle, plan, to, held))
        })
    }

    /// Returns a partition's plan and the excess that it leaves, unless the plan is outdated.
    fn resume_plan(&self, handle: u32) -> Option<(Plan, Excess)> {
        let plan = *self.starts.plans.get(&handle)?;
        let mut excess = self.excess_over_limits(handle, self.last_ns);
        excess.subtract(plan.removed);
        (plan.low == self.part(handle).low && self.decides_start(handle)).then_some((plan, excess))
    }

    /// Proposes the start offset `to` and returns the plan's new offset. `removed` is the size of
    /// the whole batch or range, which is exact whenever the walk continues.
    fn extend_plan(&mut self, handle: u32, mut plan: Plan, to: u64, removed: Expiring) -> u64 {
        if to > plan.offset {
            plan.offset = to;
            plan.removed.records += removed.records;
            plan.removed.bytes += removed.bytes;
            self.starts.plans.insert(handle, plan);
            self.propose_start(handle, to);
        }
        plan.offset
    }
}
