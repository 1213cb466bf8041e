//! Three-node replication under random publishes, message loss and delay, crashes and elections.
//!
//! After each step, replicas must match below their high watermarks, which never fall within a
//! process. Acknowledged records must be committed or, at `quorum`, in the memory of a majority.
//! After healing, all nodes must have identical logs and state. No acknowledged record may be
//! missing, unless it was at `quorum` and a majority crashed.

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::{RngAlgorithm, TestRng, TestRunner};
use sprawl_core::batch;
use sprawl_core::delivery::ack_id::AckKeys;
use sprawl_core::delivery::progress::Policy;
use sprawl_core::delivery::subscription::{PullRequest, Subscription};
use sprawl_core::disk;
use sprawl_core::envelope::{
    ENVELOPE_LEN, Envelope, KIND_BATCH, KIND_MANIFEST, KIND_TOPICS, KIND_TRUNCATION,
};
use sprawl_core::ids::slot_of;
use sprawl_core::log::Config;
use sprawl_core::log::Level;
use sprawl_core::log::Producer;
use sprawl_core::log::{AssignedRole, CatchUpRead, ReplicaPosition};
use sprawl_core::log::{
    CloudRange, LOST_TAIL_OFFSETS, Log, NewRecord, Options, Setup, SlotLeader, Start, StoredBatch,
    TopicRecord, TtlIndex,
};
use sprawl_core::problem::Code;
use sprawl_core::read::encode::Form;
use sprawl_core::read::encode_cache::EncodeCache;
use sprawl_core::read::reader::Filter;
use sprawl_core::slot_table::{NO_LEADER, SlotEntry, SlotTable};
use sprawl_core::time_format::Clock;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock};

const SECOND: i64 = 1_000_000_000;
const NODES: usize = 3;
const IDS: [&str; NODES] = ["a", "b", "c"];
const NAMES: [&str; 3] = ["one", "two", "three"];
/// Memory tier sizes. The last node fills up first.
const MEMORY: [usize; NODES] = [32 * 1024, 32 * 1024, 16 * 1024];
/// Default size limit of a replication message.
const MESSAGE: usize = 4096;

#[derive(Clone, Debug)]
enum Op {
    Publish {
        node: usize,
        topic: usize,
        size: usize,
        key: Option<u8>,
        producer: Option<i64>,
    },
    Configure {
        node: usize,
        topic: usize,
        ttl_s: u64,
        is_wider: bool,
    },
    Delete {
        node: usize,
        topic: usize,
        is_back: bool,
    },
    /// Advance time and run expiry on one node.
    Expire {
        node: usize,
        seconds: i64,
    },
    Tick {
        node: usize,
    },
    Commit {
        node: usize,
    },
    Seal {
        node: usize,
    },
    Talk {
        from: usize,
        to: usize,
        bytes_max: usize,
    },
    Deliver {
        from: usize,
        to: usize,
        channel: usize,
    },
    /// Send and deliver pending messages in both directions.
    Exchange {
        one: usize,
        other: usize,
    },
    Lose {
        one: usize,
        other: usize,
    },
    Crash {
        node: usize,
    },
    /// Elect a new leader for the slot, without one node if possible.
    Elect {
        slot: usize,
        without: usize,
    },
    Learn {
        node: usize,
    },
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let node = || 0..NODES;
    let key = prop_oneof![2 => Just(None), 1 => (0..6_u8).prop_map(Some)];
    let producer = prop_oneof![2 => Just(None), 1 => (1..3_i64).prop_map(Some)];
    let size = || prop_oneof![6 => 1..600_usize, 1 => 600..3_000_usize];
    let op = prop_oneof![
        12 => (node(), 0..3_usize, size(), key, producer)
            .prop_map(|(node, topic, size, key, producer)| Op::Publish { node, topic, size, key, producer }),
        1 => (node(), 0..3_usize, 0..90_u64, any::<bool>())
            .prop_map(|(node, topic, ttl_s, is_wider)| Op::Configure { node, topic, ttl_s, is_wider }),
        1 => (node(), 0..3_usize, any::<bool>())
            .prop_map(|(node, topic, is_back)| Op::Delete { node, topic, is_back }),
        1 => (node(), 0..3_i64).prop_map(|(node, seconds)| Op::Expire { node, seconds }),
        2 => node().prop_map(|node| Op::Tick { node }),
        16 => node().prop_map(|node| Op::Commit { node }),
        2 => node().prop_map(|node| Op::Seal { node }),
        16 => (node(), node(), 40..4_000_usize).prop_map(|(from, to, bytes_max)| Op::Talk { from, to, bytes_max }),
        24 => (node(), node(), 0..2_usize).prop_map(|(from, to, channel)| Op::Deliver { from, to, channel }),
        16 => (node(), node()).prop_map(|(one, other)| Op::Exchange { one, other }),
        1 => (node(), node()).prop_map(|(one, other)| Op::Lose { one, other }),
        1 => node().prop_map(|node| Op::Crash { node }),
        2 => (0..5_usize, node()).prop_map(|(slot, without)| Op::Elect { slot, without }),
        4 => node().prop_map(|node| Op::Learn { node }),
    ];
    prop::collection::vec(op, 1..400)
}

/// Epoch and leader by slot.
type Table = BTreeMap<u16, (u32, Option<usize>)>;

/// The slots of all partitions.
fn slots() -> impl Iterator<Item = u16> {
    [("one", 0), ("one", 1), ("two", 0), ("three", 0), ("three", 1)]
        .iter()
        .map(|(name, part)| slot_of(name.as_bytes(), *part))
}

/// A pending or acknowledged publish.
#[derive(Clone, Debug)]
struct Published {
    mark: u64,
    level: Level,
    /// The logical time of the publish.
    count: u32,
    slot: u16,
    topic_id: u64,
    partition: u16,
    offset: u64,
    value: Vec<u8>,
}

/// The contents of a log after applying its truncations.
#[derive(Default)]
struct Image {
    /// All bytes below were read.
    lsn: u64,
    /// Envelopes by slot and sequence.
    streams: BTreeMap<u16, BTreeMap<u64, Vec<u8>>>,
    /// Per slot, the sequence below which the log was checked against the other nodes.
    agreed: HashMap<u16, u64>,
}

impl Image {
    fn read(&mut self, bytes: &[u8]) {
        let mut at = 0;
        while at < bytes.len() {
            let (envelope, length) = Envelope::check(&bytes[at..]).unwrap().expect("whole envelopes");
            let stream = self.streams.entry(envelope.slot).or_default();
            self.lsn += length as u64;
            if envelope.kind == KIND_TRUNCATION {
                stream.split_off(&envelope.sequence);
                let agreed = self.agreed.entry(envelope.slot).or_default();
                *agreed = envelope.sequence.min(*agreed);
            } else {
                let before = stream.insert(envelope.sequence, bytes[at..at + length].to_vec());
                assert!(before.is_none(), "sequence {} of slot {} twice", envelope.sequence, envelope.slot);
            }
            at += length;
        }
    }
}

struct Node {
    memory: usize,
    log: Log,
    disk: Vec<u8>,
    image: Image,
    /// The contents that would survive a crash.
    synced: Image,
    windows: Vec<(u64, u64, disk::Window)>,
    /// Simulated corruption, which makes recovery skip offsets in partitions with no indexed batch.
    corrupt_lsns: Vec<u64>,
    /// Persisted start offsets, by topic id and partition.
    lows: BTreeMap<(u64, u16), u64>,
    /// Ranges that are only in the cloud.
    cloud_ranges: Vec<CloudRange>,
    known: Table,
    waiting: Vec<Published>,
    committed: HashMap<u16, u64>,
    /// The logical time of the last crash.
    crashed: u32,
}

struct World {
    nodes: Vec<Node>,
    table: Table,
    slots: (Table, Arc<SlotTable>),
    /// Messages in flight between two nodes, on separate data and control channels.
    links: HashMap<(usize, usize), [VecDeque<Vec<u8>>; 2]>,
    acked: Vec<Published>,
    /// Number of `quorum` acks that may have been lost.
    doubts: usize,
    /// Every envelope that was committed anywhere.
    committed: HashMap<(u16, u64), Vec<u8>>,
    /// Hash of all delivered messages and the final disks.
    trace: DefaultHasher,
    /// Next sequence of each producer in each topic.
    sequences: HashMap<(usize, i64), i32>,
    now_ns: i64,
    count: u32,
}

fn empty(disk_lsn: u64, memory: usize, seed: u64) -> Log {
    let setup = Setup {
        memory_bytes_max: memory,
        chunk_bytes: memory / 16,
        dedup_keys_max: 100,
        topics_max: 100,
        seed,
        auto_create: true,
        delete_grace_s: 1_000_000,
        disk_lsn: Some(disk_lsn),
    };
    let mut log = Log::new(setup, Arc::clone(&FIRST));
    log.replication.set_copies(NODES as u8);
    log.replication.features.is_quorum_enabled = true;
    log
}

/// The slot table of a newly started node.
static FIRST: LazyLock<Arc<SlotTable>> = LazyLock::new(|| slot_table(&Table::new()));

fn slot_table(table: &Table) -> Arc<SlotTable> {
    let entry = |slot: u16| {
        let (epoch, leader) = table.get(&slot).copied().unwrap_or((1, Some(0)));
        let leader = leader.map_or(NO_LEADER, |leader| leader as u16);
        SlotEntry { leader, epoch, replicas: vec![0, 1, 2], in_sync: 0 }
    };
    let members = IDS.iter().map(|id| Box::from(*id)).collect();
    Arc::new(SlotTable::new(members, &(0..4096).map(entry).collect::<Vec<_>>(), 1).unwrap())
}

impl Node {
    fn new(memory: usize, seed: u64) -> Self {
        Self {
            memory,
            log: empty(0, memory, seed),
            disk: Vec::new(),
            image: Image::default(),
            synced: Image::default(),
            windows: Vec::new(),
            corrupt_lsns: Vec::new(),
            lows: BTreeMap::new(),
            cloud_ranges: Vec::new(),
            known: Table::new(),
            waiting: Vec::new(),
            committed: HashMap::new(),
            crashed: 0,
        }
    }

    fn learn(&mut self, me: usize, (table, slots): &(Table, Arc<SlotTable>), now_ns: i64) {
        self.log.set_slots(Arc::clone(slots), IDS[me]);
        let peers: Vec<(u16, bool)> =
            (0..NODES as u16).filter(|n| *n != me as u16).map(|n| (n, true)).collect();
        for (&slot, &(epoch, leader)) in table {
            if self.known.get(&slot) == Some(&(epoch, leader)) {
                continue;
            }
            let duty = match leader {
                Some(leader) if leader == me => AssignedRole::Lead(&peers),
                Some(leader) => AssignedRole::Follow(leader as u16),
                None => AssignedRole::Rest,
            };
            self.log.replicate(&[(slot, epoch)], &duty, now_ns);
        }
        self.known.clone_from(table);
    }

