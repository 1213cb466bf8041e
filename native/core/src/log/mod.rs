//! A node's log: topics, partitions, and their batches in the memory tier.
//!
//! The log accepts records and batches, assigns offsets, serves reads and reports which waiting
//! readers to wake. Offsets in a partition ascend and are never reused. Single records for one
//! partition within a tick share a batch, and nothing is visible until its batch is sealed. At the
//! memory limit the oldest bytes are evicted first; a topic with `discard=new` rejects publishes
//! instead. See `docs/design/storage.md`.

pub mod cleanup;
mod cold;
mod compacted;
pub mod dedup;
pub mod durable;
mod ends;
pub mod partition;
pub mod remote;
pub mod replica;
pub mod topics;

mod activity;
mod append;
mod dedup_recovery;
mod delays;
pub mod downtime;
mod eviction;
mod extended_records;
mod holds;
mod internal_topics;
mod kafka_config;
pub mod lifetimes;
pub mod oldest;
mod parse;
mod purge;
mod read;
mod restore;
mod retention;
mod retention_plan;
mod start_offsets;
mod stored;
mod time;
mod topic_record;
mod traffic;
mod undelete;
pub mod visibility;

pub use activity::{Taken, Work};
pub use append::{BatchReceipt, Expect, NewRecord, Options, Receipt};
pub use cold::ColdRange;
pub use compacted::CompactedPartition;
pub use dedup_recovery::Unindexed;
pub use internal_topics::INTERNAL_ID_MAX;
pub use kafka_config::KafkaConfig;
pub use read::{Batch, Found, Start};
pub use restore::LOST_TAIL_OFFSETS;
pub use retention::Overdue;
pub use stored::{Lifespans, StoredBatch};
pub(crate) use time::{seconds, whole_second};
pub use topic_record::TopicRecord;

use crate::batch::Builder;
use crate::ids;
use crate::limits;
use crate::problem::{Code, Problem};
use crate::ring::Ring;
use crate::route::{Route, RouteCache};
use crate::slots::{SlotTable, NO_LEADER};
use dedup::Keys;
use durable::Disk;
use hashbrown::HashMap;
use partition::{Partition, NOT_PENDING};
use std::collections::VecDeque;
use std::sync::Arc;
use topics::{name_hash, Config, Parts, Topic, Topics};
use visibility::VisibilityFeed;

/// Limits and startup parameters of a log. The values come from the settings and
/// `sprawl/limits.py`.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Capacity of the memory tier.
    pub memory_bytes_max: usize,
    /// Size of one memory chunk.
    pub chunk_bytes: usize,
    /// Maximum number of tracked idempotency keys.
    pub dedup_keys_max: usize,
    /// Maximum number of topics, including deleted topics within their grace period.
    pub topics_max: usize,
    /// Random seed for topic ids.
    pub seed: u64,
    /// Whether a publish to an unknown topic creates it.
    pub auto_create: bool,
    /// Grace period during which a deleted topic can be restored.
    pub delete_grace_s: u64,
    /// The LSN at which appends resume. `None` if there is no disk tier.
    pub disk_lsn: Option<u64>,
}

/// Cumulative counters of the log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Records appended.
    pub records: u64,
    /// Bytes of values appended.
    pub value_bytes: u64,
    /// Batches appended.
    pub batches: u64,
    /// Publishes recognized as duplicates.
    pub duplicates: u64,
    /// Records recovered at startup or replicated from a leader.
    pub restored_records: u64,
    /// Records dropped because storage was full.
    pub evicted_records: u64,
    /// Records removed by retention or purged with a deleted topic.
    pub retired_records: u64,
    /// Records whose TTL expired before they were removed.
    pub expired_records: u64,
    /// Records truncated because the slot's leader does not have them.
    pub cut_records: u64,
    /// Slots that elected a leader which may lack records acknowledged at `quorum`.
    pub doubtful_slots: u64,
    /// Publishes rejected because of a write backlog.
    pub behind: u64,
    /// Publishes rejected because the disk is full.
    pub without_room: u64,
}

