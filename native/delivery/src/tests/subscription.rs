//! Model-based tests of a multi-partition subscription with random operations and restarts.
//!
//! A pull returns only deliverable records, and all of them unless it hits a limit. Dead records
//! stay listed until settled. With a hold, retention deletes only settled records.

mod delays;
mod fifo_model;
mod job_model;
mod job_state;
mod key_limits;
mod key_rates;
mod large_queues;
mod paged_model;
mod queue_model;
mod settled_ranges;

use crate::cursor::Entry;
use crate::delivery::ack_id::{ACK_ID_LEN, AckId, AckKeys};
use crate::delivery::progress::{Policy, Progress};
use crate::delivery::subscription::{AckAction, AckError, PullRequest, Subscription};
use crate::limits::READ_SCAN_BYTES_MAX;
use crate::log::Config;
use crate::log::page::{Page, Want};
use crate::log::{Log, NewRecord, Options, Setup};
use crate::read::encode::Form;
use crate::read::encode_cache::EncodeCache;
use crate::read::reader::Filter;
use crate::slot_table::SlotTable;
use crate::time_format::Clock;
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::sync::Arc;

const SECOND: i64 = 1_000_000_000;
const LEASE: i64 = 30 * SECOND;
const RETRY: i64 = 5 * SECOND;
const NAMES: [&str; 5] = ["jobs.a", "jobs.b", "jobs.c", "other", "jobs.d.e"];
const PARTITIONS: u32 = 2;
/// Per-partition retention count in tests with a hold.
const RETAINED: u64 = 2;

#[derive(Clone, Copy, Debug)]
enum Op {
    Publish {
        topic: usize,
        key: Option<u8>,
        ttl_s: Option<u32>,
    },
    EndTick,
    Pull {
        messages_max: u64,
        bytes_max: usize,
    },
    Say {
        which: usize,
        action: AckAction,
    },
    AckAll,
    Bury,
    /// Seek to a record, by cursor or by offset.
    Seek {
        which: usize,
        by_cursor: bool,
    },
    Wait {
        seconds: i64,
    },
    Delete {
        topic: usize,
    },
    Undelete {
        topic: usize,
    },
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let topic = 0..NAMES.len();
    let action = prop_oneof![
        5 => Just(AckAction::Ack),
        1 => Just(AckAction::Nack(None)),
        1 => Just(AckAction::Nack(Some(0))),
        1 => Just(AckAction::Defer(0)),
        1 => Just(AckAction::Extend(LEASE)),
        1 => Just(AckAction::Term),
    ];
    prop_oneof![
        8 => (topic.clone(), prop::option::of(0..3u8)).prop_map(|(topic, key)| Op::Publish { topic, key, ttl_s: None }),
        2 => Just(Op::EndTick),
        6 => (prop_oneof![1..4u64, Just(1_000)], prop_oneof![1..1_000usize, Just(1 << 20)])
            .prop_map(|(messages_max, bytes_max)| Op::Pull { messages_max, bytes_max }),
        6 => (any::<usize>(), action).prop_map(|(which, action)| Op::Say { which, action }),
        1 => Just(Op::AckAll),
        1 => Just(Op::Bury),
        1 => (any::<usize>(), any::<bool>()).prop_map(|(which, by_cursor)| Op::Seek { which, by_cursor }),
        2 => (1..40i64).prop_map(|seconds| Op::Wait { seconds }),
        1 => topic.clone().prop_map(|topic| Op::Delete { topic }),
        1 => topic.prop_map(|topic| Op::Undelete { topic }),
        1 => Just(Op::Restart),
    ]
}

