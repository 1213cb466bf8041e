//! Topics on disk: their configurations as records of `$sys.topics`, and the log as a start finds it again.

use super::durable::Level;
use super::stored::Lifespans;
use super::topics::{Config, Parts, Topic};
use super::{Log, Place};
use crate::batch::{Builder, Record};
use crate::disk::PartitionEntry;
use crate::envelope::{Envelope, ENVELOPE_LEN, KIND_MANIFEST, KIND_SUBSCRIPTIONS, KIND_TOPICS};
use crate::limits::{
    BATCH_RECORDS_MAX, KEY_BYTES_MAX, SLOTS_COUNT, TOPIC_LIFETIMES_MAX, TOPIC_STATE_BYTES_MAX, TTL_S_MAX,
};
use crate::problem::{Code, Problem};

/// Topic id of `$sys.topics`, whose partition *i* lies in slot *i*.
pub const CONFIGS_ID: u64 = 1;
/// Topic id of `$sys.manifest`, whose partition *i* lies in slot *i*.
pub const MANIFESTS_ID: u64 = 2;
/// Topic id of `$sys.subscriptions`, whose partition *i* lies in slot *i*.
pub const SUBSCRIPTIONS_ID: u64 = 3;
/// The greatest id of a topic of the log itself: no topic of a client has one up to this.
pub const INTERNAL_ID_MAX: u64 = SUBSCRIPTIONS_ID;
/// The internal topic of a kind of envelopes, if it is one of states.
pub(super) fn internal_id(kind: u8) -> Option<u64> {
    match kind {
        KIND_TOPICS => Some(CONFIGS_ID),
        KIND_MANIFEST => Some(MANIFESTS_ID),
        KIND_SUBSCRIPTIONS => Some(SUBSCRIPTIONS_ID),
        _ => None,
    }
}

/// Bytes of the longest batch of states.
const STATES_BYTES_MAX: usize = 1024 * 1024;
/// Bytes that a state takes beside its key and value in a batch of several, at most; the batch's own among them.
const STATE_HEAD_MAX: usize = 64;
/// Bytes of the key of a topic's record; those of other states have other lengths.
const TOPIC_KEY_LEN: usize = 8;
/// Version of a topic's record. One of version 1 names no lifetimes: its topic had the present one at all times.
const VERSION: u8 = 2;
/// Bytes of it before the number of lifetimes, which version 1 does not have.
const RECORD_LEN: usize = 4 + 4 + 4 + 8 * 8;
const LIFETIME_LEN: usize = 8 + 8;
/// Where earlier versions keep a number that nothing goes by: replicas belong to slots. They want one of 1 to 7 there.
const REPLICAS: u32 = 3;

/// A topic as its record in `$sys.topics` has it. The record's key is the topic's id, 8 bytes big-endian.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicRecord {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: Box<[u8]>,
    /// Its configuration.
    pub config: Config,
    /// When it was made, ns since the Unix epoch.
    pub created_ns: i64,
    /// When it was deleted, or 0.
    pub deleted_ns: i64,
    /// The lifetimes that it gave to what is kept of it: from which append time on, seconds (0: none). Ascending, at most
    /// `TOPIC_LIFETIMES_MAX`; empty when it is the present one alone.
    pub lifetimes: Vec<(i64, u64)>,
}

