//! Model-based test of deduplication across seals, crashes and restarts.
//!
//! A retry with a known key or producer sequence gets the original receipt. A known key with
//! different content is rejected. Any other publish is stored.

use proptest::prelude::*;
use sprawl_core::batch;
use sprawl_core::disk;
use sprawl_core::log::Config;
use sprawl_core::log::Producer;
use sprawl_core::log::{
    IDLE_PRODUCERS_MAX, KeySearch, Log, NewRecord, Options, RETRY_WINDOW_S, Setup, StoredBatch, TopicRecord,
    TtlIndex,
};
use sprawl_core::problem::Code;
use sprawl_core::slot_table::SlotTable;
use std::collections::HashMap;
use std::sync::Arc;

const SECOND: i64 = 1_000_000_000;
const WINDOW_S: [u64; 2] = [100, 600];

#[derive(Clone, Debug)]
enum Op {
    /// A message under one of a few keys.
    Keyed {
        topic: usize,
        key: u8,
        content: u8,
    },
    /// The next batch of a producer, or one of its last ones again.
    Numbered {
        topic: usize,
        producer: i64,
        back: usize,
    },
    Wait {
        seconds: i64,
    },
    /// A clock jump while the node is running.
    Lapse {
        seconds: i64,
    },
    Commit,
    Seal,
    Restart {
        is_clean: bool,
        down_s: i64,
    },
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let op = prop_oneof![
        8 => (0..2_usize, 0..5_u8, 0..10_u8)
            .prop_map(|(topic, key, content)| Op::Keyed { topic, key, content: content / 9 }),
        6 => (0..2_usize, 0..3_i64, 0..8_usize)
            .prop_map(|(topic, producer, back)| Op::Numbered { topic, producer, back: back.saturating_sub(2) }),
        2 => (1..90_i64).prop_map(|seconds| Op::Wait { seconds }),
        1 => (1..900_i64).prop_map(|seconds| Op::Lapse { seconds }),
        4 => Just(Op::Commit),
        2 => Just(Op::Seal),
        2 => (any::<bool>(), 0..2_000_i64).prop_map(|(is_clean, down_s)| Op::Restart { is_clean, down_s }),
    ];
    // Stay below the number of downtime intervals at which they are merged.
    prop::collection::vec(op, 1..64)
}

/// A publish that was stored: offset, content, and when in running time.
#[derive(Clone, Copy, Debug)]
struct Stored {
    offset: u64,
    content: u8,
    ran_ns: i64,
    end_lsn: u64,
}

struct Node {
    log: Log,
    keys_max: usize,
    disk: Vec<u8>,
    windows: Vec<(u64, u64, disk::Window)>,
    downtime: Vec<(i64, i64)>,
    unclean: Vec<(u64, u64)>,
    now_ns: i64,
    /// Time in which the node ran.
    ran_ns: i64,
    keyed: HashMap<(usize, u8), Stored>,
    /// Each producer's stored batches per topic, indexed by sequence.
    numbered: HashMap<(usize, i64), Vec<Stored>>,
}

fn name(topic: usize) -> &'static [u8] {
    [&b"short"[..], b"long"][topic]
}

fn empty(disk_lsn: u64, dedup_keys_max: usize) -> Log {
    let setup = Setup {
        memory_bytes_max: 1024 * 1024,
        chunk_bytes: 64 * 1024,
        dedup_keys_max,
        topics_max: 10,
        seed: disk_lsn + 1,
        auto_create: true,
        delete_grace_s: 60,
        disk_lsn: Some(disk_lsn),
    };
    Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()))
}

fn index_keys(log: &mut Log, source: u64, value: &[u8], now_ns: i64) {
    for entry in disk::key_entries(value).unwrap() {
        log.storage.index_key(source, &entry, now_ns);
    }
}

impl Node {
    fn new() -> Self {
        Self::with_capacity(100)
    }

    fn with_capacity(keys_max: usize) -> Self {
        let mut node = Self {
            log: empty(0, keys_max),
            keys_max,
            disk: Vec::new(),
            windows: Vec::new(),
            downtime: Vec::new(),
            unclean: Vec::new(),
            now_ns: 1_700_000_000 * SECOND,
            ran_ns: 0,
            keyed: HashMap::new(),
            numbered: HashMap::new(),
        };
        for (topic, dedup_window_s) in WINDOW_S.into_iter().enumerate() {
            let config = Config { dedup_window_s, ..Config::default() };
            node.log.put_topic(name(topic), &config, node.now_ns).unwrap();
        }
        node.commit();
        node
    }

