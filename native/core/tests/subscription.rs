//! A subscription over many partitions against a list of records, under random publishes, consumers, clocks and restarts.
//!
//! Held after each step: what a pull gives is free to be given, and a pull that was not full leaves nothing that is; so no
//! partition is forgotten by the lines in which they stand. What is dead is listed until it is buried. Where the subscription
//! holds retention, that takes what is settled and nothing else.

#[path = "subscription/queue_model.rs"]
mod queue_model;

use proptest::prelude::*;
use sprawl_core::cursor::Entry;
use sprawl_core::delivery::ack_id::{AckId, AckKeys, ACK_ID_LEN};
use sprawl_core::delivery::progress::{Policy, Progress};
use sprawl_core::delivery::subscription::{AckAction, AckError, PullRequest, Subscription};
use sprawl_core::edge::encode::Form;
use sprawl_core::edge::encoded::Encoded;
use sprawl_core::edge::page::{Page, Want};
use sprawl_core::edge::reader::Filter;
use sprawl_core::edge::time::Clock;
use sprawl_core::limits::READ_LOOK_BYTES_MAX;
use sprawl_core::log::topics::Config;
use sprawl_core::log::{Log, NewRecord, Options, Setup};
use sprawl_core::slots::SlotTable;
use std::collections::BTreeMap;
use std::sync::Arc;

const SECOND: i64 = 1_000_000_000;
const LEASE: i64 = 30 * SECOND;
const RETRY: i64 = 5 * SECOND;
const NAMES: [&str; 5] = ["jobs.a", "jobs.b", "jobs.c", "other", "jobs.d.e"];
const PARTITIONS: u32 = 2;
/// What retention leaves of a partition, where it is held.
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
    /// Back or on to a record; `by_cursor` or by its offset.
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

/// What goes on around few keys, of which more wait than are remembered and some do not last.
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
    /// A consumer has it for its n-th time, until then.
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
    /// An earlier life gave it; and whether it was over then.
    is_old: bool,
    is_over: bool,
    /// Its partition began anew since.
    is_revoked: bool,
}

struct Desk {
    log: Log,
    clock: Clock,
    encoded: Encoded,
    keys: AckKeys,
    policy: Policy,
    subscription: Subscription,
    now_ns: i64,
    /// Whether it goes on from what an earlier life left, and need not have looked at all of it.
    is_resumed: bool,
    consumer: u32,
    records: BTreeMap<Place, (Option<u8>, Fate)>,
    /// When the lifetime of a record is over, if it has one.
    ends: BTreeMap<Place, i64>,
    dropped: u64,
    is_holding: bool,
    /// The attempt in which each record was last given, and the bytes it took.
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

impl Desk {
    fn new(in_flight_max: usize, by_key: bool, drops_oldest: bool) -> Self {
        Self::with_held(in_flight_max, 99, by_key, drops_oldest)
    }

    fn with_held(in_flight_max: usize, held_max: usize, by_key: bool, drops_oldest: bool) -> Self {
        let setup = Setup {
            memory_bytes_max: 1 << 20,
            chunk_bytes: 1 << 16,
            dedup_keys_max: 10,
            topics_max: 100,
            seed: 1,
            auto_create: true,
            delete_grace_s: 1 << 30,
            disk_lsn: None,
        };
        let log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
        let policy =
            Policy { in_flight_max, held_max, by_key, retry_ns: vec![RETRY], attempts_max: 0, drops_oldest };
        let subscription = subscription(&log, &policy);
        Self {
            log,
            clock: Clock::default(),
            encoded: Encoded::default(),
            keys: AckKeys::new(&[(0, [7; 16])]),
            policy,
            subscription,
            now_ns: 1_700_000_000 * SECOND,
            is_resumed: false,
            consumer: 0,
            records: BTreeMap::new(),
            ends: BTreeMap::new(),
            dropped: 0,
            is_holding: false,
            last: BTreeMap::new(),
            delivered: vec![],
        }
    }

    fn low(&self, topic_id: u64, partition: u16) -> u64 {
        self.log.part(self.log.known_part(topic_id, partition).unwrap()).low
    }

    /// What retention took was settled.
    fn check_kept(&self) {
        for ((topic_id, partition, offset), (_, fate)) in &self.records {
            assert!(
                *fate == Fate::Settled || *offset >= self.low(*topic_id, *partition),
                "{offset}: {fate:?}"
            );
        }
        assert_eq!(self.subscription.counts().totals.lost, 0);
    }