struct Pending {
    part: u32,
    builder: Builder,
    base: u64,
    append_ns: i64,
    expiry_ns: i64,
    producer: Option<dedup::Producer>,
    has_keys: bool,
}

/// A pending batch is sealed before the end of its tick when it reaches this size or count.
const PENDING_BYTES: usize = 256 * 1024;
const PENDING_RECORDS: u32 = 4096;

impl Pending {
    fn has_room(&self, bytes_max: usize) -> bool {
        self.builder.encoded_len() < bytes_max && self.builder.count() < PENDING_RECORDS
    }
}

/// The log of one node.
pub struct Log {
    ring: Ring,
    /// All batches below this LSN are evicted. It points into the oldest chunk during incremental
    /// eviction.
    evicted_lsn: u64,
    disk: Option<Disk>,
    topics: Topics,
    parts: Vec<Partition>,
    /// Reusable partition handles from purged topics.
    free_parts: Vec<u32>,
    /// Handles of partitions whose creation was rolled back. Readers may still hold them, so only
    /// the same topic can reuse them.
    rolled_back_parts: Vec<u32>,
    pending: Vec<Pending>,
    spare: Vec<Builder>,
    slots: Arc<SlotTable>,
    /// This node's index in the slot table, or [`NO_MEMBER`].
    here: u16,
    leads_all: bool,
    /// Number of routing changes.
    slots_changes: u64,
    /// Per slot, whether this node serves its subscriptions and groups. `None` means all slots.
    delivering: Option<Box<[bool]>>,
    /// Whether subscriptions are placed by the slot of their name. Otherwise the coordinator serves
    /// them all, as in older versions.
    pub delivers_by_name: bool,
    /// Time of the first request for a leaderless slot since the last routing change, or 0.
    leaderless_since_ns: i64,
    routes: RouteCache,
    ends: ends::Ends,
    work: activity::SlotWork,
    traffic: traffic::Traffic,
    /// Replication state. `None` until a slot is replicated.
    replicas: Option<Box<replica::Replicas>>,
    metadata: replica::Metadata,
    /// Whether the `quorum` level is enabled: all members support it, and nodes that do not can no
    /// longer join.
    pub takes_quorum: bool,
    /// Whether a client requested `quorum` before it was enabled.
    pub misses_quorum: bool,
    /// Whether a member of the cluster runs a version that ignores delays.
    pub has_members_without_delays: bool,
    /// Whether a member of the cluster is below feature level 9. It cannot read extended batches
    /// or a topic's Kafka settings, and ignores replicated start offsets.
    pub has_members_below_level_9: bool,
    /// How far node time is ahead of the wall clock, or 0. See [`Log::due_ns`].
    pub clock_lead_ns: i64,
    /// Whether the log is written without fsync. It then survives a process crash but not a machine
    /// failure.
    pub is_volatile: bool,
    /// The id and previous record of a topic whose change is about to be logged, kept for rollback.
    changed_topic: Option<Box<(u64, Option<TopicRecord>)>>,
    /// A newly created topic whose record is not yet in the log.
    unrecorded: Option<u32>,
    keys: Keys,
    /// Ascending LSNs of unindexed batches that contain idempotency keys.
    keyed: VecDeque<u64>,
    /// The longest deduplication window of any topic since startup.
    dedup_window_s_max: u64,
    /// Deduplication windows, by partition, that replicated topic records have extended since the
    /// last sweep.
    longer_windows: HashMap<u32, u64>,
    remote: remote::RemotePartitions,
    woken: Vec<u32>,
    shown: VisibilityFeed,
    retained: Vec<u32>,
    hidden: Vec<u32>,
    new_topics: Vec<u32>,
    /// Bytes, envelopes included, that live topics with `discard=new` hold or are about to seal.
    pinned_bytes: u64,
    /// Records in deleted topics that an undelete would make readable.
    hidden_records: u64,
    /// Readable records of live topics that are only on disk.
    moved_records: u64,
    /// Readable records of live topics that are only in the cloud tier.
    cold_records: u64,
    has_cloud: bool,
    holds: holds::Holds,
    starts: start_offsets::StartOffsets,
    /// Where the next [`Log::overdue`] call resumes: an index into `retained` and a partition
    /// number.
    overdue_from: (usize, usize),
    /// Index into `retained` at which the next sweep resumes.
    retire_from: usize,
    lifetimes: lifetimes::Lifetimes,
    oldest: oldest::Oldest,
    /// Downtime intervals, which do not count toward data removal.
    pub downtime: downtime::Downtime,
    last_ns: i64,
    /// Time of the newest append.
    appended_ns: i64,
    random: u64,
    setup: Setup,
    counters: Counters,
}

