//! Model-based crash test with random publishes, commits, seals, uploads and restarts.
//!
//! The disk is a byte vector that commits extend atomically. After each step, visible records of a
//! `disk` topic must be synced, no offset may have two records, and each record must count in
//! exactly one tier. Every acknowledged record must survive every restart.

use proptest::prelude::*;
use sprawl_core::batch;
use sprawl_core::disk::{self, PartitionEntries, SlotEntries};
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope, KIND_BATCH};
use sprawl_core::log::Level;
use sprawl_core::log::NOT_PENDING;
use sprawl_core::log::{
    CloudRange, INTERNAL_ID_MAX, Log, NewRecord, Options, Setup, StoredBatch, TopicRecord, TtlIndex,
};
use sprawl_core::log::{Config, name_hash};
use sprawl_core::segment::{self, Bounds, Manifest, PartitionRange, Seek, Topic};
use sprawl_core::slot_table::SlotTable;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const MEMORY: usize = 64 * 1024;
const CHUNK: usize = 8 * 1024;
const NAMES: [&str; 3] = ["kept", "shown.early", "other"];

#[derive(Clone, Debug)]
enum Op {
    Publish {
        topic: usize,
        size: usize,
        level: Option<Level>,
        ttl_s: Option<u32>,
    },
    Wait {
        seconds: i64,
    },
    /// The lifetime of the topic's later messages; 0 is none.
    Lifetime {
        topic: usize,
        ttl_s: u64,
    },
    EndTick,
    Commit,
    TakeOnly,
    Seal,
    AgeOut,
    Move {
        until: Step,
    },
    Crash,
    Stop,
}

/// The upload step after which the process crashes. `Dropped` completes without a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Built,
    Recorded,
    Durable,
    Dropped,
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let level = prop_oneof![Just(None), Just(Some(Level::Memory)), Just(Some(Level::Disk))];
    let ttl_s = prop_oneof![2 => Just(None), 1 => (1..90_u32).prop_map(Some)];
    let step = prop_oneof![1 => Just(Step::Built), 1 => Just(Step::Recorded), 1 => Just(Step::Durable), 5 => Just(Step::Dropped)];
    let op = prop_oneof![
        8 => (0..3_usize, 1..3_000_usize, level, ttl_s)
            .prop_map(|(topic, size, level, ttl_s)| Op::Publish { topic, size, level, ttl_s }),
        1 => (1..60_i64).prop_map(|seconds| Op::Wait { seconds }),
        2 => (0..3_usize, prop_oneof![Just(0), 1..90_u64]).prop_map(|(topic, ttl_s)| Op::Lifetime { topic, ttl_s }),
        4 => Just(Op::EndTick),
        4 => Just(Op::Commit),
        1 => Just(Op::TakeOnly),
        2 => Just(Op::Seal),
        1 => Just(Op::AgeOut),
        3 => step.prop_map(|until| Op::Move { until }),
        1 => Just(Op::Crash),
        1 => Just(Op::Stop),
    ];
    proptest::collection::vec(op, 1..200)
}

/// The state that survives a restart.
#[derive(Default)]
struct Disk {
    log: Vec<u8>,
    /// First and end position of each sealed window, with its index values.
    windows: Vec<(u64, u64, disk::Window)>,
    /// Log end LSN and count of unclean shutdowns.
    unclean: Vec<(u64, u64)>,
    /// First local LSN. Earlier bytes were moved to the cloud and stay in `log` only for the model.
    cut: u64,
    /// Checkpoint of deleted windows: states by key, internal partition ends and slot sequences.
    states: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    lows: HashMap<(u64, u16), u64>,
    sequences: HashMap<u16, u64>,
    /// Objects in the cloud by name.
    cloud: HashMap<String, Vec<u8>>,
}

/// The expected totals of a topic in one tier.
#[derive(Default)]
struct Held {
    records: u64,
    bytes: u64,
    oldest_ns: Option<i64>,
}

