//! Writes metadata records to the internal topics, and rebuilds topics and partitions at startup.

use super::durable::Level;
use super::internal_topics::{internal_id, LOCAL_PARTITION};
use super::stored::{Lifespans, StoredBatch};
use super::topic_record::{TopicRecord, TOPIC_KEY_LEN};
use super::topics::{Config, Parts, Topic};
use super::{Log, Place};
use crate::batch::{Builder, Record};
use crate::envelope::{Envelope, ENVELOPE_LEN, KIND_MANIFEST, KIND_SUBSCRIPTIONS, KIND_TOPICS};
use crate::ids::redrive_slot;
use crate::limits::{
    BATCH_RECORDS_MAX, KEY_BYTES_MAX, PROGRESS_BYTES_MAX, SLOTS_COUNT, TOPIC_STATE_BYTES_MAX,
};
use crate::problem::{Code, Problem};

/// Maximum size of an internal-topic batch.
const STATES_BYTES_MAX: usize = 1024 * 1024;
/// Upper bound on the encoding overhead per record, including its share of the batch header.
pub(super) const STATE_HEAD_MAX: usize = 64;

/// Returns the size limit of a value in the internal topic of this kind.
pub(super) fn state_bytes_max(kind: u8) -> usize {
    if kind == KIND_SUBSCRIPTIONS {
        PROGRESS_BYTES_MAX
    } else {
        TOPIC_STATE_BYTES_MAX
    }
}

/// A record of an internal topic.
pub(super) fn state<'a>(key: &'a [u8], value: Option<&'a [u8]>, now_ns: i64) -> Record<'a> {
    Record {
        timestamp_ms: now_ns.div_euclid(1_000_000),
        key: Some(key),
        value,
        headers: &[],
        ttl_s: None,
        idempotency_key: None,
        content_type: None,
    }
}

impl Log {
    /// Builds a record from a topic's current state.
    pub(super) fn topic_record(&self, index: u32) -> TopicRecord {
        let topic = self.topics.get(index);
        TopicRecord {
            id: topic.id,
            name: topic.name.clone(),
            config: topic.config(),
            created_ns: topic.created_ns,
            deleted_ns: topic.deleted_ns,
            lifetimes: self.recorded_lifetimes(index),
        }
    }

    /// Returns the encoded key and value of a topic's current record, or `None` for an unknown id.
    #[must_use]
    pub fn topic_state(&self, id: u64) -> Option<([u8; 8], Vec<u8>)> {
        let index = self.topics.find_id(id)?;
        Some((id.to_be_bytes(), self.topic_record(index).encode()))
    }

    /// Appends a topic's current state to `$sys.topics`. Does nothing without a disk tier.
    pub(super) fn record_topic(&mut self, index: u32, now_ns: i64) {
        self.unrecorded = self.unrecorded.filter(|at| *at != index);
        if self.disk.is_none() {
            return;
        }
        let slot = self.parts[self.topics.get(index).parts.as_slice()[0] as usize].slot;
        let record = self.topic_record(index);
        self.require_format_of(&record);
        if self.is_replicated(slot)
            && self.changed_topic.as_ref().is_none_or(|changed| changed.0 != record.id)
        {
            self.changed_topic = Some(Box::new((record.id, None)));
        }
        let key = record.id.to_be_bytes();
        let mut builder = Builder::with_capacity(256);
        builder
            .push(&state(&key, Some(&record.encode()), now_ns))
            .expect("a name and a configuration fit a batch");
        self.append_states(KIND_TOPICS, slot, &builder, now_ns);
    }

    fn require_format_of(&self, record: &TopicRecord) {
        if !record.config.purged_below.is_empty() || redrive_slot(&record.name).is_some() {
            self.require_queue_format();
        }
        if record.config.kafka.is_some() {
            self.require_header_format();
        }
    }

    /// Appends records to a slot's `$sys.manifest` as one batch and returns the end LSN. They
    /// bypass the disk limit, because they allow space to be freed.
    ///
    /// # Errors
    /// `no_leader` if this node does not lead the slot. `invalid_parameter` without a disk tier, or
    /// for no records, an oversized key or value, an 8-byte key, or a batch over 1 MiB.
    pub fn record_manifests(
        &mut self,
        slot: u16,
        records: &[(&[u8], Option<&[u8]>)],
        now_ns: i64,
    ) -> Result<u64, Problem> {
        // A slot whose leadership is being transferred must take no more writes.
        if usize::from(slot) < SLOTS_COUNT && self.place(slot) != Place::Here {
            return Err(Problem::new(
                Code::NoLeader,
                "this node does not lead the slot at the moment; retry the request",
            ));
        }
        self.record_states(KIND_MANIFEST, slot, records, now_ns)
    }

