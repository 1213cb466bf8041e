//! The topic table: name and id to topic, topic to partitions.

use super::cleanup::CleanupPolicy;
use super::durable::Level;
use super::kafka_config::KafkaConfig;
use crate::ids::{original_name, slot_of};
use crate::limits::PARTITIONS_MAX;
use crate::partitioner::Partitioner;
use crate::problem::{Code, Problem};
use hashbrown::HashTable;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Topic configuration. Zero means unlimited for the TTL and the retention limits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Partitions, 1 to 1,024.
    pub partitions: u32,
    /// Durability level. `None` uses the node's default.
    pub level: Option<Level>,
    /// Default message TTL in seconds.
    pub ttl_s: u64,
    /// Maximum message age in seconds, measured from append time.
    pub retention_age_s: u64,
    /// Bytes kept per partition.
    pub retention_bytes: u64,
    /// Messages kept per partition.
    pub retention_count: u64,
    /// Reject publishes when the last tier is full.
    pub discard_new: bool,
    /// Drop the oldest messages when the last tier is full. With a disk tier, the default is to
    /// reject.
    pub discard_old: bool,
    /// How long idempotency keys are remembered, in seconds.
    pub dedup_window_s: u64,
    /// Largest payload.
    pub message_bytes_max: u64,
    /// The offset below which each partition was purged. Empty if the topic was never purged.
    pub purged_below: Vec<u64>,
    /// The hash that maps keys to partitions.
    pub partitioner: Partitioner,
    /// How old records are removed.
    pub cleanup_policy: CleanupPolicy,
    /// Whether an earlier policy included compaction.
    pub was_compacted: bool,
    /// Seconds for which a tombstone outlives the older records of its key.
    pub tombstone_retention_s: u64,
    /// Minimum age in seconds at which a record takes part in compaction.
    pub min_compaction_lag_s: u64,
    /// The settings that follow Kafka's topic configuration, or `None` if they are the default.
    pub kafka: Option<Arc<KafkaConfig>>,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            partitions: 1,
            level: None,
            ttl_s: 0,
            retention_age_s: 0,
            retention_bytes: 0,
            retention_count: 0,
            discard_new: false,
            discard_old: false,
            dedup_window_s: 600,
            message_bytes_max: crate::limits::PAYLOAD_BYTES_MAX as u64,
            purged_below: Vec::new(),
            partitioner: Partitioner::Xxh3,
            cleanup_policy: CleanupPolicy::Delete,
            was_compacted: false,
            tombstone_retention_s: 86_400,
            min_compaction_lag_s: 0,
            kafka: None,
        }
    }
}

impl Config {
    /// Returns whether the topic rejects publishes when storage is full, instead of dropping its
    /// oldest messages.
    #[must_use]
    pub fn discards_new(&self, has_disk: bool) -> bool {
        self.discard_new || (has_disk && !self.discard_old)
    }

    /// Returns whether records get their append time as their timestamp.
    #[must_use]
    pub fn uses_append_time(&self) -> bool {
        self.kafka.as_ref().is_some_and(|kafka| kafka.uses_append_time)
    }

    /// Returns whether compaction may have removed records, under this policy or an earlier one.
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        self.was_compacted || self.cleanup_policy.compacts()
    }

    /// Returns whether an age, byte or count limit is set, or messages were purged or compacted.
    #[must_use]
    pub fn has_retention(&self) -> bool {
        self.retention_age_s > 0
            || self.retention_bytes > 0
            || self.retention_count > 0
            || !self.purged_below.is_empty()
            || self.is_sparse()
    }
}

/// Handles of a topic's partitions. Most topics have one.
pub enum Parts {
    /// The only partition.
    One(u32),
    /// By partition number.
    Many(Box<[u32]>),
}

impl Parts {
    /// All handles by partition number.
    #[must_use]
    pub fn as_slice(&self) -> &[u32] {
        match self {
            Self::One(part) => std::slice::from_ref(part),
            Self::Many(parts) => parts,
        }
    }
}