struct Acked {
    topic: usize,
    offset: u64,
    value: Vec<u8>,
    mark: u64,
}

struct Node {
    log: Log,
    disk: Disk,
    /// Publishes at level `disk` that are not yet acknowledged.
    waiting: Vec<Acked>,
    acked: Vec<Acked>,
    /// Every record that ever had this offset, by topic and offset.
    given: HashMap<(usize, u64), Vec<u8>>,
    /// Each record's effective TTL in seconds, by topic id and offset. 0 means none.
    ttls_s: HashMap<(u64, u64), u64>,
    now_ns: i64,
    count: u32,
}

fn setup(disk_lsn: u64) -> Setup {
    Setup {
        memory_bytes_max: MEMORY,
        chunk_bytes: CHUNK,
        dedup_keys_max: 100,
        topics_max: 10,
        seed: disk_lsn + 1,
        auto_create: true,
        delete_grace_s: 60,
        disk_lsn: Some(disk_lsn),
    }
}

fn empty(disk_lsn: u64) -> Log {
    Log::new(setup(disk_lsn), Arc::new(SlotTable::single("n", 1).unwrap()))
}

impl Node {
    fn new() -> Self {
        let mut node = Self {
            log: empty(0),
            disk: Disk::default(),
            waiting: Vec::new(),
            acked: Vec::new(),
            given: HashMap::new(),
            ttls_s: HashMap::new(),
            now_ns: 1_700_000_000_000_000_000,
            count: 0,
        };
        let config = Config { level: Some(Level::Memory), ..Config::default() };
        node.log.put_topic(NAMES[1].as_bytes(), &config, node.now_ns).unwrap();
        for name in [NAMES[0], NAMES[2]] {
            node.log.put_topic(name.as_bytes(), &Config::default(), node.now_ns).unwrap();
        }
        node.log.storage.disk.mark();
        node.log.end_tick(node.now_ns);
        node.commit();
        node
    }

    fn part(&mut self, topic: usize) -> u32 {
        let index = self.log.topic(NAMES[topic].as_bytes()).expect("topics are never lost");
        self.log.topics().get(index).handles.as_slice()[0]
    }

    fn publish(&mut self, topic: usize, size: usize, level: Option<Level>, ttl_s: Option<u32>) {
        self.count += 1;
        let mut value = vec![b'v'; size];
        value[..size.min(4)].copy_from_slice(&self.count.to_le_bytes()[..size.min(4)]);
        let index = self.log.topic(NAMES[topic].as_bytes()).unwrap();
        let record = NewRecord { value: &value, ttl_s, ..NewRecord::default() };
        // A publish rejected by backpressure stores nothing.
        let Ok(receipt) = self.log.publish(index, &record, &Options::default(), self.now_ns) else { return };
        let held = self.log.topics().get(index);
        self.ttls_s.insert((held.id, receipt.offset), ttl_s.map_or(held.config().ttl_s, u64::from));
        let before = self.given.insert((topic, receipt.offset), value.clone());
        assert!(before.is_none(), "offset {} of {} was given before", receipt.offset, NAMES[topic]);
        let level = level.unwrap_or_else(|| self.log.storage.level_of(index, &self.log.replication));
        if level == Level::Disk {
            let mark = self.log.storage.disk.mark();
            self.waiting.push(Acked { topic, offset: receipt.offset, value, mark });
        }
    }

    fn put_lifetime(&mut self, topic: usize, ttl_s: u64) {
        let index = self.log.topic(NAMES[topic].as_bytes()).unwrap();
        let config = Config { ttl_s, ..self.log.topics().get(index).config() };
        self.log.put_topic(NAMES[topic].as_bytes(), &config, self.now_ns).unwrap();
    }

