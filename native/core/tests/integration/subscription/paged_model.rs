//! A reference model for progress pages and fair delivery, under crashes, edits and retention.
//!
//! The model is one list of messages. The subscription is restored only from the records that it wrote,
//! up to any point in a write.

use super::delays::Queue;
use super::*;
use sprawl_core::delivery::progress::{bundle, CancelOutcome};
use sprawl_core::delivery::subscription::RecordKind;

/// The stored progress record and pages of a partition.
#[derive(Clone, Default)]
pub struct Store {
    record: Option<Vec<u8>>,
    pub pages: BTreeMap<u64, Vec<u8>>,
    pub written_bytes: usize,
}

impl Store {
    /// Persists the queue's changes. Returns the store as a crash before the progress record, and before
    /// the tombstones, would leave it.
    pub fn write(&mut self, queue: &mut Queue) -> [Self; 2] {
        let states = queue.0.subscription.take_states(&queue.0.log, true, false);
        let phase = |wanted: fn(RecordKind, bool) -> bool| {
            states
                .iter()
                .map(|(_, state)| state)
                .filter(move |(kind, .., value)| wanted(*kind, value.is_some()))
        };
        self.written_bytes +=
            states.iter().map(|(_, (.., value))| value.as_ref().map_or(0, Vec::len)).sum::<usize>();
        for (kind, .., value) in phase(|_, is_present| is_present) {
            if let RecordKind::Page(number) = kind {
                self.pages.insert(*number, value.clone().unwrap());
            }
        }
        let before_record = self.small_copy();
        if let Some((.., value)) = phase(|kind, _| kind == RecordKind::Progress).next() {
            self.record.clone_from(value);
        }
        let before_tombstones = self.small_copy();
        for (kind, ..) in phase(|_, is_present| !is_present) {
            if let RecordKind::Page(number) = kind {
                self.pages.remove(number);
            }
        }
        [before_record, before_tombstones]
    }

    /// Only the model needs the copies, and its stores are small.
    fn small_copy(&self) -> Self {
        if self.pages.values().map(Vec::len).sum::<usize>() < 20_000 {
            self.clone()
        } else {
            Self::default()
        }
    }

    pub fn record(&self) -> &[u8] {
        self.record.as_ref().unwrap()
    }

    pub fn restore(&self, queue: &mut Queue) {
        let pages = self.pages.iter().map(|(number, page)| (*number, &page[..]));
        queue.restore(&bundle(self.record(), pages));
    }
}

#[derive(Clone, Copy, Debug)]
struct Options {
    by_key: bool,
    is_fair: bool,
    per_key_max: usize,
}

fn options() -> impl Strategy<Value = Options> {
    (any::<bool>(), any::<bool>(), 0..3usize).prop_map(|(by_key, is_fair, per_key_max)| Options {
        by_key,
        is_fair,
        per_key_max: if is_fair && !by_key { per_key_max } else { 0 },
    })
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Publish(Option<u8>, i64),
    Pull(u64),
    /// Acknowledge a leased record, or nack it for some seconds.
    Respond(usize, Option<i64>),
    Cancel(usize),
    Wait(i64),
    Write,
    /// Write, and restore from the store, with or without the tombstones of that write.
    Failover(bool),
    /// Restore from a write that ended before its progress record.
    Crash,
    Edit(Options),
    Retain(u64),
    Seek,
}

fn step() -> impl Strategy<Value = Step> {
    let delay_s = prop_oneof![8 => Just(0), 1 => 1..30i64];
    prop_oneof![
        30 => (prop::option::weighted(0.85, 0..4u8), delay_s).prop_map(|(key, s)| Step::Publish(key, s)),
        18 => prop_oneof![1..4u64, Just(1_000)].prop_map(Step::Pull),
        24 => (any::<usize>(), prop::option::weighted(0.5, 0..40i64)).prop_map(|(at, s)| Step::Respond(at, s)),
        4 => any::<usize>().prop_map(Step::Cancel),
        6 => (1..20i64).prop_map(Step::Wait),
        10 => Just(Step::Write),
        5 => any::<bool>().prop_map(Step::Failover),
        2 => Just(Step::Crash),
        3 => options().prop_map(Step::Edit),
        1 => prop_oneof![(1..30u64).prop_map(Step::Retain), Just(Step::Seek)],
    ]
}

#[derive(Clone, Debug)]
struct Message {
    key: Option<u8>,
    delayed_until_ns: Option<i64>,
    due_ns: i64,
    ack_id: Option<Vec<u8>>,
    was_delivered: bool,
    is_settled: bool,
    /// Whether its lease is from before the options were last changed.
    is_grandfathered: bool,
}

impl Message {
    fn ordering_key(&self) -> Option<u8> {
        self.key.filter(|_| self.delayed_until_ns.is_none())
    }
}

struct Model {
    queue: Queue,
    store: Store,
    messages: Vec<Message>,
    /// The messages at the last write.
    written: Vec<Message>,
    start_offset: usize,
    /// Retention may have removed a listed record, after which a replay may redeliver settled ones.
    may_repeat: bool,
}

