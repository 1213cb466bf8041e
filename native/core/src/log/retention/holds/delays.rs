//! Delay holds, which keep the age, size and count limits from removing a record that is not due.
//!
//! A subscription may not have read the record yet, and there may be none, so the log tracks delays
//! itself. A partition's holds are a few *steps* with ascending offsets and deadlines. A step keeps its
//! offset and all later ones until its deadline, so a record that is due before the last deadline needs
//! no step. Deadlines are rounded up, which makes a new step, and the record that stores it, rare.

use crate::batch;
use crate::log::clock::{seconds, LogClock};
use crate::log::replication::cluster_features::Feature;
use crate::log::topics::config::CleanupPolicy;
use crate::log::topics::internal::{key_in_slot, IN_SLOT};
use crate::log::topics::record_kinds::DELAY_HOLD;
use crate::log::Log;
use std::collections::BTreeMap;
use std::ops::Bound;

/// How long a record stays held after it is due, so that a consumer can lease it.
const GRACE_S: u64 = 600;
/// A deadline is later than necessary by this time, or by this fraction of the delay if that is more.
const SLACK_S_MIN: u64 = 60;
const SLACK_DIVISOR: i64 = 16;
/// Steps per partition. Beyond that, the last one is extended.
const STEPS_MAX: usize = 64;
const STEP_LEN: usize = 16;

type PartitionId = (u64, u16);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    offset: u64,
    until_ns: i64,
}

impl Step {
    fn is_active(self, clock: &LogClock) -> bool {
        // Downtime does not use up the grace period.
        let since_ns = self.until_ns.saturating_sub(seconds(GRACE_S));
        clock.now_ns() < self.until_ns || clock.now_ns() < clock.downtime.kept_until(since_ns, self.until_ns)
    }
}

/// The steps of one partition, as its `$sys.subscriptions` record stores them.
pub(crate) struct DelayRecord {
    partition_id: PartitionId,
    steps: Vec<Step>,
}

impl DelayRecord {
    /// Returns `None` for a record of another kind, or a tombstone.
    pub(crate) fn decode(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let [IN_SLOT, _, _, DELAY_HOLD, fields @ ..] = key else { return None };
        let (topic_id, number) = fields.get(8..)?.split_first_chunk()?;
        let partition_id = (u64::from_be_bytes(*topic_id), u16::from_be_bytes(number.try_into().ok()?));
        let step = |bytes: &[u8]| {
            let (offset, until_ns) = (bytes.first_chunk()?, bytes.last_chunk()?);
            Some(Step { offset: u64::from_le_bytes(*offset), until_ns: i64::from_le_bytes(*until_ns) })
        };
        Some(Self { partition_id, steps: value?.chunks_exact(STEP_LEN).filter_map(step).collect() })
    }
}

#[derive(Default)]
struct Steps {
    steps: Vec<Step>,
    /// Whether this node has written a record that covers them.
    is_stored: bool,
}

impl Steps {
    /// Adds steps, and drops those that an earlier one covers.
    fn merge(&mut self, more: &[Step]) {
        self.steps.extend(more);
        self.steps.sort_unstable();
        self.steps.dedup_by(|step, earlier| step.until_ns <= earlier.until_ns);
        if let Some(&last) = self.steps.get(STEPS_MAX..).and_then(<[Step]>::last) {
            self.steps.truncate(STEPS_MAX);
            self.steps[STEPS_MAX - 1].until_ns = last.until_ns;
        }
        self.is_stored = false;
    }

    fn covers(&self, needed: Step) -> bool {
        self.steps.iter().rev().any(|step| step.offset <= needed.offset && step.until_ns >= needed.until_ns)
    }

    fn encode(&self) -> Vec<u8> {
        self.steps
            .iter()
            .flat_map(|it| [it.offset.to_le_bytes(), it.until_ns.to_le_bytes()])
            .flatten()
            .collect()
    }
}

/// The delay holds of all partitions that this node stores.
#[derive(Default)]
pub(crate) struct DelayHolds {
    by_partition: BTreeMap<PartitionId, Steps>,
    /// The last partition that [`Log::partitions_held_by_delays`] has visited.
    visited: Option<PartitionId>,
}