    /// Appends records to a slot's `$sys.subscriptions` in as few batches as possible and returns
    /// the end LSN.
    ///
    /// # Errors
    /// As for [`Log::record_manifests`], except that the total size is unlimited.
    pub fn record_subscriptions(
        &mut self,
        slot: u16,
        records: &[(&[u8], Option<&[u8]>)],
        now_ns: i64,
    ) -> Result<u64, Problem> {
        let mut rest = records;
        loop {
            let mut size = 0;
            let is_in = |(key, value): &&(&[u8], Option<&[u8]>)| {
                size += STATE_HEAD_MAX + key.len() + value.map_or(0, <[u8]>::len);
                size <= STATES_BYTES_MAX
            };
            let count = rest.iter().take(BATCH_RECORDS_MAX).take_while(is_in).count();
            let (some, more) = rest.split_at(count.max(1).min(rest.len()));
            let end_lsn = self.record_states(KIND_SUBSCRIPTIONS, slot, some, now_ns)?;
            if more.is_empty() {
                return Ok(end_lsn);
            }
            rest = more;
        }
    }

    /// Prevents a downgrade if older versions would treat a value of this size as corrupt.
    pub(super) fn require_format_for_state(&self, size: usize) {
        if size > TOPIC_STATE_BYTES_MAX {
            self.require_queue_format();
        }
    }

    fn record_states(
        &mut self,
        kind: u8,
        slot: u16,
        records: &[(&[u8], Option<&[u8]>)],
        now_ns: i64,
    ) -> Result<u64, Problem> {
        let refused = |detail: String| Err(Problem::new(Code::InvalidParameter, detail));
        if self.disk.is_none() || usize::from(slot) >= SLOTS_COUNT || records.is_empty() {
            let count = records.len();
            return refused(format!("cannot append {count} records of kind {kind} to slot {slot}: requires a disk tier, a valid slot and at least one record"));
        }
        self.check_leads(slot)?;
        let now_ns = self.advance(now_ns);
        let mut builder = Builder::with_capacity(4096);
        for (key, value) in records {
            let (key_len, size) = (key.len(), value.map_or(0, <[u8]>::len));
            let is_key = (1..=KEY_BYTES_MAX).contains(&key_len) && key_len != TOPIC_KEY_LEN;
            let size_max = state_bytes_max(kind);
            if !is_key || size > size_max {
                return refused(format!(
                    "record of kind {kind} with a key of {key_len} bytes (1 to {KEY_BYTES_MAX}, not {TOPIC_KEY_LEN}) and a value \
                     of {size} bytes (at most {size_max})"
                ));
            }
            self.require_format_for_state(size);
            builder.push(&state(key, *value, now_ns))?;
        }
        let size = builder.encoded_len();
        if size > STATES_BYTES_MAX {
            return refused(format!(
                "batch of {size} bytes of records of kind {kind} exceeds {STATES_BYTES_MAX}"
            ));
        }
        self.append_states(kind, slot, &builder, now_ns);
        if kind == KIND_SUBSCRIPTIONS && !self.is_replicated(slot) {
            for (key, value) in records {
                self.metadata.put(slot, key, *value);
            }
        }
        Ok(self.ring.head_lsn())
    }

    /// Appends a batch of states to a slot's partition of the internal topic of this kind.
    fn append_states(&mut self, kind: u8, slot: u16, builder: &Builder, now_ns: i64) {
        let size = builder.encoded_len();
        self.make_room(ENVELOPE_LEN + size);
        let epoch = self.slots.epoch(slot);
        let sequence = self.ends.assign_sequence(slot, epoch);
        let topic_id = internal_id(kind).expect("an internal envelope kind");
        let envelope = Envelope {
            kind,
            slot,
            epoch,
            partition: slot,
            sequence,
            topic_id,
            append_ns: self.last_ns.max(now_ns),
            expiry_ns: 0,
            records_count: builder.count(),
        };
        let Some(disk) = &mut self.disk else { return };
        disk.touch();
        let offset = disk.internal_offset(topic_id, slot).expect("an internal topic");
        let before = *offset;
        let base = i64::try_from(before).expect("offsets are below 2^63");
        *offset += u64::from(envelope.records_count);
        let epoch = i32::try_from(epoch).unwrap_or(i32::MAX);
        self.ring.append(ENVELOPE_LEN + size, |out| {
            builder.finish_in_place(&mut out[ENVELOPE_LEN..], base, epoch, None);
            envelope.seal(out);
        });
        if self.is_replicated(slot) {
            self.replicate_local_states(&envelope, ENVELOPE_LEN + size, before);
        }
    }

    /// Saves a topic's record before a change, so that truncation can roll the change back.
    pub(super) fn note_change(&mut self, index: u32) {
        if self.replicas.is_some() {
            let record = self.topic_record(index);
            self.changed_topic = Some(Box::new((record.id, Some(record))));
        }
    }

