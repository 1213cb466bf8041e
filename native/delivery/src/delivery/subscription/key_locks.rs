//! Keeps a *contender* from running beside a message with its key in another partition.
//!
//! A contender is a redriven copy, or a delayed message whose key may have moved when its topic gained partitions.
//! Its partition *requests* the key while it is leased or about to be. The subscription's owner turns one request
//! per key into a *lock*, and every other partition withholds the locked keys. A lock is *granted*, and its
//! message delivered, once no partition has a lease with the key. A contender waits only for leases, so there is no
//! deadlock.
//!
//! Each request has its own *ticket*, so a late grant cannot apply to a newer request. The owner sends its locks
//! with every pull from a shard. Locks, responses and requests all travel as a [`KeyReport`]:
//!
//! | Field | Locks | A shard's response | A shard's requests |
//! |---|---|---|---|
//! | `topic_id` | [`KEY_LOCKS`] | [`KEY_LOCKS`] | [`KEY_REQUESTS`] |
//! | `until_ns` | Their version | The version that it applies | 0 |
//! | `keys` | The ticket if granted, or 0, and the key | The locked keys that are leased | The ticket and the key |
//! | `partitions` | Empty | Its slots | Its slots |
//!
//! The key [`ALL_KEYS`] stands for restored copies whose keys are unknown until a replay.
//!
//! Locks are not persisted. A new owner restores those of the copies from their leases. For delayed messages,
//! it changes an epoch whenever it may have lost a request. Each shard then withholds the keyed messages of
//! grown topics until all partitions have reported their leased keys.

use super::PartitionId;
use super::partitions::Partitions;
use crate::log::Log;
use hashbrown::{HashMap, HashSet};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The unsettled keys in the partitions of a topic that one node serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyReport {
    /// Id of the topic.
    pub topic_id: u64,
    /// Numbers of the partitions that are covered.
    pub partitions: Vec<u16>,
    /// `keys` is complete for records appended before this time.
    pub until_ns: i64,
    /// Append time and key hash of the oldest unsettled record of each key and partition.
    pub keys: Vec<(i64, u64)>,
}

/// The topic id of the reports about locks. No topic has it.
pub const KEY_LOCKS: u64 = u64::MAX;
/// The topic id of the reports with requests. No topic has it.
const KEY_REQUESTS: u64 = u64::MAX - 1;
/// No key has this hash. While it is locked, only contenders with a granted lock are delivered.
const ALL_KEYS: u64 = 0;

#[derive(Clone, Copy)]
struct Lock {
    ticket: i64,
    /// The first version that included it.
    version: i64,
    is_granted: bool,
}

#[derive(Clone, Copy)]
struct Request {
    ticket: i64,
    partition: PartitionId,
}

/// The locks and requests that this node knows.
#[derive(Default)]
pub struct KeyLocks {
    /// Whether the subscription has key order.
    pub(super) is_enabled: bool,
    by_key: HashMap<u64, Lock>,
    /// Increases whenever the owner derives the locks.
    version: i64,
    /// Whether the locks come from the owner on another node.
    is_remote: bool,
    /// The requests of the local partitions, and the indexes of the partitions that may have some.
    requests: HashMap<u64, Request>,
    sources: BTreeSet<u32>,
    tickets_count: u64,
    is_outdated: bool,
    /// The last responses and requests of the other shards.
    responses: Vec<KeyReport>,
    remote_requests: Vec<(i64, u64)>,
}

impl KeyLocks {
    /// Contenders of one partition that wait for a grant at one time. This bounds the size of the reports.
    pub(super) const PENDING_MAX: usize = 1_024;

    pub(super) fn is_locks_report(report: &KeyReport) -> bool {
        matches!(report.topic_id, KEY_LOCKS | KEY_REQUESTS)
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        !self.by_key.is_empty() || !self.requests.is_empty()
    }

    /// Returns `true` if a contender, or else another message, with this key may be leased in a partition.
    pub(super) fn allows(&self, key: u64, partition: PartitionId, is_contender: bool) -> bool {
        if !is_contender {
            return [key, ALL_KEYS]
                .iter()
                .all(|it| !self.by_key.contains_key(it) && !self.requests.contains_key(it));
        }
        self.by_key.get(&key).zip(self.requests.get(&key)).is_some_and(|(lock, request)| {
            lock.is_granted && lock.ticket == request.ticket && request.partition == partition
        })
    }

    /// Notes that the partition with this index has changed.
    #[inline]
    pub(super) fn note_change(&mut self, at: u32, has_contenders: bool) {
        if has_contenders {
            self.sources.insert(at);
            self.is_outdated = true;
        }
    }

    /// Forgets the indexes of the partitions, because they were reindexed.
    pub(super) fn invalidate(&mut self) {
        self.sources.clear();
        self.is_outdated = true;
    }

    /// Applies the reports from other nodes: the owner's locks, or else the shards' responses and requests.
    pub(super) fn apply(&mut self, reports: Vec<KeyReport>, is_remote: bool) {
        if std::mem::replace(&mut self.is_remote, is_remote) || is_remote {
            self.by_key.clear();
            self.is_outdated |= !is_remote;
        }
        let known = std::mem::take(&mut self.remote_requests);
        self.responses.clear();
        for report in reports {
            match (is_remote, report.topic_id, report.partitions.is_empty()) {
                (true, KEY_LOCKS, true) => {
                    let version = report.until_ns;
                    let lock = |ticket| Lock { ticket, version, is_granted: ticket != 0 };
                    self.by_key.extend(report.keys.into_iter().map(|(ticket, key)| (key, lock(ticket))));
                    self.version = version;
                }
                (false, KEY_LOCKS, false) => self.responses.push(report),
                (false, KEY_REQUESTS, _) => self.remote_requests.extend(report.keys),
                _ => {}
            }
        }
        self.is_outdated |= self.remote_requests != known;
    }