    fn commit(&mut self) {
        if let Some(taken) = self.log.storage.disk.take_commit(20_000, &self.log.storage.memory) {
            assert_eq!(taken.first_lsn, self.disk.log.len() as u64, "commits join");
            for slice in &taken.slices {
                self.disk.log.extend_from_slice(slice);
            }
            assert_eq!(taken.end_lsn, self.disk.log.len() as u64);
            self.log.synced(taken.end_lsn, taken.mark);
            let (done, waiting) =
                std::mem::take(&mut self.waiting).into_iter().partition(|a| a.mark <= taken.mark);
            self.waiting = waiting;
            self.acked.extend::<Vec<_>>(done);
        }
    }

    fn seal(&mut self) {
        let Some(window) = self.log.storage.window(1, &self.log.replication) else { return };
        let parts: Vec<&[u8]> = window.slices.iter().map(|s| &**s).collect();
        let built = disk::build(window.first_lsn, &parts, true, &[]).expect("the ring holds whole envelopes");
        let end = self.disk.windows.last().map_or(self.disk.cut, |(_, end, _)| *end);
        assert_eq!(end, window.first_lsn, "windows join");
        self.disk.windows.push((window.first_lsn, window.end_lsn, built));
        self.log.window_sealed(window.end_lsn);
    }

    /// Frees the offsets of records that were never visible or synced.
    fn forget_unseen(&mut self) {
        let synced = records(&self.disk.log);
        for (topic, name) in NAMES.iter().enumerate() {
            let handle = self.part(topic);
            let index = self.log.topic(name.as_bytes()).unwrap();
            let (id, visible) = (self.log.topics().get(index).id, self.log.partition(handle).visible);
            if self.log.storage.level_of(index, &self.log.replication) == Level::Disk {
                self.given.retain(|(t, offset), _| {
                    *t != topic || *offset < visible || synced.contains_key(&(id, *offset))
                });
            }
        }
    }

    fn restart(&mut self, is_clean: bool) {
        if is_clean {
            self.log.end_tick(self.now_ns);
            while self.log.storage.disk.has_commit() {
                self.commit();
            }
            assert!(self.waiting.is_empty(), "a clean shutdown acknowledges all publishes");
        }
        let end = self.disk.log.len() as u64;
        if !is_clean {
            match self.disk.unclean.last_mut() {
                Some((last, times)) if *last == end => *times += 1,
                _ => self.disk.unclean.push((end, 1)),
            }
        }
        self.waiting.clear();
        self.forget_unseen();
        let sealed = self.disk.windows.last().map_or(self.disk.cut, |(_, end, _)| *end);
        if end > sealed {
            let tail = &self.disk.log[usize::try_from(sealed).unwrap()..];
            let built = disk::build(sealed, &[tail], true, &[]).expect("what was synced is whole");
            self.disk.windows.push((sealed, end, built));
        }
        self.log = empty(end);
        self.restore();
        assert_eq!(
            self.log.storage.finish_restore(&self.disk.unclean, &[], &self.log.replication),
            None,
            "every batch has a topic"
        );
        let found = records(&self.disk.log);
        for acked in &self.acked {
            let index = self.log.topic(NAMES[acked.topic].as_bytes()).expect("topics are never lost");
            let id = self.log.topics().get(index).id;
            assert_eq!(found.get(&(id, acked.offset)), Some(&acked.value), "an acknowledged record is lost");
        }
        if is_clean {
            // Nothing was lost, so nothing is skipped.
            for topic in 0..3 {
                let part = self.part(topic);
                let given =
                    self.given.keys().filter(|(t, _)| *t == topic).map(|(_, offset)| offset + 1).max();
                if self.disk.unclean.is_empty() {
                    assert_eq!(self.log.partition(part).end, given.unwrap_or(0));
                }
            }
        }
    }

