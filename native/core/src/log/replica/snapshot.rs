//! Exports and installs slot snapshots. See `docs/design/replication.md`.
//!
//! A snapshot is a slot's sealed state, which is committed. Installing it leaves the log as
//! recovery would leave the source. Every step is idempotent, because pages repeat after a crash.

use super::super::downtime::Downtime;
use super::super::internal_topics::{CONFIGS_ID, MANIFESTS_ID, SUBSCRIPTIONS_ID};
use super::super::parse::{base_offset, parsed};
use super::super::Log;
use super::follower::check_ranges;
use super::{Follower, Role, Stream};
use crate::disk::{has_slot, verify_all, SlotBits};
use crate::envelope::{Envelope, ENVELOPE_LEN, KIND_BATCH, KIND_MANIFEST};
use crate::problem::{Code, Problem};
use hashbrown::HashSet;

const INTERNAL_IDS: [u64; 3] = [CONFIGS_ID, MANIFESTS_ID, SUBSCRIPTIONS_ID];

/// A slot, its next sequence, each epoch with its first sequence, and the next offset of each
/// internal topic.
pub type SlotEnd = (u16, u64, Vec<(u32, u64)>, [u64; 3]);

/// Topic id, partition, log start offset, and the offset at which it resumed after recovery.
pub type PartitionOffsets = (u64, u16, u64, u64);

/// Sets a partition's value in a table that was sized at startup.
fn set_at(table: &mut Box<[u64]>, handle: u32, value: u64, default: u64) {
    let at = handle as usize;
    if table.len() <= at {
        let mut grown = std::mem::take(table).into_vec();
        grown.resize((at + 1).next_power_of_two(), default);
        *table = grown.into_boxed_slice();
    }
    table[at] = value;
}

// The source.
impl Log {
    /// Returns where a replicated slot ends in the sealed log.
    pub fn sealed_end(&mut self, slot: u16) -> Option<SlotEnd> {
        let stream = self.replicas.as_deref()?.streams.get(usize::from(slot))?.as_deref()?;
        let disk = self.disk.as_mut()?;
        let mut offsets = INTERNAL_IDS.map(|id| disk.internal_offset(id, slot).map_or(0, |next| *next));
        let mut next = self.ends.next(slot);
        for held in stream.held.iter().rev().take_while(|held| held.lsn >= disk.sealed_lsn()) {
            next = held.sequence;
            let bytes = self.ring.range(held.lsn, held.lsn + u64::from(held.length)).swap_remove(0);
            let topic_id = parsed(&bytes).0.topic_id;
            if let Some(at) = INTERNAL_IDS.iter().position(|id| *id == topic_id) {
                offsets[at] = base_offset(&bytes[ENVELOPE_LEN..]);
            }
        }
        let epochs = self.ends.history(slot).filter(|(_, first)| *first < next).collect();
        Some((slot, next, epochs, offsets))
    }

    /// Returns a partition's offsets, unless its topic is unknown.
    #[must_use]
    pub fn partition_offsets(&self, topic_id: u64, number: u16) -> Option<PartitionOffsets> {
        let handle = self.known_part(topic_id, number)?;
        let resumed = self.disk.as_ref()?.restored_ends.get(handle as usize).copied().unwrap_or_default();
        Some((topic_id, number, self.part(handle).low, resumed.min(self.part(handle).end)))
    }

    /// Returns a partition's committed end offset, or 0 if its topic is unknown.
    #[must_use]
    pub fn committed_end(&self, topic_id: u64, number: u16) -> u64 {
        self.known_part(topic_id, number).map_or(0, |handle| self.part(handle).visible)
    }

    /// Lists the partitions of `slots` that were ever written, as (topic id, partition), and returns
    /// their size outside the cloud tier.
    #[must_use]
    pub fn written_partitions(&self, slots: &SlotBits) -> (Vec<(u64, u16)>, u64) {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (handle, part) in (0_u32..).zip(self.parts.iter()) {
            if part.end > 0 && has_slot(slots, part.slot) {
                let id = self.topics.get(part.topic).id;
                if self.known_part(id, part.number) == Some(handle) {
                    found.push((id, part.number));
                    bytes += part.bytes.saturating_sub(part.in_cloud().bytes);
                }
            }
        }
        found.sort_unstable();
        (found, bytes)
    }