impl Log {
    /// An empty log whose slots are all led by this node.
    #[must_use]
    pub fn new(setup: Setup, slots: Arc<SlotTable>) -> Self {
        Self {
            ring: Ring::new(setup.memory_bytes_max, setup.chunk_bytes, setup.disk_lsn.unwrap_or(0)),
            evicted_lsn: setup.disk_lsn.unwrap_or(0),
            disk: setup.disk_lsn.map(Disk::new),
            topics: Topics::default(),
            parts: Vec::new(),
            free_parts: Vec::new(),
            rolled_back_parts: Vec::new(),
            pending: Vec::new(),
            spare: Vec::new(),
            slots,
            here: 0,
            leads_all: true,
            slots_changes: 0,
            delivering: None,
            delivers_by_name: false,
            leaderless_since_ns: 0,
            routes: RouteCache::new(limits::ROUTES_COUNT_MAX),
            ends: ends::Ends::default(),
            work: activity::SlotWork::default(),
            traffic: traffic::Traffic::default(),
            replicas: None,
            metadata: replica::Metadata::default(),
            takes_quorum: false,
            has_members_without_delays: false,
            has_members_below_level_9: false,
            clock_lead_ns: 0,
            is_volatile: false,
            misses_quorum: false,
            changed_topic: None,
            unrecorded: None,
            keys: Keys::new(setup.dedup_keys_max),
            keyed: VecDeque::new(),
            dedup_window_s_max: Config::default().dedup_window_s,
            longer_windows: HashMap::new(),
            remote: remote::RemotePartitions::default(),
            woken: Vec::new(),
            shown: VisibilityFeed::default(),
            retained: Vec::new(),
            hidden: Vec::new(),
            new_topics: Vec::new(),
            pinned_bytes: 0,
            hidden_records: 0,
            moved_records: 0,
            cold_records: 0,
            has_cloud: false,
            holds: holds::Holds::default(),
            starts: start_offsets::StartOffsets::default(),
            overdue_from: (0, 0),
            retire_from: 0,
            lifetimes: lifetimes::Lifetimes::default(),
            oldest: oldest::Oldest::default(),
            downtime: downtime::Downtime::default(),
            last_ns: 0,
            appended_ns: 0,
            random: setup.seed,
            setup,
            counters: Counters::default(),
        }
    }

    /// Installs a new slot table. `node_id` identifies this node. Pending batches are first sealed
    /// under the old epochs.
    pub fn set_slots(&mut self, slots: Arc<SlotTable>, node_id: &str) {
        self.seal(self.last_ns);
        self.here = slots.member(node_id).unwrap_or(NO_MEMBER);
        self.leads_all = (0u16..).take(limits::SLOTS_COUNT).all(|slot| slots.leader(slot) == self.here);
        self.slots = slots;
        self.leaderless_since_ns = 0;
        self.slots_changes += 1;
    }

    /// Sets the slots whose subscriptions and groups this node serves. Subscription requests for
    /// its other led slots wait as if there were no leader.
    pub fn set_delivering(&mut self, slots: &[u16]) {
        let mut delivering = vec![false; limits::SLOTS_COUNT].into_boxed_slice();
        for slot in slots {
            delivering[usize::from(*slot) % limits::SLOTS_COUNT] = true;
        }
        self.delivering = Some(delivering).filter(|delivering| delivering.contains(&false));
        self.leaderless_since_ns = 0;
        self.slots_changes += 1;
    }