    /// Applies a replicated or rolled-back topic record to the running log.
    pub(super) fn apply_topic_record(&mut self, record: &TopicRecord) {
        let known = self.topics.find_id(record.id);
        let was_live = known.is_some_and(|index| self.topics.get(index).deleted_ns == 0);
        match known {
            Some(index) if was_live && record.deleted_ns != 0 => self.count_as_deleted(index),
            Some(index) if !was_live && record.deleted_ns == 0 => self.count_as_live(index),
            _ => {}
        }
        let looked_at = known.map(|index| self.batches_to_recount(index, record)).unwrap_or_default();
        let window_s = record.config.dedup_window_s;
        if let Some(index) = known.filter(|it| self.topics.get(*it).config().dedup_window_s < window_s) {
            // Batches in other slots may have arrived before this record. Their leader used the new
            // window.
            self.longer_windows
                .extend(self.topics.get(index).parts.as_slice().iter().map(|part| (*part, window_s)));
        }
        self.restore_topic(record);
        self.recount_expiry(looked_at);
        let index = self.topics.find_id(record.id).expect("the topic was just applied");
        self.new_topics.push(index);
        self.wake_all(index);
    }

    /// Creates or updates a topic from a stored record. The last record applied for an id wins.
    pub fn restore_topic(&mut self, record: &TopicRecord) {
        self.require_format_of(record);
        self.dedup_window_s_max = self.dedup_window_s_max.max(record.config.dedup_window_s);
        if let Some(index) = self.topics.find_id(record.id) {
            self.topics.rename(index, &record.name);
            self.grow_partitions(index, record.config.partitions);
            let boxed = (record.config != Config::default()).then(|| Box::new(record.config.clone()));
            self.topics.get_mut(index).config = boxed;
            match (self.topics.get(index).deleted_ns, record.deleted_ns) {
                (0, deleted) if deleted != 0 => {
                    self.topics.hide(index, deleted);
                    self.hidden.push(index);
                }
                (deleted, 0) if deleted != 0 => {
                    self.topics.unhide(index);
                    self.hidden.retain(|&at| at != index);
                }
                // The topic may have been undeleted and deleted again.
                (_, deleted) => self.topics.get_mut(index).deleted_ns = deleted,
            }
        } else {
            let at = self.topics.next_index();
            let parts = self.add_parts(at, &record.name, 0..record.config.partitions);
            let parts =
                if let [one] = parts[..] { Parts::One(one) } else { Parts::Many(parts.into_boxed_slice()) };
            let config = (record.config != Config::default()).then(|| Box::new(record.config.clone()));
            let topic = Topic {
                name: record.name.clone(),
                id: record.id,
                parts,
                config,
                created_ns: record.created_ns,
                deleted_ns: 0,
            };
            self.topics.insert(topic);
            if record.deleted_ns != 0 {
                self.topics.hide(at, record.deleted_ns);
                self.hidden.push(at);
            }
        }
        let index = self.topics.find_id(record.id).expect("it was just inserted");
        self.restore_ttl_history(index, &record.lifetimes);
        if record.config.has_retention() && !self.retained.contains(&index) {
            self.retained.push(index);
        }
    }

