//! Applies replicated or replayed envelopes, and rolls them back on truncation.
//!
//! Envelopes are appended unchanged and update topics, offsets, TTLs, idempotency keys and
//! producers. Truncation restores the state from before the first truncated envelope.
//!
//! Recovery skips offsets that may have been visible (`finish_restore`). A leader that kept running
//! has not skipped them, so its next batch may use them. Readers therefore do not advance past them
//! until a later batch commits.
//!
//! Start offsets are persisted immediately and can be beyond the indexed data. Batches below such
//! an offset are removed again if replayed, or kept until the next retention pass if sent by a
//! leader.

use super::super::dedup::{DedupEntry, Producer, ProducerSnapshot};
use super::super::durable::{Level, VisibilityUpdate};
use super::super::internal_topics::internal_id;
use super::super::parse::{base_offset, parsed};
use super::super::partition::Entry;
use super::super::restore::state_bytes_max;
use super::super::start_offsets::StartOffset;
use super::super::time::{millis, seconds};
use super::super::{Log, TopicRecord};
use super::{finish_creation, Location, Role, Uncommitted, OPEN_BYTES_MAX};
use crate::batch::{self, Builder, Header, Keyed, Record};
use crate::delay;
use crate::disk::verify_all;
use crate::envelope::{is_local, Envelope, ENVELOPE_LEN, KIND_BATCH, KIND_TOPICS, KIND_TRUNCATION};
use crate::limits::{CLOCK_STEP_S_MAX, KEY_BYTES_MAX, PARTITIONS_MAX};
use crate::problem::{Code, Problem};
use crate::ring::Position;

/// Uncommitted envelopes block sealing and eviction. They may be re-appended once they block more
/// than the memory tier divided by this.
const CARRY_SHARE: u64 = 4;

/// The state needed to roll back an envelope.
pub(super) enum Undo {
    /// A client batch: its partition, and the previous end offset and producer state.
    Batch { handle: u32, end: u64, producer: Option<Box<ProducerSnapshot>> },
    /// An internal-topic batch: the previous end offset and the previous records of the affected
    /// topics.
    States { offset: u64, topics: Vec<(u64, Option<TopicRecord>)> },
}

impl Log {
    /// Replays the synced but unindexed log tail at startup, and suspends retention until the holds
    /// are loaded. Unless `was_clean`, marks the replicas as possibly missing data.
    ///
    /// # Errors
    /// `log_damaged` if the bytes are corrupt.
    pub fn replay(&mut self, bytes: &[u8], was_clean: bool) -> Result<(), Problem> {
        self.await_retention_holds(true);
        let streams = self.replicas.as_deref_mut().map(|replicas| &mut replicas.streams);
        for stream in streams.into_iter().flatten().flatten() {
            stream.may_have_lost_acked = !was_clean;
        }
        let skipped = self.disk.as_ref().map_or(&[][..], |disk| &disk.skipped_from);
        for (part, known_end) in self.parts.iter_mut().zip(skipped) {
            part.visible = *known_end;
        }
        let mut rest = bytes;
        while !rest.is_empty() {
            let (envelope, length) = verify_all(rest)?;
            let whole = &rest[..length];
            if envelope.kind == KIND_TRUNCATION {
                let first_lsn = self.roll_back(envelope.slot, envelope.sequence);
                self.append_whole(whole);
                self.track_truncation(first_lsn);
            } else if is_local(envelope.kind) {
                self.replay_local(&envelope, whole);
            } else if envelope.kind == KIND_BATCH && self.topics.find_id(envelope.topic_id).is_none() {
                self.append_unapplied(&envelope, whole);
            } else {
                self.widen_for(&envelope);
                self.apply_envelope(&envelope, whole, false)?;
            }
            rest = &rest[length..];
        }
        self.restore_start_offsets();
        let head = self.ring.head_lsn();
        if let Some(disk) = &mut self.disk {
            disk.begin_at(head);
        }
        let woken = self.synced(head, 0);
        self.woken.extend(woken);
        Ok(())
    }