/// One topic.
pub struct Topic {
    /// Its name.
    pub name: Box<[u8]>,
    /// 64 random bits; 0 only in a free entry.
    pub id: u64,
    /// Its partitions.
    pub parts: Parts,
    /// The configuration, or `None` if it is the default.
    pub config: Option<Box<Config>>,
    /// Creation time, ns since the Unix epoch.
    pub created_ns: i64,
    /// When it was deleted, or 0.
    pub deleted_ns: i64,
}

impl Topic {
    /// Its configuration by value.
    #[must_use]
    pub fn config(&self) -> Config {
        self.config.as_deref().cloned().unwrap_or_default()
    }

    /// Returns whether the topic was deleted and then purged, so that it cannot be undeleted.
    #[must_use]
    pub fn is_purged(&self) -> bool {
        self.config.as_deref().is_some_and(|config| config.purged_below.first() == Some(&u64::MAX))
    }

    /// Returns whether the name has the suffix that a renaming undelete adds.
    #[must_use]
    pub fn has_restored_name(&self) -> bool {
        original_name(&self.name).len() < self.name.len()
    }

    /// Its name as text.
    #[must_use]
    pub fn name_str(&self) -> &str {
        std::str::from_utf8(&self.name).unwrap_or_default()
    }
}

/// A topic's creation time and id: a sort key that is stable across nodes and restarts.
pub type Creation = (i64, u64);

/// The topic table. An index is reused after its topic is purged, so callers that keep an index
/// must also keep the topic id.
#[derive(Default)]
pub struct Topics {
    entries: Vec<Topic>,
    free: Vec<u32>,
    by_name: HashTable<u32>,
    by_id: HashTable<u32>,
    by_creation: BTreeSet<Creation>,
    /// The slot of each topic's record, and its index.
    by_slot: BTreeSet<(u16, u32)>,
    restored: BTreeSet<u32>,
    live: usize,
}

/// Hash of a topic's name, as the route cache uses it.
#[must_use]
pub fn name_hash(name: &[u8]) -> u64 {
    xxh3_64(name)
}

impl Topics {
    /// Topics that are not deleted.
    #[must_use]
    pub fn live(&self) -> usize {
        self.live
    }

    /// Returns the number of topics, including deleted topics that are not yet purged.
    #[must_use]
    pub fn known(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Index of the topic that is inserted next.
    #[must_use]
    pub fn next_index(&self) -> u32 {
        let end = || u32::try_from(self.entries.len()).expect("topics are bounded below 2^32");
        self.free.last().copied().unwrap_or_else(end)
    }

    /// Returns the table size, including deleted and free entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there never was a topic.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The topic at an index.
    #[must_use]
    pub fn get(&self, index: u32) -> &Topic {
        &self.entries[index as usize]
    }

    /// The topic at an index, to change.
    pub fn get_mut(&mut self, index: u32) -> &mut Topic {
        &mut self.entries[index as usize]
    }

    /// Index of a live topic by name.
    #[must_use]
    pub fn find(&self, name: &[u8], hash: u64) -> Option<u32> {
        self.by_name.find(hash, |&at| *self.entries[at as usize].name == *name).copied()
    }

    /// Index of a topic by id, deleted ones included.
    #[must_use]
    pub fn find_id(&self, id: u64) -> Option<u32> {
        self.by_id.find(id, |&at| self.entries[at as usize].id == id).copied()
    }

    /// Returns a creation time for a new topic that is later than that of every known topic.
    #[must_use]
    pub fn creation_ns(&self, now_ns: i64) -> i64 {
        self.by_creation.last().map_or(now_ns, |(newest_ns, _)| now_ns.max(newest_ns.saturating_add(1)))
    }

    /// Iterates over topics in creation order, starting after `after` and including deleted topics.
    pub fn created_after(&self, after: Option<Creation>) -> impl Iterator<Item = &Topic> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let found = self.by_creation.range((start, Bound::Unbounded));
        found.map(|(_, id)| self.get(self.find_id(*id).expect("the creation index lists only known topics")))
    }