impl TopicRecord {
    /// The record's value; drawn in `docs/design/disk.md`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let config = &self.config;
        let level = match config.level {
            None => 0,
            Some(Level::Memory) => 1,
            Some(Level::Disk) => 2,
            Some(Level::Quorum) => 3,
        };
        let discard = u8::from(config.discard_new) | u8::from(config.discard_old) << 1;
        debug_assert!(self.lifetimes.len() <= TOPIC_LIFETIMES_MAX);
        let mut out = vec![VERSION, level, discard, 0];
        out.extend_from_slice(&config.partitions.to_le_bytes());
        out.extend_from_slice(&REPLICAS.to_le_bytes());
        for number in [
            config.ttl_s,
            config.retention_age_s,
            config.retention_bytes,
            config.retention_count,
            config.dedup_window_s,
            config.message_bytes_max,
        ] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        out.extend_from_slice(&self.created_ns.to_le_bytes());
        out.extend_from_slice(&self.deleted_ns.to_le_bytes());
        debug_assert_eq!(out.len(), RECORD_LEN);
        out.extend_from_slice(&(self.lifetimes.len() as u16).to_le_bytes());
        for (since_ns, ttl_s) in &self.lifetimes {
            out.extend_from_slice(&since_ns.to_le_bytes());
            out.extend_from_slice(&ttl_s.to_le_bytes());
        }
        out.extend_from_slice(&self.name);
        out
    }

    /// Whether a key in the snapshot of a window is that of a topic; else it is one of another internal topic.
    #[must_use]
    pub fn has_key(key: &[u8]) -> bool {
        key.len() == TOPIC_KEY_LEN
    }

    /// Reads key and value; `None` when they are not of a version this node knows, or out of bounds.
    #[must_use]
    pub fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let id = u64::from_be_bytes(key.try_into().ok()?);
        let (bytes, rest) = value.split_first_chunk::<RECORD_LEN>()?;
        if bytes[2] > 2 || bytes[3] != 0 {
            return None;
        }
        let (lifetimes, name) = match bytes[0] {
            1 => rest.split_at(0),
            VERSION => {
                let (count, rest) = rest.split_first_chunk()?;
                rest.split_at_checked(usize::from(u16::from_le_bytes(*count)) * LIFETIME_LEN)?
            }
            _ => return None,
        };
        let lifetimes = decode_lifetimes(lifetimes)?;
        crate::ids::valid_topic(name).ok()?;
        let level = match bytes[1] {
            0 => None,
            1 => Some(Level::Memory),
            2 => Some(Level::Disk),
            3 => Some(Level::Quorum),
            _ => return None,
        };
        let long = |at: usize| {
            bytes[12 + 8 * at..20 + 8 * at].try_into().map(u64::from_le_bytes).unwrap_or_default()
        };
        let config = Config {
            partitions: bytes[4..8].try_into().map(u32::from_le_bytes).unwrap_or_default(),
            level,
            ttl_s: long(0),
            retention_age_s: long(1),
            retention_bytes: long(2),
            retention_count: long(3),
            discard_new: bytes[2] == 1,
            discard_old: bytes[2] == 2,
            dedup_window_s: long(4),
            message_bytes_max: long(5),
        };
        super::topics::check_config(&config).ok()?;
        let signed = |at: usize| i64::from_le_bytes(long(at).to_le_bytes());
        let (created_ns, deleted_ns) = (signed(6), signed(7));
        Some(Self { id, name: name.into(), config, created_ns, deleted_ns, lifetimes })
    }
}

/// Lifetimes of a topic; `None` when there are too many, they do not ascend, or one is too long.
fn decode_lifetimes(bytes: &[u8]) -> Option<Vec<(i64, u64)>> {
    let read = |entry: &[u8]| {
        let (since_ns, ttl_s) = entry.split_first_chunk()?;
        Some((i64::from_le_bytes(*since_ns), u64::from_le_bytes(ttl_s.try_into().ok()?)))
    };
    let lifetimes = bytes.chunks_exact(LIFETIME_LEN).map(read).collect::<Option<Vec<_>>>()?;
    let is_valid = lifetimes.len() <= TOPIC_LIFETIMES_MAX
        && lifetimes.is_sorted_by(|one, next| one.0 < next.0)
        && lifetimes.iter().all(|(_, ttl_s)| *ttl_s <= TTL_S_MAX);
    is_valid.then_some(lifetimes)
}

