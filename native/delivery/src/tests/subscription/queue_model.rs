//! A reference model that mixes TTL, retries, lease timeouts, dead letters, seek, partition growth and failover.
//!
//! The model is one list of messages in publish order and knows nothing about partitions. Every delivery must be allowed by it,
//! a pull that is not full must leave nothing deliverable, and the counters must match after every step.

use super::*;
use crate::delivery::subscription::Counts;
use crate::log::Start;

const TOPIC: &[u8] = b"jobs.a";

#[derive(Clone, Copy, Debug)]
enum Step {
    Publish(Option<u8>, Option<u32>),
    Grow(u32),
    Pull(u64),
    Respond(usize, AckAction),
    Wait(i64),
    StoreDeadLetters,
    Seek(Start),
    Failover,
}

fn step() -> impl Strategy<Value = Step> {
    use AckAction::{Ack, Defer, Extend, Nack, Term};
    let verdicts = vec![
        Ack,
        Ack,
        Ack,
        Nack(None),
        Nack(Some(0)),
        Nack(Some(60 * SECOND)),
        Defer(0),
        Extend(LEASE),
        Term,
    ];
    let message = (prop::option::weighted(0.9, 0..5u8), prop::option::weighted(0.3, 1..80u32));
    prop_oneof![
        12 => message.prop_map(|(key, ttl_s)| Step::Publish(key, ttl_s)),
        2 => (1..4u32).prop_map(Step::Grow),
        10 => prop_oneof![1..4u64, Just(1_000)].prop_map(Step::Pull),
        10 => (any::<usize>(), prop::sample::select(verdicts)).prop_map(|(at, action)| Step::Respond(at, action)),
        5 => prop_oneof![9 => 1..45i64, 1 => 600..660i64].prop_map(Step::Wait),
        2 => Just(Step::StoreDeadLetters),
        1 => prop::sample::select(vec![Start::Earliest, Start::Earliest, Start::Latest]).prop_map(Step::Seek),
        1 => Just(Step::Failover),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    AvailableAt(i64),
    LeasedUntil(i64),
    Dead,
    Settled,
}

#[derive(Debug, Default)]
struct History {
    attempts: u16,
    ack_id: Vec<u8>,
    sequence: u64,
    /// A lease timeout left the message with one attempt.
    is_suspect: bool,
    is_refunded: bool,
    /// Its lease is from a previous leader, so isolation is not guaranteed.
    is_inherited: bool,
}

#[derive(Debug)]
struct Message {
    place: Place,
    key: Option<u8>,
    expiry_ns: i64,
    state: State,
    history: History,
}

impl Message {
    fn is_leased(&self) -> bool {
        matches!(self.state, State::LeasedUntil(_))
    }

    fn is_expired(&self, now_ns: i64) -> bool {
        matches!(self.state, State::AvailableAt(_)) && self.expiry_ns <= now_ns
    }

    fn is_open(&self, now_ns: i64) -> bool {
        self.state != State::Settled && !self.is_expired(now_ns)
    }

    fn fail(&mut self, attempts_max: u16, retry_at_ns: i64) {
        let is_last = self.history.attempts == attempts_max;
        self.state = if is_last { State::Dead } else { State::AvailableAt(retry_at_ns) };
    }
}

struct Model {
    harness: Harness,
    messages: Vec<Message>,
    partitions: u32,
    /// Expected counters since the last failover.
    counts: Counts,
    dead_letters: u64,
    deliveries: u64,
    /// The `lost` total at the last seek.
    lost_before: u64,
    /// Runs either fail over or evict expired batches. With both, settled messages may be redelivered.
    has_failovers: bool,
}

impl Model {
    fn new(in_flight_max: usize, held_max: usize, attempts_max: u16, has_failovers: bool) -> Self {
        let mut harness = Harness::with_held(in_flight_max, held_max, true, false);
        harness.policy.attempts_max = attempts_max;
        harness.log.put_topic(TOPIC, &Config::default(), harness.now_ns).unwrap();
        harness.subscription = subscription(&harness.log, &harness.policy);
        Self {
            harness,
            messages: vec![],
            partitions: 1,
            counts: Counts::default(),
            dead_letters: 0,
            deliveries: 0,
            lost_before: 0,
            has_failovers,
        }
    }

    fn count(&self, is_counted: impl Fn(&Message) -> bool) -> u64 {
        self.messages.iter().filter(|message| is_counted(message)).count() as u64
    }

    /// Returns the messages of the same key, up to and including the one at an index.
    fn same_key(&self, at: usize) -> impl Iterator<Item = &Message> {
        let key = self.messages[at].key;
        self.messages[if key.is_some() { 0 } else { at }..=at]
            .iter()
            .filter(move |message| message.key == key)
    }

    fn is_deliverable(&self, at: usize) -> bool {
        let (message, now_ns) = (&self.messages[at], self.harness.now_ns);
        let first = self.same_key(at).find(|other| other.is_open(now_ns));
        matches!(message.state, State::AvailableAt(ns) if ns <= now_ns)
            && first.is_some_and(|first| first.place == message.place)
    }

    fn publish(&mut self, key: Option<u8>, ttl_s: Option<u32>) {
        let Harness { log, now_ns, .. } = &mut self.harness;
        let topic = log.topic(TOPIC).unwrap();
        let record = NewRecord { key: key.as_ref().map(std::slice::from_ref), ttl_s, ..NewRecord::default() };
        let stored = log.publish(topic, &record, &Options::default(), *now_ns).unwrap();
        log.end_tick(*now_ns);
        self.messages.push(Message {
            place: (log.topics().get(topic).id, stored.partition as u16, stored.offset),
            key,
            expiry_ns: ttl_s
                .map_or(i64::MAX, |ttl_s| log.storage.clock.advance(*now_ns) + i64::from(ttl_s) * SECOND),
            state: State::AvailableAt(0),
            history: History::default(),
        });
    }

    fn pull(&mut self, messages_max: u64) {
        let ask = PullRequest {
            is_prefetch: false,
            is_sqs_receive: false,
            messages_max,
            bytes_max: 1 << 20,
            lease_ns: LEASE,
            form: Form::Ndjson,
            consumer: 1,
        };
        let (harness, mut out) = (&mut self.harness, Vec::new());
        let delivered = harness.subscription.pull(
            &mut harness.log,
            &mut harness.clock,
            &mut harness.encoded,
            &harness.keys,
            &ask,
            harness.now_ns,
            &mut out,
        );
        for line in String::from_utf8(out).unwrap().lines() {
            let ack_id = &line.split_once("\"ack_id\":\"").unwrap().1.as_bytes()[..ACK_ID_LEN];
            let id = self.harness.keys.open(ack_id).unwrap();
            let at = self
                .messages
                .iter()
                .position(|it| it.place == (id.topic_id, id.partition, id.offset))
                .unwrap();
            assert!(self.is_deliverable(at), "delivered too early: {:?}", self.messages[at]);
            let Message { state, history, .. } = &mut self.messages[at];
            *state = State::LeasedUntil(self.harness.now_ns + LEASE);
            self.counts.delivered += 1;
            self.deliveries += 1;
            history.attempts += 1;
            (history.ack_id, history.sequence) = (ack_id.to_vec(), self.deliveries);
            history.is_inherited &= history.is_suspect;
            assert!(line.contains(&format!("\"attempt\":{},", history.attempts)), "{line}");
        }
        let is_on_trial = |message: &Message| message.is_leased() && message.history.is_suspect;
        assert!(
            self.count(|it| is_on_trial(it) && !it.history.is_inherited) <= 1,
            "suspects are not isolated"
        );
        if delivered.more
            || self.harness.policy.in_flight_max.min(self.harness.policy.held_max) < self.messages.len() + 1
        {
            return;
        }
        for at in (0..self.messages.len()).filter(|at| self.is_deliverable(*at)) {
            let awaits_trial =
                self.count(is_on_trial) > 0 && self.same_key(at).any(|it| it.history.is_suspect);
            assert!(awaits_trial, "not delivered: {:?}", self.messages[at]);
        }
        let rows: Vec<_> =
            self.harness.subscription.partition_stats(&self.harness.log, 0, usize::MAX).collect();
        let unsettled =
            self.count(|it| it.is_open(self.harness.now_ns))..=self.count(|it| it.state != State::Settled);
        assert!(
            unsettled
                .contains(&rows.iter().map(|row| row.in_flight + row.waiting + row.held + row.dead).sum())
        );
    }

    fn respond(&mut self, which: usize, action: AckAction) {
        let which = which % self.count(Message::is_leased).max(1) as usize;
        let Some(message) = self.messages.iter_mut().filter(|it| it.is_leased()).nth(which) else { return };
        let Harness { subscription, keys, policy, now_ns, .. } = &mut self.harness;
        assert_eq!(subscription.acknowledge(keys, &message.history.ack_id, action, *now_ns), Ok(()));
        match action {
            AckAction::Ack => {
                message.state = State::Settled;
                self.counts.acked += 1;
            }
            AckAction::Nack(delay_ns) => {
                message.fail(policy.attempts_max, *now_ns + delay_ns.unwrap_or(RETRY));
                self.counts.nacked += 1;
            }
            AckAction::Defer(delay_ns) => {
                message.state = State::AvailableAt(*now_ns + delay_ns);
                message.history.attempts -= 1;
            }
            AckAction::Extend(lease_ns) | AckAction::Start(lease_ns) => {
                message.state = State::LeasedUntil(*now_ns + lease_ns);
            }
            AckAction::Term => message.state = State::Dead,
        }
    }

    fn wait(&mut self, seconds: i64) {
        self.harness.now_ns += seconds * SECOND;
        let (now_ns, attempts_max) = (self.harness.now_ns, self.harness.policy.attempts_max);
        self.harness.subscription.expire(now_ns);
        if !self.has_failovers {
            self.harness.log.expire(now_ns);
        }
        let dead = self.dead();
        let is_late = |it: &Message| matches!(it.state, State::LeasedUntil(ns) if ns <= now_ns);
        let oldest = self.messages.iter().filter(|it| is_late(it)).map(|it| it.history.sequence).min();
        for message in self.messages.iter_mut().filter(|it| is_late(it)) {
            self.counts.expired += 1;
            let history = &mut message.history;
            if history.attempts == attempts_max && attempts_max > 1 && !history.is_refunded {
                let is_behind = oldest < Some(history.sequence);
                history.is_refunded = !dead.contains(&message.place);
                // A suspect is also refunded for older leases that timed out earlier in its attempt.
                let is_exempt = history.is_inherited || history.is_suspect && history.is_refunded;
                assert!(history.is_refunded == is_behind || is_exempt, "{history:?}");
                history.attempts -= u16::from(history.is_refunded);
            }
            history.is_suspect = history.attempts + 1 == attempts_max;
            message.fail(attempts_max, now_ns);
        }
    }

    fn dead(&mut self) -> Vec<Place> {
        self.harness
            .subscription
            .dead(usize::MAX)
            .iter()
            .map(|it| (it.topic_id, it.partition, it.offset))
            .collect()
    }

    fn store_dead_letters(&mut self) {
        let dead = self.dead();
        for message in &mut self.messages {
            assert_eq!(message.state == State::Dead, dead.contains(&message.place), "{message:?}");
            if message.state == State::Dead {
                self.harness.subscription.settle_dead(message.place.0, message.place.1, message.place.2);
                message.state = State::Settled;
                self.dead_letters += 1;
            }
        }
    }

    fn fail_over(&mut self) {
        self.store_dead_letters();
        let mut next = subscription(&self.harness.log, &self.harness.policy);
        for (_, (topic_id, partition), state, leases) in self.harness.subscription.snapshot() {
            let progress = Progress::inherit(&state, &leases.unwrap_or_default()).unwrap();
            next.restore(&self.harness.log, topic_id, partition, progress);
        }
        (self.harness.subscription, self.counts) = (next, Counts::default());
        for Message { history, .. } in &mut self.messages {
            (history.is_inherited, history.is_suspect) = (true, false);
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Publish(key, ttl_s) => self.publish(key, ttl_s),
            Step::Grow(more) => {
                self.partitions += more;
                let config = Config { partitions: self.partitions, ..Config::default() };
                self.harness.log.put_topic(TOPIC, &config, self.harness.now_ns).unwrap();
                self.harness.adopt();
            }
            Step::Pull(messages_max) => self.pull(messages_max),
            Step::Respond(which, action) => self.respond(which, action),
            Step::Wait(seconds) => self.wait(seconds),
            Step::StoreDeadLetters => self.store_dead_letters(),
            Step::Seek(start) => {
                self.harness.subscription.seek(&mut self.harness.log, start).unwrap();
                self.lost_before = self.harness.subscription.totals().lost;
                for message in &mut self.messages {
                    message.state =
                        if start == Start::Earliest { State::AvailableAt(0) } else { State::Settled };
                    message.history = History::default();
                }
            }
            Step::Failover if self.has_failovers => self.fail_over(),
            Step::Failover => {}
        }
        self.check_counters();
    }

    fn lost(&self) -> u64 {
        self.harness.subscription.totals().lost - self.lost_before
    }

    fn check_counters(&self) {
        let Harness { subscription, log, now_ns, .. } = &self.harness;
        let compared = |counts: Counts| (counts.delivered, counts.acked, counts.nacked, counts.expired);
        assert_eq!(compared(subscription.counts()), compared(self.counts));
        assert_eq!(subscription.totals().dead, self.dead_letters);
        assert!(self.lost() <= self.count(|it| it.is_expired(*now_ns)));
        let in_flight: u64 = subscription.partition_stats(log, 0, usize::MAX).map(|row| row.in_flight).sum();
        assert_eq!(in_flight, self.count(Message::is_leased));
        assert_eq!(subscription.partitions.leased_until_ns() > *now_ns, in_flight > 0);
    }

    /// Checks that a consumer that acknowledges everything empties the queue.
    fn drain(&mut self) {
        self.apply(Step::Wait(61));
        self.apply(Step::StoreDeadLetters);
        for _ in 0..=self.messages.len() {
            self.apply(Step::Pull(1_000));
            self.apply(Step::Respond(0, AckAction::Ack));
        }
        let now_ns = self.harness.now_ns;
        assert_eq!(self.count(|it| it.is_open(now_ns)), 0);
        assert_eq!(self.harness.subscription.partitions.backlog(&self.harness.log, 0, usize::MAX), 0);
        let Subscription { isolation, fences, partitions, .. } = &mut self.harness.subscription;
        assert!(!isolation.has_suspects(partitions) && fences.fenced_topics(partitions).count() == 0);
        let abandoned =
            self.count(|it| it.is_expired(now_ns) && it.history.attempts > 0 && !it.history.is_inherited);
        assert!(self.lost() >= abandoned, "an expired message that was delivered counts as lost");
    }
}

proptest! {
    #[test]
    fn queue_features_combine_like_the_model(
        (in_flight_max, held_max) in prop_oneof![(1..5usize, 1..20usize), Just((999, 999))],
        attempts_max in 0..4u16,
        has_failovers in any::<bool>(),
        (listed_retries_max, is_fair) in (0..3usize, any::<bool>()),
        steps in prop::collection::vec(step(), 1..150),
    ) {
        let mut model = Model::new(in_flight_max, held_max, attempts_max, has_failovers);
        let harness = &mut model.harness;
        (harness.policy.listed_retries_max, harness.policy.is_fair) = (listed_retries_max, is_fair);
        harness.subscription = subscription(&harness.log, &harness.policy);
        for step in steps {
            model.apply(step);
        }
        model.drain();
    }
}