    /// Uses up the first sequence of the slots that have state but no entries, and returns them.
    /// `with_records` lists the slots that have subscription records.
    pub fn reserve_sequences(&mut self, with_records: &[u16]) -> Vec<u16> {
        let with_state = self.parts.iter().filter(|part| part.end > 0 || part.number == 0);
        let mut reserved = Vec::new();
        for slot in with_state.map(|part| part.slot).chain(with_records.iter().copied()) {
            if self.ends.next(slot) == 0 {
                self.ends.restore(slot, 0, 0);
                reserved.push(slot);
            }
        }
        reserved
    }

    /// Forgets what `peer` has acknowledged in the led `slots`, because it is replacing them.
    pub fn reset_follower(&mut self, peer: u16, slots: &[u16]) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for &slot in slots {
            if let Some(follower) = replicas.stream(slot).and_then(|stream| stream.follower(peer)) {
                // Keep streaming: the request may be older than the follower's last fetch.
                *follower = Follower { has_acked: false, end: 0, synced: 0, ..*follower };
                replicas.restore_quorum_waits(slot, &self.ends);
            }
        }
    }
}

// The receiver.
impl Log {
    /// Returns whether a snapshot is replacing the slot, so that its local data is partial.
    #[inline]
    #[must_use]
    pub fn is_installing(&self, slot: u16) -> bool {
        self.stream_of(slot).is_some_and(|stream| stream.is_installing)
    }