    /// Replaces the requests with one for each key of `contenders`. A partition keeps a key while it needs it.
    fn update_requests(&mut self, contenders: &[(u64, PartitionId)]) {
        let known = std::mem::take(&mut self.requests);
        for (key, partition) in contenders {
            if let Some(request) = known.get(key).filter(|request| request.partition == *partition) {
                self.requests.insert(*key, *request);
            }
        }
        for &(key, partition) in contenders {
            self.requests.entry(key).or_insert_with(|| {
                self.tickets_count += 1;
                let seed = partition.0.wrapping_add(u64::from(partition.1));
                let hash = xxh3_64_with_seed(&self.tickets_count.to_le_bytes(), seed);
                Request { ticket: (hash >> 1).max(1) as i64, partition }
            });
        }
    }

    /// Replaces the locks with one for each requested key. A lock lasts as long as its request.
    fn update_locks(&mut self) {
        let known = std::mem::take(&mut self.by_key);
        self.version += 1;
        let local = self.requests.iter().map(|(key, request)| (request.ticket, *key));
        for (ticket, key) in self.remote_requests.iter().copied().chain(local) {
            if let Some(lock) = known.get(&key).filter(|lock| lock.ticket == ticket) {
                self.by_key.insert(key, *lock);
            } else {
                self.by_key.entry(key).or_insert(Lock { ticket, version: self.version, is_granted: false });
            }
        }
    }

    /// Derives the requests and locks again, if the contenders have changed.
    #[inline]
    pub(super) fn refresh(&mut self, partitions: &mut Partitions) {
        if self.is_outdated {
            self.rebuild(partitions);
        }
    }

    fn rebuild(&mut self, partitions: &mut Partitions) {
        let mut contenders = Vec::new();
        self.is_outdated = false;
        self.sources.retain(|at| {
            let (source, before) = (&mut partitions[*at], contenders.len());
            let (partition, progress) = (source.id(), &mut source.progress);
            if self.is_enabled {
                let keys =
                    progress.keys.contender_keys(&progress.open, source.is_redrive, KeyLocks::PENDING_MAX);
                let unknown = (source.is_redrive && progress.leases().has_unreplayed()).then_some(ALL_KEYS);
                contenders.extend(keys.chain(unknown).map(|key| (key, partition)));
            }
            progress.open.has_contenders = contenders.len() > before;
            progress.open.has_contenders
        });
        self.update_requests(&contenders);
        if !self.is_remote {
            self.update_locks();
        }
    }

    /// Returns `true` if this node has locks or requests that the other nodes must learn.
    pub(super) fn has_report(&mut self, partitions: &mut Partitions) -> bool {
        self.refresh(partitions);

        if self.is_remote { !self.requests.is_empty() } else { !self.by_key.is_empty() }
    }

    /// Returns the owner's locks for the shards, or a shard's requests for the owner.
    pub fn report(&mut self, log: &Log, partitions: &mut Partitions) -> Option<KeyReport> {
        if !self.has_report(partitions) {
            return None;
        }
        if self.is_remote {
            let keys = self.requests.iter().map(|(key, request)| (request.ticket, *key)).collect();
            let slots = partitions.slots().into_iter().collect();
            return Some(KeyReport { topic_id: KEY_REQUESTS, partitions: slots, until_ns: 0, keys });
        }
        self.grant(log, partitions);
        let ticket = |lock: &Lock| if lock.is_granted { lock.ticket } else { 0 };
        let keys = self.by_key.iter().map(|(key, lock)| (ticket(lock), *key)).collect();
        Some(KeyReport { topic_id: KEY_LOCKS, partitions: Vec::new(), until_ns: self.version, keys })
    }

    /// Builds a shard's response to the owner's locks. There is none while some leases lack their keys.
    pub(super) fn response(&self, log: &Log, partitions: &Partitions) -> Option<KeyReport> {
        let has_locks = self.is_remote && !self.by_key.is_empty();
        let leased = has_locks.then(|| self.leased_keys(log, partitions))??;
        Some(KeyReport {
            topic_id: KEY_LOCKS,
            partitions: partitions.slots().into_iter().collect(),
            until_ns: self.version,
            keys: leased.into_iter().map(|key| (0, key)).collect(),
        })
    }

    /// Returns the locked keys that are leased here; `None` if that is unknown.
    fn leased_keys(&self, log: &Log, partitions: &Partitions) -> Option<HashSet<u64>> {
        let mut keys = HashSet::new();
        for source in partitions.iter() {
            if source.progress.leases().has_unreplayed() && !source.is_deleted(log) {
                return None;
            }
            keys.extend(source.progress.leases().keys_among(&self.by_key));
        }
        Some(keys)
    }

    /// On the owner, grants the locks whose keys have no lease, here or at any shard.
    pub(super) fn grant(&mut self, log: &Log, partitions: &mut Partitions) {
        self.refresh(partitions);
        if self.is_remote || self.by_key.values().all(|lock| lock.is_granted) {
            return;
        }
        let Some(mut leased) = self.leased_keys(log, partitions) else { return };
        let mut version = i64::MAX;
        if partitions.remote_slots().next().is_some() {
            let mut covered = HashSet::<u16>::new();
            for response in &self.responses {
                covered.extend(&response.partitions);
                leased.extend(response.keys.iter().map(|(_, key)| *key));
                version = version.min(response.until_ns);
            }
            if !partitions.remote_slots().all(|slot| covered.contains(&slot)) {
                return;
            }
        }
        for (key, lock) in &mut self.by_key {
            lock.is_granted |= lock.version <= version && !leased.contains(key);
        }
    }
}