    /// Recovers states, then the manifests of uploaded windows, then the local indexes.
    fn restore(&mut self) {
        let mut states = self.disk.states.clone();
        for (_, _, window) in &self.disk.windows {
            states.extend(states_of(window));
        }
        for (key, state) in states.iter().filter(|(key, _)| TopicRecord::has_key(key)) {
            let state = state.as_deref().expect("no topic is forgotten");
            self.log.restore_topic(&TopicRecord::decode(key, state).expect("our own record"));
        }
        for (&(id, partition), &end) in &self.disk.lows {
            self.log.storage.recovered.restore_start_offset(
                id,
                partition,
                end,
                &self.log.storage.topics,
                &mut self.log.storage.partitions,
                &mut self.log.storage.disk,
            );
        }
        for (&slot, &sequence) in &self.disk.sequences {
            self.log.replication.restore_sequence(slot, sequence, 0);
        }
        for (key, state) in states.iter().filter(|(key, _)| !TopicRecord::has_key(key)) {
            let end_lsn = u64::from_be_bytes(*key.first_chunk().unwrap());
            if end_lsn <= self.disk.cut {
                let manifest = Manifest::parse(state.as_deref().unwrap()).unwrap();
                // Restore twice to check idempotence.
                let all = 0..manifest.partitions.len();
                for index in all.clone().chain(all) {
                    let ranges: Vec<_> = manifest.spans(index).iter().map(cloud_range).collect();
                    self.log.storage.restore_cloud(&ranges, end_lsn);
                }
            }
        }
        for (first, _, window) in &self.disk.windows {
            let ttls = lifespans_of(window);
            for pair in &window.pairs {
                restore(&mut self.log, *first, pair.key[8], &pair.value, &ttls);
            }
        }
    }

    /// Moves the oldest window to the cloud if it has been evicted.
    fn move_oldest(&mut self, until: Step) {
        let end_lsn = self.log.storage.memory.ring().head_lsn();
        while self.log.storage.evict_by_age(self.now_ns, end_lsn, &mut self.log.replication) {}
        let Some((first, end, window)) = self.disk.windows.first() else { return };
        let (first, end) = (*first, *end);
        if end > self.log.storage.memory.ring().memory_tail() {
            return;
        }
        let values: Vec<_> = window.pairs.iter().map(|pair| (pair.key[8], pair.value.clone())).collect();
        let states: Vec<_> = states_of(window).collect();
        let ttls = lifespans_of(window);
        let bytes = &self.disk.log[first as usize..end as usize];
        let names = NAMES.map(|name| {
            self.log
                .topics()
                .get(self.log.topics().find(name.as_bytes(), name_hash(name.as_bytes())).unwrap())
                .id
        });
        let ttl_histories = names
            .map(|id| self.log.topics().ttl_history(self.log.topics().find_id(id).expect("it is known")));
        let topics: Vec<_> = names
            .iter()
            .zip(NAMES)
            .zip(&ttl_histories)
            .map(|((&id, name), ttl_history)| Topic { id, name: Some(name), ttl_history })
            .collect();
        let built = segment::build(
            &[bytes],
            &topics,
            &Bounds { group_rows: 3, file_bytes: 6_000, ..Bounds::default() },
        );
        let segments = built.expect("what was synced is whole").segments;
        for segment in &segments {
            self.disk.cloud.insert(segment.manifest.key.clone(), segment.data.clone());
        }
        if until == Step::Built {
            return self.restart(false);
        }
        for (part, segment) in segments.iter().enumerate() {
            for (slot, pieces) in segment.manifest.slots(600).unwrap() {
                let key = |piece: usize| {
                    [&end.to_be_bytes()[..], &slot.to_be_bytes(), &[part as u8, piece as u8]].concat()
                };
                let keys: Vec<_> = (0..pieces.len()).map(key).collect();
                let records: Vec<_> = keys.iter().zip(&pieces).map(|(k, p)| (&k[..], Some(&p[..]))).collect();
                if !records.is_empty() {
                    let head = self
                        .log
                        .storage
                        .record_manifests(slot, &records, self.now_ns, &mut self.log.replication)
                        .unwrap();
                    assert_eq!(head, self.log.storage.memory.ring().head_lsn());
                }
            }
        }
        if until == Step::Recorded {
            return self.restart(false);
        }
        self.log.storage.disk.mark();
        self.log.end_tick(self.now_ns);
        while self.log.storage.disk.has_commit() {
            self.commit();
        }
        if until == Step::Durable {
            return self.restart(false);
        }
        let oldest_ns = self.disk.windows.get(1).map_or(0, |(_, _, next)| next.header.oldest_ns);
        for (section, value) in &values {
            self.checkpoint_value(*section, value, &ttls, oldest_ns);
        }
        self.disk.states.extend(states);
        self.disk.cut = end;
        self.disk.windows.remove(0);
    }