    fn commit(&mut self) {
        if let Some(taken) = self.log.storage.disk.take_commit(20_000, &self.log.storage.memory) {
            for slice in &taken.slices {
                self.disk.extend_from_slice(slice);
            }
            assert_eq!(taken.end_lsn, self.disk.len() as u64);
            self.log.synced(taken.end_lsn, taken.mark);
        }
    }

    fn write_lows(&mut self) {
        self.lows.extend(
            self.log
                .storage
                .disk
                .take_start_offsets(100, &self.log.storage.topics, &self.log.storage.partitions)
                .into_iter()
                .map(|(id, number, low)| ((id, number), low)),
        );
    }

    fn seal(&mut self) {
        let Some(window) = self.log.storage.window(1, &self.log.replication) else { return };
        let parts: Vec<&[u8]> = window.slices.iter().map(|slice| &**slice).collect();
        let sealed =
            disk::seal(window.first_lsn, &parts, &window.keyed).expect("offsets and sequences ascend");
        let built = disk::build(window.first_lsn, &parts, true, &[]).expect("all of it is whole");
        assert_eq!(sealed.header, built.header, "keyed at {:?}", window.keyed);
        assert!(sealed.pairs.iter().zip(&built.pairs).all(|(a, b)| a.key == b.key && *a.value == *b.value));
        for pair in sealed.pairs.iter().filter(|pair| pair.key[8] == 6) {
            for entry in disk::key_entries(&pair.value).unwrap() {
                self.log.storage.index_key(window.first_lsn, &entry, self.log.now_ns());
            }
        }
        self.windows.push((window.first_lsn, window.end_lsn, sealed));
        self.log.window_sealed(window.end_lsn);
    }

    /// Returns the offset of a remembered idempotency key, after a disk lookup if it needs one.
    fn offset_of_key(&mut self, handle: u32, key: u8, now_ns: i64) -> Option<u64> {
        let (scope, key) = (self.log.storage.key_scope(handle), batch::key_hash(&[b'k', key]));
        loop {
            let storage = &mut self.log.storage;
            if let Ok(found) = storage.dedup.find(scope, key, now_ns, &storage.clock) {
                return found.map(|found| found.offset);
            }
            let mut search = storage.dedup.lookups.begin_search(now_ns).expect("it was requested");
            self.each(6, |_, first_lsn, value| drop(search.read(first_lsn, value)));
            self.log.storage.dedup.lookups.finish_search(search, now_ns);
        }
    }

    /// Recovers from the windows, then replays the unindexed tail.
    fn restart(&mut self, seed: u64, now_ns: i64, was_clean: bool) {
        let sealed = self.windows.last().map_or(0, |(_, end, _)| *end);
        self.log = empty(sealed, self.memory, seed);
        self.image = Image::default();
        self.log.storage.clock.advance(now_ns);
        self.waiting.clear();
        self.committed.clear();
        self.each(4, |log, _, value| {
            for (key, state) in disk::state_entries(value).unwrap() {
                if TopicRecord::has_key(key) {
                    log.restore_topic(&TopicRecord::decode(key, state.unwrap()).unwrap());
                }
            }
        });
        for (&(id, number), &low) in &self.lows {
            self.log.storage.recovered.restore_start_offset(
                id,
                number,
                low,
                &self.log.storage.topics,
                &mut self.log.storage.partitions,
                &mut self.log.storage.disk,
            );
        }
        self.log.storage.restore_cloud(&self.cloud_ranges, sealed);
        let values =
            self.windows.iter().flat_map(|(_, _, window)| &window.pairs).filter(|pair| pair.key[8] == 5);
        let ttls = TtlIndex::open(&values.map(|pair| &*pair.value).collect::<Vec<_>>()).unwrap();
        self.each(1, |log, first_lsn, value| {
            let entries = disk::PartitionEntries::open(value).unwrap();
            for at in 0..entries.len() {
                log.storage.recovered.restore_batch(
                    &StoredBatch::of_entry(first_lsn, &entries.get(at)),
                    &ttls,
                    &log.storage.topics,
                    &mut log.storage.partitions,
                    &mut log.storage.disk,
                    &mut log.storage.clock,
                );
            }
        });
        self.each(2, |log, _, value| {
            let entries = disk::SlotEntries::open(value).unwrap();
            for entry in (0..entries.len()).map(|at| entries.get(at)) {
                log.replication.restore_sequence(entry.slot, entry.sequence, entry.epoch);
            }
        });
        assert_eq!(self.log.storage.finish_restore(&[], &self.corrupt_lsns, &self.log.replication), None);
        self.each(6, |log, first_lsn, value| {
            for entry in disk::key_entries(value).unwrap() {
                log.storage.index_key(first_lsn, &entry, now_ns);
            }
        });
        self.each(7, |log, first_lsn, value| {
            for entry in disk::producer_entries(value).unwrap() {
                log.storage.restore_producer(first_lsn, &entry, &log.replication);
            }
        });
        // The node does not know any epoch yet.
        self.log.set_slots(Arc::clone(&FIRST), "");
        let slots: Vec<(u16, u32)> = slots().map(|slot| (slot, 0)).collect();
        self.log.replicate(&slots, &AssignedRole::Rest, now_ns);
        self.log.replay(&self.disk[sealed as usize..], was_clean).expect("what was synced is whole");
        self.known.clear();
    }

    fn each(&mut self, section: u8, mut take: impl FnMut(&mut Log, u64, &[u8])) {
        for (first_lsn, _, window) in &self.windows {
            for pair in window.pairs.iter().filter(|pair| pair.key[8] == section) {
                take(&mut self.log, *first_lsn, &pair.value);
            }
        }
    }

    /// Returns evicted envelopes for a follower, and the sequence after them.
    fn stored(&mut self, want: &CatchUpRead, bytes_max: usize) -> (Vec<u8>, u64) {
        self.look();
        let (mut bytes, mut next) = (Vec::new(), want.until);
        for (sequence, envelope) in self.image.streams[&want.slot].range(want.from..want.until) {
            if bytes.len() > bytes_max {
                next = *sequence;
                break;
            }
            bytes.extend_from_slice(envelope);
        }
        (bytes, next)
    }

    /// Updates the log images with newly appended and synced bytes.
    fn look(&mut self) {
        for image in [&mut self.image, &mut self.synced] {
            if image.lsn < self.disk.len() as u64 {
                image.read(&self.disk[image.lsn as usize..]);
            }
        }
        let head = self.log.storage.memory.ring().head_lsn();
        if self.image.lsn < head {
            let slices = self.log.storage.memory.ring().range(self.image.lsn, head);
            for slice in &slices {
                self.image.read(slice);
            }
        }
    }

    /// Returns whether a log image contains a published record.
    fn has(image: &Image, published: &Published) -> bool {
        let holds = |bytes: &Vec<u8>| {
            let (envelope, _) = Envelope::parse(bytes).unwrap().unwrap();
            let base = u64::from_be_bytes(*bytes[ENVELOPE_LEN..].first_chunk().unwrap());
            envelope.kind == KIND_BATCH
                && (envelope.topic_id, envelope.partition) == (published.topic_id, published.partition)
                && (base..base + u64::from(envelope.records_count)).contains(&published.offset)
        };
        image.streams.get(&published.slot).is_some_and(|stream| stream.values().rev().any(holds))
    }
}

/// Every record of a client in some streams, by topic id, partition and offset.
fn records(streams: &BTreeMap<u16, BTreeMap<u64, Vec<u8>>>) -> HashMap<(u64, u16, u64), Vec<u8>> {
    let mut found = HashMap::new();
    for bytes in streams.values().flat_map(BTreeMap::values) {
        let (envelope, _) = Envelope::check(bytes).unwrap().unwrap();
        if envelope.kind == KIND_BATCH {
            for record in batch::records(&bytes[ENVELOPE_LEN..], &mut Vec::new()).unwrap() {
                let record = record.unwrap();
                let key = (envelope.topic_id, envelope.partition, record.offset as u64);
                assert!(
                    found.insert(key, record.value.unwrap().to_vec()).is_none(),
                    "two records at {key:?}"
                );
            }
        }
    }
    found
}

impl World {
    fn new() -> Self {
        let table: Table = slots().map(|slot| (slot, (1, Some(0)))).collect();
        let mut world = Self {
            nodes: (1..).zip(MEMORY).map(|(seed, memory)| Node::new(memory, seed)).collect(),
            table,
            slots: (Table::new(), Arc::clone(&FIRST)),
            links: HashMap::new(),
            acked: Vec::new(),
            doubts: 0,
            committed: HashMap::new(),
            trace: DefaultHasher::new(),
            sequences: HashMap::new(),
            now_ns: 1_700_000_000 * SECOND,
            count: 0,
        };
        for node in 0..NODES {
            world.learn(node);
        }
        world
    }

    /// Creates nodes that skip offsets on recovery.
    fn with_damage() -> Self {
        let mut world = Self::new();
        for node in &mut world.nodes {
            node.corrupt_lsns.push(1);
        }
        world
    }

    /// Returns the current slot table.
    fn slots(&mut self) -> (Table, Arc<SlotTable>) {
        if self.slots.0 != self.table {
            self.slots = (self.table.clone(), slot_table(&self.table));
        }
        self.slots.clone()
    }

    fn learn(&mut self, node: usize) {
        let table = self.slots();
        self.nodes[node].learn(node, &table, self.now_ns);
        for leader in 0..NODES {
            self.ask(node, leader);
        }
    }

    /// Queues a follower's position report to a leader.
    fn ask(&mut self, from: usize, to: usize) {
        if let Some(message) = self.nodes[from].log.replication.build_position_report(to as u16) {
            self.links.entry((from, to)).or_default()[1].push_back(message);
        }
    }