/// Generates operations on a few keys that overflow the held limit, with some TTLs.
fn op_of_a_key() -> impl Strategy<Value = Op> {
    let ttl_s = prop_oneof![Just(None), (1..60u32).prop_map(Some)];
    let action = prop_oneof![9 => Just(AckAction::Ack), 1 => Just(AckAction::Nack(None))];
    prop_oneof![
        12 => (0..2u8, ttl_s).prop_map(|(key, ttl_s)| Op::Publish { topic: 0, key: Some(key), ttl_s }),
        1 => Just(Op::EndTick),
        4 => (1..4u64).prop_map(|messages_max| Op::Pull { messages_max, bytes_max: 1 << 20 }),
        3 => (any::<usize>(), action).prop_map(|(which, action)| Op::Say { which, action }),
        2 => (1..40i64).prop_map(|seconds| Op::Wait { seconds }),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Free,
    /// Leased to a consumer.
    Taken {
        until_ns: i64,
        consumer: u32,
        attempt: u16,
    },
    Waiting {
        until_ns: i64,
    },
    Dead,
    Settled,
}

/// Topic id, partition, offset.
type Place = (u64, u16, u64);

/// One delivery as its consumer remembers it.
struct Token {
    ack_id: Vec<u8>,
    id: AckId,
    /// Whether it was issued before the last restart, and whether it had already ended then.
    is_old: bool,
    is_over: bool,
    /// Whether a seek has invalidated it.
    is_revoked: bool,
}

pub struct Harness {
    log: Log,
    clock: Clock,
    encoded: EncodeCache,
    keys: AckKeys,
    policy: Policy,
    subscription: Subscription,
    now_ns: i64,
    /// Whether restored state may still be awaiting replay.
    is_resumed: bool,
    consumer: u32,
    records: BTreeMap<Place, (Option<u8>, Fate)>,
    /// TTL expiry of each record that has one.
    ends: BTreeMap<Place, i64>,
    dropped: u64,
    published_ns: i64,
    is_holding: bool,
    /// Attempt number and size of each record's last delivery.
    last: BTreeMap<Place, (u16, u64)>,
    delivered: Vec<Token>,
}

fn subscription(log: &Log, policy: &Policy) -> Subscription {
    let patterns = vec!["jobs.>".into()];
    let filter = Filter { key: None, headers: vec![] };
    let mut made = Subscription::new(7, patterns, "dead".into(), policy.clone(), filter);
    made.adopt_all(log);
    made
}

fn new_log(memory_bytes_max: usize) -> Log {
    let setup = Setup {
        memory_bytes_max,
        chunk_bytes: 1 << 16,
        dedup_keys_max: 10,
        topics_max: 100,
        seed: 1,
        auto_create: true,
        delete_grace_s: 1 << 30,
        disk_lsn: None,
    };
    Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()))
}

impl Harness {
    fn new(in_flight_max: usize, by_key: bool, drops_oldest: bool) -> Self {
        Self::with_held(in_flight_max, 99, by_key, drops_oldest)
    }

    fn with_held(in_flight_max: usize, held_max: usize, by_key: bool, drops_oldest: bool) -> Self {
        let log = new_log(1 << 20);
        let policy = Policy {
            in_flight_max,
            held_max,
            by_key,
            retry_ns: vec![RETRY],
            attempts_max: 0,
            drops_oldest,
            ..Policy::default()
        };
        let subscription = subscription(&log, &policy);
        Self {
            log,
            clock: Clock::default(),
            encoded: EncodeCache::default(),
            keys: AckKeys::new(&[(0, [7; 16])]),
            policy,
            subscription,
            now_ns: 1_700_000_000 * SECOND,
            is_resumed: false,
            consumer: 0,
            records: BTreeMap::new(),
            ends: BTreeMap::new(),
            dropped: 0,
            published_ns: 0,
            is_holding: false,
            last: BTreeMap::new(),
            delivered: vec![],
        }
    }

    fn start_offset(&self, topic_id: u64, partition: u16) -> u64 {
        self.log.partition(self.log.topics().find_partition(topic_id, partition).unwrap()).retained_start
    }

    /// Checks that retention deleted only settled records.
    fn check_kept(&self) {
        for ((topic_id, partition, offset), (_, fate)) in &self.records {
            assert!(
                *fate == Fate::Settled || *offset >= self.start_offset(*topic_id, *partition),
                "{offset}: {fate:?}"
            );
        }
        assert_eq!(self.subscription.counts().totals.lost, 0);
    }

