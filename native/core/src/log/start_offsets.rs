//! Replicates log start offsets, so that removed records do not return through another replica.
//!
//! A partition's leader proposes a start offset as a record in the partition's slot. Every replica,
//! the leader included, applies it once it commits. The record is in `$sys.subscriptions`, so
//! checkpoints, snapshots and backups carry it. See `docs/design/replication.md`.

use super::replica::key_in_slot;
use super::retention_plan::Plan;
use super::{Log, Place};
use hashbrown::HashMap;
use std::collections::{BTreeMap, VecDeque};

/// Key type of a start offset record.
pub(super) const START_OFFSET: u8 = b't';
/// Partitions per sweep that are checked for a start offset that the other replicas lack.
const CHECKED_PARTS_MAX: usize = 65_536;

/// A partition and its log start offset.
#[derive(Clone, Copy)]
pub(super) struct StartOffset {
    topic_id: u64,
    partition: u16,
    offset: u64,
}

impl StartOffset {
    /// Decodes a `$sys.subscriptions` record. Returns `None` for a deletion or another key type.
    pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let [b'/', _, _, START_OFFSET, fields @ ..] = key else { return None };
        let (topic_id, partition) = fields.get(8..)?.split_first_chunk()?;
        Some(Self {
            topic_id: u64::from_be_bytes(*topic_id),
            partition: u16::from_be_bytes(partition.try_into().ok()?),
            offset: u64::from_le_bytes(value?.try_into().ok()?),
        })
    }
}

/// Returns a record's key. It has the layout of a progress key, for subscription 0.
fn key_of(slot: u16, topic_id: u64, partition: u16) -> Vec<u8> {
    [&key_in_slot(slot)[..], &[START_OFFSET], &[0; 8], &topic_id.to_be_bytes(), &partition.to_be_bytes()]
        .concat()
}

/// The start offsets that are not committed yet.
#[derive(Default)]
pub(super) struct StartOffsets {
    /// Offsets to append at the end of this tick, by topic id and partition.
    proposed: BTreeMap<(u64, u16), u64>,
    /// Per slot, the uncommitted records with their sequences, in log order.
    uncommitted: BTreeMap<u16, VecDeque<(u64, StartOffset)>>,
    /// Plans for the partitions that the last [`Log::overdue`] call returned, by handle.
    pub(super) plans: HashMap<u32, Plan>,
    /// The handle at which the next sweep resumes.
    check_from: usize,
}

impl StartOffsets {
    /// Registers a record that was appended to `slot` with this sequence.
    pub(super) fn track(&mut self, slot: u16, sequence: u64, start: StartOffset) {
        self.uncommitted.entry(slot).or_default().push_back((sequence, start));
    }

    /// Forgets the records of a slot that was truncated from sequence `from`.
    pub(super) fn truncate(&mut self, slot: u16, from: u64) {
        if let Some(records) = self.uncommitted.get_mut(&slot) {
            records.retain(|(sequence, _)| *sequence < from);
        }
    }
}

impl Log {
    /// Returns whether a partition's retention takes effect only through committed records. That
    /// requires feature level 9 on all members.
    pub(super) fn replicates_start(&self, handle: u32) -> bool {
        self.is_replicated(self.part(handle).slot) && !self.has_members_below_level_9
    }

    /// Returns whether this node leads a partition and knows all its committed start offsets.
    pub(super) fn decides_start(&self, handle: u32) -> bool {
        let slot = self.part(handle).slot;
        self.replicates_start(handle)
            && self.place(slot) == Place::Here
            && self.check_leads(slot).is_ok()
            && self.is_current(slot)
    }

    /// Returns the highest start offset of a partition that is in the log, committed or not.
    pub(super) fn recorded_start(&self, handle: u32) -> u64 {
        let part = self.part(handle);
        let id = (self.topics.get(part.topic).id, part.number);
        let mut records = self.starts.uncommitted.get(&part.slot).into_iter().flatten().rev();
        let newest = records.find(|(_, start)| (start.topic_id, start.partition) == id);
        newest.map_or(0, |(_, start)| start.offset).max(part.committed_start)
    }