    fn publish(&mut self, at: usize, topic: usize, size: usize, key: Option<u8>, producer: Option<i64>) {
        self.count += 1;
        let (name, count) = (NAMES[topic].as_bytes(), self.count);
        let number_of = |log: &mut Log| match log.topic(name) {
            Some(index) => count % log.topics().get(index).handles.as_slice().len() as u32,
            None if topic == 2 => count % 2,
            None => 0,
        };
        let is_here = |log: &Log, part| log.leadership().leader_of(slot_of(name, part)) == SlotLeader::Here;
        // Use the first node from `at` that considers itself the leader.
        let mut leads = |at: &usize| {
            let Node { known, log, .. } = &mut self.nodes[*at];
            let number = number_of(log);
            !known.is_empty() && is_here(log, number)
        };
        let Some(at) = (at..at + NODES).map(|at| at % NODES).find(&mut leads) else { return };
        let node = &mut self.nodes[at];
        let number = number_of(&mut node.log);
        let index = match node.log.topic(name) {
            Some(index) => index,
            None if !is_here(&node.log, 0) => return,
            None => {
                let config = Config { partitions: if topic == 2 { 2 } else { 1 }, ..Config::default() };
                node.log.put_topic(name, &config, self.now_ns).unwrap();
                node.log.topic(name).unwrap()
            }
        };
        let mut value = self.count.to_le_bytes().to_vec();
        value.resize(size.max(4), b'v');
        let text = key.map(|key| [b'k', key]);
        if let Some(key) = key {
            value = vec![key]; // the same message each time
        }
        let sequence =
            producer.map(|id| *self.sequences.entry((topic * 2 + number as usize, id)).or_default());
        let producer = producer.zip(sequence).map(|(id, sequence)| Producer { id, epoch: 0, sequence });
        let record = NewRecord {
            value: &value,
            idempotency_key: text.as_ref().map(|t| &t[..]),
            ..NewRecord::default()
        };
        let options = Options { partition: Some(number), producer, ..Options::default() };
        if let Some(key) = key {
            let handle = node.log.topics().get(index).handles.as_slice()[number as usize];
            node.offset_of_key(handle, key, self.now_ns);
        }
        let receipt = match node.log.publish(index, &record, &options, self.now_ns) {
            Ok(receipt) => receipt,
            // An earlier batch was truncated. A real client would start a new epoch.
            Err(problem) if problem.code == Code::SequenceGap => return,
            Err(problem) if problem.code == Code::DiskBehind => return,
            Err(problem) => panic!("{problem:?}"),
        };
        if let Some(producer) = producer {
            self.sequences.insert((topic * 2 + number as usize, producer.id), producer.sequence + 1);
        }
        // After partitions were added, a duplicate's receipt can name another partition.
        let (topic_id, slot) = (node.log.topics().get(index).id, slot_of(name, receipt.partition));
        let level = if self.count.is_multiple_of(3) { Level::Quorum } else { Level::Disk };
        let mark = node.log.storage.mark_of(level, &mut node.log.replication);
        node.waiting.push(Published {
            mark,
            level,
            count: self.count,
            slot,
            topic_id,
            partition: receipt.partition as u16,
            offset: receipt.offset,
            value,
        });
    }

    fn configure(&mut self, at: usize, topic: usize, act: impl FnOnce(&mut Log, &[u8], i64)) {
        let (name, node) = (NAMES[topic].as_bytes(), &mut self.nodes[at]);
        if !node.known.is_empty() && node.log.leadership().leader_of(slot_of(name, 0)) == SlotLeader::Here {
            act(&mut node.log, name, self.now_ns);
        }
    }

    fn talk(&mut self, from: usize, to: usize, bytes_max: usize, is_idle: bool) {
        let log = &mut self.nodes[from].log;
        let [runs, others] = self.links.entry((from, to)).or_default();
        others.extend(log.replication.build_ack(to as u16));
        runs.extend(log.replication.feed(to as u16, bytes_max, &log.storage.memory));
        others.extend(is_idle.then(|| log.replication.committed(to as u16)).flatten());
        for want in log.replication.take_disk_reads(to as u16) {
            let (envelopes, next) = self.nodes[from].stored(&want, bytes_max);
            runs.extend(self.nodes[from].log.replication.feed_stored(to as u16, &want, &envelopes, next));
        }
    }

    /// Delivers the next message on a channel and returns whether there was one.
    fn deliver(&mut self, from: usize, to: usize, channel: usize) -> bool {
        let queue = &mut self.links.entry((from, to)).or_default()[channel];
        let Some(message) = queue.pop_front() else { return false };
        (from, to, &message).hash(&mut self.trace);
        let outcome =
            self.nodes[to].log.handle_message(from as u16, &message, self.now_ns).expect("a whole message");
        for (slot, problem) in outcome.faults {
            assert_eq!(problem.code, Code::TopicNotFound, "slot {slot}: {problem:?}");
        }
        if outcome.needs_position_report {
            self.ask(to, from);
        }
        true
    }

    fn exchange(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one), (one, other)] {
            self.talk(from, to, MESSAGE, true);
            while self.deliver(from, to, 0) || self.deliver(from, to, 1) {}
        }
    }

    fn lose(&mut self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.links.remove(&(from, to));
            self.nodes[from].log.replication.lose_peer(to as u16);
        }
        for (from, to) in [(one, other), (other, one)] {
            self.ask(from, to);
        }
    }

    fn crash(&mut self, at: usize) {
        self.nodes[at].crashed = self.count + 1;
        self.start(at, false);
    }

    fn start(&mut self, at: usize, was_clean: bool) {
        for other in (0..NODES).filter(|other| *other != at) {
            self.links.remove(&(at, other));
            self.links.remove(&(other, at));
            self.nodes[other].log.replication.lose_peer(at as u16);
        }
        // A restarted leader never resumes its old epoch.
        for (epoch, leader) in self.table.values_mut().filter(|(_, leader)| *leader == Some(at)) {
            (*epoch, *leader) = (*epoch + 1, None);
        }
        self.count += 1;
        let (seed, now_ns) = (u64::from(self.count) << 8 | at as u64, self.now_ns);
        self.nodes[at].restart(seed, now_ns, was_clean);
    }

    fn elect(&mut self, slot: u16, without: usize) {
        let entry = self.table.get_mut(&slot).expect("a slot of the test");
        *entry = (entry.0 + 1, None);
        let epoch = entry.0;
        let table = self.slots();
        let mut ask = |node: usize| {
            self.nodes[node].learn(node, &table, self.now_ns);
            let stands = self.nodes[node].log.replication.positions();
            let stand: &ReplicaPosition =
                stands.iter().find(|stand| stand.slot == slot).expect("it holds the slot");
            assert_eq!(stand.epoch, epoch);
            (
                (stand.last, stand.end),
                node,
                !self.nodes[node]
                    .log
                    .replication
                    .slots_with_possible_loss(&self.nodes[node].log.storage.disk)
                    .contains(&slot),
            )
        };
        let mut stands: Vec<_> = (0..NODES).filter(|node| *node != without).map(&mut ask).collect();
        let is_sure =
            |stands: &[((u32, u64), usize, bool)]| stands.iter().filter(|stand| stand.2).count() > 1;
        if !is_sure(&stands) && without < NODES {
            stands.push(ask(without));
        }
        if !is_sure(&stands) {
            // Only records synced on a majority must survive.
            self.nodes.iter_mut().for_each(Node::look);
            let is_synced = |published: &Published| {
                self.nodes.iter().filter(|node| Node::has(&node.synced, published)).count() > 1
            };
            let before = self.acked.len();
            self.acked.retain(|published| published.slot != slot || is_synced(published));
            self.doubts += before - self.acked.len();
        }
        let (_, best, _) = stands.into_iter().max().expect("two nodes answer");
        self.table.insert(slot, (epoch, Some(best)));
    }

    fn check(&mut self) {
        let mut acked = Vec::new();
        for node in &mut self.nodes {
            if let Some(void) = node.log.replication.aborted_mark() {
                node.waiting.retain(|published| published.mark << 1 >> 1 < void);
                node.log.replication.clear_aborted_mark();
            }
            let waiting = std::mem::take(&mut node.waiting);
            let (done, waiting): (Vec<_>, _) = waiting
                .into_iter()
                .partition(|p| node.log.storage.has_reached(p.mark, &node.log.replication));
            node.waiting = waiting;
            acked.extend(done);
            for stand in node.log.replication.positions() {
                let before = node.committed.insert(stand.slot, stand.committed).unwrap_or(0);
                assert!(
                    before <= stand.committed && stand.committed <= stand.end,
                    "{stand:?} after {before}"
                );
            }
        }
        for (at, node) in self.nodes.iter_mut().enumerate() {
            node.look();
            for (slot, committed) in &node.committed {
                let agreed = node.image.agreed.entry(*slot).or_default();
                let Some(stream) = node.image.streams.get(slot).filter(|_| *agreed < *committed) else {
                    continue;
                };
                for (sequence, bytes) in stream.range(*agreed..*committed) {
                    let known = self.committed.entry((*slot, *sequence)).or_insert_with(|| bytes.clone());
                    assert!(known == bytes, "sequence {sequence} of slot {slot} is another on {at}");
                }
                *agreed = *committed;
            }
        }
        for published in &acked {
            // A node that has since crashed may have had it in memory.
            let has = |node: &&Node| match published.level {
                Level::Disk => Node::has(&node.synced, published),
                _ => Node::has(&node.image, published) || node.crashed > published.count,
            };
            let count = self.nodes.iter().filter(has).count();
            assert!(count >= 2, "{published:?} is acknowledged but on {count} nodes");
        }
        self.acked.extend(acked);
    }

    fn stuck(&self) -> Vec<String> {
        let one = |(at, node): (usize, &Node)| {
            let queued = |to: usize| self.links[&(at, to)].each_ref().map(VecDeque::len);
            let others = (0..NODES).filter(|to| *to != at).map(|to| (to, queued(to))).collect::<Vec<_>>();
            let (head, sealed) = (
                node.log.storage.memory.ring().head_lsn(),
                node.windows.last().map_or(0, |(_, end, _)| *end),
            );
            format!(
                "\n{at}: sealed {sealed}, synced {}, head {head}, queued {others:?}, {:?}",
                node.disk.len(),
                node.log.replication.positions()
            )
        };
        self.nodes.iter().enumerate().map(one).collect()
    }

    /// Elects missing leaders, then delivers and syncs until the cluster is idle.
    fn heal(&mut self) {
        for slot in self.table.keys().copied().collect::<Vec<_>>() {
            if self.table[&slot].1.is_none() {
                self.elect(slot, NODES);
            }
        }
        for node in 0..NODES {
            self.learn(node);
        }
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            self.lose(one, other);
        }
        for round in 0.. {
            assert!(round < 200, "the cluster does not converge: {:?}", self.stuck());
            let mut is_quiet = true;
            for node in 0..NODES {
                self.nodes[node].log.end_tick(self.now_ns);
                is_quiet &= !self.nodes[node].log.storage.disk.has_commit();
                while self.nodes[node].log.storage.disk.has_commit() {
                    self.nodes[node].commit();
                }
                self.nodes[node].seal();
                for other in (0..NODES).filter(|other| *other != node) {
                    self.ask(node, other); // retry batches that arrived before their topic record
                    self.talk(node, other, MESSAGE, true);
                }
            }
            for from in 0..NODES {
                for to in 0..NODES {
                    while self.deliver(from, to, 0) || self.deliver(from, to, 1) {
                        is_quiet = false;
                    }
                }
            }
            if is_quiet && self.links.values().flatten().all(VecDeque::is_empty) {
                break;
            }
        }
        self.check();
    }

    fn check_equal(&mut self) {
        let stream = |node: &Node, slot: &u16| -> Vec<Vec<u8>> {
            node.image.streams.get(slot).into_iter().flat_map(BTreeMap::values).cloned().collect()
        };
        for slot in self.table.keys() {
            let first = stream(&self.nodes[0], slot);
            assert!(self.nodes.iter().all(|node| stream(node, slot) == first), "slot {slot} differs");
        }
        let found = records(&self.nodes[0].image.streams);
        for one in &self.acked {
            let key = (one.topic_id, one.partition, one.offset);
            assert_eq!(found.get(&key), Some(&one.value), "an acknowledged record is lost");
        }
        let known: Vec<_> = self.nodes.iter_mut().map(|node| known(node, self.now_ns)).collect();
        for other in 1..NODES {
            let differs: Vec<_> = known[0].symmetric_difference(&known[other]).collect();
            assert!(differs.is_empty(), "0 and {other} know different things: {differs:#?}");
        }
    }
}