    /// What nobody has and does not last any longer is settled.
    fn lapse(&mut self) {
        for (place, _) in self.ends.iter().filter(|(_, end_ns)| **end_ns <= self.now_ns) {
            let (_, fate) = self.records.get_mut(place).unwrap();
            if matches!(fate, Fate::Free | Fate::Waiting { .. }) {
                *fate = Fate::Settled;
            }
        }
    }

    /// Once it knows how far all is settled, retention takes everything up to there that is too much.
    fn retire(&mut self) {
        self.subscription.take_states(true, false);
        assert!(!self.subscription.advance_hold(&mut self.log, 0), "nobody waits for a disk");
        assert!(!self.log.sweep(self.now_ns));
        for at in self.subscription.partition_stats(&self.log, 0, usize::MAX) {
            let low = self.low(self.log.topics().get(at.topic).id, at.partition);
            let taken = at.floor.min(at.end.saturating_sub(RETAINED));
            assert!(low >= taken || self.is_resumed, "{low} of {at:?}");
        }
    }

    fn is_live(&self, topic_id: u64) -> bool {
        let topic = self.log.topics().find_id(topic_id).expect("no topic is forgotten here");
        self.log.topics().get(topic).deleted_ns == 0
    }

    /// Whether a record may be given: nobody has it, and all before it of its key are settled.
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
        let open = records.filter(|(_, of)| !matches!(of.1, Fate::Free | Fate::Settled)).count();
        open < self.policy.in_flight_max || self.policy.drops_oldest
    }

    /// Newer records took the place of older ones: all up to there are settled.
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

    /// With `drops_oldest` no partition has more that is not settled than may be, once somebody asked.
    fn check_bound(&self) {
        let mut counts = BTreeMap::<(u64, u16), usize>::new();
        for ((topic_id, partition, _), (_, fate)) in &self.records {
            if *fate != Fate::Settled && self.is_live(*topic_id) {
                *counts.entry((*topic_id, *partition)).or_default() += 1;
            }
        }
        assert!(counts.values().all(|count| *count <= self.policy.in_flight_max), "{counts:?}");
    }

    /// What the subscription says that consumers have against the list.
    fn check_shares(&self) {
        let mut shares = BTreeMap::<u32, (u64, u64)>::new();
        for (place, (_, fate)) in &self.records {
            if let Fate::Taken { consumer, .. } = fate {
                let share = shares.entry(*consumer).or_default();
                *share = (share.0 + 1, share.1 + self.last[place].1);
            }
        }
        for consumer in 1..=self.consumer {
            let share = shares.get(&consumer).copied().unwrap_or_default();
            assert_eq!(self.subscription.in_flight(consumer), share, "of consumer {consumer}");
        }
    }

    fn pull(&mut self, messages_max: u64, bytes_max: usize) -> u64 {
        self.consumer += 1;
        let ask = PullRequest {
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
            if self.policy.drops_oldest {
                self.check_bound();
            }
            let left = self.records.keys().find(|place| self.is_free(**place) && self.has_room(**place));
            assert_eq!(left, None, "left by a pull that was not full");
        }
        delivered.messages
    }