    /// Queues a start offset for replication, if this node leads the partition and it is new.
    pub(super) fn propose_start(&mut self, handle: u32, offset: u64) {
        let part = self.part(handle);
        if offset <= part.committed_start || !self.decides_start(handle) {
            return;
        }
        let id = (self.topics.get(part.topic).id, part.number);
        let proposed = self.starts.proposed.entry(id).or_default();
        *proposed = offset.max(*proposed);
        if let Some(disk) = &mut self.disk {
            disk.touch();
        }
    }

    /// Proposes the start offsets that advanced here without a record, before this node became
    /// leader or while the cluster had an older member.
    pub(super) fn propose_unrecorded_starts(&mut self) {
        if self.replicas.is_none() {
            return;
        }
        let first = self.starts.check_from;
        let end = self.parts.len().min(first + CHECKED_PARTS_MAX);
        for handle in (first..end).map(|at| at as u32) {
            let part = self.part(handle);
            // Unused handles still name their previous topic.
            if part.low > part.committed_start
                && self.known_part(self.topics.get(part.topic).id, part.number) == Some(handle)
            {
                self.propose_start(handle, part.low);
            }
        }
        self.starts.check_from = if end == self.parts.len() { 0 } else { end };
    }

    /// Appends the start offsets that were proposed in this tick.
    #[inline]
    pub(super) fn append_proposed_starts(&mut self) {
        while let Some(((topic_id, partition), offset)) = self.starts.proposed.pop_first() {
            let Some(handle) = self.known_part(topic_id, partition) else { continue };
            // The offsets of uncommitted records could be assigned again.
            let offset = offset.min(self.part(handle).visible);
            if offset > self.recorded_start(handle) && self.decides_start(handle) {
                let slot = self.part(handle).slot;
                self.starts.track(slot, self.ends.next(slot), StartOffset { topic_id, partition, offset });
                self.append_start_record(handle, Some(&offset.to_le_bytes()));
            }
        }
    }

    /// Deletes the record of a partition whose topic is about to be forgotten.
    pub(super) fn delete_start_record(&mut self, handle: u32) {
        if self.part(handle).committed_start > 0 && self.decides_start(handle) {
            self.append_start_record(handle, None);
        }
    }

    #[inline(never)]
    fn append_start_record(&mut self, handle: u32, value: Option<&[u8]>) {
        let part = self.part(handle);
        let (slot, key) = (part.slot, key_of(part.slot, self.topics.get(part.topic).id, part.number));
        self.record_subscriptions(slot, &[(&key, value)], self.last_ns)
            .expect("a leader can always append a start offset");
    }

    /// Applies the start offset records that have committed since the last call.
    #[inline]
    pub(super) fn apply_committed_starts(&mut self) {
        if !self.starts.uncommitted.is_empty() {
            self.apply_committed_records();
        }
    }

    fn apply_committed_records(&mut self) {
        let (mut uncommitted, mut committed) = (std::mem::take(&mut self.starts.uncommitted), Vec::new());
        uncommitted.retain(|slot, records| {
            let end = self.position(*slot).map_or(u64::MAX, |position| position.committed);
            let count = records.partition_point(|(sequence, _)| *sequence < end);
            committed.extend(records.drain(..count).map(|(_, start)| start));
            !records.is_empty()
        });
        self.starts.uncommitted = uncommitted;
        for start in committed {
            let Some(handle) = self.known_part(start.topic_id, start.partition) else { continue };
            let previous = self.part(handle).start_offset();
            self.parts[handle as usize].raise_committed_start(start.offset);
            self.retire_part(handle, self.last_ns);
            self.schedule_removal(handle);
            self.notify_if_trimmed(handle, previous);
        }
    }

    /// Loads a committed `$sys.subscriptions` record from a checkpoint or a snapshot, if it is a
    /// start offset.
    pub(super) fn restore_start(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Some(start) = StartOffset::decode(key, value) else { return };
        if let Some(handle) = self.known_part(start.topic_id, start.partition) {
            self.parts[handle as usize].raise_committed_start(start.offset);
            self.schedule_removal(handle);
        }
    }

    /// Makes maintenance visit a partition that still stores records below its committed start
    /// offset, even if its topic has no retention limit.
    fn schedule_removal(&mut self, handle: u32) {
        let part = self.part(handle);
        if part.low < part.committed_start
            && !self.has_limits(part.topic)
            && !self.retained.contains(&part.topic)
        {
            self.retained.push(part.topic);
        }
    }
}