/// Describes the state derived from a node's log, for comparison.
fn known(node: &mut Node, now_ns: i64) -> BTreeSet<String> {
    node.log.expire(now_ns);
    let mut known = BTreeSet::new();
    for index in 0..node.log.topics().len() as u32 {
        let topic = node.log.topics().get(index);
        if topic.id == 0 {
            continue;
        }
        let (id, name, deleted_ns) = (topic.id, topic.name_str().to_owned(), topic.deleted_ns);
        known.insert(format!(
            "{name} {id:x} {:?} {deleted_ns} {:?}",
            topic.config(),
            node.log.topics().ttl_history(index)
        ));
        for handle in topic.handles.as_slice().to_vec() {
            let part = node.log.partition(handle);
            // In an empty partition, only restarted nodes have skipped offsets. Both results are
            // valid.
            let [end, visible] =
                [part.end, part.visible].map(|at| if at == LOST_TAIL_OFFSETS { 0 } else { at });
            let (number, low) = (part.number, part.retained_start);
            let readable = node.log.partitions().readable(handle);
            known.insert(format!("{id:x}-{number}: {low}..{end}, seen to {visible}, {readable} to read"));
            for key in 0..6_u8 {
                if let Some(offset) = node.offset_of_key(handle, key, now_ns) {
                    known.insert(format!("{id:x}-{number}: key {key} at {offset}"));
                }
            }
            for producer in 1..3 {
                let verdicts: Vec<_> = (0..60)
                    .map(|sequence| {
                        let producer = Producer { id: producer, epoch: 0, sequence };
                        let producers = node.log.partition(handle).producers.as_ref();
                        producers.map(|p| p.check(producer, 1).map_err(|problem| problem.code))
                    })
                    .collect();
                let is_known =
                    verdicts.iter().flatten().any(|verdict| *verdict != verdicts[0].unwrap_or(*verdict));
                if is_known {
                    known.insert(format!("{id:x}-{number}: producer {producer} {verdicts:?}"));
                }
            }
        }
    }
    known.insert(format!("{} records", node.log.partitions().records_held()));
    known
}

/// Runs the operations, heals the cluster, and returns a hash of all messages and disks.
fn simulate(ops: Vec<Op>) -> u64 {
    simulate_in(World::new(), ops)
}

fn simulate_in(mut world: World, ops: Vec<Op>) -> u64 {
    for op in ops {
        world.now_ns += SECOND / 100;
        let now_ns = world.now_ns;
        match op {
            Op::Publish { node, topic, size, key, producer } => {
                world.publish(node, topic, size, key, producer);
            }
            Op::Configure { node, topic, ttl_s, is_wider } => {
                world.configure(node, topic, |log, name, now_ns| {
                    let Some(index) = log.topic(name) else { return };
                    // Either a few seconds, or longer than the test.
                    let ttl_s = if ttl_s < 45 { ttl_s % 5 } else { ttl_s * 1_000 };
                    let mut config = Config { ttl_s, ..log.topics().get(index).config() };
                    if is_wider && topic == 0 {
                        config.partitions = 2;
                    }
                    log.put_topic(name, &config, now_ns).unwrap();
                });
            }
            Op::Delete { node, topic, is_back } => world.configure(node, topic, |log, name, now_ns| {
                if is_back {
                    let _ = log.undelete(name, None, false);
                } else {
                    log.delete_topic(name, now_ns);
                }
            }),
            Op::Expire { node, seconds } => {
                world.now_ns += seconds * SECOND;
                world.nodes[node].log.expire(world.now_ns);
            }
            Op::Tick { node } => drop(world.nodes[node].log.end_tick(now_ns)),
            Op::Commit { node } => {
                world.nodes[node].log.end_tick(now_ns);
                world.nodes[node].commit();
            }
            Op::Seal { node } => world.nodes[node].seal(),
            Op::Talk { from, to, bytes_max } if from != to => {
                world.talk(from, to, bytes_max, bytes_max % 2 == 0);
            }
            Op::Deliver { from, to, channel } => drop(world.deliver(from, to, channel)),
            Op::Exchange { one, other } if one != other => world.exchange(one, other),
            Op::Lose { one, other } if one != other => world.lose(one, other),
            Op::Crash { node } => world.crash(node),
            Op::Elect { slot, without } => {
                let slot = *world.table.keys().nth(slot).expect("there are five");
                world.elect(slot, without);
            }
            Op::Learn { node } => world.learn(node),
            Op::Talk { .. } | Op::Exchange { .. } | Op::Lose { .. } => {}
        }
        world.check();
    }
    world.heal();
    world.now_ns += 10 * SECOND; // disk expiry works in whole seconds
    world.check_equal();
    for node in &world.nodes {
        node.disk.hash(&mut world.trace);
    }
    world.trace.finish()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: ProptestConfig::default().cases / 8, max_shrink_time: 60_000, ..ProptestConfig::default() })]

    #[test]
    fn replicas_converge_and_no_acknowledged_record_is_lost(ops in ops(), has_damage in any::<bool>()) {
        simulate_in(if has_damage { World::with_damage() } else { World::new() }, ops);
    }
}

#[test]
fn simulation_is_deterministic() {
    let way = |seed: u8| {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let mut runner = TestRunner::new_with_rng(ProptestConfig::default(), rng);
        simulate(ops().new_tree(&mut runner).expect("every seed has one").current())
    };
    let ways: Vec<u64> = (0..8).map(way).collect();
    assert_eq!(ways, (0..8).map(way).collect::<Vec<_>>());
    assert!(ways.iter().any(|other| *other != ways[0]), "all seeds give the same trace");
}

/// A leader stores a message and deduplicates its retry, then loses leadership before either
/// commits.
#[test]
fn truncated_record_is_never_acknowledged() {
    let publish = |topic, key| Op::Publish { node: 0, topic, size: 1, key, producer: None };
    let elect = Op::Elect { slot: 0, without: 0 };
    simulate(vec![publish(0, Some(1)), Op::Tick { node: 0 }, publish(0, Some(1)), elect, publish(1, None)]);
}

/// Handles of the partitions of the first topic.
fn partitions(world: &mut World, node: usize) -> Vec<u32> {
    let log = &mut world.nodes[node].log;
    let index = log.topic(b"one").unwrap();
    log.topics().get(index).handles.as_slice().to_vec()
}

/// An isolated leader adds partitions and is replaced. They must be rolled back, even if it leads
/// again later.
#[test]
fn truncation_rolls_back_added_partitions() {
    let wide = Config { partitions: 3, ..Config::default() };
    let mut world = retaining(&Config::default());
    let slot = slot_of(b"one", 0);
    let widen = |world: &mut World| {
        world.nodes[0].log.put_topic(b"one", &wide, world.now_ns).unwrap();
        partitions(world, 0)
    };
    let made = widen(&mut world);
    assert_eq!(made.len(), 3);
    for _ in 0..2 {
        world.elect(slot, 0);
        world.heal();
        world.check_equal();
        assert_eq!(partitions(&mut world, 0), made[..1]);
        let entry = world.table.get_mut(&slot).unwrap();
        *entry = (entry.0 + 1, Some(0));
        world.heal();
        world.publish(0, 0, 10, None, None);
        world.heal();
        world.check_equal();
        assert_eq!(BTreeSet::from_iter(widen(&mut world)), BTreeSet::from_iter(made.clone()));
    }
    world.elect(slot, 0);
    world.heal();
    // Readers may still hold these handles, so no other topic may reuse them.
    let log = &mut world.nodes[0].log;
    log.put_topic(b"another", &wide, world.now_ns).unwrap();
    let names = made.iter().map(|handle| log.topics().get(log.partition(*handle).topic).name_str());
    assert_eq!(names.collect::<Vec<_>>(), ["one"; 3]);
}

/// Older versions kept rolled-back partitions and accepted messages for them.
#[test]
fn recovery_handles_messages_in_rolled_back_partitions() {
    let (config_slot, other) = (slot_of(b"one", 0), slot_of(b"one", 1));
    let mut world = with_lone_message(config_slot, other);
    world.elect(other, 0);
    world.elect(config_slot, 0);
    world.heal();
    world.check_equal();
    assert_eq!(partitions(&mut world, 0).len(), 1);

    // If that node leads again, followers accept the messages once the partition exists.
    let mut world = with_lone_message(config_slot, other);
    for slot in [config_slot, other] {
        let entry = world.table.get_mut(&slot).unwrap();
        *entry = (entry.0 + 1, Some(0));
    }
    world.learn(0);
    let wide = Config { partitions: 2, ..Config::default() };
    world.nodes[0].log.put_topic(b"one", &wide, world.now_ns).unwrap();
    world.heal();
    world.check_equal();
    let parts = partitions(&mut world, 1);
    assert_eq!((parts.len(), world.nodes[1].log.partition(parts[1]).visible), (2, 2));
}

/// A node that has started with a message of a partition that its topic does not have.
fn with_lone_message(config_slot: u16, other: u16) -> World {
    let mut world = retaining(&Config::default());
    let node = &mut world.nodes[0];
    node.look();
    let mut bytes = node.image.streams[&config_slot].values().last().unwrap().clone();
    let (batch, _) = Envelope::check(&bytes).unwrap().unwrap();
    assert_eq!(batch.kind, KIND_BATCH);
    Envelope { slot: other, partition: 1, sequence: 0, ..batch }.seal(&mut bytes);
    node.disk.extend(bytes);
    world.crash(0);
    assert_eq!(partitions(&mut world, 0).len(), 2);
    world
}