    /// Settles expired records that are not leased.
    fn expire_ttls(&mut self) {
        for (place, _) in self.ends.iter().filter(|(_, end_ns)| **end_ns <= self.now_ns) {
            let (_, fate) = self.records.get_mut(place).unwrap();
            if matches!(fate, Fate::Free | Fate::Waiting { .. }) {
                *fate = Fate::Settled;
            }
        }
    }

    /// Advances the hold and checks that retention deletes the excess below it.
    fn retire(&mut self) {
        self.subscription.take_states(&self.log, true, false);
        assert!(!self.subscription.advance_hold(&mut self.log, 0), "no sync is pending");
        assert!(!self.log.sweep(self.now_ns));
        for at in self.subscription.partition_stats(&self.log, 0, usize::MAX) {
            let low = self.start_offset(self.log.topics().get(at.topic).id, at.partition);
            let taken = at.floor.min(at.end.saturating_sub(RETAINED));
            assert!(low >= taken || self.is_resumed, "{low} of {at:?}");
        }
    }

    fn is_live(&self, topic_id: u64) -> bool {
        let topic = self.log.topics().find_id(topic_id).expect("no topic is forgotten here");
        self.log.topics().get(topic).deleted_ns == 0
    }

    /// Returns `true` if a record is not leased and is next in key order.
    fn is_free(&self, place: Place) -> bool {
        let (key, fate) = self.records[&place];
        let (topic_id, partition, offset) = place;
        let before = self.records.range((topic_id, partition, 0)..(topic_id, partition, offset));
        let is_first = !self.policy.by_key
            || key.is_none()
            || !before.into_iter().any(|(_, of)| of.0 == key && of.1 != Fate::Settled);
        fate == Fate::Free && is_first && self.is_live(topic_id)
    }

    fn has_room(&self, (topic_id, partition, _): Place) -> bool {
        let records = self.records.range((topic_id, partition, 0)..=(topic_id, partition, u64::MAX));
        if self.may_be_in_burst() {
            return records.filter(|(_, of)| of.1 != Fate::Settled).count() <= self.policy.in_flight_max;
        }
        let open = records
            .filter(|(_, of)| !matches!(of.1, Fate::Free | Fate::Waiting { .. } | Fate::Settled))
            .count();
        open < self.policy.in_flight_max || self.policy.drops_oldest
    }

    /// Returns `true` if `drop_oldest` may still wait for consumers that were idle.
    fn may_be_in_burst(&self) -> bool {
        self.policy.drops_oldest && self.now_ns - self.published_ns <= SECOND
    }

    /// Settles the records that `drop_oldest` displaced.
    fn drop_oldest(&mut self) {
        let mut count = 0;
        for (topic_id, partition, _, to, why) in self.subscription.take_gaps() {
            assert_eq!(why, "dropped");
            for (_, fate) in self.records.range_mut((topic_id, partition, 0)..(topic_id, partition, to)) {
                count += u64::from(fate.1 != Fate::Settled);
                fate.1 = Fate::Settled;
            }
        }
        self.dropped += count;
        assert_eq!(self.subscription.counts().totals.dropped, self.dropped);
    }

    /// Checks that `drop_oldest` keeps each partition within its limit after a pull.
    fn check_bound(&self) {
        let mut counts = BTreeMap::<(u64, u16), usize>::new();
        for ((topic_id, partition, _), (_, fate)) in &self.records {
            if *fate != Fate::Settled && self.is_live(*topic_id) {
                *counts.entry((*topic_id, *partition)).or_default() += 1;
            }
        }
        assert!(counts.values().all(|count| *count <= self.policy.in_flight_max), "{counts:?}");
    }

    /// Compares per-consumer in-flight counts with the model.
    fn check_in_flight(&self) {
        let mut shares = BTreeMap::<u32, (u64, u64)>::new();
        for (place, (_, fate)) in &self.records {
            if let Fate::Taken { consumer, .. } = fate {
                let share = shares.entry(*consumer).or_default();
                *share = (share.0 + 1, share.1 + self.last[place].1);
            }
        }
        for consumer in 1..=self.consumer {
            let share = shares.get(&consumer).copied().unwrap_or_default();
            assert_eq!(self.subscription.in_flight.get(consumer), share, "of consumer {consumer}");
        }
    }