/// A record of an internal topic.
fn state<'a>(key: &'a [u8], value: Option<&'a [u8]>, now_ns: i64) -> Record<'a> {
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
    /// What `$sys.topics` says of a topic now.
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

    /// Key and value of a topic's present record in `$sys.topics`; `None` when it is not known.
    #[must_use]
    pub fn topic_state(&self, id: u64) -> Option<([u8; 8], Vec<u8>)> {
        let index = self.topics.find_id(id)?;
        Some((id.to_be_bytes(), self.topic_record(index).encode()))
    }

    /// Appends what is now known of a topic to `$sys.topics`; nothing without a disk tier.
    pub(super) fn record_topic(&mut self, index: u32, now_ns: i64) {
        self.unrecorded = self.unrecorded.filter(|at| *at != index);
        if self.disk.is_none() {
            return;
        }
        let slot = self.parts[self.topics.get(index).parts.as_slice()[0] as usize].slot;
        let record = self.topic_record(index);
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

    /// Appends records of `$sys.manifest` to a slot as one batch; gives the log position after them. Nothing refuses them
    /// for want of room: they are what makes room.
    ///
    /// # Errors
    /// `invalid_parameter` without a disk tier, for no record, for a key or value that the index of a window cannot hold,
    /// for a key of the length that those of topics have, and for more than 1 MiB.
    pub fn record_manifests(
        &mut self,
        slot: u16,
        records: &[(&[u8], Option<&[u8]>)],
        now_ns: i64,
    ) -> Result<u64, Problem> {
        // A slot that is given to another node has all that it should have.
        if usize::from(slot) < SLOTS_COUNT && self.place(slot) != Place::Here {
            return Err(Problem::new(
                Code::NoLeader,
                "this node does not lead the slot at the moment, ask again",
            ));
        }
        self.record_states(KIND_MANIFEST, slot, records, now_ns)
    }

    /// The same for records of `$sys.subscriptions`, in as few batches as take them.
    ///
    /// # Errors
    /// As [`Log::record_manifests`], but for their number.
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
            return refused(format!("{count} records of kind {kind} for slot {slot} have no place"));
        }
        self.check_leads(slot)?;
        let now_ns = self.advance(now_ns);
        let mut builder = Builder::with_capacity(4096);
        for (key, value) in records {
            let (key_len, size) = (key.len(), value.map_or(0, <[u8]>::len));
            let is_key = (1..=KEY_BYTES_MAX).contains(&key_len) && key_len != TOPIC_KEY_LEN;
            if !is_key || size > TOPIC_STATE_BYTES_MAX {
                return refused(format!(
                    "record of kind {kind} with a key of {key_len} bytes (1 to {KEY_BYTES_MAX}, not {TOPIC_KEY_LEN}) and a value \
                     of {size} bytes (at most {TOPIC_STATE_BYTES_MAX})"
                ));
            }
            builder.push(&state(key, *value, now_ns))?;
        }
        let size = builder.encoded_len();
        if size > STATES_BYTES_MAX {
            return refused(format!(
                "batch of {size} bytes of records of kind {kind} exceeds {STATES_BYTES_MAX}"
            ));
        }
        self.append_states(kind, slot, &builder, now_ns);
        Ok(self.ring.head_lsn())
    }

    /// Appends a batch of states to a slot's partition of the internal topic of this kind.
    fn append_states(&mut self, kind: u8, slot: u16, builder: &Builder, now_ns: i64) {
        let size = builder.encoded_len();
        self.make_room(ENVELOPE_LEN + size);
        let epoch = self.slots.epoch(slot);
        let sequence = self.ends.give(slot, epoch);
        let topic_id = internal_id(kind).expect("a kind of states");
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
            self.enter_own_states(&envelope, ENVELOPE_LEN + size, before);
        }
    }

    /// A topic is about to change: what its record says may have to come back.
    pub(super) fn note_change(&mut self, index: u32) {
        if self.replicas.is_some() {
            let record = self.topic_record(index);
            self.changed_topic = Some(Box::new((record.id, Some(record))));
        }
    }

    /// Takes up a topic's record while the log runs: another node leads its slot.
    pub(super) fn adopt_topic(&mut self, record: &TopicRecord) {
        let known = self.topics.find_id(record.id);
        let was_live = known.is_some_and(|index| self.topics.get(index).deleted_ns == 0);
        match known {
            Some(index) if was_live && record.deleted_ns != 0 => self.count_hidden(index),
            Some(index) if !was_live && record.deleted_ns == 0 => self.count_shown(index),
            _ => {}
        }
        let looked_at = known.map(|index| self.looked_at(index, record)).unwrap_or_default();
        let window_s = record.config.dedup_window_s;
        if let Some(index) = known.filter(|it| self.topics.get(*it).config().dedup_window_s < window_s) {
            // Batches of other slots may have come before their topic's record: their leader remembers them for the new window.
            self.longer_windows
                .extend(self.topics.get(index).parts.as_slice().iter().map(|part| (*part, window_s)));
        }
        self.restore_topic(record);
        self.look_again(looked_at);
        let index = self.topics.find_id(record.id).expect("it was just taken up");
        self.born.push(index);
        self.wake_all(index);
    }

    /// Takes a topic in as a start found it; the newest record of an id counts.
    pub fn restore_topic(&mut self, record: &TopicRecord) {
        self.dedup_window_s_max = self.dedup_window_s_max.max(record.config.dedup_window_s);
        if let Some(index) = self.topics.find_id(record.id) {
            self.topics.rename(index, &record.name);
            self.widen(index, record.config.partitions);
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
                // It was back in between.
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
        self.restore_lifetimes(index, &record.lifetimes);
        if record.config.has_retention() && !self.retained.contains(&index) {
            self.retained.push(index);
        }
    }

    /// Widens what is known of a partition by a batch that lies on disk. Of unknown topics nothing is kept. Where nothing
    /// was cut away (then a low offset was restored) partitions begin at offset 0, also where the bytes of their first
    /// batch are damaged.
    pub fn restore_batch(&mut self, batch: &StoredBatch, lifespans: &Lifespans) {
        self.last_ns = self.last_ns.max(batch.append_ns);
        let Some(disk) = &mut self.disk else { return };
        let end = batch.end();
        if let Some(next) = disk.internal_offset(batch.topic_id, batch.partition) {
            *next = (*next).max(end);
            return;
        }
        let index = self.topics.find_id(batch.topic_id);
        let parts = index.map_or(&[][..], |index| self.topics.get(index).parts.as_slice());
        let Some(&handle) = parts.get(batch.partition as usize) else {
            disk.nameless.get_or_insert(batch.topic_id);
            return;
        };
        disk.note_newest(handle, batch.end_lsn);
        let part = &mut self.parts[handle as usize];
        part.newest_ns = part.newest_ns.max(batch.append_ns);
        // What lies below the low offset, or was found in the cloud, too.
        let start = batch.base.max(part.end);
        if end <= start {
            if let Some((known_end, _)) = disk.ahead.get_mut(&handle) {
                *known_end = end.max(*known_end);
            }
            return;
        }
        // Offsets that no batch has: cut away when their records were over, lost, or damaged.
        let (gap, live) = (start - part.end, end - start);
        part.end = end;
        part.visible = part.end;
        self.lifetimes.add_over(handle, gap);
        self.counters.restored_records += live;
        if self.topics.get(self.part(handle).topic).deleted_ns != 0 {
            self.hidden_records += live;
        }
        // Nothing was counted out yet: what is over by now is at the first look at the time.
        let weight = self.weigh(handle, batch, lifespans, start);
        debug_assert_eq!(weight.records, live);
        self.gain(handle, &weight, batch.append_ns);
    }

    /// The next sequence of a slot is above this one, which was written under this epoch; 0: nobody knows.
    pub fn restore_sequence(&mut self, slot: u16, sequence: u64, epoch: u32) {
        self.ends.restore(slot, epoch, sequence);
    }

    /// Nothing below this offset of a partition is retained.
    pub fn restore_low(&mut self, topic_id: u64, number: u16, low: u64) {
        if let Some(next) = self.disk.as_mut().and_then(|disk| disk.internal_offset(topic_id, number)) {
            *next = (*next).max(low);
            return;
        }
        let Some(handle) = self.known_part(topic_id, number) else {
            if let Some(disk) = &mut self.disk {
                disk.early_lows.push((topic_id, number, low));
            }
            return;
        };
        let part = &mut self.parts[handle as usize];
        if let Some(disk) = self.disk.as_mut().filter(|_| low > part.end) {
            disk.ahead.insert(handle, (part.end, low));
        }
        part.low = part.low.max(low);
        part.end = part.end.max(low);
        part.visible = part.end;
    }

    /// Ends the reading of a start; gives the id of a topic that has batches and no record, if there is one.
    ///
    /// `unclean`: where the log ended each time a process did not end in order, and how often there. What topics at
    /// `memory` had shown then may be lost, so their partitions go on well above their newest batch. `damaged_lsns`: where
    /// bytes ended that hold no whole batch. They may have been of any partition that has no later batch. A replica
    /// takes what its leader gives of the offsets skipped here (`replica/adopt.rs`).
    pub fn finish_restore(&mut self, unclean: &[(u64, u64)], damaged_lsns: &[u64]) -> Option<u64> {
        let disk = self.disk.as_mut()?;
        let nameless = disk.nameless.take();
        disk.ahead.retain(|handle, (_, low)| self.parts[*handle as usize].end == *low);
        let newest = std::mem::take(&mut disk.newest_lsn);
        let newest_of = |lsns: &mut dyn Iterator<Item = u64>| lsns.max().unwrap_or_default();
        disk.lost_lsns = (
            newest_of(&mut unclean.iter().map(|(end, _)| *end)),
            newest_of(&mut damaged_lsns.iter().copied()),
        );
        if !(unclean.is_empty() && damaged_lsns.is_empty()) {
            disk.skipped_from = self.parts.iter().map(|part| part.end).collect();
        }
        let mut ends = Vec::with_capacity(self.parts.len());
        for handle in 0..self.parts.len() {
            let newest = newest.get(handle).copied().unwrap_or_default();
            let mut count = damaged_lsns.iter().filter(|end| **end > newest).count() as u64;
            if self.level_of(self.parts[handle].topic) == Level::Memory {
                count +=
                    unclean.iter().filter(|(end, _)| *end >= newest).map(|(_, times)| times).sum::<u64>();
            }
            let part = &mut self.parts[handle];
            part.end += count * LOST_TAIL_OFFSETS;
            part.visible = part.end;
            let handle = u32::try_from(handle).expect("fewer than 2^32 partitions");
            self.lifetimes.add_over(handle, count * LOST_TAIL_OFFSETS);
            ends.push(part.end);
        }
        if let Some(disk) = &mut self.disk {
            disk.restored_ends = ends.into_boxed_slice();
        }
        nameless
    }

    /// Why no batch on disk has the offsets `[from, to)` of a partition, and where the range ends; `None` when it was
    /// never restored: what expired in memory is no gap.
    #[must_use]
    pub fn hole(&self, handle: u32, from: u64, to: u64) -> Option<(u64, &'static str)> {
        let restored_end = self.disk.as_ref()?.restored_ends.get(handle as usize).copied()?;
        let to = to.min(restored_end);
        // A topic at `memory` was promised nothing, so what it has lost is put down to the crash.
        let is_memory = self.level_of(self.part(handle).topic) == Level::Memory;
        (from < to).then_some((to, if is_memory { "lost_tail" } else { "damaged" }))
    }
}

