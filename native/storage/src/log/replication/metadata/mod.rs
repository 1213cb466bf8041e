//! Copies each slot's metadata to the nodes that do not store the slot.
//!
//! Metadata is the topic records and the subscription records that [`is_metadata_key`] selects. The
//! slot's log is authoritative. Other nodes subscribe to its leader, and keep what they receive as
//! *local records* in their own log. See `docs/design/cluster.md`.
//!
//! A subscriber sends a digest of its copy after every epoch change and reconnect. The leader
//! confirms it or sends all of the slot's records, and then sends changes. A record that is missing
//! from a full update was deleted. A snapshot includes the metadata, so a replica never needs the
//! broadcast to lead.

pub(super) mod local_records;
pub(super) mod missing_topics;
pub(super) mod publisher;
pub(super) mod state;
pub(super) mod subscriber;
pub(super) mod wire;

use super::Replication;
use crate::envelope::COORDINATOR_SLOT;
use crate::limits::SLOTS_COUNT;
use crate::log::Log;
use crate::log::topics::internal::IN_SLOT;
use crate::log::topics::record_kinds::is_broadcast;
use crate::problem::Problem;
use std::collections::{BTreeMap, BTreeSet};
use wire::Kind;

/// A slot's metadata reflects all entries below `sequence`. None of them is newer than `epoch`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Version {
    sequence: u64,
    epoch: u32,
}

/// One slot's committed metadata, apart from its topics, which are in the topic table.
#[derive(Default)]
pub(super) struct SlotMetadata {
    subscriptions: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Keys of topics that are known only from the leader of another slot.
    learned_topics: BTreeSet<Vec<u8>>,
    version: Version,
    /// Whether the version was written to the log after the last change.
    is_version_saved: bool,
    /// Cached checksum of the topic and subscription records.
    digest: Option<u64>,
}

/// A local record that is not in a sealed window yet.
struct LocalRecord {
    lsn: u64,
    value: Option<Vec<u8>>,
}

/// The metadata of all slots, and the state of its broadcast.
#[derive(Default)]
pub struct Metadata {
    slots: hashbrown::HashMap<u16, SlotMetadata>,
    local: BTreeMap<Vec<u8>, LocalRecord>,
    publisher: publisher::Publisher,
    subscriber: subscriber::Subscriber,
    missing: missing_topics::MissingTopics,
}

impl Metadata {
    pub(super) fn slot(&mut self, slot: u16) -> &mut SlotMetadata {
        self.slots.entry(slot).or_default()
    }

    /// Returns whether a topic is missing, or a subscription was cancelled since the last call.
    pub fn take_requests_due(&mut self) -> bool {
        std::mem::take(&mut self.subscriber.has_cancelled) || !self.missing.is_empty()
    }

    /// Ends the metadata subscriptions to and from a peer whose link was lost.
    pub fn lose_peer(&mut self, peer: u16) {
        self.publisher.remove_peer(peer);
        self.subscriber.remove_peer(peer);
    }
}

/// Returns whether every node needs the `$sys.subscriptions` record with this key: a subscription,
/// a group, a migration marker, or any record without a slot prefix.
#[must_use]
pub fn is_metadata_key(key: &[u8]) -> bool {
    match key {
        [IN_SLOT, _, _, kind, ..] => is_broadcast(*kind),
        _ => key.len() > 1,
    }
}

/// Returns the slot that a `$sys.subscriptions` key belongs to.
fn slot_of_key(key: &[u8]) -> u16 {
    match *key {
        [IN_SLOT, high, low, ..] => u16::from_be_bytes([high, low]),
        _ => COORDINATOR_SLOT,
    }
}

impl Replication {
    /// Returns whether this node has a slot's committed metadata, as far as the current leader has
    /// reported it. False while the slot has no leader or the link to it is down.
    #[must_use]
    pub fn has_metadata(&self, slot: u16) -> bool {
        self.stream_of(slot).is_none_or(|stream| {
            stream.has_committed_state() || self.metadata.subscriber.is_current(slot, stream.epoch)
        })
    }

    /// Returns whether this node has received a slot's metadata from a leader since startup.
    pub(super) fn had_metadata(&self, slot: u16) -> bool {
        self.stream_of(slot).is_none_or(|stream| !stream.is_behind)
            || self.metadata.subscriber.was_current(slot)
    }

    /// Returns whether [`Replication::has_metadata`] holds for every slot.
    #[must_use]
    pub fn has_all_metadata(&self) -> bool {
        !self.has_replicas() || (0_u16..).take(SLOTS_COUNT).all(|slot| self.has_metadata(slot))
    }
}

impl Log {
    /// Handles a metadata message from `peer`, and returns the response if there is one.
    ///
    /// # Errors
    /// `invalid_batch` if the message is malformed.
    pub fn handle_metadata(
        &mut self,
        peer: u16,
        message: &[u8],
        now_ns: i64,
    ) -> Result<Option<Vec<u8>>, Problem> {
        let (kind, is_last, body) = wire::open(message)?;
        self.storage.clock.advance(now_ns);
        match kind {
            Kind::Subscribe => self.replication.metadata.handle_subscribe(peer, body)?,
            Kind::Updates => self.handle_updates(peer, body, is_last)?,
            Kind::TopicRequest => return self.replication.handle_topic_request(body, &self.storage.topics),
            Kind::TopicResponse => self.handle_topic_response(peer, body)?,
        }
        Ok(None)
    }
}