    /// Returns whether this node serves the subscriptions and groups of a slot.
    #[must_use]
    pub fn delivers(&self, slot: u16) -> bool {
        self.delivering.as_ref().is_none_or(|delivering| delivering[usize::from(slot)])
    }

    /// Returns whether this node can serve every request without forwarding or waiting.
    #[must_use]
    pub fn serves_all(&self) -> bool {
        self.leads_all && self.delivering.is_none()
    }

    /// Returns the number of routing changes since startup.
    #[must_use]
    pub fn slots_changes(&self) -> u64 {
        self.slots_changes
    }

    /// Returns whether a request should wait for a leader election. This is true for
    /// `LEADER_WAIT_NS` from the first call after a routing change.
    pub fn expects_leader(&mut self, now_ns: i64) -> bool {
        if self.leaderless_since_ns == 0 {
            self.leaderless_since_ns = now_ns;
        }
        now_ns < self.leaderless_since_ns + limits::LEADER_WAIT_NS
    }

    /// The table by which this node routes.
    #[must_use]
    pub fn slots(&self) -> &SlotTable {
        &self.slots
    }

    /// Returns whether this node leads every slot.
    #[must_use]
    pub fn leads_all(&self) -> bool {
        self.leads_all
    }

    /// This node, an index into the members of the slot table.
    #[must_use]
    pub fn here(&self) -> u16 {
        self.here
    }

    /// Returns which node leads a slot.
    #[must_use]
    pub fn place(&self, slot: u16) -> Place {
        match self.slots.leader(slot) {
            NO_LEADER => Place::NoLeader,
            leader if leader == self.here => Place::Here,
            leader => Place::Member(leader),
        }
    }

    /// Whether this node leads a partition.
    #[must_use]
    pub fn leads(&self, handle: u32) -> bool {
        self.leads_all || self.place(self.part(handle).slot) == Place::Here
    }

    /// Returns whether this node leads every partition of a topic, or partition 0 if the topic does
    /// not exist.
    pub fn leads_topic(&mut self, name: &[u8]) -> bool {
        self.leads_all
            || match self.topic(name) {
                Some(topic) => self.topics.get(topic).parts.as_slice().iter().all(|part| self.leads(*part)),
                None => self.place(ids::slot_of(name, 0)) == Place::Here,
            }
    }

    /// Fails with `no_leader` unless this node leads the partition.
    fn check_partition_leader(&self, handle: u32) -> Result<(), Problem> {
        if self.leads(handle) {
            return Ok(());
        }
        let part = self.part(handle);
        let topic = self.topics.get(part.topic).name_str();
        let detail =
            format!("another node leads partition {} of topic {topic}; retry the request", part.number);
        Err(Problem::new(Code::NoLeader, detail))
    }

    /// Checks that this node may create, change or delete a topic. Only the leader of partition 0
    /// may, since other nodes can have stale metadata.
    ///
    /// # Errors
    /// `no_leader`.
    pub fn check_topic_leader(&self, name: &[u8]) -> Result<(), Problem> {
        let slot = ids::slot_of(name, 0);
        if self.place(slot) == Place::Here {
            return self.check_leads(slot);
        }
        let name = String::from_utf8_lossy(name);
        let detail = format!(
            "another node leads partition 0 of topic {name} and manages the topic; retry the request"
        );
        Err(Problem::new(Code::NoLeader, detail))
    }

    /// Returns the slot of a topic's partition 0, even if this node does not know the topic.
    #[must_use]
    pub fn slot_of_id(&self, topic_id: u64) -> u16 {
        match self.topics.find_id(topic_id) {
            Some(index) => ids::slot_of(&self.topics.get(index).name, 0),
            None => ids::slot_of_topic_id(topic_id),
        }
    }