    fn pull(&mut self, messages_max: u64, bytes_max: usize) -> u64 {
        self.consumer += 1;
        let ask = PullRequest {
            is_prefetch: false,
            is_sqs_receive: false,
            messages_max,
            bytes_max,
            lease_ns: LEASE,
            form: Form::Ndjson,
            consumer: self.consumer,
        };
        let mut out = Vec::new();
        let Self { log, clock, encoded, keys, subscription, now_ns, .. } = self;
        let delivered = subscription.pull(log, clock, encoded, keys, &ask, *now_ns, &mut out);
        let text = String::from_utf8(out).unwrap();
        let last = text.lines().last().map_or(0, |line| line.len() + 1);
        assert!(text.len() == last || text.len() - last < bytes_max, "overshot by more than one message");
        self.drop_oldest();
        for line in text.lines() {
            let (_, rest) = line.split_once("\"ack_id\":\"").expect("every message has one");
            let ack_id = rest.as_bytes()[..ACK_ID_LEN].to_vec();
            let id = self.keys.open(&ack_id).unwrap();
            let place = (id.topic_id, id.partition, id.offset);
            assert!(self.is_free(place), "{place:?} is given: {:?}", self.records[&place]);
            let (until_ns, consumer, attempt) = (self.now_ns + LEASE, self.consumer, id.attempt);
            self.records.get_mut(&place).unwrap().1 = Fate::Taken { until_ns, consumer, attempt };
            self.last.insert(place, (id.attempt, line.len() as u64 + 1));
            self.delivered.push(Token { ack_id, id, is_old: false, is_over: false, is_revoked: false });
        }
        assert_eq!(delivered.messages, text.lines().count() as u64);
        if !delivered.more {
            if self.policy.drops_oldest && !self.may_be_in_burst() {
                self.check_bound();
            }
            let left = self.records.keys().find(|place| self.is_free(**place) && self.has_room(**place));
            assert_eq!(left, None, "left by a pull that was not full");
        }
        delivered.messages
    }

    /// Compares partition stats with the model.
    fn check_stats(&self) {
        let (log, subscription) = (&self.log, &self.subscription);
        let count = subscription.partitions.len();
        let (mut in_flight, mut backlog) = (0, 0);
        for at in subscription.partition_stats(log, 0, count) {
            let (topic_id, partition) = (log.topics().get(at.topic).id, at.partition);
            let all = self.records.range((topic_id, partition, 0)..(topic_id, partition, at.end));
            let left: Vec<_> = all.filter(|(_, of)| of.1 != Fate::Settled).collect();
            let floor = left.first().map_or(at.end, |((_, _, offset), _)| *offset);
            assert!(at.floor == floor || self.is_resumed && at.floor < floor, "{at:?}");
            assert!(at.backlog == left.len() as u64 || self.is_resumed, "{at:?}");
            let taken = left.iter().filter(|(_, of)| matches!(of.1, Fate::Taken { .. })).count() as u64;
            assert_eq!(at.in_flight, taken, "{at:?}");
            let is_known_empty = at.floor == at.end || at.is_counted && at.backlog == 0;
            assert_eq!(at.oldest_ns == 0, is_known_empty, "{at:?}");
            (in_flight, backlog) = (in_flight + at.in_flight, backlog + at.backlog);
        }
        assert_eq!(subscription.partitions.backlog(log, 0, count), backlog);
        let halves = [(0, count / 2), (count / 2, count)];
        assert_eq!(
            halves
                .map(|(first, count)| subscription.partitions.backlog(log, first, count))
                .iter()
                .sum::<u64>(),
            backlog
        );
        let counts = subscription.counts();
        assert!(counts.delivered - counts.released >= in_flight, "those of deleted topics are not listed");
    }