    /// Adds an on-disk batch to its partition's offsets and totals. Batches of unknown topics are
    /// skipped. Unless a start offset was restored, a partition starts at 0 even if its first batch
    /// is corrupt.
    pub fn restore_batch(&mut self, batch: &StoredBatch, lifespans: &Lifespans) {
        self.last_ns = self.last_ns.max(batch.append_ns);
        let Some(disk) = self.disk.as_mut().filter(|_| batch.partition != LOCAL_PARTITION) else { return };
        let end = batch.end();
        if let Some(next) = disk.internal_offset(batch.topic_id, batch.partition) {
            *next = (*next).max(end);
            return;
        }
        let index = self.topics.find_id(batch.topic_id);
        let parts = index.map_or(&[][..], |index| self.topics.get(index).parts.as_slice());
        let Some(&handle) = parts.get(batch.partition as usize) else {
            disk.topic_without_record.get_or_insert(batch.topic_id);
            return;
        };
        disk.note_newest(handle, batch.end_lsn);
        let part = &mut self.parts[handle as usize];
        part.newest_ns = part.newest_ns.max(batch.append_ns);
        // Skip offsets below the start offset or already restored from the cloud.
        let start = batch.base.max(part.end);
        if end <= start {
            if let Some((known_end, _)) = disk.start_beyond_index.get_mut(&handle) {
                *known_end = end.max(*known_end);
            }
            return;
        }
        // The gap holds offsets that expired and were cleaned, were lost, or are corrupt.
        let (gap, live) = (start - part.end, end - start);
        part.end = end;
        part.visible = part.end;
        self.lifetimes.add_unreadable(handle, gap);
        self.counters.restored_records += live;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records += live;
        }
        // Expiry has not run yet. The first pass will subtract expired records.
        let weight = self.usage_of(handle, batch, lifespans, start);
        debug_assert_eq!(weight.records, live);
        self.add_disk_usage(handle, &weight, batch.append_ns);
    }

    /// Records that a slot has used `sequence` in `epoch`. Epoch 0 means unknown.
    pub fn restore_sequence(&mut self, slot: u16, sequence: u64, epoch: u32) {
        self.ends.restore(slot, epoch, sequence);
    }

    /// Restores a partition's persisted log start offset.
    pub fn restore_start_offset(&mut self, topic_id: u64, number: u16, low: u64) {
        if let Some(next) = self.disk.as_mut().and_then(|disk| disk.internal_offset(topic_id, number)) {
            *next = (*next).max(low);
            return;
        }
        let Some(handle) = self.known_part(topic_id, number) else {
            if let Some(disk) = &mut self.disk {
                disk.early_start_offsets.push((topic_id, number, low));
            }
            return;
        };
        let part = &mut self.parts[handle as usize];
        if let Some(disk) = self.disk.as_mut().filter(|_| low > part.end) {
            disk.start_beyond_index.insert(handle, (part.end, low));
        }
        part.low = part.low.max(low);
        part.end = part.end.max(low);
        part.visible = part.end;
    }

    /// Finishes recovery. Returns the id of a topic that has batches but no record, if there is
    /// one.
    ///
    /// `unclean` lists (log end LSN, count) for unclean shutdowns. `memory` topics may have lost
    /// visible records then, so their offsets jump ahead. `corrupt_lsns` lists the ends of corrupt
    /// ranges, which could belong to any partition without a later batch. A follower still accepts
    /// skipped offsets from its leader (`replica/apply.rs`).
    pub fn finish_restore(&mut self, unclean: &[(u64, u64)], corrupt_lsns: &[u64]) -> Option<u64> {
        let disk = self.disk.as_mut()?;
        let nameless = disk.topic_without_record.take();
        disk.start_beyond_index.retain(|handle, (_, low)| self.parts[*handle as usize].end == *low);
        let newest = std::mem::take(&mut disk.newest_lsn);
        let newest_of = |lsns: &mut dyn Iterator<Item = u64>| lsns.max().unwrap_or_default();
        disk.lost_lsns = (
            newest_of(&mut unclean.iter().map(|(end, _)| *end)),
            newest_of(&mut corrupt_lsns.iter().copied()),
        );
        if !(unclean.is_empty() && corrupt_lsns.is_empty()) {
            disk.skipped_from = self.parts.iter().map(|part| part.end).collect();
        }
        let mut ends = Vec::with_capacity(self.parts.len());
        for handle in 0..self.parts.len() {
            let newest = newest.get(handle).copied().unwrap_or_default();
            let mut count = corrupt_lsns.iter().filter(|end| **end > newest).count() as u64;
            if self.level_of(self.parts[handle].topic) == Level::Memory {
                count +=
                    unclean.iter().filter(|(end, _)| *end >= newest).map(|(_, times)| times).sum::<u64>();
            }
            let part = &mut self.parts[handle];
            part.end += count * LOST_TAIL_OFFSETS;
            part.visible = part.end;
            let handle = u32::try_from(handle).expect("fewer than 2^32 partitions");
            self.lifetimes.add_unreadable(handle, count * LOST_TAIL_OFFSETS);
            ends.push(part.end);
        }
        if let Some(disk) = &mut self.disk {
            disk.restored_ends = ends.into_boxed_slice();
        }
        nameless
    }

    /// Returns the end and the reason of a gap at missing offsets `[from, to)`. Returns `None` for
    /// offsets assigned since startup, because expiry is not a gap.
    #[must_use]
    pub fn hole(&self, handle: u32, from: u64, to: u64) -> Option<(u64, &'static str)> {
        let restored_end = if self.is_remote(handle) {
            self.reported(handle)?.restored_end
        } else {
            self.disk.as_ref()?.restored_ends.get(handle as usize).copied()?
        };
        let to = to.min(restored_end);
        if self.is_compaction_gap(handle, to.saturating_sub(from)) {
            return None;
        }
        // A `memory` topic has no durability guarantee, so attribute its loss to the crash.
        let is_memory = self.level_of(self.part(handle).topic) == Level::Memory;
        (from < to).then_some((to, if is_memory { "lost_tail" } else { "damaged" }))
    }
}

/// Number of offsets a partition skips after a crash that may have lost visible records.
pub const LOST_TAIL_OFFSETS: u64 = 1 << 24;