/// The smallest follower runs out of memory until it learns that earlier data is committed.
#[test]
fn full_follower_resumes_after_commit() {
    let publish = |at: usize| Op::Publish { node: 0, topic: at % 3, size: 1_000, key: None, producer: None };
    let passed = |at: usize| {
        [Op::Commit { node: 0 }, Op::Exchange { one: 0, other: 1 }, Op::Commit { node: 1 }, publish(at)]
    };
    simulate(
        (0..60).flat_map(|at| passed(at).into_iter().chain([Op::Exchange { one: 0, other: 1 }])).collect(),
    );
}

/// A follower must accept a batch that exceeds its whole memory tier.
#[test]
fn a_message_may_be_larger_than_the_memory_of_a_follower() {
    let mut world = World::new();
    world.nodes[2] = Node::new(4 * 1024, 3);
    world.learn(2);
    let both = Op::Exchange { one: 0, other: 1 };
    let publish = |topic| Op::Publish { node: 0, topic, size: 5_000, key: None, producer: None };
    // The first one of each topic waits until its record is committed.
    let passed = |at: usize| {
        [publish(at % 3), Op::Commit { node: 0 }, both.clone(), Op::Commit { node: 1 }, both.clone()]
    };
    simulate_in(world, (0..9).flat_map(passed).collect());
}

/// Flipped or missing bytes in peer messages must not break any invariant.
#[test]
fn damaged_messages_are_rejected_or_harmless() {
    let mut world = World::new();
    let mut count = 0;
    for round in 0..12 {
        world.publish(0, round % 3, 50, Some(round as u8 % 6), Some(1));
        world.nodes[0].log.end_tick(world.now_ns);
        world.nodes[0].commit();
        world.talk(0, 1, MESSAGE, true);
        world.talk(1, 0, MESSAGE, true);
        for (from, to, channel) in [(0, 1, 0), (0, 1, 1), (1, 0, 1)] {
            let Some(message) = world.links[&(from, to)][channel].front().cloned() else { continue };
            for at in 0..message.len() {
                let mut changed = message.clone();
                changed[at] ^= 1 << (at % 8);
                for bytes in [&changed[..], &message[..at]] {
                    count += usize::from(
                        world.nodes[to].log.handle_message(from as u16, bytes, world.now_ns).is_err(),
                    );
                }
            }
            world.deliver(from, to, channel);
        }
        world.nodes[1].log.end_tick(world.now_ns);
        world.nodes[1].commit();
        let stands = world.nodes.iter().flat_map(|node| node.log.replication.positions());
        for stand in stands {
            assert!(stand.committed <= stand.end && stand.synced <= stand.end, "{stand:?}");
        }
    }
    assert!(count > 1_000, "only {count} were refused");
}

/// A deleted topic's record and batch are in different slots, and its grace period ends before a
/// new replica has both.
#[test]
fn deleted_topic_is_purged_only_after_catch_up() {
    let mut world = World::new();
    let sync = |world: &mut World, node: usize| {
        world.nodes[node].log.end_tick(world.now_ns);
        world.nodes[node].commit();
    };
    for _ in 0..4 {
        world.publish(0, 2, 10, None, None);
        for node in [0, 2] {
            sync(&mut world, node);
            world.exchange(0, 2);
        }
    }
    let elsewhere = slot_of(b"three", 1);
    assert!(
        world.nodes[0]
            .log
            .replication
            .positions()
            .iter()
            .any(|stand| stand.slot == elsewhere && stand.end > 0)
    );
    world.configure(0, 2, |log, name, now_ns| assert!(log.delete_topic(name, now_ns)));
    world.now_ns += 1_000_601 * SECOND;
    world.lose(0, 1);
    for _ in 0..6 {
        for node in 0..NODES {
            sync(&mut world, node);
        }
        world.exchange(0, 2);
        // Sweep after each message, before the batch that waited for the topic record is resent.
        world.talk(0, 1, MESSAGE, true);
        while world.deliver(0, 1, 0) || world.deliver(0, 1, 1) {}
        let now_ns = world.now_ns;
        world.nodes[1].log.sweep(now_ns);
        sync(&mut world, 1);
        world.talk(1, 0, MESSAGE, true);
        world.ask(1, 0);
        while world.deliver(1, 0, 1) {}
    }
    assert_eq!(world.nodes[0].log.replication.lag_of_follower(1), 0);
    assert_eq!(world.nodes[1].log.topics().known(), 0);
}

/// The leader acknowledges at `quorum`, crashes and restarts at once. The election must distrust
/// its position and consult the follower that has the record in memory.
#[test]
fn a_crash_loses_nothing_that_a_majority_had_in_memory() {
    let mut world = World::new();
    world.heal();
    let levels = |world: &World| world.acked.iter().map(|published| published.level).collect::<Vec<_>>();
    let publish = |world: &mut World, at: usize| {
        while world.count % 3 != 2 {
            world.count += 1; // the next one is at `quorum`
        }
        world.publish(at, 0, 10, None, None);
        world.nodes[at].log.end_tick(world.now_ns);
    };
    publish(&mut world, 0);
    world.check();
    assert_eq!(levels(&world), [], "no follower has it");
    world.exchange(0, 1);
    world.check();
    assert_eq!(levels(&world), [Level::Quorum]);
    world.crash(0);
    let slot = slot_of(b"one", 0);
    assert_eq!(
        world.nodes[0].log.replication.slots_with_possible_loss(&world.nodes[0].log.storage.disk).len(),
        slots().count()
    );
    world.elect(slot, 1);
    assert_eq!((world.table[&slot].1, world.doubts), (Some(1), 0));
    world.heal();
    world.check_equal();
    assert!(
        world.nodes.iter().all(|node| node
            .log
            .replication
            .slots_with_possible_loss(&node.log.storage.disk)
            .is_empty())
    );

    // Two of three nodes crash before the next record is synced, which exceeds the guarantee.
    publish(&mut world, 1);
    world.exchange(1, 0);
    world.check();
    assert_eq!(levels(&world), [Level::Quorum; 2]);
    world.crash(0);
    world.crash(1);
    world.heal();
    assert_eq!((levels(&world), world.doubts), (vec![Level::Quorum], 1));
    world.check_equal();
}

/// Unsynced data on a follower, in any slot, must not delay a `quorum` ack.
#[test]
fn quorum_ack_does_not_wait_for_fsync() {
    let mut world = World::new();
    world.heal();
    for (topic, level) in [(0, Level::Disk), (1, Level::Quorum)] {
        while (world.count % 3 == 2) != (level == Level::Quorum) {
            world.count += 1;
        }
        world.publish(0, topic, 10, None, None);
        world.nodes[0].log.end_tick(world.now_ns);
        assert!(world.acked.is_empty());
        world.exchange(0, 1);
        world.check();
    }
    assert!(world.nodes[1].log.replication.positions().iter().any(|stand| stand.synced < stand.end));
    assert_eq!(world.acked.iter().map(|published| published.level).collect::<Vec<_>>(), [Level::Quorum]);
}

/// Truncated keyed batches are interleaved with valid ones. Only the valid ones may be indexed.
#[test]
fn truncated_keys_are_not_indexed() {
    let publish = |at: usize| Op::Publish {
        node: 0,
        topic: at % 2,
        size: 1,
        key: (!at.is_multiple_of(3)).then_some(at as u8 % 6),
        producer: None,
    };
    let both = |at: usize| [publish(at), Op::Commit { node: 0 }];
    let pass = [Op::Exchange { one: 0, other: 1 }, Op::Commit { node: 1 }, Op::Exchange { one: 0, other: 1 }];
    let elect = |slot: usize| Op::Elect { slot, without: 0 };
    simulate(
        (0..9).flat_map(both).chain(pass).chain((9..30).flat_map(both)).chain([elect(0), elect(1)]).collect(),
    );
}

/// Maximum values parse correctly, but the next increment would overflow.
#[test]
fn values_near_overflow_are_rejected() {
    let mut world = World::new();
    world.publish(0, 0, 10, None, None);
    world.nodes[0].log.end_tick(world.now_ns);
    world.nodes[0].commit();
    while world.deliver(1, 0, 1) {}
    let log = &mut world.nodes[0].log;
    let message = log.replication.feed(1, MESSAGE, &log.storage.memory).expect("a topic and its first batch");
    let (head, bytes) = message.split_at(4 + 32);
    let (first, length) = Envelope::check(bytes).unwrap().unwrap();
    let mut head = head.to_vec();
    head[4 + 2] |= 1; // sequences may be missing
    for (sequence, base, append_ns) in [
        (u64::MAX, 0, first.append_ns),
        (first.sequence, 1 << 63, first.append_ns),
        (first.sequence, i64::MAX as u64, first.append_ns),
        (first.sequence, 0, i64::MAX),
        (first.sequence, 0, -1),
    ] {
        let mut changed = bytes.to_vec();
        changed[ENVELOPE_LEN..ENVELOPE_LEN + 8].copy_from_slice(&base.to_be_bytes());
        Envelope { sequence, append_ns, ..first }.seal(&mut changed[..length]);
        let outcome =
            world.nodes[1].log.handle_message(0, &[&head[..], &changed].concat(), world.now_ns).unwrap();
        let codes: Vec<Code> = outcome.faults.iter().map(|(_, problem)| problem.code).collect();
        assert_eq!(codes, [Code::InvalidBatch], "{sequence} {base} {append_ns}");
        assert!(world.nodes[1].log.replication.positions().iter().all(|stand| stand.end == 0));
    }
    let outcome = world.nodes[1].log.handle_message(0, &message, world.now_ns).unwrap();
    assert!(outcome.faults.is_empty(), "{:?}", outcome.faults);
}

/// Internal records must be validated on receipt, because sealing and subscriptions trust them.
#[test]
fn invalid_internal_records_are_rejected() {
    let mut world = World::new();
    world.publish(0, 0, 10, None, None);
    world.nodes[0].log.end_tick(world.now_ns);
    world.nodes[0].commit();
    while world.deliver(1, 0, 1) {}
    let log = &mut world.nodes[0].log;
    let message = log.replication.feed(1, MESSAGE, &log.storage.memory).expect("a topic and its first batch");
    let (head, bytes) = message.split_at(4 + 32);
    let (first, length) = Envelope::check(bytes).unwrap().unwrap();
    assert_eq!((first.kind, first.topic_id), (KIND_TOPICS, 1));
    let name = bytes.windows(3).position(|word| word == b"one").expect("the record names its topic");
    for (envelope, changed_at) in [
        (Envelope { partition: first.partition + 1, ..first }, None),
        (Envelope { kind: KIND_MANIFEST, ..first }, None),
        (Envelope { kind: KIND_MANIFEST, topic_id: 2, ..first }, None),
        (Envelope { kind: 9, ..first }, None),
        (first, Some(ENVELOPE_LEN + 61)),
        (first, Some(name)),
    ] {
        let mut changed = bytes.to_vec();
        if let Some(at) = changed_at {
            changed[at] ^= 0x40;
            let sum = crc32c::crc32c(&changed[ENVELOPE_LEN + 21..length]);
            changed[ENVELOPE_LEN + 17..ENVELOPE_LEN + 21].copy_from_slice(&sum.to_be_bytes());
        }
        envelope.seal(&mut changed[..length]);
        let outcome = world.nodes[1].log.handle_message(0, &[head, &changed].concat(), world.now_ns).unwrap();
        let codes: Vec<Code> = outcome.faults.iter().map(|(_, problem)| problem.code).collect();
        assert_eq!(codes, [Code::InvalidBatch], "{envelope:?} {changed_at:?}");
        assert!(world.nodes[1].log.replication.positions().iter().all(|stand| stand.end == 0));
    }
    let outcome = world.nodes[1].log.handle_message(0, &message, world.now_ns).unwrap();
    assert!(outcome.faults.is_empty(), "{:?}", outcome.faults);
}