    /// Returns the indexes of the topics whose records are in `slot`, including deleted topics.
    pub fn in_slot(&self, slot: u16) -> impl Iterator<Item = u32> + '_ {
        self.by_slot.range((slot, 0)..=(slot, u32::MAX)).map(|(_, index)| *index)
    }

    /// Adds a live topic; its name and id must be new.
    pub fn insert(&mut self, topic: Topic) -> u32 {
        debug_assert!(self.find_id(topic.id).is_none());
        let at = self.next_index();
        let (hash, id) = (name_hash(&topic.name), topic.id);
        self.by_creation.insert((topic.created_ns, id));
        self.by_slot.insert((slot_of(&topic.name, 0), at));
        if topic.has_restored_name() {
            self.restored.insert(at);
        }
        if self.free.pop().is_some() {
            self.entries[at as usize] = topic;
        } else {
            self.entries.push(topic);
        }
        let entries = &self.entries;
        self.by_name.insert_unique(hash, at, |&i| name_hash(&entries[i as usize].name));
        self.by_id.insert_unique(id, at, |&i| entries[i as usize].id);
        self.live += 1;
        at
    }

    /// Marks a topic as deleted and frees its name. Its id and partitions remain until
    /// [`Topics::purge`].
    pub fn hide(&mut self, index: u32, now_ns: i64) {
        let hash = name_hash(&self.entries[index as usize].name);
        if let Ok(slot) = self.by_name.find_entry(hash, |&at| at == index) {
            slot.remove();
            self.live -= 1;
            self.entries[index as usize].deleted_ns = now_ns.max(1);
        }
    }

    /// Renames a live or hidden topic. The new name must hash to the same slots.
    pub fn rename(&mut self, index: u32, name: &[u8]) {
        if *self.get(index).name == *name {
            return;
        }
        let is_live = self.get(index).deleted_ns == 0;
        self.hide(index, 1);
        self.get_mut(index).name = name.into();
        if self.get(index).has_restored_name() {
            self.restored.insert(index);
        } else {
            self.restored.remove(&index);
        }
        if is_live {
            self.unhide(index);
        }
    }

    /// Returns the indexes of the topics for which [`Topic::has_restored_name`] holds.
    pub fn restored(&self) -> impl Iterator<Item = &u32> {
        self.restored.iter()
    }

    /// Makes a hidden topic live. Recovery applies records in id order, so until it ends another
    /// topic may still have the same name.
    pub fn unhide(&mut self, index: u32) {
        let hash = name_hash(&self.entries[index as usize].name);
        self.entries[index as usize].deleted_ns = 0;
        let entries = &self.entries;
        self.by_name.insert_unique(hash, index, |&i| name_hash(&entries[i as usize].name));
        self.live += 1;
    }

    /// Purges a deleted topic, frees its entry and returns its partition handles.
    pub fn purge(&mut self, index: u32) -> Parts {
        let Topic { id, created_ns, .. } = self.entries[index as usize];
        if let Ok(slot) = self.by_id.find_entry(id, |&at| at == index) {
            slot.remove();
            self.by_creation.remove(&(created_ns, id));
            self.restored.remove(&index);
            self.by_slot.remove(&(slot_of(&self.entries[index as usize].name, 0), index));
            self.free.push(index);
        }
        let topic = &mut self.entries[index as usize];
        topic.id = 0;
        topic.name = Box::default();
        topic.config = None;
        std::mem::replace(&mut topic.parts, Parts::Many(Box::default()))
    }
}