    /// Index of a live topic.
    pub fn topic(&mut self, name: &[u8]) -> Option<u32> {
        let hash = name_hash(name);
        let epoch = self.slots.table_epoch();
        if let Some(route) = self.routes.get(name, hash, epoch) {
            let topic = self.topics.get(route.topic);
            if *topic.name == *name && topic.deleted_ns == 0 {
                return Some(route.topic);
            }
        }
        let topic = self.topics.find(name, hash)?;
        let slot0 = self.parts[self.topics.get(topic).parts.as_slice()[0] as usize].slot;
        let leader = self.slots.leader(slot0);
        self.routes.put(name, hash, epoch, Route { topic, slot0, leader });
        Some(topic)
    }

    /// Returns the index of the topic to publish to, auto-creating it if allowed. After publishing
    /// to a new topic, call [`Log::settle_topic`].
    ///
    /// # Errors
    /// `invalid_topic`, `topic_not_found` (auto-creation is off), `too_many_requests` (topic
    /// limit).
    pub fn topic_to_publish(&mut self, name: &[u8], now_ns: i64) -> Result<u32, Problem> {
        match self.publishable(name)? {
            Some(topic) => Ok(topic),
            None => self.create(name, None, now_ns),
        }
    }

    /// Index of the topic a publish would go to; `None` when it would be created.
    ///
    /// # Errors
    /// `invalid_topic`, `topic_not_found` (creation off).
    pub fn publishable(&mut self, name: &[u8]) -> Result<Option<u32>, Problem> {
        if let Some(topic) = self.topic(name) {
            return Ok(Some(topic));
        }
        ids::valid_topic(name)?;
        if !self.setup.auto_create {
            let name = String::from_utf8_lossy(name);
            let detail =
                format!("topic {name} does not exist and auto_create_topics is off; create it first");
            return Err(Problem::new(Code::TopicNotFound, detail));
        }
        Ok(None)
    }

    fn create(&mut self, name: &[u8], config: Option<Box<Config>>, now_ns: i64) -> Result<u32, Problem> {
        self.check_topic_leader(name)?;
        let bound = self.setup.topics_max;
        if self.topics.known() >= bound {
            return Err(Problem::new(
                Code::TooManyRequests,
                format!("the node has reached its limit of topics_max {bound} topics"),
            ));
        }
        let id = loop {
            let id = ids::topic_id(name, self.next_random());
            if id > INTERNAL_ID_MAX && self.topics.find_id(id).is_none() {
                break id;
            }
        };
        let count = config.as_ref().map_or(1, |c| c.partitions);
        let at = self.topics.next_index();
        let parts = self.add_parts(at, name, 0..count);
        let parts =
            if let [one] = parts[..] { Parts::One(one) } else { Parts::Many(parts.into_boxed_slice()) };
        if config.as_ref().is_some_and(|c| c.has_retention()) {
            self.retained.push(at);
        }
        let created_ns = self.topics.creation_ns(now_ns);
        let topic = Topic { name: name.into(), id, parts, config, created_ns, deleted_ns: 0 };
        let index = self.topics.insert(topic);
        debug_assert_eq!(index, at);
        self.new_topics.push(index);
        self.unrecorded = Some(index);
        Ok(index)
    }

    fn add_parts(&mut self, topic: u32, name: &[u8], numbers: std::ops::Range<u32>) -> Vec<u32> {
        numbers
            .map(|number| {
                let slot = ids::slot_of(name, number);
                let number = u16::try_from(number).expect("partitions_max is below 2^16");
                let part = Partition::new(topic, number, slot);
                let is_own = |handle: &u32| {
                    let part = self.part(*handle);
                    (part.topic, part.number) == (topic, number)
                };
                let void = self
                    .rolled_back_parts
                    .iter()
                    .position(is_own)
                    .map(|at| self.rolled_back_parts.swap_remove(at));
                if let Some(handle) = void.or_else(|| self.free_parts.pop()) {
                    // Readers of the purged topic may still be counted until they unregister.
                    let watchers = self.parts[handle as usize].watchers;
                    self.parts[handle as usize] = Partition { watchers, ..part };
                    // The recovered end offset belonged to the handle's previous partition.
                    let disk = self.disk.as_mut();
                    if let Some(end) = disk.and_then(|disk| disk.restored_ends.get_mut(handle as usize)) {
                        *end = 0;
                    }
                    return handle;
                }
                let handle = u32::try_from(self.parts.len()).expect("fewer than 2^32 partitions");
                self.parts.push(part);
                handle
            })
            .collect()
    }