/// A restarted follower skips offsets that its leader then uses. It must accept and recover them,
/// and skip them again after truncation.
#[test]
fn follower_accepts_offsets_skipped_by_recovery() {
    let ends = |world: &mut World, node: usize| {
        let log = &mut world.nodes[node].log;
        let index = log.topic(b"one").unwrap();
        let handle = log.topics().get(index).handles.as_slice()[0];
        (
            log.partition(handle).end,
            log.partition(handle).visible,
            log.partitions().readable(handle),
            log.gap_at(handle, 0, u64::MAX),
        )
    };
    let pass = |world: &mut World| {
        for _ in 0..2 {
            for node in 0..NODES {
                world.nodes[node].log.end_tick(world.now_ns);
                world.nodes[node].commit();
            }
            world.exchange(0, 1);
        }
    };
    let crash = |world: &mut World| {
        world.crash(1);
        world.learn(1);
    };
    let begin = || {
        let mut world = World::with_damage();
        world.nodes[0].log.put_topic(b"one", &Config::default(), world.now_ns).unwrap();
        pass(&mut world);
        world.nodes[1].seal();
        crash(&mut world);
        world
    };
    let publish = |world: &mut World| {
        world.publish(0, 0, 10, None, None);
        world.nodes[0].log.end_tick(world.now_ns);
        world.exchange(0, 1);
    };
    let skipped = (LOST_TAIL_OFFSETS, 0, 0, Some((LOST_TAIL_OFFSETS, "damaged")));

    let mut world = begin();
    assert_eq!(ends(&mut world, 1), skipped);
    publish(&mut world);
    assert_eq!(ends(&mut world, 1), (1, 0, 1, None), "uncommitted records are invisible");
    world.nodes[1].log.end_tick(world.now_ns);
    world.nodes[1].commit();
    crash(&mut world);
    assert_eq!(ends(&mut world, 1), (1, 0, 1, None), "recovery replays it");
    pass(&mut world);
    assert_eq!(ends(&mut world, 1), (1, 1, 1, None));

    // The leader crashes before syncing what it sent.
    let mut world = begin();
    publish(&mut world);
    assert_eq!(ends(&mut world, 1), (1, 0, 1, None));
    world.crash(0);
    let entry = world.table.get_mut(&slot_of(b"one", 0)).unwrap();
    assert_eq!(entry.1.replace(0), None);
    world.heal();
    assert_eq!(ends(&mut world, 1), skipped);
    // The new leader must not reuse offsets that may have been visible.
    world.elect(slot_of(b"one", 0), 0);
    for node in 0..NODES {
        world.learn(node);
    }
    world.publish(1, 0, 10, None, None);
    world.heal();
    world.check_equal();
}

/// Subscriptions on a restarted replica must not skip offsets that the leader has yet to assign.
#[test]
fn subscriptions_wait_for_offsets_skipped_by_recovery() {
    let mut world = World::with_damage();
    world.nodes[0].log.put_topic(b"one", &Config::default(), world.now_ns).unwrap();
    world.heal();
    world.nodes[1].seal();
    world.crash(1);
    world.learn(1);
    world.heal();

    let log = &mut world.nodes[1].log;
    let policy = Policy {
        in_flight_max: 9,
        held_max: 9,
        by_key: true,
        retry_ns: vec![0],
        attempts_max: 0,
        drops_oldest: false,
        ..Policy::default()
    };
    let starts = [Start::Earliest, Start::Latest, Start::Time(world.now_ns + 1)];
    let mut subscriptions = starts.map(|start| {
        let filter = Filter { key: None, headers: vec![] };
        let mut made = Subscription::new(7, vec!["one".into()], "dead".into(), policy.clone(), filter);
        made.adopt_all(log);
        made.seek(log, start).unwrap();
        made
    });
    let (keys, mut clock, mut encoded) =
        (AckKeys::new(&[(0, [7; 16])]), Clock::default(), EncodeCache::default());
    let ask = PullRequest {
        is_prefetch: false,
        is_sqs_receive: false,
        messages_max: 9,
        bytes_max: 1 << 20,
        lease_ns: SECOND,
        form: Form::Json,
        consumer: 1,
    };
    let mut pull = |log: &mut Log, now_ns: i64| {
        subscriptions.each_mut().map(|subscription| {
            let mut out = Vec::new();
            subscription.pull(log, &mut clock, &mut encoded, &keys, &ask, now_ns, &mut out).messages
        })
    };
    assert_eq!(pull(log, world.now_ns), [0; 3]);

    world.now_ns += SECOND;
    world.publish(0, 0, 10, None, None);
    world.heal();
    assert_eq!(pull(&mut world.nodes[1].log, world.now_ns), [1; 3]);
}

/// Creates a cluster with one topic, whose two messages are sealed on every node.
fn retaining(config: &Config) -> World {
    let mut world = World::new();
    world.nodes[0].log.put_topic(b"one", config, world.now_ns).unwrap();
    for _ in 0..2 {
        world.publish(0, 0, 10, None, None);
        world.heal();
    }
    world
}

/// Delivers and syncs everything among the given nodes without sealing a window.
fn pass(world: &mut World, names: &[usize]) {
    // A message commits first, and then the start offset that it causes.
    for _ in 0..6 {
        for node in names {
            world.nodes[*node].log.end_tick(world.now_ns);
            world.nodes[*node].commit();
        }
        for (at, one) in names.iter().enumerate() {
            names[at + 1..].iter().for_each(|other| world.exchange(*one, *other));
        }
    }
}

/// A paused node receives messages that expired before its last expiry pass.
#[test]
fn follower_handles_messages_that_arrive_expired() {
    let config = Config { ttl_s: 2, retention_age_s: 3, retention_count: 1_000, ..Config::default() };
    for step in 1..8 {
        let mut world = retaining(&config);
        for _ in 0..5 {
            world.now_ns += SECOND;
            world.publish(0, 0, 10, None, None);
            pass(&mut world, &[0, 1]);
        }
        world.now_ns += step * SECOND / 2;
        world.nodes[2].log.expire(world.now_ns);
        pass(&mut world, &[0, 1, 2]);
        world.now_ns += SECOND / 2;
        for node in &mut world.nodes {
            assert!(!node.log.sweep(world.now_ns), "there is little to look at");
        }
        let kept = (0..NODES).map(|node| span(&mut world, node).2).collect::<Vec<_>>();
        assert_eq!(kept, [kept[0]; 3], "{step}");
        world.publish(0, 0, 10, None, None);
        world.heal();
        assert_eq!(span(&mut world, 2).2, kept[0] + 1);
    }
}

/// Returns the start offset, visible end and readable count of topic `one`.
fn span(world: &mut World, node: usize) -> (u64, u64, u64) {
    let log = &mut world.nodes[node].log;
    let index = log.topic(b"one").unwrap();
    let handle = log.topics().get(index).handles.as_slice()[0];
    (log.partition(handle).retained_start, log.partition(handle).visible, log.partitions().readable(handle))
}