/// Validates a topic configuration.
///
/// # Errors
/// `invalid_member`, with the field, its limit and its value.
pub fn check_config(config: &Config) -> Result<(), Problem> {
    let bad = |detail: String, at: &str| Err(Problem::new(Code::InvalidMember, detail).at(at));
    if config.partitions == 0 || config.partitions > PARTITIONS_MAX {
        return bad(
            format!("partitions is {}, outside 1 to partitions_max {PARTITIONS_MAX}", config.partitions),
            "/partitions",
        );
    }
    let bytes_max = crate::limits::PAYLOAD_BYTES_MAX as u64;
    if config.message_bytes_max == 0 || config.message_bytes_max > bytes_max {
        let value = config.message_bytes_max;
        return bad(
            format!("max_message_bytes is {value}, outside 1 to payload_bytes_max {bytes_max}"),
            "/max_message_bytes",
        );
    }
    let seconds = crate::limits::TTL_S_MAX;
    for (value, at) in [
        (config.ttl_s, "/ttl_s"),
        (config.retention_age_s, "/retention/age_s"),
        (config.dedup_window_s, "/dedup_window_s"),
        (config.tombstone_retention_s, "/tombstone_retention_s"),
        (config.min_compaction_lag_s, "/min_compaction_lag_s"),
    ] {
        if value > seconds {
            return bad(format!("{value} seconds exceed ttl_s_max {seconds}"), at);
        }
    }
    config.kafka.as_deref().map_or(Ok(()), KafkaConfig::check)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topic(name: &str, id: u64) -> Topic {
        let name = name.as_bytes().into();
        Topic { name, id, parts: Parts::One(0), config: None, created_ns: 1, deleted_ns: 0 }
    }

    #[test]
    fn a_deleted_topic_shares_nothing_with_its_successor() {
        let mut topics = Topics::default();
        let hash = name_hash(b"a");
        let first = topics.insert(topic("a", 7));
        topics.hide(first, 5);
        assert_eq!((topics.find(b"a", hash), topics.find_id(7), topics.live()), (None, Some(first), 0));
        let second = topics.insert(topic("a", 8));
        topics.unhide(first);
        topics.hide(second, 6);
        assert_eq!(topics.find(b"a", hash), Some(first));
        topics.purge(second);
        assert_eq!((topics.find_id(8), topics.known(), topics.len()), (None, 1, 2));
        assert_eq!(topics.insert(topic("b", 9)), second);
        assert_eq!((topics.find_id(9), topics.known(), topics.len()), (Some(second), 2, 2));
    }

    #[test]
    fn topics_are_listed_in_creation_order_regardless_of_insertion_order() {
        let mut topics = Topics::default();
        for (name, id, created_ns) in [("c", 1, 30), ("a", 2, 10), ("d", 3, 40), ("b", 4, 20)] {
            topics.insert(Topic { created_ns, ..topic(name, id) });
        }
        let names = |topics: &Topics, after| {
            topics.created_after(after).map(|t| t.name_str().to_owned()).collect::<String>()
        };
        assert_eq!((names(&topics, None), names(&topics, Some((20, 4)))), ("abcd".into(), "cd".into()));
        assert_eq!((topics.creation_ns(40), topics.creation_ns(50)), (41, 50));
        // A list position stays valid after its topic is purged and the entry is reused.
        let index = topics.find_id(4).unwrap();
        topics.hide(index, 60);
        topics.purge(index);
        assert_eq!(topics.insert(Topic { created_ns: 50, ..topic("e", 5) }), index);
        assert_eq!((names(&topics, None), names(&topics, Some((20, 4)))), ("acde".into(), "cde".into()));
    }

    #[test]
    fn invalid_config_error_names_the_field_and_limit() {
        let config = Config { partitions: 2000, ..Config::default() };
        let problem = check_config(&config).unwrap_err();
        assert_eq!(problem.location, "/partitions");
        assert!(problem.detail.contains("2000") && problem.detail.contains("1024"));
        assert!(check_config(&Config::default()).is_ok());
    }
}