    /// Grows a topic to at least `count` partitions.
    fn grow_partitions(&mut self, index: u32, count: u32) {
        let topic = self.topics.get(index);
        let have = u32::try_from(topic.parts.as_slice().len()).expect("partitions_max is below 2^32");
        if count > have {
            let (name, mut parts) = (topic.name.clone(), topic.parts.as_slice().to_vec());
            parts.extend(self.add_parts(index, &name, have..count));
            self.topics.get_mut(index).parts = Parts::Many(parts.into_boxed_slice());
        }
    }

    /// Removes empty trailing partitions beyond the configured count, after their creation was
    /// rolled back.
    fn drop_rolled_back_partitions(&mut self, index: u32) {
        let topic = self.topics.get(index);
        let (parts, wanted) = (topic.parts.as_slice(), topic.config().partitions as usize);
        if parts.len() <= wanted {
            return;
        }
        let used = parts.iter().rposition(|handle| self.part(*handle).end > 0).map_or(0, |at| at + 1);
        let (left, void) = parts.split_at(used.max(wanted));
        let left = if let [one] = left { Parts::One(*one) } else { Parts::Many(left.into()) };
        self.rolled_back_parts.extend(void);
        self.topics.get_mut(index).parts = left;
    }

    /// Purges a deleted topic and returns all its partition handles.
    fn purge_topic(&mut self, index: u32) -> Vec<u32> {
        let is_own = |handle: &u32| self.part(*handle).topic == index;
        let (mut parts, others): (Vec<u32>, _) = self.rolled_back_parts.iter().copied().partition(is_own);
        self.rolled_back_parts = others;
        parts.extend(self.topics.purge(index).as_slice());
        parts
    }

