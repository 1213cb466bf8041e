//! Drops the local copy of slots, so that they look as if they had never been written.
//!
//! Only memory changes here. The caller seals the log first, and then removes the slots from the
//! stored indexes and state records. Topics are kept. See `docs/design/storage.md`.

use super::super::internal_topics::INTERNAL_ID_MAX;
use super::super::partition::Partition;
use super::super::Log;
use super::Role;
use crate::problem::{Code, Problem};
use hashbrown::HashSet;
use std::collections::{BTreeMap, VecDeque};

impl Log {
    /// Sets the slots whose drop is in progress. They stay empty even if they are followed again.
    pub fn set_dropping(&mut self, slots: &[u16]) {
        if let Some(replicas) = &mut self.replicas {
            replicas.dropping = slots.iter().copied().collect();
        }
    }

    /// Truncates the uncommitted envelopes of slots that are about to be dropped, so that they do
    /// not prevent sealing.
    ///
    /// # Errors
    /// `no_leader` if this node leads or follows one of the slots. Nothing is changed then.
    pub fn prepare_drop(&mut self, slots: &[u16]) -> Result<(), Problem> {
        let mut tails = Vec::new();
        for &slot in slots {
            let stream =
                self.replicas.as_deref().and_then(|it| it.streams.get(usize::from(slot))?.as_deref());
            let Some(stream) = stream.filter(|stream| matches!(stream.role, Role::Leaderless)) else {
                let detail = format!("cannot drop slot {slot} while this node leads or follows it");
                return Err(Problem::new(Code::NoLeader, detail));
            };
            tails.extend(stream.uncommitted.front().map(|first| (slot, first.sequence)));
        }
        for (slot, from) in tails {
            self.truncate_keeping_topics(slot, from);
        }
        for &slot in slots {
            self.save_metadata_version(slot);
        }
        Ok(())
    }

    /// Re-appends all uncommitted envelopes, so that the log before them can be sealed without a
    /// quorum. Returns `false` if they cannot be moved yet.
    pub fn unblock_sealing(&mut self) -> bool {
        self.seal(self.last_ns);
        self.relocate_uncommitted()
    }

    /// Resets the sequences, offsets, totals and deduplication state of slots. Returns their
    /// partitions as (topic id, number).
    ///
    /// # Errors
    /// As for [`Log::prepare_drop`].
    pub fn drop_slots(&mut self, slots: &[u16]) -> Result<Vec<(u64, u16)>, Problem> {
        self.prepare_drop(slots)?;
        self.read_committed();
        for &slot in slots {
            self.reset_stream(slot);
        }
        let slots: HashSet<u16> = slots.iter().copied().collect();
        if let Some(replicas) = &mut self.replicas {
            replicas.unsynced.retain(|unsynced| !slots.contains(&unsynced.slot));
        }
        let (mut partitions, mut handles) = (Vec::new(), Vec::new());
        for (handle, part) in (0_u32..).zip(&self.parts).filter(|(_, part)| slots.contains(&part.slot)) {
            let topic_id = self.topics.get(part.topic).id;
            // Unused handles still name their previous topic.
            if self.known_part(topic_id, part.number) == Some(handle) {
                partitions.push((topic_id, part.number));
                handles.push(handle);
            }
        }
        for &handle in &handles {
            self.reset_partition(handle);
        }
        let handles: HashSet<u32> = handles.into_iter().collect();
        self.lifetimes.due.retain(|(_, handle, _)| !handles.contains(handle));
        self.lifetimes.forget(&[], &handles);
        self.keys.forget(&handles);
        self.oldest.forget(&handles);
        Ok(partitions)
    }

    /// Keeps the crashes and corruption below each slot's floor from causing an offset jump, which
    /// the other replicas would not make. Call it before [`Log::finish_restore`].
    pub fn restore_floors(&mut self, floors: &BTreeMap<u16, u64>) {
        let Some(disk) = &mut self.disk else { return };
        for (handle, part) in (0_u32..).zip(&self.parts) {
            if let Some(floor) = floors.get(&part.slot) {
                // A crash at the floor itself also preceded the drop.
                disk.note_newest(handle, floor.saturating_add(1));
            }
        }
    }

    fn reset_stream(&mut self, slot: u16) {
        self.ends.truncate(slot, 0);
        for topic_id in 1..=INTERNAL_ID_MAX {
            if let Some(next) = self.disk.as_mut().and_then(|disk| disk.internal_offset(topic_id, slot)) {
                *next = 0;
            }
        }
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        replicas.reported_shard_slots.remove(&slot);
        let Some(stream) = replicas.stream(slot) else { return };
        (stream.committed, stream.synced, stream.unreplicated_end, stream.initial_end) = (0, 0, 0, 0);
        (stream.held, stream.is_behind) = (VecDeque::new(), true);
    }

    fn reset_partition(&mut self, handle: u32) {
        let readable = self.readable(handle);
        let part = &mut self.parts[handle as usize];
        self.counters.cut_records += readable;
        if self.topics.get(part.topic).deleted_ns == 0 {
            self.moved_records -= part.moved.records;
            self.cold_records -= part.in_cloud().records;
        } else {
            self.hidden_records -= readable;
        }
        *part = Partition { watchers: part.watchers, ..Partition::new(part.topic, part.number, part.slot) };
        if part.watchers > 0 {
            self.woken.push(handle);
        }
        self.lifetimes.set_unreadable(handle, 0);
        let Some(disk) = &mut self.disk else { return };
        disk.lows.remove(&handle);
        disk.start_beyond_index.remove(&handle);
        for ends in [&mut disk.restored_ends, &mut disk.skipped_from] {
            if let Some(end) = ends.get_mut(handle as usize) {
                *end = 0;
            }
        }
    }
}