/// A batch on disk, as the index of its window has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredBatch {
    /// Id of the topic.
    pub topic_id: u64,
    /// Partition number.
    pub partition: u16,
    /// Offset of the first record.
    pub base: u64,
    /// Records in it.
    pub records: u32,
    /// Bytes with its envelope.
    pub length: u32,
    /// Append time, ns since the Unix epoch.
    pub append_ns: i64,
    /// Log position after it.
    pub end_lsn: u64,
}

impl StoredBatch {
    /// A batch by its entry in the index of a window that begins at `first_lsn`.
    #[must_use]
    pub fn of_entry(first_lsn: u64, entry: &PartitionEntry) -> Self {
        Self {
            topic_id: entry.topic_id,
            partition: entry.partition,
            base: entry.base,
            records: entry.records,
            length: entry.length,
            append_ns: entry.append_ns,
            end_lsn: first_lsn + u64::from(entry.lsn_rel) + u64::from(entry.length),
        }
    }

    /// Offset after its last record.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.base.saturating_add(u64::from(self.records))
    }
}

/// How far above the end of the log a partition goes on whose shown records a crash may have taken.
pub const LOST_TAIL_OFFSETS: u64 = 1 << 24;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_record_comes_back() {
        let config = Config {
            partitions: 7,
            level: Some(Level::Memory),
            ttl_s: 9,
            discard_new: true,
            ..Config::default()
        };
        let name = (*b"orders.new").into();
        let lifetimes = vec![(i64::MIN, 0), (5, 60), (6, 9)];
        let record = TopicRecord { id: 77, name, config, created_ns: 5, deleted_ns: -1, lifetimes };
        let (key, bytes) = (77_u64.to_be_bytes(), record.encode());
        assert_eq!(TopicRecord::decode(&key, &bytes), Some(record));
        for at in 0..=RECORD_LEN + 2 + 3 * LIFETIME_LEN {
            assert_eq!(TopicRecord::decode(&key, &bytes[..at]), None);
        }
        // A newer version, more lifetimes than there are bytes, and times that do not ascend.
        for (at, byte) in [(0, VERSION + 1), (RECORD_LEN + 1, 1), (RECORD_LEN + 2 + LIFETIME_LEN, 7)] {
            let mut other = bytes.clone();
            other[at] = byte;
            assert_eq!(TopicRecord::decode(&key, &other), None, "byte {at} is {byte}");
        }
    }
}