    pub(crate) fn next_random(&mut self) -> u64 {
        // SplitMix64 (Steele, Lea, Flood 2014) from a seed of the system's randomness: unique, not
        // secret.
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Creates a topic or changes its configuration.
    ///
    /// # Errors
    /// `invalid_topic`, `invalid_member`, or `topic_conflict` if the change cannot be applied
    /// (fewer partitions, too many TTL changes).
    pub fn put_topic(&mut self, name: &[u8], config: &Config, now_ns: i64) -> Result<Put, Problem> {
        ids::valid_topic(name)?;
        topics::check_config(config)?;
        self.check_topic_leader(name)?;
        if config.kafka.is_some() {
            self.admit_extended("a topic's Kafka settings")?;
        }
        self.dedup_window_s_max = self.dedup_window_s_max.max(config.dedup_window_s);
        let boxed = (*config != Config::default()).then(|| Box::new(config.clone()));
        let Some(index) = self.topic(name) else {
            let index = self.create(name, boxed, now_ns)?;
            self.record_topic(index, now_ns);
            return Ok(Put::Created);
        };
        let old = self.topics.get(index).config();
        if old == *config {
            return Ok(Put::Same);
        }
        if config.partitions < old.partitions {
            let detail =
                format!("topic has {} partitions and cannot shrink to {}", old.partitions, config.partitions);
            return Err(Problem::new(Code::TopicConflict, detail).at("/partitions"));
        }
        if config.cleanup_policy.compacts() && !old.cleanup_policy.compacts() {
            self.admit_compaction(index, config, now_ns)?;
        }
        if old.ttl_s != config.ttl_s {
            self.admit_ttl(index)?;
        }
        if old.discard_new != config.discard_new && self.disk.is_none() {
            self.seal(now_ns);
            let held = self.held_bytes(index);
            let bound = self.pinned_bytes_max();
            if config.discard_new && self.pinned_bytes + held > bound {
                let pinned = self.pinned_bytes;
                let detail = format!(
                    "topic holds {held} bytes and topics with discard=new hold {pinned}; the limit is {bound}, half of the memory tier"
                );
                return Err(Problem::new(Code::TopicConflict, detail).at("/discard"));
            }
            self.pinned_bytes =
                if config.discard_new { self.pinned_bytes + held } else { self.pinned_bytes - held };
        }
        self.note_change(index);
        if old.ttl_s != config.ttl_s {
            self.change_ttl(index, old.ttl_s, config.ttl_s);
        }
        if config.partitions > old.partitions {
            self.record_growth(index, config.ttl_s, now_ns);
            self.grow_partitions(index, config.partitions);
            self.new_topics.push(index);
        }
        if config.has_retention() && !self.retained.contains(&index) {
            self.retained.push(index);
        }
        self.topics.get_mut(index).config = boxed;
        self.record_topic(index, now_ns);
        self.retire(index, now_ns);
        Ok(Put::Updated)
    }

    /// Completes auto-creation after a publish. Logs the topic record if the topic is in use.
    /// Otherwise removes the topic and returns `false`, so a rejected publish leaves nothing
    /// behind.
    pub fn settle_topic(&mut self, index: u32, now_ns: i64) -> bool {
        let handles = self.topics.get(index).parts.as_slice().to_vec();
        let is_used = |h: &u32| {
            let part = self.part(*h);
            part.end > 0 || part.watchers > 0 || part.pending != NOT_PENDING
        };
        if handles.iter().any(is_used) {
            if self.unrecorded == Some(index) {
                self.record_topic(index, now_ns);
            }
            return true;
        }
        self.roll_back_creation(index);
        false
    }

    /// Rolls back the creation of an empty topic.
    fn roll_back_creation(&mut self, index: u32) {
        let name = self.topics.get(index).name.clone();
        self.routes.remove(&name, name_hash(&name));
        self.topics.hide(index, 1);
        let parts = self.purge_topic(index);
        self.free_parts.extend(parts);
        self.new_topics.retain(|at| *at != index);
        self.unrecorded = self.unrecorded.filter(|at| *at != index);
        self.retained.retain(|at| *at != index);
    }

    /// Soft-deletes a topic, or returns `false` if it does not exist. Messages that are still
    /// stored can be restored within the grace period; for `discard=new`, only as many as fit.
    pub fn delete_topic(&mut self, name: &[u8], now_ns: i64) -> bool {
        let now_ns = self.advance(now_ns);
        self.seal(now_ns);
        let Some(index) = self.topic(name) else { return false };
        self.note_change(index);
        if self.is_pinned(index) {
            self.pinned_bytes -= self.held_bytes(index);
        }
        self.count_as_deleted(index);
        self.topics.hide(index, now_ns);
        self.record_topic(index, now_ns);
        self.hidden.push(index);
        self.wake_all(index);
        true
    }

    /// Moves a topic's records from the live totals to the deleted total.
    fn count_as_deleted(&mut self, index: u32) {
        self.hidden_records += self.readable_of(index);
        let (moved, cold) = self.evicted_records_of(index);
        self.moved_records -= moved;
        self.cold_records -= cold;
    }

    /// Moves a topic's records from the deleted total back to the live totals.
    fn count_as_live(&mut self, index: u32) {
        self.hidden_records -= self.readable_of(index);
        let (moved, cold) = self.evicted_records_of(index);
        self.moved_records += moved;
        self.cold_records += cold;
    }

    /// Returns whether a topic's batches are exempt from eviction when memory is full.
    fn is_pinned(&self, topic: u32) -> bool {
        let topic = self.topics.get(topic);
        self.disk.is_none() && topic.deleted_ns == 0 && topic.config.as_deref().is_some_and(|c| c.discard_new)
    }

    /// Returns the limit on [`Log::pinned_bytes`]. The other half of memory is left for evictable
    /// data.
    fn pinned_bytes_max(&self) -> u64 {
        self.setup.memory_bytes_max as u64 / 2
    }

    fn held_bytes(&self, topic: u32) -> u64 {
        self.topics.get(topic).parts.as_slice().iter().map(|p| self.parts[*p as usize].bytes).sum()
    }

    fn readable_of(&self, topic: u32) -> u64 {
        self.topics.get(topic).parts.as_slice().iter().map(|p| self.readable(*p)).sum()
    }

    /// Returns a topic's disk-only and cloud-only record counts.
    fn evicted_records_of(&self, topic: u32) -> (u64, u64) {
        let parts = || self.topics.get(topic).parts.as_slice().iter().map(|p| &self.parts[*p as usize]);
        (parts().map(|p| p.moved.records).sum(), parts().map(|p| p.in_cloud().records).sum())
    }

    fn wake_all(&mut self, topic: u32) {
        for part in self.topics.get(topic).parts.as_slice() {
            self.shown.push(*part);
            if self.parts[*part as usize].watchers > 0 {
                self.woken.push(*part);
            }
        }
    }

    /// Returns the topics created, grown or undeleted since the last call, so that readers can pick
    /// them up.
    pub fn take_created_topics(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.new_topics)
    }

