//! Reads a slot's committed metadata, and merges updates into it.

use super::super::super::time::seconds;
use super::super::super::{Log, TopicRecord};
use super::super::{Location, State, Undo};
use super::local_records::{decode_version, version_slot};
use super::wire::{Reader, Scope, Update};
use super::{is_metadata_key, slot_of_key, Metadata, Version};
use crate::envelope::Envelope;
use crate::problem::Problem;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The request id of an update that is part of a slot snapshot.
const SNAPSHOT: u32 = 0;

/// Returns whether a key in `$sys.topics` or `$sys.subscriptions` is metadata of `slot`.
pub(super) fn belongs_to(slot: u16, key: &[u8]) -> bool {
    TopicRecord::has_key(key) || (is_metadata_key(key) && slot_of_key(key) == slot)
}

pub(super) fn topic_id_of(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

impl Metadata {
    /// Registers a committed record of a slot. Returns `false` if it is not metadata.
    pub(in crate::log) fn put(&mut self, slot: u16, key: &[u8], value: Option<&[u8]>) -> bool {
        if !belongs_to(slot, key) {
            return false;
        }
        let state = self.slot(slot);
        (state.digest, state.is_version_saved) = (None, false);
        match value {
            _ if TopicRecord::has_key(key) => drop(state.learned_topics.remove(key)),
            Some(value) => drop(state.subscriptions.insert(key.to_vec(), value.to_vec())),
            None => drop(state.subscriptions.remove(key)),
        }
        true
    }

    /// Registers a record of a replicated envelope that has just committed.
    pub(in crate::log) fn commit(&mut self, envelope: &Envelope, key: &[u8], value: Option<&[u8]>) {
        if self.put(envelope.slot, key, value) {
            let version = &mut self.slot(envelope.slot).version;
            if !version.covers(envelope) {
                *version = Version { sequence: envelope.sequence + 1, epoch: envelope.epoch };
            }
            self.publisher.queue_change(envelope.slot, key);
        }
    }
}

impl Version {
    /// Returns whether the metadata already reflects an envelope. A later epoch can reuse a
    /// sequence if all replicas lost their logs.
    pub(super) fn covers(self, envelope: &Envelope) -> bool {
        envelope.sequence < self.sequence && envelope.epoch <= self.epoch
    }
}

impl Log {
    /// Loads a checkpointed `$sys.subscriptions` record at startup.
    pub fn restore_metadata(&mut self, key: &[u8], value: &[u8]) {
        if let Some(slot) = version_slot(key) {
            self.metadata.slot(slot).version = decode_version(value).unwrap_or_default();
        } else {
            self.metadata.put(slot_of_key(key), key, Some(value));
            self.restore_start(key, Some(value));
        }
    }

    /// Encodes a stored slot's committed metadata for a snapshot.
    pub fn export_metadata(&mut self, slot: u16) -> Vec<u8> {
        self.read_committed();
        let (version, records, mut out) = (self.metadata_version(slot), self.slot_metadata(slot), Vec::new());
        Update { slot, request_id: SNAPSHOT, version, scope: Scope::Full, records }.write(&mut out);
        out
    }

    /// Applies the result of [`Log::export_metadata`], unless the local metadata is newer. Returns
    /// `false` if the caller must retry later.
    ///
    /// # Errors
    /// `invalid_batch` if the bytes are malformed.
    pub fn import_metadata(&mut self, bytes: &[u8]) -> Result<bool, Problem> {
        let updates = Reader::items(bytes, Update::read)?;
        Ok(updates.into_iter().all(|update| self.apply_update(update)))
    }

    /// Returns the version that a slot's metadata has reached through updates or its own log.
    pub(super) fn metadata_version(&mut self, slot: u16) -> Version {
        let known = self.metadata.slot(slot).version;
        let sequence = self.stream_of(slot).map_or(self.ends.next(slot), |stream| stream.committed);
        if sequence <= known.sequence {
            return known;
        }
        let epoch = match self.ends.epoch_at(slot, sequence - 1) {
            0 => self.slots.epoch(slot),
            epoch => epoch,
        };
        Version { sequence, epoch }
    }

    /// Returns the committed records with these keys. A missing subscription record becomes a
    /// tombstone, and a missing topic is omitted.
    pub(super) fn committed_records(&self, slot: u16, keys: impl IntoIterator<Item = Vec<u8>>) -> Vec<State> {
        // The topic table includes uncommitted changes, whose oldest undo has the committed record.
        let mut undone = BTreeMap::new();
        for open in self.stream_of(slot).iter().flat_map(|stream| stream.uncommitted.iter().rev()) {
            if let Undo::States { topics, .. } = &open.undo {
                undone.extend(topics.iter().rev().map(|(id, before)| (*id, before)));
            }
        }
        let read = |key: Vec<u8>| {
            let value = match topic_id_of(&key) {
                Some(id) => Some(match undone.get(&id) {
                    Some(before) => before.as_ref()?.encode(),
                    None => self.topic_state(id)?.1,
                }),
                None => {
                    self.metadata.slots.get(&slot).and_then(|state| state.subscriptions.get(&key).cloned())
                }
            };
            Some((key, value))
        };
        keys.into_iter().filter_map(read).collect()
    }

    fn metadata_keys(&self, slot: u16) -> impl Iterator<Item = Vec<u8>> + '_ {
        let topics = self.topics.in_slot(slot).filter(|index| self.unrecorded != Some(*index));
        let subscriptions =
            self.metadata.slots.get(&slot).into_iter().flat_map(|state| state.subscriptions.keys());
        topics.map(|index| self.topics.get(index).id.to_be_bytes().to_vec()).chain(subscriptions.cloned())
    }

    /// Returns all committed metadata records of a slot.
    pub(super) fn slot_metadata(&self, slot: u16) -> Vec<State> {
        self.committed_records(slot, self.metadata_keys(slot))
    }

    /// Returns an order-independent checksum of a slot's metadata, and adds the bytes that it had
    /// to read to `hashed_bytes`.
    pub(super) fn metadata_digest(&mut self, slot: u16, hashed_bytes: &mut usize) -> u64 {
        if let Some(digest) = self.metadata.slot(slot).digest {
            return digest;
        }
        let mut digest = 0_u64;
        for (key, value) in self.slot_metadata(slot) {
            let value = value.unwrap_or_default();
            *hashed_bytes += value.len();
            digest = digest.wrapping_add(xxh3_64_with_seed(&value, xxh3_64(&key)));
        }
        *self.metadata.slot(slot).digest.insert(digest)
    }

    /// Returns the metadata keys in an envelope that is in memory.
    pub(super) fn metadata_keys_at(&self, held: Location) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        self.read_internal(held, |envelope, key, _| {
            if belongs_to(envelope.slot, key) {
                keys.push(key.to_vec());
            }
        });
        keys
    }

    /// Returns the sequence of a slot's newest uncommitted envelope that contains metadata.
    pub(super) fn last_uncommitted_metadata(&self, slot: u16) -> Option<u64> {
        let locations = self.stream_of(slot)?.uncommitted_locations();
        locations.filter(|held| !self.metadata_keys_at(**held).is_empty()).map(|held| held.sequence).max()
    }

    /// Stores what an update changes. Returns `false` if it cannot be applied now.
    pub(super) fn apply_update(&mut self, update: Update) -> bool {
        let Update { slot, version, scope, mut records, request_id } = update;
        self.read_committed();
        let known = self.metadata.slot(slot).version;
        if version.sequence < known.sequence && version.epoch <= known.epoch {
            return true;
        }
        // The update does not say whether it includes the uncommitted entries or replaces them.
        if self.disk.is_none() || self.last_uncommitted_metadata(slot).is_some() {
            return false;
        }
        match scope {
            Scope::Unchanged(digest) if digest != self.metadata_digest(slot, &mut 0) => return false,
            Scope::Full => {
                let listed: BTreeSet<_> = records.iter().map(|(key, _)| key).collect();
                let absent = self.metadata_keys(slot).filter(|key| !listed.contains(key));
                let learned = &self.metadata.slots[&slot].learned_topics;
                // A snapshot can predate a topic that was learned from another slot's leader.
                let absent = absent.filter(|key| request_id != SNAPSHOT || !learned.contains(key));
                let deletions: Vec<_> = absent.filter_map(|key| self.deletion_of(key)).collect();
                records.extend(deletions);
            }
            Scope::Unchanged(_) | Scope::Delta => {}
        }
        let current = self.committed_records(slot, records.iter().map(|(key, _)| key.clone()));
        let current: BTreeSet<_> = current.into_iter().collect();
        records.retain(|record| !current.contains(record) && !self.is_outgrown(record));
        // Delete first, because a new subscription may reuse the name of a deleted one.
        records.sort_by_key(|(_, value)| value.is_some());
        if !self.has_room_for(&records) {
            return false;
        }
        self.append_local(slot, &records);
        if request_id != SNAPSHOT {
            self.metadata.slot(slot).learned_topics.clear();
        }
        self.set_metadata_version(slot, version, !records.is_empty());
        true
    }

    /// Returns the record that deletes something which the slot's leader no longer has. A topic is
    /// marked as past its grace period, and is then purged like any other.
    pub(super) fn deletion_of(&self, key: Vec<u8>) -> Option<State> {
        let Some(id) = topic_id_of(&key) else { return Some((key, None)) };
        let mut record = self.topic_record(self.topics.find_id(id)?);
        if record.deleted_ns == 0 {
            record.deleted_ns = (self.last_ns - seconds(self.setup.delete_grace_s + 1)).max(1);
        }
        Some((key, Some(record.encode())))
    }

    /// Returns whether a topic record has fewer partitions than the known one, and is thus older.
    pub(super) fn is_outgrown(&self, (key, value): &State) -> bool {
        let record = value.as_ref().and_then(|value| TopicRecord::decode(key, value));
        record.is_some_and(|record| record.config.partitions < self.partitions_of(record.id))
    }

    /// Returns a topic's configured partition count, or 0 if it is unknown.
    pub(super) fn partitions_of(&self, topic_id: u64) -> u32 {
        self.topics.find_id(topic_id).map_or(0, |index| self.topics.get(index).config().partitions)
    }
}