impl Model {
    fn new(in_flight_max: usize, held_max: usize, listed_retries_max: usize, options: Options) -> Self {
        let mut queue = Queue::new(in_flight_max, held_max, false);
        queue.0.policy.listed_retries_max = listed_retries_max;
        let (messages, written) = (Vec::new(), Vec::new());
        let mut model =
            Self { queue, store: Store::default(), messages, written, start_offset: 0, may_repeat: false };
        model.edit(options);
        model
    }

    fn edit(&mut self, options: Options) {
        self.write();
        let state = self.queue.state();
        let policy = &mut self.queue.0.policy;
        (policy.by_key, policy.is_fair, policy.in_flight_per_key_max) =
            (options.by_key, options.is_fair, options.per_key_max);
        self.queue.restore(&state);
        self.messages.iter_mut().for_each(|message| message.is_grandfathered = message.ack_id.is_some());
        self.write();
    }

    fn write(&mut self) -> [Store; 2] {
        self.queue.0.subscription.mark_all_dirty();
        self.written.clone_from(&self.messages);
        self.store.write(&mut self.queue)
    }

    fn unsettled(&self) -> impl Iterator<Item = (usize, &Message)> {
        self.messages.iter().enumerate().filter(|(_, message)| !message.is_settled)
    }

    fn leases_of(&self, key: Option<u8>) -> usize {
        self.unsettled().filter(|(_, it)| it.key == key && it.ack_id.is_some()).count()
    }

    fn is_deliverable(&self, offset: usize, is_strict: bool) -> bool {
        let (message, policy) = (&self.messages[offset], &self.queue.0.policy);
        let mut earlier =
            self.unsettled().filter(|(at, it)| *at < offset && it.ordering_key() == message.ordering_key());
        let is_blocked = policy.by_key && message.ordering_key().is_some() && earlier.next().is_some();
        let is_counted = |it: &Message| {
            it.key == message.key && it.ack_id.is_some() && (is_strict || !it.is_grandfathered)
        };
        let leases = self.unsettled().filter(|(_, it)| is_counted(it)).count();
        let is_capped = message.key.is_some() && (1..=leases).contains(&policy.in_flight_per_key_max);
        !message.is_settled
            && message.ack_id.is_none()
            && message.due_ns <= self.queue.0.now_ns
            && !is_blocked
            && !is_capped
    }

    fn pull(&mut self, count: u64) {
        let policy = self.queue.0.policy.clone();
        let is_exact = policy.held_max == 999 && !self.may_repeat;
        for (offset, ack_id) in self.queue.pull(count) {
            if self.may_repeat && self.messages[offset].is_settled {
                self.queue.respond(&ack_id, AckAction::Ack);
                continue;
            }
            assert!(
                self.is_deliverable(offset, false),
                "{offset} is early or repeated: {:?}",
                self.messages[offset]
            );
            let message = &self.messages[offset];
            if !message.was_delivered && message.delayed_until_ns.is_none() && !self.may_repeat {
                let skipped = |(at, it): &(usize, &Message)| {
                    *at < offset
                        && !it.was_delivered
                        && it.delayed_until_ns.is_none()
                        && it.key == message.key
                };
                assert!(self.unsettled().find(skipped).is_none(), "{offset} overtakes a record of its key");
            }
            if policy.is_fair
                && policy.in_flight_max == 999
                && is_exact
                && self.messages.iter().all(|it| !it.is_grandfathered)
            {
                let fewest = self
                    .unsettled()
                    .filter(|(at, _)| self.is_deliverable(*at, true))
                    .map(|(_, it)| self.leases_of(it.key));
                assert_eq!(fewest.min(), Some(self.leases_of(message.key)), "{offset} is out of turn");
            }
            let message = &mut self.messages[offset];
            (message.ack_id, message.was_delivered) = (Some(ack_id), true);
        }
        let leased = self.unsettled().filter(|(_, it)| it.ack_id.is_some()).count();
        assert!(leased <= policy.in_flight_max);
        if count == 1_000 && policy.in_flight_max == 999 && !self.may_repeat {
            assert_eq!(
                (0..self.messages.len()).find(|at| self.is_deliverable(*at, true)),
                None,
                "not delivered"
            );
            let subscription = &self.queue.0.subscription;
            let timers = self.unsettled().filter(|(at, _)| !policy.by_key || self.is_first_of_key(*at));
            let next_ns = timers.map(|(_, it)| it.due_ns).filter(|ns| *ns > self.queue.0.now_ns).min();
            assert!(subscription.due_ns() <= next_ns.unwrap_or(i64::MAX), "no timer is set");
            assert_eq!(subscription.backlog(&self.queue.0.log, 0, 1), self.unsettled().count() as u64);
        }
    }

    fn is_first_of_key(&self, offset: usize) -> bool {
        let key = self.messages[offset].ordering_key();
        key.is_none() || self.unsettled().all(|(at, it)| at >= offset || it.ordering_key() != key)
    }

