//! A key's limits hold over all partitions and nodes, and can change while its records are leased.

use super::delays::Queue;
use super::*;
use crate::delivery::key_limits::{KeyOverride, OWNER};

const PAUSED: KeyOverride = KeyOverride { in_flight_max: None, interval_ns: None, is_paused: true };

fn limited_queue(in_flight_per_key_max: usize) -> Queue {
    let mut queue = Queue::new(1_000, 99, false);
    queue.0.policy = Policy { by_key: false, is_fair: true, in_flight_per_key_max, ..queue.0.policy };
    queue.fail_over();
    queue
}

fn publish(queue: &mut Queue, topic: &str, key: Option<u8>, priority: u8) {
    let Harness { log, now_ns, .. } = &mut queue.0;
    let digit = [b'0' + priority];
    let headers = [(&b"sprawl-priority"[..], &digit[..])];
    let key = key.as_ref().map(std::slice::from_ref);
    let record = NewRecord { key, headers: &headers, ..NewRecord::default() };
    let topic = log.topic(topic.as_bytes()).unwrap();
    log.publish(topic, &record, &Options::default(), *now_ns).unwrap();
}

fn add_topic(queue: &mut Queue, name: &str) {
    queue.0.log.put_topic(name.as_bytes(), &Config::default(), queue.0.now_ns).unwrap();
}

fn offsets(pulled: &[(usize, Vec<u8>)]) -> Vec<usize> {
    pulled.iter().map(|(offset, _)| *offset).collect()
}

/// Counts the due records as a request for statistics does.
fn due(queue: &mut Queue) -> u64 {
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    log.end_tick(*now_ns);
    while subscription.reconcile(log, (clock, encoded, keys), 0..9, *now_ns).more {}
    subscription.due_count(log, 0, 9, *now_ns) - subscription.withheld_count(log, 0..9, *now_ns).0
}

#[test]
fn a_paused_key_keeps_its_leases_and_gets_no_more() {
    let mut queue = limited_queue(0);
    for key in [1, 1, 1, 2] {
        queue.publish(Some(key), 0);
    }
    let first = queue.pull(1);
    queue.0.subscription.set_key_override(&[1], PAUSED);
    assert_eq!(queue.drain(), [3]);
    let (id, now_ns) = (queue.partition_id(), queue.0.now_ns);
    assert_eq!(queue.0.subscription.state_of(id, 1, Some(&[1]), None, now_ns).unwrap().0.name, "key_paused");
    queue.respond(&first[0].1, AckAction::Defer(0));
    assert!(queue.drain().is_empty());
    queue.0.subscription.take_freed();
    queue.0.subscription.set_key_override(&[1], KeyOverride::default());
    assert!(queue.0.subscription.take_freed() && !queue.0.subscription.key_limits.is_enabled());
    assert_eq!(queue.drain(), [0, 1, 2]);
}

#[test]
fn a_new_rate_applies_to_a_key_that_is_waiting() {
    let mut queue = limited_queue(0);
    (0..3).for_each(|_| queue.publish(Some(1), 0));
    let every = |seconds| KeyOverride { interval_ns: Some(seconds * SECOND), ..KeyOverride::default() };
    queue.0.subscription.set_key_override(&[1], every(3_600));
    assert_eq!(queue.drain(), [0]);
    queue.0.subscription.set_key_override(&[1], every(2));
    assert!(queue.drain().is_empty());
    assert!(queue.wait(2));
    assert_eq!(queue.drain(), [1]);
}

#[test]
fn partitions_take_turns_with_the_lease_of_a_key() {
    let mut queue = limited_queue(1);
    add_topic(&mut queue, "jobs.b");
    queue.0.subscription.adopt_all(&queue.0.log);
    for topic in ["jobs.a", "jobs.b"].repeat(3) {
        publish(&mut queue, topic, Some(1), 0);
    }
    for offset in [0, 0, 1, 1, 2, 2] {
        let pulled = queue.pull(10);
        assert_eq!(offsets(&pulled), [offset]);
        queue.respond(&pulled[0].1, AckAction::Ack);
    }
}