impl DelayHolds {
    /// Applies a record from the log, a checkpoint or a snapshot. Holds only accumulate, so the order
    /// does not matter, and a record that is truncated later merely retains more.
    pub(crate) fn apply(&mut self, record: &DelayRecord) {
        self.by_partition.entry(record.partition_id).or_default().merge(&record.steps);
    }

    /// Returns the first offset that the limits must keep, or [`u64::MAX`].
    #[inline]
    pub(crate) fn held_from(&self, partition_id: PartitionId, clock: &LogClock) -> u64 {
        let steps = self.by_partition.get(&partition_id).map_or(&[][..], |it| &it.steps);
        steps.iter().find(|step| step.is_active(clock)).map_or(u64::MAX, |step| step.offset)
    }
}

impl Log {
    /// Holds the record that was just appended at `offset`, if its headers delay it.
    #[inline]
    pub(in crate::log) fn hold_if_delayed<'a>(
        &mut self,
        handle: u32,
        offset: u64,
        headers: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        if let Some(due_ns) = crate::delay::due_ns(headers, self.now_ns()) {
            self.hold_until_due(handle, offset, due_ns);
        }
    }

    /// Like [`Log::hold_if_delayed`], for each record of a verified batch that starts at `base`.
    pub(in crate::log) fn hold_delayed_batch(&mut self, handle: u32, base: u64, bytes: &[u8]) {
        let mut scratch = Vec::new();
        for (offset, record) in
            (base..).zip(batch::records(bytes, &mut scratch).into_iter().flatten().flatten())
        {
            self.hold_if_delayed(handle, offset, record.headers);
        }
    }

    #[inline(never)]
    fn hold_until_due(&mut self, handle: u32, offset: u64, due_ns: i64) {
        if !self.replication.features.supports(Feature::CLAIMS) {
            return;
        }
        let (partition_id, clock) = (self.hold_key(handle), &self.storage.clock);
        let (now_ns, held) =
            (clock.now_ns(), self.retention.delays.by_partition.entry(partition_id).or_default());
        let until_ns = due_ns.saturating_add(clock.ahead_of_wall_ns).saturating_add(seconds(GRACE_S));
        if !held.covers(Step { offset, until_ns }) {
            let slack_ns = (due_ns.saturating_sub(now_ns) / SLACK_DIVISOR).max(seconds(SLACK_S_MIN));
            held.steps.retain(|step| step.is_active(clock));
            held.merge(&[Step { offset, until_ns: until_ns.saturating_add(slack_ns) }]);
        }
        if !held.is_stored && self.storage.disk.has_disk() {
            let (slot, (topic_id, number)) = (self.storage.partitions[handle].slot, partition_id);
            let fields =
                [&[DELAY_HOLD][..], &[0; 8], &topic_id.to_be_bytes(), &number.to_be_bytes()].concat();
            let (key, value) = ([&key_in_slot(slot)[..], &fields].concat(), held.encode());
            let records = [(&key[..], Some(&value[..]))];
            held.is_stored =
                self.storage.record_subscriptions(slot, &records, now_ns, &mut self.replication).is_ok();
        }
    }

    /// Returns the first offset of a partition that its delays hold, or [`u64::MAX`].
    #[must_use]
    pub fn delay_hold(&self, handle: u32) -> u64 {
        self.retention.delays.held_from(self.hold_key(handle), &self.storage.clock)
    }

    /// Releases a partition's holds below `offset`, because every subscription has durably settled those
    /// records. This is not stored: the next leader finds it again.
    pub fn release_delay_holds(&mut self, handle: u32, offset: u64) {
        let (partition_id, end) = (self.hold_key(handle), self.storage.partitions[handle].end);
        let Some(held) = self.retention.delays.by_partition.get_mut(&partition_id) else { return };
        if offset >= end {
            self.retention.delays.by_partition.remove(&partition_id);
        } else {
            // The last of these steps may also cover later records.
            let passed = held.steps.partition_point(|step| step.offset <= offset);
            if passed > 0 {
                held.steps.drain(..passed - 1);
                held.steps[0].offset = offset;
            }
        }
    }

    /// Visits the next `count_max` partitions with holds, and drops the expired holds. Returns the led
    /// partitions that have a retention limit, and whose first record is held.
    pub fn partitions_held_by_delays(&mut self, count_max: usize) -> Vec<(u64, u16)> {
        let delays = &mut self.retention.delays;
        let after = delays.visited.map_or(Bound::Unbounded, Bound::Excluded);
        let ids = delays.by_partition.range((after, Bound::Unbounded)).map(|(id, _)| *id);
        let mut found: Vec<_> = ids.take(count_max).collect();
        delays.visited = found.last().copied().filter(|_| found.len() == count_max);
        found.retain(|&id| {
            let offset = self.retention.delays.held_from(id, &self.storage.clock);
            if offset == u64::MAX {
                self.retention.delays.by_partition.remove(&id);
            }
            let handle = self.storage.topics.find_partition(id.0, id.1);
            handle.is_some_and(|it| {
                offset <= self.storage.partitions[it].start_offset() && self.applies_limits(it)
            })
        });
        found
    }

    /// Estimates the start offset that a partition's size and count limits would have without holds.
    #[must_use]
    pub fn limit_offset(&self, handle: u32) -> u64 {
        let partition = &self.storage.partitions[handle];
        let config = self.storage.topics.get(partition.topic).config.as_deref();
        let Some(config) = config.filter(|_| self.applies_limits(handle)) else { return 0 };
        let records = u128::from(self.storage.partitions.readable(handle));
        let by_size = u128::from(config.retention_bytes) * records / u128::from(partition.bytes.max(1));
        let kept = [
            (config.retention_count > 0).then_some(config.retention_count),
            (config.retention_bytes > 0).then(|| u64::try_from(by_size).unwrap_or(u64::MAX).max(1)),
        ];
        let kept = kept.into_iter().flatten().min().unwrap_or(u64::MAX);
        if records <= u128::from(kept) {
            return 0;
        }
        let (mut offset, recovered) = (partition.visible.saturating_sub(kept), &self.storage.recovered);
        // The offsets that recovery skipped have no records, so they do not count as kept.
        if recovered.jumped_offsets(handle, offset, partition.visible) > 0 {
            offset = offset.saturating_sub(recovered.jumped_offsets(handle, 0, partition.visible));
        }
        offset.min(self.removable_end(handle))
    }

    /// Returns whether this node decides what a partition's age, size or count limit removes.
    fn applies_limits(&self, handle: u32) -> bool {
        let topic = self.storage.topics.get(self.storage.partitions[handle].topic);
        let has_limit = topic.config.as_deref().is_some_and(|it| {
            it.cleanup_policy != CleanupPolicy::Compact
                && (it.retention_age_s > 0 || it.retention_bytes > 0 || it.retention_count > 0)
        });
        has_limit && topic.deleted_ns == 0 && self.removable_end(handle) > 0
    }

    fn hold_key(&self, handle: u32) -> PartitionId {
        let partition = &self.storage.partitions[handle];
        (self.storage.topics.get(partition.topic).id, partition.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn merged_steps_cover_every_step_and_survive_a_record(
            added in prop::collection::vec((0..300u64, 0..40i64), 1..200),
        ) {
            // Deadlines mostly ascend with the offsets, so that the limit on steps is reached.
            let added: Vec<_> =
                added.iter().map(|&(offset, ns)| Step { offset, until_ns: offset as i64 * 20 + ns }).collect();
            let mut held = Steps::default();
            added.chunks(3).for_each(|some| held.merge(some));
            prop_assert!(held.steps.len() <= STEPS_MAX && added.iter().all(|step| held.covers(*step)));
            let key = [&key_in_slot(9)[..], &[DELAY_HOLD], &[0; 15], &[7, 0, 3]].concat();
            let record = DelayRecord::decode(&key, Some(&held.encode())).expect("a valid record");
            prop_assert_eq!((record.partition_id, record.steps), ((7, 3), held.steps));
        }
    }

    #[test]
    fn a_hold_moves_to_the_next_step_at_its_deadline() {
        let (mut holds, mut clock) = (DelayHolds::default(), LogClock::default());
        let steps = vec![Step { offset: 5, until_ns: 10 }, Step { offset: 8, until_ns: 20 }];
        holds.apply(&DelayRecord { partition_id: (7, 0), steps });
        for (now_ns, expected) in [(9, 5), (10, 8), (19, 8), (20, u64::MAX)] {
            clock.advance(now_ns);
            assert_eq!(holds.held_from((7, 0), &clock), expected);
        }
    }
}