    /// Checkpoints an index value of a deleted window and moves its batches to the cloud totals.
    fn checkpoint_value(&mut self, section: u8, value: &[u8], ttls: &TtlIndex, oldest_ns: i64) {
        match section {
            1 => {
                let entries = PartitionEntries::open(value).unwrap();
                let batches: Vec<_> =
                    (0..entries.len()).map(|at| StoredBatch::of_entry(0, &entries.get(at))).collect();
                self.log
                    .storage
                    .partitions
                    .move_to_cloud(&batches, ttls, oldest_ns, &self.log.storage.topics)
                    .expect("memory has none of them");
                for last in entries.last_of_each().iter().filter(|last| last.topic_id <= INTERNAL_ID_MAX) {
                    self.disk.lows.insert((last.topic_id, last.partition), last.end());
                }
            }
            2 => {
                for last in SlotEntries::open(value).unwrap().last_of_each() {
                    self.disk.sequences.insert(last.slot, last.sequence);
                }
            }
            _ => {}
        }
    }

    /// Counts a batch's unexpired records.
    fn live(&self, envelope: &Envelope, batch: &[u8]) -> u64 {
        let mut scratch = Vec::new();
        let is_live = |offset: i64| {
            let ttl_s = self.ttls_s[&(envelope.topic_id, u64::try_from(offset).unwrap())] as i64;
            ttl_s == 0 || envelope.append_ns + ttl_s * 1_000_000_000 > self.now_ns
        };
        batch::records(batch, &mut scratch)
            .unwrap()
            .filter(|record| is_live(record.as_ref().unwrap().offset))
            .count() as u64
    }

    /// Each record that can be read counts in the one tier that has it.
    fn check_tiers(&self) {
        let mut tiers: HashMap<u64, [Held; 3]> = HashMap::new();
        let tail = self.log.storage.memory.ring().memory_tail();
        let mut ring = Vec::new();
        for slice in self.log.storage.memory.ring().range(tail, self.log.storage.memory.ring().head_lsn()) {
            ring.extend_from_slice(&slice);
        }
        let local = &self.disk.log[..tail as usize];
        for (bytes, first) in [(local, 0), (&ring[..], tail)] {
            for_each_batch(bytes, |at, envelope, length| {
                let lsn = first + at as u64;
                let tier = usize::from(lsn >= self.disk.cut) + usize::from(lsn >= tail);
                let live = self.live(envelope, &bytes[at + ENVELOPE_LEN..at + length]);
                if live > 0 {
                    let held = &mut tiers.entry(envelope.topic_id).or_default()[tier];
                    held.records += live;
                    held.bytes += length as u64;
                    held.oldest_ns.get_or_insert(envelope.append_ns);
                }
            });
        }
        let (mut cloud_records, mut disk_records) = (0, 0);
        for name in NAMES {
            let index = self.log.topics().find(name.as_bytes(), name_hash(name.as_bytes())).unwrap();
            let topic = self.log.topics().get(index);
            let (handle, id) = (topic.handles.as_slice()[0], topic.id);
            let part = self.log.partition(handle);
            let [in_cloud, on_disk, in_memory] = tiers.remove(&id).unwrap_or_default();
            let counted = part.in_cloud();
            cloud_records += counted.records;
            disk_records += on_disk.records;
            assert_eq!((counted.records, counted.bytes), (in_cloud.records, in_cloud.bytes));
            assert_eq!(part.bytes, counted.bytes + on_disk.bytes + in_memory.bytes);
            // The reported time may still be that of an expired record.
            let oldest_ns = [&in_cloud, &on_disk, &in_memory].iter().find_map(|held| held.oldest_ns);
            let found_ns =
                self.log.partitions().time_range(handle, &self.log.storage.memory).map(|(oldest, _)| oldest);
            assert!(oldest_ns.is_none_or(|oldest_ns| found_ns.is_some_and(|found_ns| found_ns <= oldest_ns)));
            if part.pending == NOT_PENDING {
                let all = counted.records + on_disk.records + in_memory.records;
                assert_eq!(self.log.partitions().readable(handle), all);
            }
            assert_eq!((part.on_disk.records, part.on_disk.bytes), (on_disk.records, on_disk.bytes));
        }
        assert_eq!(
            (self.log.partitions().cloud_records(), self.log.partitions().disk_records()),
            (cloud_records, disk_records)
        );
    }