    fn say(&mut self, which: usize, action: AckAction) {
        // Dead records are never dropped, so they could exceed the limit.
        if self.delivered.is_empty() || self.policy.drops_oldest && action == AckAction::Term {
            return;
        }
        let at = which % self.delivered.len();
        let Token { ack_id, id, is_old, is_over, is_revoked } = &self.delivered[at];
        let done = self.subscription.acknowledge(&self.keys, ack_id, action, self.now_ns);
        if *is_revoked {
            assert_eq!(done, Err(AckError::Stale));
            return;
        }
        let is_done = done.is_ok();
        let (_, fate) = self.records.get_mut(&(id.topic_id, id.partition, id.offset)).unwrap();
        let (consumer, attempt) = match *fate {
            Fate::Taken { consumer, attempt, .. } if attempt == id.attempt => (consumer, attempt),
            Fate::Free if is_done => {
                assert!(*is_old && !is_over && action == AckAction::Ack, "an attempt that is over");
                *fate = Fate::Settled;
                return;
            }
            _ => {
                assert!(!is_done, "an attempt that is over");
                self.delivered.swap_remove(at);
                return;
            }
        };
        assert!(is_done, "{action:?} for {id:?}");
        *fate = match action {
            AckAction::Ack => Fate::Settled,
            AckAction::Nack(None) => Fate::Waiting { until_ns: self.now_ns + RETRY },
            AckAction::Nack(Some(_)) | AckAction::Defer(_) => Fate::Free,
            AckAction::Extend(ns) | AckAction::Start(ns) => {
                Fate::Taken { until_ns: self.now_ns + ns, consumer, attempt }
            }
            AckAction::Term => Fate::Dead,
        };
    }

    fn seek(&mut self, which: usize, by_cursor: bool) {
        if self.is_holding {
            // A seek seals pending batches, which can trigger retention.
            self.log.end_tick(self.now_ns);
        }
        let is_kept = |place: &&Place| place.2 >= self.start_offset(place.0, place.1);
        let kept: Vec<Place> = self.records.keys().filter(is_kept).copied().collect();
        let Some(&(topic_id, partition, next)) = kept.get(which % kept.len().max(1)) else { return };
        let name = self.log.topics().get(self.log.topics().find_id(topic_id).unwrap()).name_str().to_owned();
        let Self { log, subscription, .. } = self;
        let beyond =
            subscription.seek_in(log, &[(name.clone(), partition, next), (name.clone(), partition, 1 << 40)]);
        assert!(beyond.is_err(), "nothing of it is done");
        if by_cursor {
            subscription.resume(log, &[Entry { topic_id, partition, epoch: 0, next }]).unwrap();
        } else {
            let done = subscription.seek_in(log, &[(name, partition, next)]);
            assert_eq!(done.is_ok(), self.is_live(topic_id));
        }
        if !self.is_live(topic_id) {
            return;
        }
        let all = (topic_id, partition, 0)..=(topic_id, partition, u64::MAX);
        for ((_, _, offset), (_, fate)) in self.records.range_mut(all) {
            *fate = if *offset < next { Fate::Settled } else { Fate::Free };
        }
        for token in &mut self.delivered {
            token.is_revoked |= (token.id.topic_id, token.id.partition) == (topic_id, partition);
        }
    }