    /// What the subscription says of its partitions against the list.
    fn check_standings(&self) {
        let (log, subscription) = (&self.log, &self.subscription);
        let count = subscription.partitions_count();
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
            assert_eq!(at.oldest_ns == 0, at.floor == at.end, "{at:?}");
            (in_flight, backlog) = (in_flight + at.in_flight, backlog + at.backlog);
        }
        assert_eq!(subscription.backlog(log, 0, count), backlog);
        let halves = [(0, count / 2), (count / 2, count)];
        assert_eq!(
            halves.map(|(first, count)| subscription.backlog(log, first, count)).iter().sum::<u64>(),
            backlog
        );
        let counts = subscription.counts();
        assert!(counts.delivered - counts.released >= in_flight, "those of deleted topics are not listed");
    }

    fn say(&mut self, which: usize, action: AckAction) {
        // What is dead is not dropped, so then there may be more than the bound.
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
            AckAction::Extend(ns) => Fate::Taken { until_ns: self.now_ns + ns, consumer, attempt },
            AckAction::Term => Fate::Dead,
        };
    }

    fn seek(&mut self, which: usize, by_cursor: bool) {
        if self.is_holding {
            // A seek seals what is pending, and by that retention may take what is settled until then.
            self.log.end_tick(self.now_ns);
        }
        let is_kept = |place: &&Place| place.2 >= self.low(place.0, place.1);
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
                    // A batch has one append time: when its first record came.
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
                assert_eq!(self.subscription.in_flight(self.consumer), (0, 0));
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
                    if let Fate::Taken { until_ns, .. } | Fate::Waiting { until_ns } = *fate {
                        if until_ns <= self.now_ns {
                            // What an earlier life had waiting is due when it was looked at.
                            assert!(is_over || self.is_resumed, "due when a lease or wait is over");
                            *fate = Fate::Free;
                        }
                    }
                }
                self.subscription.expire(self.now_ns);
                assert!(self.subscription.due_ns() > self.now_ns);
            }
            Op::Delete { topic } => _ = self.log.delete_topic(NAMES[topic].as_bytes(), self.now_ns),
            Op::Undelete { topic } => {
                _ = self.log.undelete_topic(NAMES[topic].as_bytes());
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
        self.lapse();
    }

    fn was_deleted(&self, topic: usize) -> bool {
        let hidden = self.log.hidden().iter();
        hidden.copied().any(|at| self.log.topics().get(at).name_str() == NAMES[topic])
    }

    fn adopt(&mut self) {
        for topic in self.log.take_born() {
            self.subscription.adopt(&mut self.log, topic);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn no_partition_is_forgotten(
        in_flight_max in 1..6usize,
        held_max in prop_oneof![1..8usize, Just(99)],
        by_key in any::<bool>(),
        drops_oldest in any::<bool>(),
        is_holding in any::<bool>(),
        ops in prop::collection::vec(op(), 1..150),
    ) {
        // Who drops the oldest never has so many.
        let held_max = if drops_oldest { 99 } else { held_max };
        let mut desk = Desk::with_held(in_flight_max, held_max, by_key, drops_oldest);
        if is_holding {
            desk.is_holding = true;
            desk.subscription.hold(&mut desk.log);
        }
        for op in ops {
            desk.apply(op);
            desk.check_kept();
            desk.check_standings();
            desk.check_shares();
        }
    }

    #[test]
    fn what_waits_for_its_key_is_given_though_others_there_are_over(
        held_max in 1..20usize,
        ops in prop::collection::vec(op_of_a_key(), 1..150),
    ) {
        let mut desk = Desk::with_held(9, held_max, true, false);
        for op in ops {
            desk.apply(op);
            desk.check_shares();
        }
        // Whoever takes all that there is settles everything.
        desk.apply(Op::Wait { seconds: 40 });
        while desk.pull(1_000, 1 << 20) > 0 {
            desk.apply(Op::AckAll);
        }
        let left: Vec<_> = desk.records.iter().filter(|(_, of)| of.1 != Fate::Settled).collect();
        prop_assert!(left.is_empty(), "{left:?}");
        prop_assert_eq!(desk.subscription.backlog(&desk.log, 0, usize::MAX), 0);
    }
}

#[test]
fn what_was_settled_before_a_start_stays_so_where_the_oldest_are_dropped() {
    let mut desk = Desk::new(9, true, true);
    (0..3).for_each(|key| desk.apply(Op::Publish { topic: 0, key: Some(key), ttl_s: None }));
    desk.pull(9, 1 << 20);
    // At least two of three are in one partition. The first one there stays open.
    let (topic_id, partition, _) = *desk.records.keys().find(|place| place.2 == 1).unwrap();
    let all = (topic_id, partition, 0)..=(topic_id, partition, u64::MAX);
    let count = desk.records.range(all).count();
    for which in 0..desk.delivered.len() {
        if desk.delivered[which].id.partition == partition && desk.delivered[which].id.offset > 0 {
            desk.say(which, AckAction::Ack);
        }
    }
    // One more than may be open.
    desk.policy.in_flight_max = count;
    desk.apply(Op::Restart);
    let key = desk.records[&(topic_id, partition, 0)].0;
    desk.apply(Op::Publish { topic: 0, key, ttl_s: None });
    desk.pull(9, 1 << 20);
    assert_eq!(desk.subscription.counts().totals.dropped, 0, "fewer are left than may be open");
}

#[test]
fn what_waited_for_its_key_before_a_start_is_counted_where_it_is_dropped() {
    let mut desk = Desk::new(2, true, true);
    let publish = Op::Publish { topic: 0, key: Some(0), ttl_s: None };
    (0..2).for_each(|_| desk.apply(publish));
    assert_eq!(desk.pull(9, 1 << 20), 1);
    desk.apply(Op::Restart);
    (0..3).for_each(|_| desk.apply(publish));
    assert_eq!(desk.pull(9, 1 << 20), 1);
    assert_eq!(desk.subscription.counts().totals.dropped, 3);
}

#[test]
fn what_was_over_when_it_was_looked_at_stands_for_no_record_behind_it() {
    let mut desk = Desk::with_held(9, 1, true, false);
    for ttl_s in [None, None, Some(1), None] {
        desk.apply(Op::Publish { topic: 0, key: Some(0), ttl_s });
    }
    desk.apply(Op::Wait { seconds: 1 });
    for left in [3, 2, 1] {
        assert_eq!(desk.pull(9, 1 << 20), 1, "{left} are left");
        desk.apply(Op::AckAll);
    }
    assert_eq!(desk.pull(9, 1 << 20), 0);
    assert_eq!(desk.subscription.counts().totals.lost, 0);
}

#[test]
fn a_pull_looks_at_so_much_of_all_partitions_together() {
    let mut desk = Desk::new(9, true, false);
    let value = vec![7; READ_LOOK_BYTES_MAX / 8];
    for number in 0..12 {
        let name = format!("jobs.{number}");
        desk.log.put_topic(name.as_bytes(), &Config::default(), desk.now_ns).unwrap();
        let topic = desk.log.topic(name.as_bytes()).unwrap();
        let record = NewRecord { value: &value, ..NewRecord::default() };
        desk.log.publish(topic, &record, &Options::default(), desk.now_ns).unwrap();
    }
    let filter = Filter { key: None, headers: vec![(b"is".to_vec(), b"wanted".to_vec())] };
    let patterns = vec!["jobs.>".into()];
    desk.subscription = Subscription::new(7, patterns, "dead".into(), desk.policy.clone(), filter);
    desk.subscription.adopt_all(&desk.log);
    let Desk { log, clock, encoded, keys, subscription, now_ns, .. } = &mut desk;
    let ask =
        PullRequest { messages_max: 9, bytes_max: 1 << 20, lease_ns: LEASE, form: Form::Ndjson, consumer: 1 };
    let has_more =
        [(); 2].map(|()| subscription.pull(log, clock, encoded, keys, &ask, *now_ns, &mut vec![]).more);
    assert_eq!(has_more, [true, false]);
}

#[test]
fn a_page_from_before_a_seek_does_not_say_where_its_time_begins() {
    let mut desk = Desk::new(9, true, false);
    desk.apply(Op::Publish { topic: 0, key: None, ttl_s: None });
    let (topic_id, partition, _) = *desk.records.keys().next().unwrap();
    let mut progress = Progress::new(0);
    progress.since_ns = desk.now_ns;
    desk.subscription.restore(&desk.log, topic_id, partition, progress);
    let since = [0, desk.now_ns].map(|since_ns| {
        let want = Want { topic_id, partition, offset: 0, since_ns, end: 1, records: 0 };
        let page = Page::new(&want, 1, vec![], vec![]).unwrap();
        desk.subscription.feed(&desk.log, Arc::new(page));
        let states = desk.subscription.states();
        let state = states.iter().find(|state| (state.0, state.1) == (topic_id, partition)).unwrap();
        Progress::decode(&state.2).unwrap().since_ns
    });
    assert_eq!(since, [desk.now_ns, 0]);
}

#[test]
fn retention_leaves_what_another_start_needs() {
    let mut desk = Desk::new(99, true, false);
    desk.is_holding = true;
    desk.subscription.hold(&mut desk.log);
    (0..20).for_each(|key| desk.apply(Op::Publish { topic: 0, key: Some(key), ttl_s: None }));
    desk.pull(99, 1 << 20);
    for which in 0..desk.delivered.len() {
        if desk.delivered[which].id.offset > 0 {
            desk.say(which, AckAction::Ack);
        }
    }
    desk.apply(Op::Restart);
    // The first of one partition is settled before the others there were looked at.
    assert_eq!(desk.pull(1, 1 << 20), 1);
    desk.say(desk.delivered.len() - 1, AckAction::Ack);
    desk.apply(Op::EndTick);
    desk.apply(Op::Restart);
    assert_eq!(desk.pull(99, 1 << 20), 1, "that of the other partition");
}

/// A start skipped offsets of an idle topic, the subscription passed over them, and the next start did not skip them.
#[test]
fn what_comes_below_where_a_subscription_was_is_given_when_nothing_was_there() {
    let mut desk = Desk::new(9, true, false);
    desk.apply(Op::Publish { topic: 0, key: Some(1), ttl_s: None });
    let (&(topic_id, partition, _), of) = desk.records.iter_mut().next().unwrap();
    of.1 = Fate::Settled;
    let ahead = Progress::decode(&Progress::new(1 << 24).encode(&desk.policy)).unwrap();
    desk.subscription = subscription(&desk.log, &desk.policy);
    desk.subscription.restore(&desk.log, topic_id, partition, ahead);
    desk.apply(Op::Publish { topic: 0, key: Some(1), ttl_s: None });
    assert_eq!(desk.pull(9, 1 << 20), 1);
}