    fn respond(&mut self, which: usize, retry_s: Option<i64>) {
        let leased: Vec<_> =
            self.unsettled().filter(|(_, it)| it.ack_id.is_some()).map(|(at, _)| at).collect();
        let Some(&offset) = leased.get(which % leased.len().max(1)) else { return };
        let message = &mut self.messages[offset];
        let action = retry_s.map_or(AckAction::Ack, |s| AckAction::Nack(Some(s * SECOND)));
        self.queue.respond(&message.ack_id.take().unwrap(), action);
        message.due_ns = self.queue.0.now_ns + retry_s.unwrap_or(0) * SECOND;
        (message.is_settled, message.is_grandfathered) = (retry_s.is_none(), false);
    }

    fn cancel(&mut self, which: usize) {
        let unsettled: Vec<_> = self.unsettled().map(|(at, _)| at).collect();
        let Some(&offset) = unsettled.get(which % unsettled.len().max(1)) else { return };
        let message = &mut self.messages[offset];
        let outcome = self.queue.cancel(offset, message.ordering_key(), message.delayed_until_ns);
        message.is_settled = message.ack_id.is_none();
        assert_eq!(
            outcome,
            if message.is_settled { CancelOutcome::Cancelled } else { CancelOutcome::Leased }
        );
    }

    fn retain(&mut self, count: u64) {
        let Harness { log, now_ns, subscription, .. } = &mut self.queue.0;
        log.end_tick(*now_ns);
        log.put_topic(b"jobs.a", &Config { retention_count: count, ..Config::default() }, *now_ns).unwrap();
        log.sweep(*now_ns);
        log.put_topic(b"jobs.a", &Config::default(), *now_ns).unwrap();
        subscription.settle_removed(log, 0..1);
        let topic = log.topic(b"jobs.a").unwrap();
        let handle = log.topics().get(topic).handles.as_slice()[0];
        self.start_offset = log.partition(handle).retained_start as usize;
        self.may_repeat |= self.start_offset > 0;
        self.messages[..self.start_offset].iter_mut().for_each(|message| message.is_settled = true);
        self.write();
    }

    fn apply(&mut self, step: Step) {
        let now_ns = self.queue.0.now_ns;
        match step {
            Step::Publish(key, delay_s) => {
                self.queue.publish(key, delay_s);
                self.queue.0.log.end_tick(now_ns);
                let due_ns = now_ns + delay_s * SECOND;
                let message = Message {
                    key,
                    delayed_until_ns: (delay_s > 0).then_some(due_ns),
                    due_ns,
                    ack_id: None,
                    was_delivered: false,
                    is_settled: false,
                    is_grandfathered: false,
                };
                self.written.push(message.clone());
                self.messages.push(message);
            }
            Step::Pull(count) => self.pull(count),
            Step::Respond(which, retry_s) => self.respond(which, retry_s),
            Step::Cancel(which) => self.cancel(which),
            Step::Wait(seconds) => _ = self.queue.wait(seconds),
            Step::Write => _ = self.write(),
            Step::Failover(is_complete) => {
                let [_, torn] = self.write();
                if !is_complete {
                    self.store = torn;
                }
                self.store.restore(&mut self.queue);
            }
            Step::Crash => {
                let before = self.written.clone();
                [self.store, _] = self.write();
                (self.messages, self.written) = (before.clone(), before);
                self.store.restore(&mut self.queue);
            }
            Step::Edit(options) => self.edit(options),
            Step::Retain(count) => self.retain(count),
            Step::Seek => {
                self.queue
                    .0
                    .subscription
                    .seek(&mut self.queue.0.log, sprawl_core::log::Start::Earliest)
                    .unwrap();
                for message in &mut self.messages[self.start_offset..] {
                    (message.ack_id, message.was_delivered, message.is_settled) = (None, false, false);
                    (message.due_ns, message.is_grandfathered) =
                        (message.delayed_until_ns.unwrap_or(0), false);
                }
                self.write();
                assert!(self.store.pages.is_empty(), "a seek deletes all pages");
            }
        }
        let kept_from = Progress::decode(&self.queue.state()).unwrap().kept_from() as usize;
        assert!(self.unsettled().all(|(at, _)| at >= kept_from), "retention may remove an unsettled record");
    }

    fn drain(&mut self) {
        self.queue.wait(2_000_000);
        let mut delivered = self.queue.drain();
        delivered.retain(|offset| !self.may_repeat || !self.messages[*offset].is_settled);
        assert_eq!(delivered, self.unsettled().map(|(at, _)| at).collect::<Vec<_>>());
        assert!(self.may_repeat || self.queue.0.subscription.totals().lost == 0);
        assert_eq!(self.queue.0.subscription.backlog(&self.queue.0.log, 0, 1), 0);
    }
}

proptest! {
    #[test]
    fn pages_and_turns_follow_the_model(
        in_flight_max in prop_oneof![1..5usize, Just(999)],
        held_max in prop_oneof![1..12usize, Just(999)],
        listed_retries_max in 0..4usize,
        options in options(),
        steps in prop::collection::vec(step(), 1..250),
    ) {
        let mut model = Model::new(in_flight_max, held_max, listed_retries_max, options);
        for step in steps {
            model.apply(step);
        }
        model.drain();
    }
}