    /// Adds missing partitions for a replayed batch. Older versions accepted writes to partitions
    /// whose creation was rolled back; those remain until the leader truncates them.
    fn widen_for(&mut self, envelope: &Envelope) {
        let count = u32::from(envelope.partition) + 1;
        if envelope.kind == KIND_BATCH && count <= PARTITIONS_MAX {
            if let Some(index) = self.topics.find_id(envelope.topic_id) {
                self.grow_partitions(index, count);
            }
        }
    }

    /// Reapplies the persisted start offsets after replay, capped at each partition's end.
    fn restore_start_offsets(&mut self) {
        let Some(disk) = &mut self.disk else { return };
        let early = std::mem::take(&mut disk.early_start_offsets);
        let Some(disk) = &self.disk else { return };
        let early =
            early.into_iter().filter_map(|(id, number, low)| Some((self.known_part(id, number)?, low)));
        let is_below = |(handle, low): &(u32, u64)| self.part(*handle).low < *low;
        let lows = disk.start_beyond_index.iter().map(|(handle, (_, low))| (*handle, *low));
        for (handle, low) in lows.chain(early).filter(is_below).collect::<Vec<_>>() {
            self.retire_below(handle, low.min(self.part(handle).end));
            let part = &mut self.parts[handle as usize];
            part.visible = part.visible.max(part.low);
        }
    }

    /// Checks that `size` replicated bytes fit in memory alongside the data that cannot be evicted
    /// yet.
    ///
    /// A leader with more memory accepts larger batches than this node would. To avoid stalling
    /// forever, such a batch is accepted when at most one window is unsealed, even if it exceeds
    /// the limit.
    pub(super) fn fits_replica(&self, size: usize) -> Result<(), Problem> {
        let Some(disk) = &self.disk else { return Ok(()) };
        let (bound, size) = (self.setup.memory_bytes_max as u64, size as u64);
        let unsealed = self.ring.head_lsn() - disk.evictable_lsn();
        if unsealed + size <= bound - bound / 8 || (size > bound / 4 && unsealed <= bound / 4) {
            return Ok(());
        }
        let waiting = unsealed + size;
        let detail = format!(
            "the disk is behind: {waiting} bytes are waiting to be written in a memory tier of {bound}"
        );
        Err(Problem::new(Code::DiskBehind, detail))
    }

    /// Appends a verified envelope and applies it to the log state. `is_new` means that the leader
    /// has just appended it.
    pub(super) fn apply_envelope(
        &mut self,
        envelope: &Envelope,
        bytes: &[u8],
        is_new: bool,
    ) -> Result<(), Problem> {
        // Advance the clock first, because the records carry times too.
        self.sync_clock(envelope.append_ns);
        if envelope.kind == KIND_BATCH {
            self.apply_batch(envelope, bytes, is_new)
        } else {
            self.apply_states(envelope, bytes)
        }
    }

    pub(super) fn append_whole(&mut self, bytes: &[u8]) -> Position {
        self.make_room(bytes.len());
        let position = self.ring.append(bytes.len(), |out| out.copy_from_slice(bytes));
        if let Some(disk) = &mut self.disk {
            disk.touch();
        }
        position
    }

    fn append_next(&mut self, envelope: &Envelope, bytes: &[u8]) -> Position {
        self.appended_ns = self.appended_ns.max(envelope.append_ns);
        self.ends.put(envelope.slot, envelope.epoch, envelope.sequence);
        self.append_whole(bytes)
    }

    /// Appends a batch of a purged topic, which only takes up its slot sequence.
    pub(super) fn append_unapplied(&mut self, envelope: &Envelope, bytes: &[u8]) {
        self.append_next(envelope, bytes);
        self.track_envelope(envelope, bytes.len(), None, Undo::States { offset: 0, topics: Vec::new() });
    }