    /// Starts or ends the installation of `slots`. They must be neither led nor followed meanwhile.
    pub fn set_installing(&mut self, slots: &[u16], is_installing: bool) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for &slot in slots {
            if let Some(stream) = replicas.stream(slot) {
                (stream.is_installing, stream.is_behind) = (is_installing, true);
            }
        }
    }

    /// Returns those of `slots` in which this follower has reached and synced its leader's log end.
    #[must_use]
    pub fn level_slots(&self, slots: &[u16]) -> Vec<u16> {
        let is_level = |stream: &Stream| {
            matches!(&stream.role, Role::Following(following) if following.is_caught_up)
                && stream.synced >= stream.initial_end
        };
        slots.iter().copied().filter(|slot| self.stream_of(*slot).is_some_and(is_level)).collect()
    }

    /// Commits all envelopes of installing slots. Recovery replays them as uncommitted.
    pub fn commit_installed(&mut self, slots: &[u16]) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        let mut shown = Vec::new();
        for &slot in slots {
            if replicas.stream(slot).is_some_and(|stream| stream.is_installing) {
                replicas.commit(slot, self.ends.next(slot), &mut shown);
            }
        }
        self.make_visible(&shown);
    }

    /// Adds the source's downtime intervals, so that copied data is retained equally long.
    pub fn install_downtime(&mut self, spans: &[(i64, i64)]) {
        let mut all = [self.downtime.spans(), spans].concat();
        all.sort_unstable();
        self.downtime = Downtime::default();
        for (start_ns, end_ns) in all {
            self.downtime.add(start_ns, end_ns.min(self.last_ns));
        }
    }

    /// Adopts the source's log start offsets where they are beyond all local data. The others
    /// follow from the replicated records.
    pub fn install_starts(&mut self, partitions: &[PartitionOffsets]) {
        let mut emptied = HashSet::new();
        for &(topic_id, number, low, _) in partitions {
            let Some(handle) = self.known_part(topic_id, number) else { continue };
            let part = self.part(handle);
            let end = part.end;
            if low <= end || !self.is_installing(part.slot) {
                continue;
            }
            if part.low < end {
                self.counters.retired_records += self.trim_evicted(handle);
                self.retire_below(handle, end);
                emptied.insert(handle);
            }
            let part = &mut self.parts[handle as usize];
            (part.low, part.end, part.visible) = (low, low, low);
            self.mark_start_offset_dirty(handle);
            // A batch that is still to come can start below this offset.
            let Some(disk) = &mut self.disk else { return };
            disk.start_beyond_index.insert(handle, (0, low));
            set_at(&mut disk.restored_ends, handle, low, 0);
        }
        if !emptied.is_empty() {
            self.lifetimes.forget(&[], &emptied);
        }
    }

    /// Appends and commits a page's envelopes, skipping those that the log has. Returns `false` if
    /// memory is full; repeat the call later.
    ///
    /// # Errors
    /// `log_damaged` or `invalid_batch` for bad input, `topic_not_found` for an unknown topic.
    pub fn install_entries(&mut self, mut rest: &[u8]) -> Result<bool, Problem> {
        while !rest.is_empty() {
            let (envelope, length) = verify_all(rest)?;
            let Envelope { kind, slot, sequence, .. } = envelope;
            if !self.is_installing(slot) || !matches!(kind, KIND_BATCH | KIND_MANIFEST) {
                let detail = format!("unexpected snapshot entry of kind {kind} in slot {slot}");
                return Err(Problem::new(Code::InvalidBatch, detail));
            }
            check_ranges(&envelope, &rest[..length])?;
            if sequence >= self.ends.next(slot) {
                if self.fits_replica(length).is_err() {
                    return Ok(false);
                }
                self.install_entry(&envelope, &rest[..length])?;
            }
            rest = &rest[length..];
        }
        Ok(true)
    }

    fn install_entry(&mut self, envelope: &Envelope, bytes: &[u8]) -> Result<(), Problem> {
        let handle = self.known_part(envelope.topic_id, envelope.partition);
        let start = handle.map(|handle| (handle, self.part(handle).low));
        let end = base_offset(&bytes[ENVELOPE_LEN..]) + u64::from(envelope.records_count);
        if start.is_some_and(|(handle, low)| end <= low.max(self.part(handle).cold_end())) {
            return Ok(());
        }
        self.apply_envelope(envelope, bytes, false)?;
        self.commit_installed(&[envelope.slot]);
        if let Some((handle, low)) = start.filter(|(handle, low)| self.part(*handle).low < *low) {
            self.retire_below(handle, low);
        }
        Ok(())
    }

    /// Sets where a slot continues after its snapshot, whose envelopes must be sealed. Recovery
    /// calls this too, before the log tail is replayed.
    pub fn install_end(&mut self, (slot, next, epochs, offsets): &SlotEnd) {
        for &(epoch, first) in epochs {
            self.ends.restore(*slot, epoch, first);
        }
        if let Some(last) = next.checked_sub(1) {
            self.ends.restore(*slot, 0, last);
        }
        for (topic_id, offset) in INTERNAL_IDS.into_iter().zip(offsets) {
            self.restore_start_offset(topic_id, *slot, *offset);
        }
        let stream = self.replicas.as_deref_mut().and_then(|replicas| replicas.stream(*slot));
        if let Some(stream) = stream.filter(|stream| stream.is_installing) {
            (stream.committed, stream.synced) = (self.ends.next(*slot), self.ends.next(*slot));
            // Only a disk read detects the sequence gaps, which must not be shipped to a follower.
            stream.held.clear();
        }
    }

    /// Makes a partition resume at `offset` or later, as the source did after a crash. Returns the
    /// partition's slot if that skips offsets, which the caller must persist.
    pub fn resume_partition(&mut self, topic_id: u64, number: u16, offset: u64) -> Option<u16> {
        let handle = self.known_part(topic_id, number)?;
        let (part, disk) = (&mut self.parts[handle as usize], self.disk.as_mut()?);
        let end = part.end;
        if part.hidden_bytes > 0 {
            return None;
        }
        set_at(&mut disk.restored_ends, handle, end.max(offset), 0);
        if offset <= end {
            return None;
        }
        set_at(&mut disk.skipped_from, handle, end, u64::MAX);
        (part.end, part.visible) = (offset, offset);
        self.lifetimes.add_unreadable(handle, offset - end);
        Some(part.slot)
    }
}