    fn publish(
        &mut self,
        topic: usize,
        record: &NewRecord<'_>,
        options: &Options,
    ) -> Result<(u64, bool), Code> {
        let index = self.log.topic(name(topic)).expect("topics are never lost");
        let mut result = self.log.publish(index, record, options, self.now_ns);
        if let Some(search) = self.log.storage.dedup.lookups.begin_search(self.now_ns) {
            assert_eq!(result.unwrap_err().code, Code::Busy);
            self.finish_search(search);
            result = self.log.publish(index, record, options, self.now_ns);
        }
        self.log.end_tick(self.now_ns);
        result.map(|receipt| (receipt.offset, receipt.duplicate)).map_err(|problem| problem.code)
    }

    fn publish_key(&mut self, topic: usize, key: &str) -> Result<(u64, bool), Code> {
        let record = NewRecord { value: b"v", idempotency_key: Some(key.as_bytes()), ..NewRecord::default() };
        self.publish(topic, &record, &Options::default())
    }

    /// Publishes the first batch of a producer to the first topic.
    fn publish_as(&mut self, id: i64) -> Result<(u64, bool), Code> {
        let options =
            Options { producer: Some(Producer { id, epoch: 0, sequence: 0 }), ..Options::default() };
        let result = self.publish(0, &NewRecord { value: b"n", ..NewRecord::default() }, &options);
        if id % 500 == 0 {
            self.commit_and_seal();
        }
        result
    }

    fn read_indexes(&mut self, search: &mut KeySearch) {
        let sources: Vec<_> = search.sources().collect();
        self.each(6, |_, first_lsn, value| {
            if sources.contains(&first_lsn) {
                search.read(first_lsn, value).unwrap();
            }
        });
    }

    fn finish_search(&mut self, mut search: KeySearch) {
        self.read_indexes(&mut search);
        self.log.storage.dedup.lookups.finish_search(search, self.now_ns);
    }

    /// Requests the lookup of a key of the first topic, and begins the search.
    fn begin_search(&mut self, key: &str) -> KeySearch {
        let index = self.log.topic(name(0)).unwrap();
        let (topic_id, dedup) = (self.log.topics().get(index).id, &mut self.log.storage.dedup);
        assert!(dedup.request_lookups(topic_id, [batch::key_hash(key.as_bytes())], self.now_ns));
        dedup.lookups.begin_search(self.now_ns).unwrap()
    }

    fn commit_and_seal(&mut self) {
        self.commit();
        self.seal();
    }

    fn stored(&self, offset: u64, content: u8) -> Stored {
        Stored { offset, content, ran_ns: self.ran_ns, end_lsn: self.log.storage.memory.ring().head_lsn() }
    }

    fn keyed(&mut self, topic: usize, key: u8, content: u8) {
        let record =
            NewRecord { value: &[content], idempotency_key: Some(&[b'k', key]), ..NewRecord::default() };
        let found = self.publish(topic, &record, &Options::default());
        if let Some(known) = self.keyed.get(&(topic, key)).copied() {
            assert!(self.is_found(topic, key, known.offset), "{key} of {topic} has no message");
        }
        let window_ns = WINDOW_S[topic] as i64 * SECOND;
        match self.keyed.get(&(topic, key)).filter(|known| self.ran_ns < known.ran_ns + window_ns) {
            Some(known) if known.content == content => assert_eq!(found, Ok((known.offset, true))),
            Some(_) => assert_eq!(found, Err(Code::IdempotencyConflict)),
            None => {
                let (offset, duplicate) = found.expect("there is room");
                assert!(!duplicate, "{key} of {topic} was not stored before, or too long ago");
                self.keyed.insert((topic, key), self.stored(offset, content));
            }
        }
    }

    /// Returns whether a key lookup finds the record at `offset`, even after its deduplication
    /// window.
    fn is_found(&mut self, topic: usize, key: u8, offset: u64) -> bool {
        let index = self.log.topic(name(topic)).unwrap();
        let (key, topic_id) = ([b'k', key], self.log.topics().get(index).id);
        let is_it = |entry: disk::KeyEntry| {
            (entry.key, entry.topic_id, entry.offset) == (batch::key_hash(&key), topic_id, offset)
        };
        let (query, mut below_lsn) = (disk::KeyQuery::messages(&key), u64::MAX);
        while let Some(some) = self.log.storage.dedup.unindexed(&query, below_lsn, &self.log.storage.memory) {
            if some.find(&query).unwrap().iter().any(|it| (it.topic_id, it.offset) == (topic_id, offset)) {
                return true;
            }
            below_lsn = some.first_lsn;
        }
        let pairs = self.windows.iter().flat_map(|(_, _, window)| &window.pairs);
        let mut values = pairs.filter(|pair| pair.key[8] == 6);
        values.any(|pair| disk::key_entries(&pair.value).unwrap().any(is_it))
    }