    fn apply_batch(&mut self, envelope: &Envelope, bytes: &[u8], is_new: bool) -> Result<(), Problem> {
        let Some(handle) = self.known_part(envelope.topic_id, envelope.partition) else {
            let (id, partition) = (envelope.topic_id, envelope.partition);
            let detail = format!("partition {partition} of topic id {id:#x} is not known yet");
            return Err(Problem::new(Code::TopicNotFound, detail));
        };
        let batch = &bytes[ENVELOPE_LEN..];
        let (base, end) = (base_offset(batch), base_offset(batch) + u64::from(envelope.records_count));
        let (mut before, cold_end) = (self.part(handle).end, self.part(handle).cold_end());
        let disk = self.disk.as_ref().filter(|disk| base < before && disk.is_restored(handle, before));
        let is_below_start_offset = disk.is_some_and(|disk| disk.is_below_start_offset(handle, base, before));
        // The leader uploaded this batch before this node indexed it, so it counts in the cloud
        // tier.
        let is_cold = disk.is_some() && end <= cold_end;
        let is_skipped = disk.is_some_and(|disk| disk.has_skipped(handle, base, before));
        if base < before && !(is_below_start_offset || is_cold || is_skipped) {
            let detail = format!("offset {base} follows {before} in the log");
            return Err(Problem::new(Code::InvalidBatch, detail));
        }
        let keys = batch::keyed_with(batch, &mut Vec::new(), |record| {
            if record.headers.into_iter().any(|(name, value)| delay::is_delay_header(name, value)) {
                self.require_queue_format();
            }
            if batch::is_extended(record, (record.offset as u64).wrapping_sub(base) as usize) {
                self.require_header_format();
            }
        })?;
        let header = Header::parse(batch)?.expect("it was verified");
        if base < before && !is_cold {
            self.rewind_partition(handle, base);
        }
        if is_below_start_offset {
            before = base;
        }
        let undo = self.undo_batch(handle, before, &header);
        let position = self.append_next(envelope, bytes);
        if !is_cold {
            self.count_batch(handle, envelope, Entry { base, position }, &header);
            self.lifetimes.add_unreadable(handle, base.saturating_sub(before));
        }
        self.work.add(envelope.slot, u64::from(envelope.records_count), bytes.len());
        let topic = self.part(handle).topic;
        // Sealing reads only these batches in full, and must index the gaps of a compacted one.
        if !keys.is_empty() || header.is_compacted() {
            self.note_keyed(bytes.len());
        }
        let window_s = self.topics.get(topic).config().dedup_window_s;
        let append_ms = millis(envelope.append_ns);
        let mut until_ns =
            self.downtime.kept_until(envelope.append_ns, envelope.append_ns + seconds(window_s));
        if is_new || self.last_ns - envelope.append_ns < seconds(CLOCK_STEP_S_MAX) {
            // Keep keys for a full window from now: this clock may be ahead of the leader's, or the
            // window may have just grown.
            until_ns = until_ns.max(self.last_ns + seconds(window_s));
        }
        self.keys.expire_for_replicated(keys.len(), self.last_ns);
        for Keyed { delta, key, content } in keys {
            let offset = base + u64::from(delta);
            let known = DedupEntry { key, part: handle, content, offset, append_ms, until_ns };
            self.keys.restore(known, self.last_ns);
        }
        if header.producer_id >= 0 {
            self.producers(handle).record(producer_of(&header), header.records_count, base, append_ms);
        }
        // Visible offsets must never change, so even `memory` topics hide records that a failover
        // could lose.
        let is_replicated = self.is_replicated(envelope.slot);
        let is_late = self.disk.is_some() && (is_replicated || self.level_of(topic) != Level::Memory);
        self.track_batch(handle, envelope, bytes.len(), end, is_late, undo);
        Ok(())
    }