    fn apply(&mut self, op: Op) {
        match op {
            Op::Publish { topic, key, ttl_s } => {
                let name = NAMES[topic].as_bytes();
                if self.was_deleted(topic) {
                    return;
                }
                let retention_count = if self.is_holding { RETAINED } else { 0 };
                let config = Config { partitions: PARTITIONS, retention_count, ..Config::default() };
                self.log.put_topic(name, &config, self.now_ns).unwrap();
                let topic = self.log.topic(name).unwrap();
                let bytes = key.map(|key| [key]);
                let key_bytes = bytes.as_ref().map(|key| &key[..]);
                let record = NewRecord { key: key_bytes, ttl_s, ..NewRecord::default() };
                let stored = self.log.publish(topic, &record, &Options::default(), self.now_ns).unwrap();
                if name.starts_with(b"jobs.") {
                    let place = (self.log.topics().get(topic).id, stored.partition as u16, stored.offset);
                    self.records.insert(place, (key, Fate::Free));
                    self.published_ns = self.now_ns;
                    // All records of a batch have the append time of the first.
                    let append_ns = stored.append_ms * (SECOND / 1_000);
                    self.ends.extend(ttl_s.map(|ttl_s| (place, append_ns + i64::from(ttl_s) * SECOND)));
                }
                self.adopt();
            }
            Op::EndTick => {
                self.log.end_tick(self.now_ns);
                if self.is_holding {
                    self.retire();
                }
            }
            Op::Pull { messages_max, bytes_max } => _ = self.pull(messages_max, bytes_max),
            Op::Say { which, action } => self.say(which, action),
            Op::AckAll => {
                self.subscription.ack_all(self.consumer);
                assert_eq!(self.subscription.in_flight.get(self.consumer), (0, 0));
                for (_, fate) in self.records.values_mut() {
                    if matches!(fate, Fate::Taken { consumer, .. } if *consumer == self.consumer) {
                        *fate = Fate::Settled;
                    }
                }
            }
            Op::Bury => {
                let mut listed: Vec<Place> = vec![];
                for dead in self.subscription.dead(usize::MAX) {
                    listed.push((dead.topic_id, dead.partition, dead.offset));
                    self.subscription.settle_dead(dead.topic_id, dead.partition, dead.offset);
                }
                listed.sort_unstable();
                let dead = self.records.iter_mut().filter(|(_, of)| of.1 == Fate::Dead);
                let dead: Vec<Place> = dead.map(|(place, of)| (of.1 = Fate::Settled, *place).1).collect();
                assert_eq!(listed, dead);
            }
            Op::Seek { which, by_cursor } => self.seek(which, by_cursor),
            Op::Wait { seconds } => {
                self.now_ns += seconds * SECOND;
                let is_over = self.subscription.due_ns() <= self.now_ns;
                for (_, fate) in self.records.values_mut() {
                    if let Fate::Taken { until_ns, .. } | Fate::Waiting { until_ns } = *fate
                        && until_ns <= self.now_ns
                    {
                        // Restored retry deadlines are scheduled only after replay.
                        assert!(is_over || self.is_resumed, "due when a lease or wait is over");
                        *fate = Fate::Free;
                    }
                }
                self.subscription.expire(self.now_ns);
                assert!(self.subscription.due_ns() > self.now_ns);
            }
            Op::Delete { topic } => _ = self.log.delete_topic(NAMES[topic].as_bytes(), self.now_ns),
            Op::Undelete { topic } => {
                _ = self.log.undelete(NAMES[topic].as_bytes(), None, false).is_ok();
                self.adopt();
            }
            Op::Restart => {
                let states = self.subscription.states();
                self.subscription.release_hold(&mut self.log);
                self.subscription = subscription(&self.log, &self.policy);
                for (topic_id, partition, state) in states {
                    let progress = Progress::decode(&state).unwrap();
                    self.subscription.restore(&self.log, topic_id, partition, progress);
                }
                if self.is_holding {
                    self.subscription.hold(&mut self.log);
                }
                for token in &mut self.delivered {
                    let place = (token.id.topic_id, token.id.partition, token.id.offset);
                    let is_given_back =
                        !token.is_old && !matches!(self.records[&place].1, Fate::Taken { .. });
                    token.is_over |= is_given_back || self.last[&place].0 != token.id.attempt;
                    token.is_old = true;
                }
                self.dropped = 0;
                self.is_resumed = true;
                for (_, fate) in self.records.values_mut() {
                    if matches!(fate, Fate::Taken { .. }) {
                        *fate = Fate::Free;
                    }
                }
            }
        }
        self.expire_ttls();
    }

    fn was_deleted(&self, topic: usize) -> bool {
        let mut deleted = self.log.topics().deleted_before(i64::MAX);
        deleted.any(|at| self.log.topics().get(at).name_str() == NAMES[topic])
    }