    fn numbered(&mut self, topic: usize, id: i64, back: usize) {
        let known = self.numbered.entry((topic, id)).or_default();
        let sequence = known.len().saturating_sub(back);
        let first = known.get(sequence).copied();
        if first.is_some_and(|first| self.ran_ns >= first.ran_ns + WINDOW_S[1] as i64 * SECOND) {
            return; // a restart may have dropped it
        }
        let producer = Producer { id, epoch: 0, sequence: i32::try_from(sequence).unwrap() };
        let options = Options { producer: Some(producer), ..Options::default() };
        let found = self.publish(topic, &NewRecord { value: b"n", ..NewRecord::default() }, &options);
        let (offset, duplicate) = found.expect("it is the next one, or one of the last");
        let expected = first.map_or((offset, false), |first| (first.offset, true));
        assert_eq!((offset, duplicate), expected, "batch {sequence} of {id}");
        if first.is_none() {
            let stored = self.stored(offset, 0);
            self.numbered.get_mut(&(topic, id)).expect("inserted above").push(stored);
        }
    }

    fn commit(&mut self) {
        self.log.storage.disk.mark();
        self.log.end_tick(self.now_ns);
        while let Some(taken) = self.log.storage.disk.take_commit(1 << 20, &self.log.storage.memory) {
            taken.slices.iter().for_each(|slice| self.disk.extend_from_slice(slice));
            self.log.synced(taken.end_lsn, taken.mark);
        }
    }

    /// Seals a window and checks that `seal` and `build` produce the same index.
    fn seal(&mut self) {
        let Some(window) = self.log.storage.window(1, &self.log.replication) else { return };
        let parts: Vec<&[u8]> = window.slices.iter().map(|slice| &**slice).collect();
        let sealed =
            disk::seal(window.first_lsn, &parts, &window.keyed).expect("the ring holds whole envelopes");
        let built = disk::build(window.first_lsn, &parts, true, &[]).expect("and whole batches");
        assert_eq!(sealed.header, built.header);
        assert!(sealed.pairs.iter().zip(&built.pairs).all(|(a, b)| a.key == b.key && *a.value == *b.value));
        for pair in sealed.pairs.iter().filter(|pair| pair.key[8] == 6) {
            index_keys(&mut self.log, window.first_lsn, &pair.value, self.now_ns);
        }
        self.windows.push((window.first_lsn, window.end_lsn, sealed));
        self.log.window_sealed(window.end_lsn);
    }

    fn interval(&mut self, seconds: i64) {
        let end_ns = self.now_ns + seconds * SECOND;
        self.downtime.push((self.now_ns, end_ns));
        self.now_ns = end_ns;
    }