    /// Adds a replicated or replayed batch to its partition's index and totals.
    fn count_batch(&mut self, handle: u32, envelope: &Envelope, entry: Entry, header: &Header) {
        let (span, count) =
            (u64::from(envelope.records_count), u64::from(header.records_count.unsigned_abs()));
        // A snapshot can contain compacted batches.
        self.lifetimes.add_unreadable(handle, span.saturating_sub(count));
        let part = &mut self.parts[handle as usize];
        part.index.push(entry);
        part.newest_ns = part.newest_ns.max(envelope.append_ns);
        part.bytes += (ENVELOPE_LEN + header.length) as u64;
        part.end = entry.base + span;
        self.counters.restored_records += count;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records += count;
        }
        self.schedule(handle, entry.base, envelope.expiry_ns);
        self.expire_late(handle, entry.base, envelope.expiry_ns);
    }

    /// Rewinds a partition's end to `to`, to accept offsets that recovery skipped or that are below
    /// the start offset.
    fn rewind_partition(&mut self, handle: u32, to: u64) {
        let part = &mut self.parts[handle as usize];
        let skipped = part.end - part.low.max(to);
        let is_below_start_offset = to < part.low;
        (part.low, part.end, part.visible) = (part.low.min(to), to, part.visible.min(to));
        self.lifetimes
            .set_unreadable(handle, self.lifetimes.unreadable_count(handle).saturating_sub(skipped));
        if let Some(disk) = &mut self.disk {
            disk.restored_ends[handle as usize] = to;
            if is_below_start_offset {
                disk.lows.insert(handle);
            }
        }
    }

    /// Captures the rollback state for a batch that is about to be applied.
    fn undo_batch(&self, handle: u32, end: u64, header: &Header) -> Undo {
        let producer = (header.producer_id >= 0).then(|| {
            let producers = self.part(handle).producers.as_ref();
            Box::new(producers.map_or_else(
                || ProducerSnapshot::unknown(header.producer_id),
                |p| p.snapshot(header.producer_id),
            ))
        });
        Undo::Batch { handle, end, producer }
    }

    /// Starts replicating the batch that this node has just appended as leader.
    pub(in crate::log) fn replicate_local_batch(
        &mut self,
        handle: u32,
        envelope: &Envelope,
        position: Position,
        is_late: bool,
    ) {
        let (_, length, bytes) = self.stored_at(position);
        let header = Header::parse(&bytes[ENVELOPE_LEN..length]).ok().flatten().expect("it was just written");
        let base = base_offset(&bytes[ENVELOPE_LEN..]);
        let undo = self.undo_batch(handle, base, &header);
        let end = base + u64::from(envelope.records_count);
        self.track_batch(handle, envelope, length, end, is_late, undo);
        self.await_newest(envelope.slot);
    }

    /// Registers an appended batch. It becomes visible on commit if `is_late`, or else immediately.
    fn track_batch(
        &mut self,
        handle: u32,
        envelope: &Envelope,
        length: usize,
        end: u64,
        is_late: bool,
        undo: Undo,
    ) {
        let end_lsn = self.ring.head_lsn();
        self.parts[handle as usize].hidden_bytes += length as u64;
        let shows = VisibilityUpdate {
            part: handle,
            length: u32::try_from(length).expect("a batch is bounded"),
            end,
        };
        if self.is_replicated(envelope.slot) {
            self.track_envelope(envelope, length, is_late.then_some(shows), undo);
        } else if is_late {
            if let Some(disk) = &mut self.disk {
                disk.hide(end_lsn, shows);
            }
        }
        if !is_late {
            let woken = self.make_visible(&[shows]);
            self.woken.extend(woken);
        }
    }

    fn track_envelope(
        &mut self,
        envelope: &Envelope,
        length: usize,
        shows: Option<VisibilityUpdate>,
        undo: Undo,
    ) {
        let lsn = self.ring.head_lsn() - length as u64;
        let sequence = envelope.sequence;
        let length = u32::try_from(length).expect("an envelope is bounded");
        let makes = match &undo {
            Undo::States { topics, .. } => {
                topics.iter().find(|topic| self.is_wider(topic)).map(|(id, _)| *id)
            }
            Undo::Batch { .. } => None,
        };
        if let Some(replicas) = &mut self.replicas {
            let held = Location { sequence, lsn, length };
            replicas.track_envelope(
                envelope.slot,
                held,
                Uncommitted { sequence, tick: 0, is_on_majority: false, shows, undo, creates_topic: makes },
            );
        }
    }

    /// Whether a topic has more partitions than it had.
    fn is_wider(&self, (id, before): &(u64, Option<TopicRecord>)) -> bool {
        let now = self.topics.find_id(*id).map_or(0, |index| self.topics.get(index).parts.as_slice().len());
        before.as_ref().map_or(0, |before| before.config.partitions as usize) < now
    }

    /// Makes the current tick's responses wait for the slot's newest envelope.
    fn await_newest(&mut self, slot: u16) {
        let (Some(disk), Some(replicas)) = (&self.disk, &mut self.replicas) else { return };
        let tick = disk.tick();
        let newest = replicas.stream(slot).and_then(|stream| stream.uncommitted.back_mut());
        if let Some(open) = newest.filter(|open| open.tick == 0) {
            open.tick = tick;
            replicas.wait_for(tick);
        }
    }

    fn apply_states(&mut self, envelope: &Envelope, bytes: &[u8]) -> Result<(), Problem> {
        let (records, starts) = read_states(self, envelope.kind, &bytes[ENVELOPE_LEN..])?;
        let (base, kind, slot) = (base_offset(&bytes[ENVELOPE_LEN..]), envelope.kind, envelope.slot);
        let is_place = (internal_id(kind), slot) == (Some(envelope.topic_id), envelope.partition);
        let disk = self.disk.as_mut().filter(|_| is_place);
        let next = disk.and_then(|disk| disk.internal_offset(envelope.topic_id, slot));
        let Some(next) = next.filter(|next| **next <= base) else {
            let (topic_id, partition) = (envelope.topic_id, envelope.partition);
            let detail = format!(
                "records of kind {kind} at offset {base} of topic id {topic_id:#x}, partition {partition}, are out of order or do not belong to slot {slot}"
            );
            return Err(Problem::new(Code::InvalidBatch, detail));
        };
        let before = std::mem::replace(next, base + u64::from(envelope.records_count));
        let mut topics = Vec::new();
        for record in &records {
            let known = self.topics.find_id(record.id).map(|index| self.topic_record(index));
            topics.push((record.id, known));
            self.apply_topic_record(record);
        }
        for start in starts {
            self.starts.track(slot, envelope.sequence, start);
        }
        self.append_next(envelope, bytes);
        if self.is_replicated(slot) {
            self.track_envelope(envelope, bytes.len(), None, Undo::States { offset: before, topics });
        }
        Ok(())
    }

    /// Starts replicating the internal-topic batch that this node has just appended as leader.
    pub(in crate::log) fn replicate_local_states(&mut self, envelope: &Envelope, length: usize, before: u64) {
        let topics = self.changed_topic.take().into_iter().map(|changed| *changed).collect();
        self.track_envelope(envelope, length, None, Undo::States { offset: before, topics });
        self.await_newest(envelope.slot);
    }

    /// Truncates a slot from sequence `from` and appends a truncation marker.
    pub(super) fn truncate(&mut self, slot: u16, from: u64) {
        let first_lsn = self.roll_back(slot, from);
        self.append_truncation(slot, from);
        self.track_truncation(first_lsn);
    }

    fn append_truncation(&mut self, slot: u16, from: u64) {
        let mut builder = Builder::default();
        let empty = Record {
            timestamp_ms: millis(self.last_ns),
            key: None,
            value: None,
            headers: &[],
            ttl_s: None,
            idempotency_key: None,
            content_type: None,
        };
        // Avoid `push`: the compiler inlines it only while the hot path is its sole caller.
        let headers = std::iter::empty::<(&[u8], &[u8])>();
        builder.push_with(&empty, headers).expect("an empty record fits a batch");
        let envelope = Envelope {
            kind: KIND_TRUNCATION,
            slot,
            epoch: self.slots.epoch(slot),
            partition: slot,
            sequence: from,
            topic_id: 0,
            append_ns: self.last_ns,
            expiry_ns: 0,
            records_count: 1,
        };
        let mut bytes = vec![0; ENVELOPE_LEN + builder.encoded_len()];
        builder.finish_in_place(&mut bytes[ENVELOPE_LEN..], 0, 0, None);
        envelope.seal(&mut bytes);
        self.append_whole(&bytes);
    }

    /// Registers the truncation marker just appended, so that no window boundary separates it from
    /// the envelopes it invalidates.
    fn track_truncation(&mut self, first_lsn: Option<u64>) {
        let head = self.ring.head_lsn();
        if let (Some(first), Some(replicas)) = (first_lsn, &mut self.replicas) {
            replicas.truncations.push_back((first, head));
        }
    }

    /// Rolls back a slot's envelopes from sequence `from`, newest first. Returns the LSN of the
    /// oldest.
    fn roll_back(&mut self, slot: u16, from: u64) -> Option<u64> {
        let (mut first_lsn, mut void_lsns) = (None, Vec::new());
        while let Some((held, open)) = self.pop_newest(slot, from) {
            first_lsn = Some(held.lsn);
            let bytes = self.ring.range(held.lsn, held.lsn + u64::from(held.length)).swap_remove(0);
            let (envelope, _) = parsed(&bytes);
            match open.undo {
                Undo::Batch { handle, end, producer } => {
                    self.roll_back_batch(handle, end, &envelope, &bytes);
                    if let Some(before) = producer {
                        self.producers(handle).roll_back(*before);
                    }
                    self.drop_rolled_back_partitions(self.part(handle).topic);
                    void_lsns.push(held.lsn);
                }
                Undo::States { offset, topics } => {
                    let disk = self.disk.as_mut();
                    if let Some(next) =
                        disk.and_then(|d| d.internal_offset(envelope.topic_id, envelope.partition))
                    {
                        *next = offset;
                    }
                    for (id, before) in topics.into_iter().rev() {
                        match before {
                            Some(record) => {
                                self.apply_topic_record(&record);
                                self.drop_rolled_back_partitions(
                                    self.topics.find_id(id).expect("the topic was just applied"),
                                );
                            }
                            None => self.forget_new_topic(id),
                        }
                    }
                }
            }
        }
        if !void_lsns.is_empty() {
            void_lsns.sort_unstable();
            self.keyed.retain(|lsn| void_lsns.binary_search(lsn).is_err());
        }
        self.ends.truncate(slot, from);
        self.starts.truncate(slot, from);
        if let Some(replicas) = &mut self.replicas {
            replicas.unsynced.retain(|unsynced| unsynced.slot != slot || unsynced.next <= from);
            if let Some(stream) = replicas.stream(slot) {
                stream.synced = stream.synced.min(from);
            }
        }
        first_lsn
    }

    /// Rolls back a topic whose creation record was truncated.
    fn forget_new_topic(&mut self, id: u64) {
        let Some(index) = self.topics.find_id(id) else { return };
        let parts = self.topics.get(index).parts.as_slice();
        if parts.iter().all(|handle| self.part(*handle).end == 0) {
            self.hidden.retain(|at| *at != index);
            self.roll_back_creation(index);
        } else {
            // Partitions in other slots have data, so keep the topic. The next leader supplies its
            // record.
            self.wake_all(index);
        }
    }

    fn pop_newest(&mut self, slot: u16, from: u64) -> Option<(Location, Uncommitted)> {
        let replicas = self.replicas.as_deref_mut()?;
        let stream = replicas.stream(slot)?;
        stream.uncommitted.back().filter(|open| open.sequence >= from)?;
        let open = stream.uncommitted.pop_back()?;
        let held = stream.held.pop_back().expect("uncommitted envelopes are in memory");
        if !matches!(stream.role, Role::Leaderless) {
            replicas.awaited_bytes -= u64::from(held.length);
        }
        debug_assert_eq!(held.sequence, open.sequence);
        if open.tick != 0 {
            replicas.aborted_ticks.push((open.tick, open.is_on_majority));
        }
        finish_creation(&mut replicas.pending_creations, open.creates_topic);
        Some((held, open))
    }

    fn roll_back_batch(&mut self, handle: u32, end: u64, envelope: &Envelope, bytes: &[u8]) {
        let batch = &bytes[ENVELOPE_LEN..];
        let (base, readable) = (base_offset(batch), self.readable(handle));
        let part = self.part(handle);
        let (low, topic) = (part.low, part.topic);
        let mut live = 0;
        // A batch that expired or was removed by retention is no longer in the totals.
        if part.index.last().is_some_and(|newest| newest.base == base) {
            let rest = self.unexpired(handle, envelope, batch, &(low..u64::MAX));
            live = rest.live;
            if rest.next_ns != 0 {
                self.lifetimes.due.remove(&(rest.next_ns, handle, base));
            }
            let part = &mut self.parts[handle as usize];
            part.index.pop_newest();
            part.bytes -= bytes.len() as u64;
        }
        let part = &mut self.parts[handle as usize];
        part.end = end;
        part.low = low.min(end).min(base);
        part.visible = part.visible.min(end);
        part.hidden_bytes = part.hidden_bytes.saturating_sub(bytes.len() as u64);
        if let Some(disk) = &mut self.disk {
            if base < end {
                // This was the first batch after recovery, so restore the offset jump.
                disk.restored_ends[handle as usize] = end;
            }
            if part.low < low {
                // Older versions applied retention to uncommitted data and persisted the result.
                disk.lows.insert(handle);
            }
        }
        let over = part.end - part.low - (readable - live);
        self.lifetimes.set_unreadable(handle, over);
        self.counters.cut_records += live;
        if self.topics.get(topic).deleted_ns != 0 {
            self.hidden_records -= live;
        }
        for Keyed { delta, key, .. } in
            batch::keyed(batch, &mut Vec::new()).expect("stored batches were verified")
        {
            self.keys.remove(key, handle, base + u64::from(delta));
        }
    }

    /// Re-appends uncommitted envelopes at the head when they are less than half of the memory they
    /// block.
    ///
    /// The copies follow one truncation marker per slot and keep their order, since a batch must
    /// follow its topic record. All are in one tick, so the move is crash-atomic.
    pub(in crate::log) fn relocate_if_blocking(&mut self) {
        let bound = (self.setup.memory_bytes_max as u64 / CARRY_SHARE).min(OPEN_BYTES_MAX);
        let head = self.ring.head_lsn();
        if self.disk.as_ref().is_none_or(|disk| head - disk.sealed_lsn() <= bound) {
            return;
        }
        let Some(replicas) = &self.replicas else { return };
        let Some(oldest_lsn) = replicas.first_uncommitted_lsn().filter(|lsn| head - lsn > bound) else {
            return;
        };
        let streams = replicas.streams.iter().flatten();
        let bytes: u64 = streams
            .flat_map(|stream| stream.uncommitted_locations())
            .map(|held| u64::from(held.length))
            .sum();
        if head - oldest_lsn > 2 * bytes {
            self.relocate_uncommitted();
        }
    }

    /// Re-appends all uncommitted envelopes. Returns `false` if they cannot be moved yet.
    pub(super) fn relocate_uncommitted(&mut self) -> bool {
        let Some(replicas) = &self.replicas else { return true };
        let mut open: Vec<(u16, Location)> = Vec::new();
        for (slot, stream) in (0_u16..).zip(&replicas.streams) {
            open.extend(
                stream.iter().flat_map(|stream| stream.uncommitted_locations()).map(|held| (slot, *held)),
            );
        }
        open.sort_unstable_by_key(|(_, held)| held.lsn);
        let Some(&(_, oldest)) = open.first() else { return true };
        if replicas.pending_creations.iter().any(|id| self.is_used_elsewhere(*id)) {
            return false; // a topic record would follow its batches; its commit notice is due
        }
        let mut cut = Vec::new();
        for (slot, held) in &open {
            if !cut.contains(slot) {
                cut.push(*slot);
                self.append_truncation(*slot, held.sequence);
            }
        }
        self.track_truncation(Some(oldest.lsn));
        let replacements: Vec<_> = open.iter().map(|(_, held)| self.replacements_of(*held)).collect();
        for ((slot, held), records) in open.into_iter().zip(replacements) {
            self.relocate_envelope(slot, held);
            self.write_local(slot, &records);
        }
        true
    }

    /// Returns whether a topic has data in a slot other than the one that holds its record.
    fn is_used_elsewhere(&self, topic_id: u64) -> bool {
        let Some(index) = self.topics.find_id(topic_id) else { return false };
        let mut parts = self.topics.get(index).parts.as_slice().iter().map(|handle| self.part(*handle));
        let config_slot = parts.next().map(|part| part.slot);
        parts.any(|part| part.end > 0 && Some(part.slot) != config_slot)
    }

    fn relocate_envelope(&mut self, slot: u16, held: Location) {
        let bytes = self.ring.range(held.lsn, held.lsn + u64::from(held.length)).swap_remove(0);
        let lsn = self.ring.head_lsn();
        let position = self.append_whole(&bytes);
        let (envelope, _) = parsed(&bytes);
        if envelope.kind == KIND_BATCH {
            if let Some(handle) = self.known_part(envelope.topic_id, envelope.partition) {
                self.parts[handle as usize].index.relocate(base_offset(&bytes[ENVELOPE_LEN..]), position);
            }
        }
        if let Some(at) = self.keyed.iter().position(|at| *at == held.lsn) {
            self.keyed.remove(at);
            self.keyed.push_back(lsn);
        }
        let stream = self.replicas.as_deref_mut().and_then(|replicas| replicas.stream(slot));
        let stream = stream.expect("the slot has uncommitted envelopes");
        let at = stream.held.partition_point(|other| other.sequence < held.sequence);
        stream.held[at].lsn = lsn;
    }
}