/// Start offsets are persisted before windows are sealed. Replay must not bring removed records
/// back.
fn check_crash_with_start_offsets_beyond_the_index(mut world: World, published: u32) {
    for _ in published..11 {
        world.publish(0, 0, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
    }
    // Lift the limit, so that retention cannot hide the bug by removing them again.
    world.nodes[0].log.put_topic(b"one", &Config::default(), world.now_ns).unwrap();
    pass(&mut world, &[0, 1, 2]);
    for node in 0..NODES {
        assert_eq!(span(&mut world, node), (8, 11, 3));
        world.nodes[node].write_lows();
    }
    for node in 0..NODES {
        world.crash(node);
        assert_eq!(span(&mut world, node), (8, 8, 3), "what follows is committed once there is a leader");
    }
    world.heal();
    let leader = world.table[&slot_of(b"one", 0)].1.unwrap();
    world.publish(leader, 0, 10, None, None);
    world.heal();
    world.check_equal();
    assert_eq!(span(&mut world, 0), (8, 12, 4));
}

#[test]
fn start_offset_may_be_beyond_the_indexed_data() {
    let world = retaining(&Config { retention_count: 3, ..Config::default() });
    check_crash_with_start_offsets_beyond_the_index(world, 2);
}

#[test]
fn start_offset_may_belong_to_an_unindexed_topic() {
    let mut world = World::new();
    let config = Config { retention_count: 3, ..Config::default() };
    world.nodes[0].log.put_topic(b"one", &config, world.now_ns).unwrap();
    pass(&mut world, &[0, 1, 2]);
    check_crash_with_start_offsets_beyond_the_index(world, 0);
}

/// The limit is lowered and raised again while one replica is down.
#[test]
fn a_returning_replica_adopts_the_committed_start_offset() {
    let mut world = retaining(&Config::default());
    world.lose(0, 1);
    for retention_count in [1, 0] {
        put_config(&mut world, 0, &Config { retention_count, ..Config::default() });
        pass(&mut world, &[0, 2]);
    }
    assert_eq!([0, 1, 2].map(|node| span(&mut world, node)), [(1, 2, 1), (0, 2, 2), (1, 2, 1)]);
    world.crash(1);
    world.heal();
    // Readers skip the record at once, and maintenance removes it from the disk totals.
    let log = &mut world.nodes[1].log;
    let index = log.topic(b"one").unwrap();
    assert_eq!(log.resolve(log.topics().get(index).handles.as_slice()[0], Start::Earliest), 1);
    retire(&mut world.nodes[1], world.now_ns);
    assert_eq!(span(&mut world, 1), (1, 2, 1));
}

#[test]
fn retention_removes_nothing_until_the_start_offset_commits() {
    let mut world = retaining(&Config { retention_age_s: 10, ..Config::default() });
    world.now_ns += 11 * SECOND;
    sweep(&mut world);
    pass(&mut world, &[0]);
    assert_eq!([0, 1, 2].map(|node| span(&mut world, node)), [(0, 2, 2); 3]);
    // The next leader truncates the proposal.
    world.lose(0, 1);
    world.lose(0, 2);
    world.elect(slot_of(b"one", 0), 0);
    world.heal();
    assert_eq!([0, 1, 2].map(|node| span(&mut world, node)), [(0, 2, 2); 3]);
    sweep(&mut world);
    world.heal();
    assert_eq!([0, 1, 2].map(|node| span(&mut world, node)), [(2, 2, 0); 3]);
}

/// A follower applies retention for committed records, then crashes before syncing them.
#[test]
fn start_offset_may_be_beyond_the_recovered_log() {
    let mut world = retaining(&Config { retention_count: 3, ..Config::default() });
    for _ in 0..9 {
        world.publish(0, 0, 10, None, None);
        pass(&mut world, &[0, 2]);
    }
    world.exchange(0, 1);
    assert_eq!(span(&mut world, 1), (8, 11, 3));
    world.nodes[1].write_lows();
    world.crash(1);
    assert_eq!(span(&mut world, 1), (8, 8, 0));
    world.nodes[1].log.retention.await_retention_holds(false);
    world.heal();
    world.check_equal();
    assert_eq!(span(&mut world, 1), (8, 11, 3));
}

/// The leader uploads data that a follower has not yet indexed when it crashes.
#[test]
fn cloud_data_may_be_beyond_the_indexed_data() {
    let mut world = retaining(&Config::default());
    for _ in 0..9 {
        world.publish(0, 0, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
    }
    let log = &mut world.nodes[1].log;
    let index = log.topic(b"one").unwrap();
    let (topic_id, newest_ns) = (log.topics().get(index).id, world.now_ns);
    world.nodes[1].cloud_ranges.push(CloudRange {
        topic_id,
        partition: 0,
        first: 0,
        end: 8,
        records: 8,
        bytes: 800,
        oldest_ns: newest_ns,
        newest_ns,
        last_expiry_ns: 0,
    });
    world.crash(1);
    assert_eq!(span(&mut world, 1), (0, 8, 11));
    world.heal();
    world.publish(0, 0, 10, None, None);
    world.heal();
    world.check_equal();
    assert_eq!((span(&mut world, 1), world.nodes[1].log.partitions().cloud_records()), ((0, 12, 12), 8));
}

/// Uncommitted messages on an isolated leader must not push acknowledged ones out of retention.
#[test]
fn uncommitted_records_do_not_trigger_retention() {
    let sizes = Config { retention_bytes: 400, ..Config::default() };
    for config in [Config { retention_count: 3, ..Config::default() }, sizes] {
        let mut world = retaining(&config);
        for _ in 0..3 {
            world.publish(0, 0, 10, None, None);
            pass(&mut world, &[0, 1, 2]);
        }
        let kept = span(&mut world, 0);
        assert!(kept.0 > 0 && kept.2 > 1, "{kept:?}");
        for _ in 0..9 {
            world.publish(0, 0, 10, None, None);
            world.nodes[0].log.end_tick(world.now_ns);
            world.nodes[0].commit();
            world.nodes[0].log.sweep(world.now_ns);
        }
        assert_eq!(span(&mut world, 0), (kept.0, kept.1, kept.2 + 9));
        world.elect(slot_of(b"one", 0), 0);
        world.heal();
        world.check_equal();
        assert_eq!(span(&mut world, 0), kept);
        let leader = world.table[&slot_of(b"one", 0)].1.unwrap();
        world.publish(leader, 0, 10, None, None);
        world.heal();
        assert_eq!(span(&mut world, 0), (kept.0 + 1, kept.1 + 1, kept.2));
    }
}

/// A message is published again after one of the two nodes that had it in memory has lost it.
#[test]
fn retry_waits_for_a_current_majority() {
    let publish = |key| Op::Publish { node: 0, topic: 0, size: 1, key, producer: None };
    simulate(vec![
        Op::Crash { node: 2 },
        publish(None),
        publish(None),
        publish(None),
        Op::Crash { node: 2 },
        publish(None),
        publish(Some(3)),
        Op::Elect { slot: 1, without: 0 },
        Op::Exchange { one: 1, other: 0 },
        Op::Crash { node: 1 },
        publish(Some(3)),
        Op::Commit { node: 0 },
    ]);
}

const DAY: i64 = 86_400 * SECOND;

/// A node starts with a clock that is a day ahead.
fn set_ahead(world: &mut World, node: usize) {
    let (now_ns, log) = (world.now_ns, &mut world.nodes[node].log);
    log.storage.add_downtime(now_ns, now_ns + DAY);
    log.storage.clock.advance(now_ns + DAY);
}

/// Runs a full sweep on every node, each with its own clock.
fn sweep(world: &mut World) {
    let now_ns = world.now_ns;
    for node in &mut world.nodes {
        while node.log.sweep(now_ns) {}
    }
}

#[test]
fn fast_leader_clock_does_not_trigger_early_retention() {
    let mut world = retaining(&Config { retention_age_s: 43_200, ..Config::default() });
    set_ahead(&mut world, 0);
    for published in 1..=3 {
        // The topic record arrives first, and its TTL history carries times too.
        world.configure(0, 1, |log, name, now_ns| {
            let config = Config { ttl_s: published, ..Config::default() };
            log.put_topic(name, &config, now_ns).unwrap();
        });
        world.publish(0, 1, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
        sweep(&mut world);
        for node in 0..NODES {
            assert_eq!(span(&mut world, node), (0, 2, 2), "node {node}");
            assert_eq!(world.nodes[node].log.storage.clock.downtime.spans().len(), 1, "node {node}");
        }
    }
    // Uptime counts toward retention again.
    world.now_ns += DAY + 43_201 * SECOND;
    sweep(&mut world);
    pass(&mut world, &[0, 1, 2]);
    for node in 0..NODES {
        assert_eq!(span(&mut world, node), (2, 2, 0), "node {node}");
    }
}

#[test]
fn a_follower_whose_clock_is_ahead_removes_nothing_early() {
    let mut world = retaining(&Config { retention_age_s: 43_200, ..Config::default() });
    set_ahead(&mut world, 1);
    pass(&mut world, &[0, 1, 2]);
    world.now_ns += DAY;
    let ahead_ns = world.now_ns + DAY;
    world.nodes[1].log.storage.clock.advance(ahead_ns);
    world.publish(0, 0, 10, None, None);
    pass(&mut world, &[0, 1, 2]);
    sweep(&mut world);
    for node in 0..NODES {
        let (_, end, count) = span(&mut world, node);
        assert!(end == 3 && count >= 1, "node {node} has {count} below {end}");
    }
}

/// A node that was down keeps a deleted topic longer, and may be the leader that gets the undelete.
#[test]
fn undelete_requires_that_no_replica_can_have_purged_the_topic() {
    for (waits_s, is_back) in [(999_999, true), (1_000_001, false)] {
        let mut world = World::new();
        world.publish(0, 0, 10, None, None);
        world.heal();
        world.configure(0, 0, |log, name, now_ns| assert!(log.delete_topic(name, now_ns)));
        pass(&mut world, &[0, 1, 2]);
        let now_ns = world.now_ns;
        world.nodes[0].log.storage.add_downtime(now_ns, now_ns + DAY);
        world.now_ns += waits_s * SECOND;
        sweep(&mut world);
        assert!(world.nodes.iter().all(|node| node.log.topics().known() == 1));
        assert_eq!(world.nodes[0].log.undelete(b"one", None, false).is_ok(), is_back);
        world.now_ns += 602 * SECOND;
        sweep(&mut world);
        assert_eq!(world.nodes[1].log.topics().known(), 0, "in the end it is forgotten");
    }
}

/// Advances time, sweeps, and returns each node's start offset, end and readable count for a
/// partition.
fn swept(world: &mut World, seconds: i64, number: usize) -> Vec<(u64, u64, u64)> {
    world.now_ns += seconds * SECOND;
    sweep(world);
    let mut spans = Vec::new();
    for node in &mut world.nodes {
        let index = node.log.topic(b"three").unwrap();
        let handle = node.log.topics().get(index).handles.as_slice()[number];
        let part = node.log.partition(handle);
        spans.push((part.retained_start, part.end, node.log.partitions().readable(handle)));
    }
    spans
}

/// One partition leader accepts a message before learning of a TTL change made by another.
#[test]
fn publish_may_race_with_a_ttl_change() {
    for (before, after) in [(100, 2), (2, 100), (0, 2)] {
        let mut world = World::new();
        let first = Config { partitions: 2, ttl_s: before, retention_age_s: 3_600, ..Config::default() };
        put_config(&mut world, 2, &first);
        world.heal();
        let slot = slot_of(b"three", 1);
        world.elect(slot, 0);
        world.heal();
        let other = world.table[&slot].1.unwrap();
        assert_ne!(other, 0);
        world.now_ns += SECOND;
        let second = Config { ttl_s: after, ..first };
        put_config(&mut world, 2, &second);
        world.now_ns += 1;
        world.publish(other, 2, 10, None, None);
        world.publish(other, 2, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
        let end = swept(&mut world, 0, 1)[0].1;
        assert!(end > 0);
        assert_eq!(swept(&mut world, 101, 1), [(0, end, u64::from(before == 0) * end); NODES]);
        // Retention must then advance past it equally on all nodes.
        world.publish(other, 2, 10, None, None);
        world.publish(other, 2, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
        swept(&mut world, 4_000, 1);
        pass(&mut world, &[0, 1, 2]);
        let spans = swept(&mut world, 0, 1);
        assert!(spans.iter().all(|span| span.1 > end && span.2 == 0 && *span == spans[0]), "{spans:?}");
    }
}

/// A node receives expired messages before the topic record that sets their TTL.
#[test]
fn ttl_change_may_arrive_after_its_messages() {
    for (before, after) in [(0, 2), (2, 5), (100, 2)] {
        let mut world = World::new();
        let first = Config { partitions: 2, ttl_s: before, retention_age_s: 3_600, ..Config::default() };
        put_config(&mut world, 2, &first);
        put_config(&mut world, 0, &Config { ttl_s: 1, ..Config::default() });
        world.publish(0, 0, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
        world.now_ns += SECOND;
        let second = Config { ttl_s: after, ..first };
        put_config(&mut world, 2, &second);
        for _ in 0..6 {
            world.publish(0, 2, 10, None, None);
            pass(&mut world, &[0, 1]);
        }
        world.now_ns += 10 * SECOND;
        sweep(&mut world);
        // After reconnecting, slots arrive in numeric order and in small messages.
        world.lose(0, 2);
        while world.deliver(2, 0, 1) {}
        for _ in 0..20 {
            world.talk(0, 2, 600, false);
            while world.deliver(0, 2, 0) {
                sweep(&mut world);
            }
        }
        pass(&mut world, &[0, 1, 2]);
        for number in 0..2 {
            let spans = swept(&mut world, 0, number);
            assert!(spans.iter().all(|span| span.1 > 0 && span.2 == 0 && *span == spans[0]), "{spans:?}");
        }
        world.publish(0, 2, 10, None, None);
        world.publish(0, 2, 10, None, None);
        pass(&mut world, &[0, 1, 2]);
        swept(&mut world, 4_000, 1);
        pass(&mut world, &[0, 1, 2]);
        let spans = swept(&mut world, 0, 1);
        assert!(spans.iter().all(|span| span.2 == 0 && *span == spans[0]), "{spans:?}");
    }
}

#[test]
fn isolated_leader_does_not_purge_an_uncommitted_deletion() {
    let mut world = World::new();
    for _ in 0..3 {
        world.publish(0, 0, 10, None, None);
        world.heal();
    }
    world.configure(0, 0, |log, name, now_ns| assert!(log.delete_topic(name, now_ns)));
    world.nodes[0].log.end_tick(world.now_ns);
    world.nodes[0].commit();
    world.now_ns += 1_001_000 * SECOND;
    sweep(&mut world);
    assert_eq!(world.nodes[0].log.topics().known(), 1);
    world.elect(slot_of(b"one", 0), 0);
    world.heal();
    world.check_equal();
    assert_eq!(span(&mut world, 0), (0, 3, 3));
}

/// All windows of a node: where each begins, its batches and the TTLs in them.
fn batches_on_disk(node: &Node) -> Vec<(u64, Vec<StoredBatch>, TtlIndex)> {
    let of = |pairs: &[disk::Pair], section: u8| -> Vec<Vec<u8>> {
        pairs.iter().filter(|pair| pair.key[8] == section).map(|pair| pair.value.to_vec()).collect()
    };
    let read = |(first_lsn, _, window): &(u64, u64, disk::Window)| {
        let ttl_values = of(&window.pairs, 5);
        let mut batches = Vec::new();
        for value in of(&window.pairs, 1) {
            let entries = disk::PartitionEntries::open(&value).unwrap();
            batches.extend((0..entries.len()).map(|at| StoredBatch::of_entry(*first_lsn, &entries.get(at))));
        }
        (
            *first_lsn,
            batches,
            TtlIndex::open(&ttl_values.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap(),
        )
    };
    node.windows.iter().map(read).collect()
}

/// Sets a topic's configuration on node 0.
fn put_config(world: &mut World, topic: usize, config: &Config) {
    world.configure(0, topic, |log, name, now_ns| {
        log.put_topic(name, config, now_ns).unwrap();
    });
}

/// Advances start offsets past expired disk batches, as log maintenance does.
fn clean(node: &mut Node) {
    for (_, batches, ttls) in batches_on_disk(node) {
        for batch in &batches {
            node.log.storage.skip_expired_batches(batch, &ttls, &mut node.log.replication);
        }
    }
    node.write_lows();
}

/// Applies retention to disk batches, as log maintenance does.
fn retire(node: &mut Node, now_ns: i64) {
    for due in node.log.overdue(100, now_ns) {
        for (_, mut batches, ttls) in batches_on_disk(node) {
            batches.retain(|one| {
                let is_due = one.end() > due.start_offset && one.base < due.end;
                is_due && (one.topic_id, one.partition) == (due.topic_id, due.partition)
            });
            if !batches.is_empty() && !node.log.retire_stored(&batches, &ttls) {
                break;
            }
        }
    }
    node.write_lows();
}

/// The TTL changes after the leader has cleaned expired data but a follower has not.
#[test]
fn ttl_change_does_not_revive_expired_messages() {
    let mut world = retaining(&Config { ttl_s: 2, ..Config::default() });
    world.now_ns += 10 * SECOND;
    sweep(&mut world);
    clean(&mut world.nodes[0]);
    put_config(&mut world, 0, &Config::default());
    world.heal();
    for node in 1..NODES {
        world.crash(node);
        world.heal();
    }
    sweep(&mut world);
    for node in 0..NODES {
        assert_eq!(span(&mut world, node).2, 0, "node {node}");
    }
}

/// While node 2 is offline, fills partition 0, reconfigures the topic and sends ten keyed messages
/// to partition 1. When the node returns after `away_s`, it receives those before the new
/// configuration.
fn configured_late(before: &Config, after: &Config, away_s: i64) -> World {
    let mut world = World::new();
    put_config(&mut world, 2, before);
    world.heal();
    for step in 0..70_u8 {
        world.now_ns += SECOND / 100;
        if step == 60 {
            put_config(&mut world, 2, after);
        }
        let is_late = step >= 60;
        // Publishes alternate between partitions, so adjust the counter to pick one.
        world.count += u32::from(world.count % 2 == u32::from(is_late));
        world.publish(0, 2, if is_late { 10 } else { 1_500 }, is_late.then(|| step - 60), None);
        pass(&mut world, &[0, 1]);
        world.nodes[..2].iter_mut().for_each(Node::seal);
    }
    world.now_ns += away_s * SECOND;
    world.heal();
    world
}

#[test]
fn replicas_remove_expired_idempotency_keys() {
    let mut world = World::new();
    put_config(&mut world, 0, &Config { dedup_window_s: 5, ..Config::default() });
    world.heal();
    for key in 0..200_u8 {
        // Keys are remembered for 120 s, which is five steps.
        world.now_ns += 24 * SECOND;
        world.publish(0, 0, 1, Some(key % 100), None);
        pass(&mut world, &[0, 1, 2]);
    }
    world.heal();
    let counts =
        |world: &World| world.nodes.iter().map(|node| node.log.storage.dedup.key_count()).collect::<Vec<_>>();
    // The third node has only just received everything.
    assert!(counts(&world)[..2].iter().all(|count| (5..20).contains(count)), "{:?}", counts(&world));
    world.now_ns += 500 * SECOND;
    sweep(&mut world);
    assert_eq!(counts(&world), [0; NODES]);
}

#[test]
fn followers_keep_keys_for_the_leaders_dedup_window() {
    let short = Config { partitions: 2, dedup_window_s: 5, ..Config::default() };
    // The second case is offline for longer than the old window.
    for away_s in [0, 100] {
        let mut world = configured_late(&short, &Config { dedup_window_s: 1_000, ..short.clone() }, away_s);
        sweep(&mut world);
        world.now_ns += 100 * SECOND;
        let known = |node: &mut Node| {
            let index = node.log.topic(NAMES[2].as_bytes()).unwrap();
            let handles = node.log.topics().get(index).handles.as_slice().to_vec();
            let is_known =
                |key: &u8| handles.iter().any(|at| node.offset_of_key(*at, *key, world.now_ns).is_some());
            (0..10_u8).filter(is_known).count()
        };
        let counts = world.nodes.iter_mut().map(known).collect::<Vec<_>>();
        assert_eq!(counts, [10; NODES], "away for {away_s} s");
    }
}

#[test]
fn stale_retention_config_removes_nothing() {
    let few = Config { partitions: 2, retention_count: 3, ..Config::default() };
    let mut world = configured_late(&few, &Config { retention_count: 0, ..few.clone() }, 0);
    let spans = swept(&mut world, 1, 1);
    assert!(spans[0].2 >= 10 && spans == [spans[0]; NODES], "{spans:?}");
}

/// Runs a random history with frequent TTL and retention changes that replicas learn of late.
fn simulate_late_config_changes(seed: u64, has_retention: bool) {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut random = move |below: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 33) as usize % below
    };
    let mut world = World::new();
    world.heal();
    for _ in 0..300 {
        world.now_ns += SECOND / 100;
        let (node, other) = (random(NODES), random(NODES));
        match random(40) {
            0..=11 => {
                let key = (random(3) == 0).then(|| random(6) as u8);
                world.publish(node, random(3), [10, 300, 1_500][random(3)], key, None);
            }
            12..=15 => {
                let mut told = Config { ttl_s: [0, 1, 2, 3, 1_000][random(5)], ..Config::default() };
                if has_retention {
                    told.retention_count = [0, 1, 3, 6][random(4)];
                    told.retention_bytes = [0, 500, 4_000][random(3)];
                    told.retention_age_s = [0, 2, 5][random(3)];
                }
                world.configure(node, random(3), |log, name, now_ns| {
                    let known = log.topic(name).map(|index| log.topics().get(index).config().partitions);
                    if let Some(partitions) = known {
                        log.put_topic(name, &Config { partitions, ..told }, now_ns).unwrap();
                    }
                });
            }
            16..=18 => {
                world.now_ns += random(1_500) as i64 * SECOND / 1_000;
                while world.nodes[node].log.sweep(world.now_ns) {}
            }
            19 => clean(&mut world.nodes[node]),
            20 => retire(&mut world.nodes[node], world.now_ns),
            21..=24 => world.nodes[node].seal(),
            25 => world.crash(node),
            26 => {
                let slot = *world.table.keys().nth(random(5)).unwrap();
                world.elect(slot, [node, NODES][random(2)]);
            }
            27 if node != other => world.lose(node, other),
            28 => world.learn(node),
            29 => world.heal(),
            _ if node != other => {
                for _ in 0..2 {
                    world.exchange(node, other);
                    for at in [node, other] {
                        world.nodes[at].log.end_tick(world.now_ns);
                        world.nodes[at].commit();
                    }
                }
            }
            _ => {}
        }
        world.check();
    }
    world.heal();
    world.now_ns += 10 * SECOND;
    sweep(&mut world);
    let counts = |node: &Node| {
        let log = &node.log;
        let topics = (0..log.topics().len() as u32).filter(|index| log.topics().get(*index).id != 0);
        let handles = topics.flat_map(|index| log.topics().get(index).handles.as_slice().to_vec());
        let count = |handle| {
            (
                log.partition(handle).end - log.partition(handle).retained_start,
                log.partitions().readable(handle),
            )
        };
        handles.map(count).collect::<Vec<_>>()
    };
    let found: Vec<_> = world.nodes.iter().map(counts).collect();
    assert!(found.iter().flatten().all(|(held, readable)| readable <= held), "seed {seed}: {found:?}");
    if !has_retention {
        let readable = |counts: &Vec<(u64, u64)>| {
            let mut found: Vec<u64> = counts.iter().map(|(_, readable)| *readable).collect();
            found.sort_unstable();
            found
        };
        assert!(found.iter().all(|one| readable(one) == readable(&found[0])), "seed {seed}: {found:?}");
    }
}

#[test]
fn replica_counts_agree_under_random_config_changes() {
    (0..100).for_each(|seed| simulate_late_config_changes(seed, seed % 2 == 0));
}