    fn restart(&mut self, is_clean: bool, down_s: i64) {
        if is_clean {
            self.commit();
        }
        let end = self.disk.len() as u64;
        if !is_clean {
            self.unclean.push((end, 1));
            self.keyed.retain(|_, stored| stored.end_lsn <= end);
            self.numbered.values_mut().for_each(|stored| stored.retain(|stored| stored.end_lsn <= end));
        }
        let sealed = self.windows.last().map_or(0, |(_, end, _)| *end);
        if end > sealed {
            let built = disk::build(sealed, &[&self.disk[sealed as usize..]], true, &[]);
            self.windows.push((sealed, end, built.expect("what was synced is whole")));
        }
        self.log = empty(end, self.keys_max);
        self.each(4, |log, _, value| {
            for (key, state) in disk::state_entries(value).unwrap() {
                log.restore_topic(&TopicRecord::decode(key, state.unwrap()).unwrap());
            }
        });
        self.each(1, |log, first_lsn, value| {
            let entries = disk::PartitionEntries::open(value).unwrap();
            let ttls = TtlIndex::open(&[]).unwrap();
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
        assert_eq!(self.log.storage.finish_restore(&self.unclean, &[], &self.log.replication), None);
        self.interval(down_s);
        for &(start_ns, end_ns) in &self.downtime {
            self.log.storage.add_downtime(start_ns, end_ns);
        }
        let now_ns = self.now_ns;
        self.each(6, |log, first_lsn, value| index_keys(log, first_lsn, value, now_ns));
        self.each(7, |log, first_lsn, value| {
            for entry in disk::producer_entries(value).unwrap() {
                log.storage.restore_producer(first_lsn, &entry, &log.replication);
            }
        });
    }

    /// Gives the log every value of one section, oldest window first.
    fn each(&mut self, section: u8, mut take: impl FnMut(&mut Log, u64, &[u8])) {
        for (first_lsn, _, window) in &self.windows {
            for pair in window.pairs.iter().filter(|pair| pair.key[8] == section) {
                take(&mut self.log, *first_lsn, &pair.value);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn retries_are_deduplicated_across_restarts(ops in ops()) {
        let mut node = Node::new();
        for op in ops {
            match op {
                Op::Keyed { topic, key, content } => node.keyed(topic, key, content),
                Op::Numbered { topic, producer, back } => node.numbered(topic, producer, back),
                Op::Wait { seconds } => {
                    node.now_ns += seconds * SECOND;
                    node.ran_ns += seconds * SECOND;
                    node.log.sweep(node.now_ns);
                }
                Op::Lapse { seconds } => {
                    node.log.storage.add_downtime(node.now_ns, node.now_ns + seconds * SECOND);
                    node.interval(seconds);
                }
                Op::Commit => node.commit(),
                Op::Seal => node.seal(),
                Op::Restart { is_clean, down_s } => node.restart(is_clean, down_s),
            }
        }
    }
}

#[test]
fn a_false_positive_stores_the_message_once() {
    let mut node = Node::new();
    node.publish_key(0, "a").unwrap();
    node.commit_and_seal();
    // Without its index, the fingerprint is as good as that of another key.
    node.windows.clear();
    assert_eq!(node.publish_key(0, "a"), Ok((1, false)));
    assert_eq!(node.log.storage.dedup.lookups.false_positive_count, 1);
    assert_eq!(node.publish_key(0, "a"), Ok((1, true)));
    node.commit_and_seal();
    assert_eq!(node.publish_key(0, "a"), Ok((1, true)));
}

#[test]
fn a_search_that_missed_a_newer_index_is_repeated() {
    let mut node = Node::new();
    node.publish_key(0, "a").unwrap();
    node.commit_and_seal();
    let mut search = node.begin_search("a");
    node.read_indexes(&mut search);
    node.now_ns += RETRY_WINDOW_S as i64 * SECOND;
    let index = node.log.topic(name(0)).unwrap();
    let record = NewRecord { value: b"v", idempotency_key: Some(b"a"), ..NewRecord::default() };
    assert!(!node.log.publish(index, &record, &Options::default(), node.now_ns).unwrap().duplicate);
    node.commit_and_seal();
    node.log.storage.dedup.lookups.finish_search(search, node.now_ns);
    assert_eq!(node.publish_key(0, "a"), Ok((1, true)));
}

#[test]
fn a_key_in_an_unreadable_index_is_rejected_until_it_can_be_read() {
    let mut node = Node::new();
    node.publish_key(0, "a").unwrap();
    node.commit_and_seal();
    let mut search = node.begin_search("a");
    search.fail(0);
    node.log.storage.dedup.lookups.finish_search(search, node.now_ns);
    assert_eq!([node.publish_key(0, "a"), node.publish_key(0, "b")], [Err(Code::Busy), Ok((1, false))]);
    node.now_ns += SECOND;
    node.log.sweep(node.now_ns);
    assert_eq!(node.publish_key(0, "a"), Ok((0, true)));
}

#[test]
fn a_generated_key_outlives_a_short_window_on_disk() {
    let (mut node, generated) = (Node::new(), "ffe5c16789abcdef012345670");
    assert_eq!([node.publish_key(0, generated), node.publish_key(0, "a")], [Ok((0, false)), Ok((1, false))]);
    node.commit_and_seal();
    node.now_ns += RETRY_WINDOW_S as i64 * SECOND - 1;
    assert_eq!([node.publish_key(0, generated), node.publish_key(0, "a")], [Ok((0, true)), Ok((2, false))]);
    node.now_ns += 1;
    assert_eq!(node.publish_key(0, generated), Ok((3, false)));
}

#[test]
fn indexed_keys_keep_their_window_when_it_is_shortened() {
    let mut node = Node::new();
    node.publish_key(1, "a").unwrap();
    node.log
        .put_topic(name(1), &Config { dedup_window_s: RETRY_WINDOW_S, ..Config::default() }, node.now_ns)
        .unwrap();
    node.commit_and_seal();
    node.now_ns += 600 * SECOND - 1;
    assert_eq!(node.publish_key(1, "a"), Ok((0, true)));
    node.now_ns += 1;
    assert_eq!(node.publish_key(1, "a"), Ok((1, false)));
}

#[test]
fn a_topic_that_fills_its_share_does_not_block_another() {
    for (is_sealing, disk_bytes_max, expected) in
        [(false, 1 << 20, 89), (true, 1 << 20, 1_600), (true, 56 * 900, 800)]
    {
        let mut node = Node::new();
        node.log.storage.dedup.set_disk_bytes_max(disk_bytes_max);
        let mut count = 0;
        while node.publish_key(0, &count.to_string()).is_ok() {
            count += 1;
            if is_sealing && count % 10 == 0 {
                node.commit_and_seal();
            }
        }
        assert!((expected..=expected * 9 / 8).contains(&count), "{count} keys");
        assert_eq!(node.publish_key(0, "new"), Err(Code::TooManyRequests));
        assert!((88..=90).contains(&node.log.storage.dedup.used_percent()));
        assert_eq!([node.publish_key(0, "0"), node.publish_key(1, "0")], [Ok((0, true)), Ok((0, false))]);
        node.now_ns += RETRY_WINDOW_S as i64 * SECOND;
        node.log.sweep(node.now_ns);
        assert_eq!(node.publish_key(0, "new"), Ok((count, false)));
    }
}

#[test]
fn a_retry_is_recognized_after_many_other_producers() {
    let mut node = Node::with_capacity(100_000);
    for id in 0..12_000 {
        assert_eq!(node.publish_as(id), Ok((id as u64, false)));
    }
    node.now_ns += 599 * SECOND;
    for _ in 0..2 {
        while node.log.sweep(node.now_ns) {}
        assert_eq!(node.publish_as(1), Ok((1, true)));
        assert_eq!(node.log.storage.dedup.excess_producers.count(), 12_000 - IDLE_PRODUCERS_MAX);
        node.restart(true, 5_000);
    }
    node.now_ns += 61 * SECOND;
    while node.log.sweep(node.now_ns) {}
    assert_eq!(node.log.storage.dedup.excess_producers.count(), 0);
    assert_eq!([node.publish_as(11_999), node.publish_as(1)], [Ok((11_999, true)), Ok((12_000, false))]);
}

#[test]
fn too_many_producers_block_only_the_new_producers_of_their_topic() {
    let mut node = Node::new();
    let count = (0..5_000).take_while(|id| node.publish_as(*id).is_ok()).count();
    assert_eq!(count, IDLE_PRODUCERS_MAX + 44);
    assert_eq!([node.publish_as(9_999), node.publish_as(1)], [Err(Code::TooManyRequests), Ok((1, true))]);
    assert_eq!(node.publish_key(1, "a"), Ok((0, false)));
    node.now_ns += 601 * SECOND;
    while node.log.sweep(node.now_ns) {}
    assert_eq!(node.publish_as(9_999), Ok((count as u64, false)));
}

#[test]
fn key_lookup_pages_through_unindexed_batches() {
    let mut node = Node::new();
    for number in 0..5_000_u32 {
        let key = number.to_string();
        let record = NewRecord { value: b"v", idempotency_key: Some(key.as_bytes()), ..NewRecord::default() };
        assert_eq!(node.publish(0, &record, &Options::default()), Ok((u64::from(number), false)));
        node.now_ns += 2 * SECOND;
        if number % 100 == 0 {
            node.commit();
        }
    }
    let mut search = || {
        let (query, storage) = (disk::KeyQuery::messages(b"7"), &mut node.log.storage);
        let (mut below_lsn, mut looks, mut found) = (u64::MAX, 0, Vec::new());
        while let Some(some) = storage.dedup.unindexed(&query, below_lsn, &storage.memory) {
            found.extend(some.find(&query).unwrap().into_iter().map(|it| it.offset));
            below_lsn = some.first_lsn;
            looks += 1;
        }
        assert_eq!(found, [7]);
        looks
    };
    assert!(search() > 2);
    // Only the incomplete last region and the one with the key are read again.
    assert_eq!(search(), 2);
}