#[test]
fn due_omits_what_the_limits_withhold_even_before_a_pull() {
    let mut queue = limited_queue(1);
    (0..200).for_each(|_| queue.publish(Some(1), 0));
    (0..5).for_each(|_| queue.publish(None, 0));
    assert_eq!(due(&mut queue), 6);
    assert_eq!(queue.pull(100).len(), 6);
    assert_eq!(due(&mut queue), 6);
    let three = KeyOverride { in_flight_max: Some(3), ..KeyOverride::default() };
    queue.0.subscription.set_key_override(&[1], three);
    assert_eq!(due(&mut queue), 8);
    queue.0.subscription.set_key_override(&[1], PAUSED);
    assert_eq!(due(&mut queue), 6);
}

#[test]
fn priorities_order_the_records_of_a_key_and_survive_a_failover() {
    let mut queue = limited_queue(1);
    for priority in [9, 3, 9, 0, 3, 0] {
        publish(&mut queue, "jobs.a", Some(1), priority);
    }
    for offset in [3, 5, 1, 4, 0, 2] {
        let pulled = queue.pull(10);
        assert_eq!(offsets(&pulled), [offset]);
        queue.respond(&pulled[0].1, AckAction::Ack);
        if offset % 2 == 1 {
            queue.fail_over();
        }
    }
    assert_eq!(queue.0.subscription.partitions.backlog(&queue.0.log, 0, 1), 0);
}

const KEYS: u8 = 3;
/// The owner leads the first two topics, and a shard the third.
const TOPICS: [&str; 3] = ["jobs.a", "jobs.b", "jobs.c"];

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The topic, the key and the priority.
    Publish(usize, u8, u8),
    /// The node, where 0 is the owner, and the number of records.
    Pull(usize, u64),
    Respond(usize, AckAction),
    Override(u8, Option<u16>, bool),
    Restart(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let action = prop_oneof![4 => Just(AckAction::Ack), 1 => Just(AckAction::Nack(Some(0))), 1 => Just(AckAction::Defer(0))];
    prop_oneof![
        8 => (0..TOPICS.len(), 0..KEYS, 0..3u8).prop_map(|(topic, key, priority)| Step::Publish(topic, key, priority)),
        6 => (0..2usize, prop_oneof![1..3u64, Just(99)]).prop_map(|(node, count)| Step::Pull(node, count)),
        5 => (any::<usize>(), action).prop_map(|(which, action)| Step::Respond(which, action)),
        2 => (0..KEYS, prop::option::of(0..4u16), prop::bool::weighted(0.3))
            .prop_map(|(key, max, is_paused)| Step::Override(key, max, is_paused)),
        1 => (0..2usize).prop_map(Step::Restart),
    ]
}

/// Two nodes that exchange updates as a subscription's owner and its shard do.
struct Cluster {
    queue: Queue,
    nodes: [Subscription; 2],
    overrides: [KeyOverride; KEYS as usize],
    /// The key of each unsettled record, by topic id and offset.
    unsettled: BTreeMap<(u64, u64), u8>,
    ends: [u64; 3],
    /// The node, the key and the ack id.
    leases: Vec<(usize, u8, Vec<u8>)>,
}

impl Cluster {
    fn new(default_max: usize) -> Self {
        let mut queue = limited_queue(default_max);
        TOPICS[1..].iter().for_each(|name| add_topic(&mut queue, name));
        let nodes = [0, 1].map(|node| Self::new_node(&queue, node));
        let overrides = Default::default();
        Self { queue, nodes, overrides, unsettled: BTreeMap::new(), ends: [0; 3], leases: Vec::new() }
    }

    fn new_node(queue: &Queue, node: usize) -> Subscription {
        let patterns = [&TOPICS[..2], &TOPICS[2..]][node].iter().map(ToString::to_string).collect();
        let filter = Filter { key: None, headers: vec![] };
        let mut made = Subscription::new(7, patterns, "dead".into(), queue.0.policy.clone(), filter);
        made.adopt_all(&queue.0.log);
        made
    }

    /// Runs a request on a node. One for the shard carries an update, and so does its response.
    fn at<T>(&mut self, node: usize, run: impl FnOnce(&mut Queue) -> T) -> T {
        self.queue.0.now_ns += 1;
        let (now_ns, [owner, shard]) = (self.queue.0.now_ns, &mut self.nodes);
        let exchanges = node == 1 && owner.key_limits.is_enabled();
        if exchanges {
            shard.apply_key_update(OWNER, &owner.key_update_for("shard", now_ns));
        } else if node == 1 {
            shard.load_key_overrides(std::iter::empty());
        }
        std::mem::swap(&mut self.queue.0.subscription, &mut self.nodes[node]);
        let result = run(&mut self.queue);
        std::mem::swap(&mut self.queue.0.subscription, &mut self.nodes[node]);
        if exchanges {
            let update = self.nodes[1].key_update_for(OWNER, now_ns);
            self.nodes[0].apply_key_update("shard", &update);
        }
        result
    }