fn producer_of(header: &Header) -> Producer {
    Producer { id: header.producer_id, epoch: header.producer_epoch, sequence: header.base_sequence }
}

/// Validates an internal-topic batch, which window sealing later trusts, and returns its topic
/// records and start offsets.
fn read_states(log: &Log, kind: u8, batch: &[u8]) -> Result<(Vec<TopicRecord>, Vec<StartOffset>), Problem> {
    let (mut scratch, mut topics, mut starts) = (Vec::new(), Vec::new(), Vec::new());
    for record in batch::records(batch, &mut scratch)? {
        let record = record?;
        let (key, value) = (record.key.unwrap_or_default(), record.value.unwrap_or_default());
        // Recovery recognizes topic records by their key.
        let is_topic = TopicRecord::has_key(key);
        let topic = if is_topic { TopicRecord::decode(key, value) } else { None };
        let is_sound = (1..=KEY_BYTES_MAX).contains(&key.len()) && value.len() <= state_bytes_max(kind);
        if !is_sound || is_topic != (kind == KIND_TOPICS) || is_topic != topic.is_some() {
            return Err(Problem::new(Code::InvalidBatch, format!("invalid internal record of kind {kind}")));
        }
        log.require_format_for_state(value.len());
        topics.extend(topic);
        starts.extend(StartOffset::decode(key, record.value));
    }
    Ok((topics, starts))
}