    /// Returns the feed of partitions with newly visible records, for consumers that poll.
    #[must_use]
    pub fn shown(&self) -> &VisibilityFeed {
        &self.shown
    }

    /// Returns the partitions that have an unsealed batch in this tick.
    pub fn unsealed(&self) -> impl Iterator<Item = u32> + '_ {
        self.pending.iter().map(|pending| pending.part)
    }

    /// The topic table.
    #[must_use]
    pub fn topics(&self) -> &Topics {
        &self.topics
    }

    /// Returns the deleted topics that are not yet purged.
    #[must_use]
    pub fn hidden(&self) -> &[u32] {
        &self.hidden
    }

    /// A partition by its handle.
    #[must_use]
    pub fn part(&self, handle: u32) -> &Partition {
        &self.parts[handle as usize]
    }

    /// Epoch under which a partition is written.
    #[must_use]
    pub fn epoch(&self, handle: u32) -> u32 {
        self.slots.epoch(self.part(handle).slot)
    }

    /// Registers (`true`) or unregisters (`false`) a reader waiting for new records in a partition.
    pub fn watch(&mut self, handle: u32, waits: bool) {
        let watchers = &mut self.parts[handle as usize].watchers;
        *watchers = if waits { *watchers + 1 } else { watchers.saturating_sub(1) };
        self.track_watch(handle);
    }

    /// Whether something must be sealed at the end of this tick.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        !self.pending.is_empty()
            || !self.woken.is_empty()
            || self.has_remote_requests()
            || self.disk.as_ref().is_some_and(Disk::is_used)
    }

    /// Returns the latest node time that the log has seen, ns since the Unix epoch.
    #[must_use]
    pub fn now_ns(&self) -> i64 {
        self.last_ns
    }

    /// Returns a copy of the counters.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.counters
    }

    /// Returns the bytes held by `discard=new` topics. They reject publishes at half of the memory
    /// tier.
    #[must_use]
    pub fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes
    }

    /// The memory tier.
    #[must_use]
    pub fn ring(&self) -> &Ring {
        &self.ring
    }

    /// Returns the route cache, for its statistics.
    #[must_use]
    pub fn routes(&self) -> &RouteCache {
        &self.routes
    }

    /// Idempotency keys, to look messages up by the id a client gave.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }
}

/// The leader of a slot, relative to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// This node.
    Here,
    /// Another node, by its index in the slot table.
    Member(u16),
    /// It has no leader.
    NoLeader,
}

/// This node's index when the slot table does not list it. Distinct from every member and from
/// [`NO_LEADER`].
const NO_MEMBER: u16 = NO_LEADER - 1;

/// The outcome of [`Log::put_topic`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Put {
    /// The topic is new.
    Created,
    /// The topic existed with another configuration.
    Updated,
    /// Nothing changed.
    Same,
}

#[cfg(test)]
mod tests;