    /// Has both nodes find their restored leases and report them, without leasing.
    fn synchronize(&mut self) {
        for node in [0, 1, 1] {
            self.at(node, |queue| {
                let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
                subscription.suspend_keys(true);
                if subscription.key_limits.limits_leases() {
                    let request = PullRequest {
                        messages_max: 1,
                        bytes_max: 1 << 20,
                        lease_ns: LEASE,
                        form: Form::Ndjson,
                        consumer: 1,
                        is_prefetch: false,
                        is_sqs_receive: false,
                    };
                    let pulled = subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut vec![]);
                    assert_eq!(pulled.messages, 0, "a suspended node has leased a record");
                }
                subscription.suspend_keys(false);
            });
        }
    }

    fn has_room(&self, key: u8) -> bool {
        let settings = self.overrides[usize::from(key)];
        let max = settings.in_flight_max.map_or(self.queue.0.policy.in_flight_per_key_max, usize::from);
        !settings.is_paused && (max == 0 || self.leases.iter().filter(|it| it.1 == key).count() < max)
    }

    fn place(&self, ack_id: &[u8]) -> (u64, u64) {
        let id = self.queue.0.keys.open(ack_id).unwrap();
        (id.topic_id, id.offset)
    }

    fn pull(&mut self, node: usize, count: u64) {
        for (_, ack_id) in self.at(node, |queue| queue.pull(count)) {
            let key = self.unsettled[&self.place(&ack_id)];
            assert!(self.has_room(key), "key {key} is paused or at its limit");
            self.leases.push((node, key, ack_id));
        }
    }

    fn restart(&mut self, node: usize) {
        let mut next = Self::new_node(&self.queue, node);
        for (_, (topic_id, partition), state, leases) in self.nodes[node].snapshot() {
            let progress = Progress::inherit(&state, &leases.unwrap_or_default()).unwrap();
            next.restore(&self.queue.0.log, topic_id, partition, progress);
        }
        if node == 0 {
            let keys: Vec<u8> = (0..KEYS).collect();
            next.load_key_overrides(keys.chunks(1).zip(self.overrides));
        }
        self.nodes[node] = next;
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Publish(topic, key, priority) => {
                publish(&mut self.queue, TOPICS[topic], Some(key), priority);
                let topics = self.queue.0.log.topics();
                let id = topics.get(topics.known_matching(TOPICS[topic].as_bytes()).next().unwrap()).id;
                self.unsettled.insert((id, self.ends[topic]), key);
                self.ends[topic] += 1;
            }
            Step::Pull(node, count) => self.pull(node, count),
            Step::Respond(_, _) if self.leases.is_empty() => {}
            Step::Respond(which, action) => {
                let (node, _, ack_id) = self.leases.remove(which % self.leases.len());
                self.at(node, |queue| queue.respond(&ack_id, action));
                if action == AckAction::Ack {
                    self.unsettled.remove(&self.place(&ack_id));
                }
            }
            Step::Override(key, in_flight_max, is_paused) => {
                let settings = KeyOverride { in_flight_max, interval_ns: None, is_paused };
                self.overrides[usize::from(key)] = settings;
                self.nodes[0].set_key_override(&[key], settings);
                self.synchronize();
            }
            Step::Restart(node) => {
                self.restart(node);
                self.synchronize();
            }
        }
    }
}

proptest! {
    #[test]
    fn limits_hold_over_topics_and_nodes_and_withhold_nothing_else(
        default_max in 0..3usize,
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut cluster = Cluster::new(default_max);
        cluster.synchronize();
        for step in steps {
            cluster.apply(step);
        }
        for node in [0, 1, 0, 1] {
            cluster.pull(node, 999);
        }
        for key in 0..KEYS {
            let leased = cluster.leases.iter().filter(|it| it.1 == key).count();
            let unsettled = cluster.unsettled.values().filter(|it| **it == key).count();
            prop_assert!(leased == unsettled || !cluster.has_room(key), "key {key} waits needlessly");
        }
    }
}