    fn adopt(&mut self) {
        for topic in self.log.storage.topics.take_created_topics() {
            self.subscription.adopt(&mut self.log, topic);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn pulls_match_the_model_in_all_partitions(
        in_flight_max in 1..6usize,
        held_max in prop_oneof![1..8usize, Just(99)],
        by_key in any::<bool>(),
        drops_oldest in any::<bool>(),
        is_holding in any::<bool>(),
        ops in prop::collection::vec(op(), 1..150),
    ) {
        // `drop_oldest` never reaches the held limit.
        let held_max = if drops_oldest { 99 } else { held_max };
        let mut harness = Harness::with_held(in_flight_max, held_max, by_key, drops_oldest);
        if is_holding {
            harness.is_holding = true;
            harness.subscription.hold(&mut harness.log);
        }
        for op in ops {
            harness.apply(op);
            harness.check_kept();
            harness.check_stats();
            harness.check_in_flight();
        }
    }

    #[test]
    fn held_records_are_delivered_when_others_expire(
        held_max in 1..20usize,
        ops in prop::collection::vec(op_of_a_key(), 1..150),
    ) {
        let mut harness = Harness::with_held(9, held_max, true, false);
        for op in ops {
            harness.apply(op);
            harness.check_in_flight();
        }
        // A consumer that acks everything drains the subscription.
        harness.apply(Op::Wait { seconds: 40 });
        while harness.pull(1_000, 1 << 20) > 0 {
            harness.apply(Op::AckAll);
        }
        let left: Vec<_> = harness.records.iter().filter(|(_, of)| of.1 != Fate::Settled).collect();
        prop_assert!(left.is_empty(), "{left:?}");
        prop_assert_eq!(harness.subscription.partitions.backlog(&harness.log, 0, usize::MAX), 0);
    }
}

#[test]
fn acks_survive_a_restart_with_drop_oldest() {
    let mut harness = Harness::new(9, true, true);
    (0..3).for_each(|key| harness.apply(Op::Publish { topic: 0, key: Some(key), ttl_s: None }));
    harness.pull(9, 1 << 20);
    // At least two of three are in one partition. The first one there stays open.
    let (topic_id, partition, _) = *harness.records.keys().find(|place| place.2 == 1).unwrap();
    let all = (topic_id, partition, 0)..=(topic_id, partition, u64::MAX);
    let count = harness.records.range(all).count();
    for which in 0..harness.delivered.len() {
        if harness.delivered[which].id.partition == partition && harness.delivered[which].id.offset > 0 {
            harness.say(which, AckAction::Ack);
        }
    }
    // One more than the in-flight limit.
    harness.policy.in_flight_max = count;
    harness.apply(Op::Restart);
    let key = harness.records[&(topic_id, partition, 0)].0;
    harness.apply(Op::Publish { topic: 0, key, ttl_s: None });
    harness.pull(9, 1 << 20);
    assert_eq!(harness.subscription.counts().totals.dropped, 0, "fewer are left than may be open");
}

#[test]
fn restored_held_records_are_counted_when_dropped() {
    let mut harness = Harness::new(2, true, true);
    let publish = Op::Publish { topic: 0, key: Some(0), ttl_s: None };
    (0..2).for_each(|_| harness.apply(publish));
    assert_eq!(harness.pull(9, 1 << 20), 1);
    harness.apply(Op::Restart);
    (0..3).for_each(|_| harness.apply(publish));
    assert_eq!(harness.pull(9, 1 << 20), 1);
    assert_eq!(harness.subscription.counts().totals.dropped, 3);
}

#[test]
fn expired_record_does_not_hide_a_later_one() {
    let mut harness = Harness::with_held(9, 1, true, false);
    for ttl_s in [None, None, Some(1), None] {
        harness.apply(Op::Publish { topic: 0, key: Some(0), ttl_s });
    }
    harness.apply(Op::Wait { seconds: 1 });
    for left in [3, 2, 1] {
        assert_eq!(harness.pull(9, 1 << 20), 1, "{left} are left");
        harness.apply(Op::AckAll);
    }
    assert_eq!(harness.pull(9, 1 << 20), 0);
    assert_eq!(harness.subscription.counts().totals.lost, 1, "only the expired record is lost");
}

#[test]
fn scan_budget_is_shared_by_all_partitions() {
    let mut harness = Harness::new(9, true, false);
    let value = vec![7; READ_SCAN_BYTES_MAX / 8];
    for number in 0..12 {
        let name = format!("jobs.{number}");
        harness.log.put_topic(name.as_bytes(), &Config::default(), harness.now_ns).unwrap();
        let topic = harness.log.topic(name.as_bytes()).unwrap();
        let record = NewRecord { value: &value, ..NewRecord::default() };
        harness.log.publish(topic, &record, &Options::default(), harness.now_ns).unwrap();
    }
    let filter = Filter { key: None, headers: vec![(b"is".to_vec(), b"wanted".to_vec())] };
    let patterns = vec!["jobs.>".into()];
    harness.subscription = Subscription::new(7, patterns, "dead".into(), harness.policy.clone(), filter);
    harness.subscription.adopt_all(&harness.log);
    let Harness { log, clock, encoded, keys, subscription, now_ns, .. } = &mut harness;
    let ask = PullRequest {
        is_prefetch: false,
        is_sqs_receive: false,
        messages_max: 9,
        bytes_max: 1 << 20,
        lease_ns: LEASE,
        form: Form::Ndjson,
        consumer: 1,
    };
    let has_more =
        [(); 2].map(|()| subscription.pull(log, clock, encoded, keys, &ask, *now_ns, &mut vec![]).more);
    assert_eq!(has_more, [true, false]);
}

#[test]
fn page_from_before_a_seek_does_not_resolve_its_time() {
    let mut harness = Harness::new(9, true, false);
    harness.apply(Op::Publish { topic: 0, key: None, ttl_s: None });
    let (topic_id, partition, _) = *harness.records.keys().next().unwrap();
    let mut progress = Progress::new(0);
    progress.since_ns = harness.now_ns;
    harness.subscription.restore(&harness.log, topic_id, partition, progress);
    let since = [0, harness.now_ns].map(|since_ns| {
        let want = Want { topic_id, partition, offset: 0, since_ns, end: 1, records: 0 };
        let page = Page::new(&want, 1, vec![], vec![]).unwrap();
        harness.subscription.feed(&harness.log, Arc::new(page));
        let states = harness.subscription.states();
        let state = states.iter().find(|state| (state.0, state.1) == (topic_id, partition)).unwrap();
        Progress::decode(&state.2).unwrap().since_ns
    });
    assert_eq!(since, [harness.now_ns, 0]);
}

#[test]
fn retention_keeps_what_a_replay_needs() {
    let mut harness = Harness::new(99, true, false);
    harness.is_holding = true;
    harness.subscription.hold(&mut harness.log);
    (0..20).for_each(|key| harness.apply(Op::Publish { topic: 0, key: Some(key), ttl_s: None }));
    harness.pull(99, 1 << 20);
    for which in 0..harness.delivered.len() {
        if harness.delivered[which].id.offset > 0 {
            harness.say(which, AckAction::Ack);
        }
    }
    harness.apply(Op::Restart);
    // Settle a partition's first record before the others are replayed.
    assert_eq!(harness.pull(1, 1 << 20), 1);
    harness.say(harness.delivered.len() - 1, AckAction::Ack);
    harness.apply(Op::EndTick);
    harness.apply(Op::Restart);
    assert_eq!(harness.pull(99, 1 << 20), 1, "that of the other partition");
}

/// The subscription passed offsets that one restart skipped but the next did not.
#[test]
fn records_below_a_skipped_position_are_delivered() {
    let mut harness = Harness::new(9, true, false);
    harness.apply(Op::Publish { topic: 0, key: Some(1), ttl_s: None });
    let (&(topic_id, partition, _), of) = harness.records.iter_mut().next().unwrap();
    of.1 = Fate::Settled;
    let ahead = Progress::decode(&Progress::new(1 << 24).encode(&harness.policy)).unwrap();
    harness.subscription = subscription(&harness.log, &harness.policy);
    harness.subscription.restore(&harness.log, topic_id, partition, ahead);
    harness.apply(Op::Publish { topic: 0, key: Some(1), ttl_s: None });
    assert_eq!(harness.pull(9, 1 << 20), 1);
}