    /// Checks that the cloud segments hold exactly the records of the deleted windows.
    fn check_cloud(&self) {
        let mut found = HashMap::new();
        let mut states = self.disk.states.clone();
        for (_, _, window) in &self.disk.windows {
            states.extend(states_of(window));
        }
        for (key, state) in states.iter().filter(|(key, _)| !TopicRecord::has_key(key)) {
            if u64::from_be_bytes(*key.first_chunk().unwrap()) > self.disk.cut {
                continue;
            }
            let manifest = Manifest::parse(state.as_deref().unwrap()).unwrap();
            let data = &self.disk.cloud[&manifest.key];
            for range in &manifest.partitions {
                let (topic_id, partition, mut offset) = (range.topic_id, range.partition, range.first);
                while offset <= range.last {
                    let seek = Seek { topic_id, partition, offset, since_ns: 0, end: u64::MAX };
                    let at = manifest.locate(&seek, 1, 1).unwrap();
                    let bytes = &data[at.at as usize..(at.at + at.length) as usize];
                    let page = segment::page(&manifest, at.at, bytes.to_vec(), &seek, 0, 1).unwrap().unwrap();
                    found.extend(records(&page.envelopes));
                    offset = page.end;
                }
            }
        }
        assert_eq!(found, records(&self.disk.log[..self.disk.cut as usize]));
    }

    fn check(&mut self) {
        self.log.expire(self.now_ns);
        self.check_tiers();
        let synced = records(&self.disk.log);
        for (topic, name) in NAMES.iter().enumerate() {
            let handle = self.part(topic);
            let index = self.log.topic(name.as_bytes()).unwrap();
            let id = self.log.topics().get(index).id;
            let part = self.log.partition(handle);
            let (visible, end) = (part.visible, part.end);
            assert!(part.retained_start <= visible && visible <= end);
            if self.log.storage.level_of(index, &self.log.replication) == Level::Disk {
                for (key, value) in
                    self.given.iter().filter(|((t, offset), _)| *t == topic && *offset < visible)
                {
                    assert_eq!(synced.get(&(id, key.1)), Some(value), "seen before it was synced");
                }
            }
            for batch in self.log.partitions().batches(handle, 0, &self.log.storage.memory) {
                assert!(batch.end() <= visible);
            }
        }
        let allocated = self.log.storage.memory.ring().bytes_allocated();
        assert!(allocated <= MEMORY + 2 * CHUNK, "{allocated} bytes allocated");
    }
}

/// Loads a window's TTL index.
fn lifespans_of(window: &disk::Window) -> TtlIndex {
    let values = window.pairs.iter().filter(|pair| pair.key[8] == 5);
    TtlIndex::open(&values.map(|pair| &*pair.value).collect::<Vec<_>>()).unwrap()
}

fn restore(log: &mut Log, first_lsn: u64, section: u8, value: &[u8], ttls: &TtlIndex) {
    match section {
        1 => {
            let entries = PartitionEntries::open(value).unwrap();
            for entry in (0..entries.len()).map(|at| entries.get(at)) {
                log.storage.recovered.restore_batch(
                    &StoredBatch::of_entry(first_lsn, &entry),
                    ttls,
                    &log.storage.topics,
                    &mut log.storage.partitions,
                    &mut log.storage.disk,
                    &mut log.storage.clock,
                );
            }
        }
        2 => {
            for last in SlotEntries::open(value).unwrap().last_of_each() {
                log.replication.restore_sequence(last.slot, last.sequence, last.epoch);
            }
        }
        _ => {}
    }
}

fn cloud_range(range: &PartitionRange) -> CloudRange {
    CloudRange {
        topic_id: range.topic_id,
        partition: range.partition,
        first: range.first,
        end: range.last + 1,
        records: u64::from(range.count),
        bytes: range.log_bytes,
        oldest_ns: range.oldest_ns,
        newest_ns: range.newest_ns,
        last_expiry_ns: range.last_expiry_ns,
    }
}

/// The states in the snapshot of a window.
fn states_of(window: &disk::Window) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> + '_ {
    let values = window.pairs.iter().filter(|pair| pair.key[8] == 4);
    values.flat_map(|pair| {
        let entries = disk::state_entries(&pair.value).unwrap();
        let owned = |(key, state): (&[u8], Option<&[u8]>)| (key.to_vec(), state.map(<[u8]>::to_vec));
        entries.into_iter().map(owned).collect::<Vec<_>>()
    })
}

/// Calls `take` with the position, envelope and length of each client batch.
fn for_each_batch(log: &[u8], mut take: impl FnMut(usize, &Envelope, usize)) {
    let mut at = 0;
    while at < log.len() {
        let (envelope, length) = Envelope::check(&log[at..]).unwrap().expect("whole envelopes");
        if envelope.kind == KIND_BATCH {
            take(at, &envelope, length);
        }
        at += length;
    }
}

/// Every record on disk by topic id and offset; no offset twice.
fn records(log: &[u8]) -> HashMap<(u64, u64), Vec<u8>> {
    let mut found = HashMap::new();
    for_each_batch(log, |at, envelope, length| {
        let mut scratch = Vec::new();
        for record in batch::records(&log[at + ENVELOPE_LEN..at + length], &mut scratch).unwrap() {
            let record = record.unwrap();
            let key = (envelope.topic_id, u64::try_from(record.offset).unwrap());
            assert!(found.insert(key, record.value.unwrap().to_vec()).is_none(), "two records at {key:?}");
        }
    });
    found
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn nothing_acknowledged_is_lost_and_no_offset_has_two_records(ops in ops()) {
        let mut node = Node::new();
        for op in ops {
            // Whole seconds keep the model's expiry exact.
            node.now_ns += 1_000_000_000;
            match op {
                Op::Publish { topic, size, level, ttl_s } => node.publish(topic, size, level, ttl_s),
                Op::Wait { seconds } => node.now_ns += seconds * 1_000_000_000,
                Op::Lifetime { topic, ttl_s } => node.put_lifetime(topic, ttl_s),
                Op::EndTick => drop(node.log.end_tick(node.now_ns)),
                Op::Commit => node.commit(),
                Op::TakeOnly => {
                    // Taken and never synced: the process dies with it.
                    drop(node.log.storage.disk.take_commit(20_000, &node.log.storage.memory));
                    node.restart(false);
                }
                Op::Seal => node.seal(),
                Op::AgeOut => {
                    node.log.storage.evict_by_age(node.now_ns, node.log.storage.memory.ring().head_lsn(), &mut node.log.replication);
                }
                Op::Move { until } => node.move_oldest(until),
                Op::Crash => node.restart(false),
                Op::Stop => node.restart(true),
            }
            node.check();
        }
        node.restart(true);
        node.check();
        node.check_cloud();
    }
}
