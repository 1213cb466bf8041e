//! A reference model of an SQS FIFO queue, under failovers and edits.
//!
//! The model is one list of messages. A group has leases from at most one receive, which returns its oldest
//! messages in order. Its dead letters are in order too.

use super::delays::Queue;
use super::paged_model::Store;
use super::*;
use crate::delivery::ack_request::{Ack, AckRequest};
use crate::delivery::progress::CancelResult;

/// The lease that the gateway requests for a visibility timeout of 0.
const INSTANT: i64 = 1;

fn fifo_queue(in_flight_max: usize, held_max: usize, configure: impl FnOnce(&mut Policy)) -> Queue {
    let mut queue = Queue::new(in_flight_max, held_max, false);
    queue.0.policy.is_sqs_queue = true;
    configure(&mut queue.0.policy);
    queue.0.subscription = subscription(&queue.0.log, &queue.0.policy);
    queue
}

fn send(queue: &mut Queue, groups: impl IntoIterator<Item = u8>) {
    groups.into_iter().for_each(|group| queue.publish(Some(group), 0));
    queue.wait(0);
}

/// Returns the offsets and ack ids of one pull, and whether it stopped at a limit.
fn pull(queue: &mut Queue, count: u64, lease_ns: i64, is_sqs_receive: bool) -> (Vec<(usize, Vec<u8>)>, bool) {
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    let request = PullRequest {
        messages_max: count,
        bytes_max: 1 << 30,
        lease_ns,
        form: Form::Ndjson,
        consumer: 1,
        is_prefetch: false,
        is_sqs_receive,
    };
    let mut out = Vec::new();
    let more = subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut out).more;
    let out = String::from_utf8(out).unwrap();
    let ids = out.split("\"ack_id\":\"").skip(1).map(|rest| rest.as_bytes()[..ACK_ID_LEN].to_vec());
    (ids.map(|id| (keys.open(&id).unwrap().offset as usize, id)).collect(), more)
}

fn receive(queue: &mut Queue, count: u64) -> Vec<usize> {
    pull(queue, count, LEASE, true).0.into_iter().map(|(offset, _)| offset).collect()
}

/// Applies an action as the gateway does. Returns `true` if it was accepted.
fn respond(queue: &mut Queue, ack_id: &[u8], action: AckAction) -> bool {
    let Harness { subscription, keys, now_ns, .. } = &mut queue.0;
    let request = AckRequest { accepts_late: true, ..AckRequest::new(action) };
    subscription.apply_action(keys, &request, &Ack::new(ack_id, &[]), *now_ns).is_ok()
}

fn dead(queue: &mut Queue) -> Vec<usize> {
    queue.0.subscription.dead(usize::MAX).iter().map(|it| it.offset as usize).collect()
}

fn fail_over(queue: &mut Queue, store: &mut Store) {
    queue.0.subscription.mark_all_dirty();
    store.write(queue);
    store.restore(queue);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Send(u8),
    /// The number of messages, and their lease.
    Receive(u64, i64),
    /// A pull of the HTTP API.
    Pull,
    /// Uses the latest receipt handle of an unsettled message.
    Respond(usize, AckAction),
    Cancel(usize),
    Wait(i64),
    StoreDeadLetters,
    Write,
    Failover,
    SetFair(bool),
}

fn step() -> impl Strategy<Value = Step> {
    use AckAction::{Ack, Extend, Nack};
    let actions = vec![Ack, Ack, Ack, Ack, Nack(Some(0)), Nack(Some(0)), Nack(Some(RETRY)), Extend(LEASE)];
    let lease_ns = prop_oneof![5 => Just(LEASE), 1 => Just(INSTANT)];
    prop_oneof![
        30 => (0..3u8).prop_map(Step::Send),
        14 => (prop_oneof![1..5u64, Just(10)], lease_ns).prop_map(|(count, ns)| Step::Receive(count, ns)),
        2 => Just(Step::Pull),
        30 => (any::<usize>(), prop::sample::select(actions)).prop_map(|(at, it)| Step::Respond(at, it)),
        1 => any::<usize>().prop_map(Step::Cancel),
        6 => (1..40i64).prop_map(Step::Wait),
        4 => Just(Step::StoreDeadLetters),
        5 => Just(Step::Write),
        5 => Just(Step::Failover),
        1 => prop::bool::weighted(0.3).prop_map(Step::SetFair),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    VisibleAt(i64),
    LeasedUntil(i64),
    Dead,
    Settled,
}

#[derive(Debug)]
struct Message {
    group: u8,
    state: State,
    attempts: u16,
    ack_id: Vec<u8>,
    /// The number of the pull that last leased it.
    pull: usize,
    /// Whether that lease was instant, and nothing has used its handle since.
    is_instant: bool,
    has_timed_out: bool,
}

impl Message {
    fn is_leased(&self) -> bool {
        matches!(self.state, State::LeasedUntil(_))
    }
}

struct Model {
    queue: Queue,
    store: Store,
    messages: Vec<Message>,
    pulls_count: usize,
}

impl Model {
    /// Returns the unsettled messages of a group, with their offsets.
    fn group(&self, group: u8) -> impl Iterator<Item = (usize, &Message)> {
        self.messages
            .iter()
            .enumerate()
            .filter(move |(_, it)| it.group == group && it.state != State::Settled)
    }

    fn is_exhausted(&self, message: &Message) -> bool {
        (1..=message.attempts).contains(&self.queue.0.policy.attempts_max)
    }

    /// Returns the messages that a receive may return from a group.
    fn receivable(&self, group: u8) -> Vec<usize> {
        let is_free = !self.group(group).any(|(_, it)| it.is_leased());
        let is_visible = |it: &Message| matches!(it.state, State::VisibleAt(ns) if ns <= self.queue.0.now_ns);
        let messages =
            self.group(group).take_while(|(_, it)| is_free && is_visible(it) && !self.is_exhausted(it));
        messages.map(|(offset, _)| offset).collect()
    }

    fn pull(&mut self, count: u64, lease_ns: i64, is_sqs_receive: bool) {
        let (pulled, more) = pull(&mut self.queue, count, lease_ns, is_sqs_receive);
        let offsets: Vec<usize> = pulled.iter().map(|(offset, _)| *offset).collect();
        let Policy { in_flight_max, held_max, is_fair, .. } = self.queue.0.policy;
        let is_unlimited = in_flight_max.min(held_max) > self.messages.len();
        let has_room = is_unlimited && !more && (offsets.len() as u64) < count;
        for group in 0..3 {
            let expected = self.receivable(group);
            let found: Vec<usize> =
                offsets.iter().copied().filter(|at| self.messages[*at].group == group).collect();
            assert!(expected.starts_with(&found), "got {found:?} of {expected:?}");
            assert!(!has_room || found.is_empty() == expected.is_empty(), "none of {expected:?}");
            if !is_sqs_receive {
                assert!(found.len() <= 1, "a pull got {found:?}");
            } else if is_unlimited && !is_fair && !found.is_empty() {
                let is_last = found.last() == offsets.last() && offsets.len() as u64 == count;
                assert!(found == expected || is_last, "got only {found:?} of {expected:?}");
            }
        }
        self.pulls_count += 1;
        for (offset, ack_id) in pulled {
            let message = &mut self.messages[offset];
            message.state = State::LeasedUntil(self.queue.0.now_ns + lease_ns);
            (message.ack_id, message.pull, message.is_instant) =
                (ack_id, self.pulls_count, lease_ns == INSTANT);
            message.attempts += 1;
        }
        self.note_dead(true);
        for group in (0..3).filter(|group| has_room && !self.group(*group).any(|(_, it)| it.is_leased())) {
            let first = self.group(group).next().map(|(_, it)| it);
            assert!(first.is_none_or(|it| it.state == State::Dead || !self.is_exhausted(it)), "{first:?}");
        }
    }

    fn respond(&mut self, which: usize, action: AckAction) {
        let has_handle = |it: &Message| it.attempts > 0 && it.state != State::Settled;
        let which = which % self.messages.iter().filter(|it| has_handle(it)).count().max(1);
        let Some(message) = self.messages.iter_mut().filter(|it| has_handle(it)).nth(which) else { return };
        let now_ns = self.queue.0.now_ns;
        if !respond(&mut self.queue, &message.ack_id, action) {
            let may_delete =
                message.has_timed_out && message.state != State::Dead && action == AckAction::Ack;
            assert!(!message.is_leased() && !may_delete, "{action:?} was rejected: {message:?}");
            return;
        }
        assert_ne!(message.state, State::Dead);
        (message.is_instant, message.has_timed_out) = (false, false);
        message.state = match action {
            AckAction::Nack(Some(delay_ns)) => State::VisibleAt(now_ns + delay_ns),
            AckAction::Extend(lease_ns) => State::LeasedUntil(now_ns + lease_ns),
            _ => State::Settled,
        };
        if let State::VisibleAt(ns) = &mut message.state
            && message.attempts == self.queue.0.policy.attempts_max
        {
            *ns = now_ns;
        }
    }

    fn wait(&mut self, seconds: i64) {
        self.queue.wait(seconds);
        for message in &mut self.messages {
            if matches!(message.state, State::LeasedUntil(ns) if ns <= self.queue.0.now_ns) {
                (message.state, message.has_timed_out) = (State::VisibleAt(0), true);
            }
        }
    }

    /// Checks the messages that have become dead.
    fn note_dead(&mut self, has_pulled: bool) {
        for offset in dead(&mut self.queue) {
            let message = &self.messages[offset];
            if message.state != State::Dead {
                assert!(
                    matches!(message.state, State::VisibleAt(_)) && self.is_exhausted(message),
                    "{message:?}"
                );
                assert!(has_pulled || !message.is_instant, "{offset} is dead before the next receive");
                let first_live = self.group(message.group).find(|(_, it)| it.state != State::Dead).unwrap().0;
                assert_eq!(offset, first_live, "it is dead too early");
                self.messages[offset].state = State::Dead;
            }
        }
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Send(group) => {
                send(&mut self.queue, [group]);
                self.messages.push(Message {
                    group,
                    state: State::VisibleAt(0),
                    attempts: 0,
                    ack_id: Vec::new(),
                    pull: 0,
                    is_instant: false,
                    has_timed_out: false,
                });
            }
            Step::Receive(count, lease_ns) => {
                self.pull(count, lease_ns, true);
                self.wait((lease_ns == INSTANT).into());
            }
            Step::Pull => self.pull(10, LEASE, false),
            Step::Respond(which, action) => self.respond(which, action),
            Step::Cancel(which) => {
                let offset = which % self.messages.len().max(1);
                if let Some(it) =
                    self.messages.get_mut(offset).filter(|it| matches!(it.state, State::VisibleAt(_)))
                {
                    assert_eq!(self.queue.cancel(offset, Some(it.group), None), CancelResult::Cancelled);
                    it.state = State::Settled;
                }
            }
            Step::Wait(seconds) => self.wait(seconds),
            Step::StoreDeadLetters => {
                let ((topic_id, partition), dead) = (self.queue.partition_id(), dead(&mut self.queue));
                for (offset, message) in self.messages.iter_mut().enumerate() {
                    assert_eq!(message.state == State::Dead, dead.contains(&offset), "{message:?}");
                    if message.state == State::Dead {
                        self.queue.0.subscription.settle_dead(topic_id, partition, offset as u64);
                        message.state = State::Settled;
                    }
                }
            }
            Step::Write => {
                self.store.write(&mut self.queue);
            }
            Step::Failover | Step::SetFair(_) => {
                if let Step::SetFair(is_fair) = step {
                    self.queue.0.policy.is_fair = is_fair;
                }
                fail_over(&mut self.queue, &mut self.store);
            }
        }
        self.note_dead(false);
        for group in 0..3 {
            let pulls: Vec<_> =
                self.group(group).filter(|(_, it)| it.is_leased()).map(|(_, it)| it.pull).collect();
            assert!(pulls.iter().all(|pull| *pull == pulls[0]), "group {group} has leases of {pulls:?}");
        }
        let Harness { subscription, log, .. } = &self.queue.0;
        let stats = subscription.partition_stats(log, 0, 1).next().unwrap();
        assert_eq!(stats.in_flight, self.messages.iter().filter(|it| it.is_leased()).count() as u64);
        assert!(stats.in_flight <= self.queue.0.policy.in_flight_max as u64);
        let unsettled = self.messages.iter().filter(|it| it.state != State::Settled).count();
        assert!(!stats.is_counted || stats.backlog == unsettled as u64, "{stats:?}");
        assert_eq!(subscription.totals().lost, 0);
    }

    /// Checks that a consumer that deletes everything empties the queue.
    fn drain(&mut self) {
        self.apply(Step::Wait(61));
        for _ in 0..2 * self.messages.len() + 2 {
            if self.messages.iter().all(|it| it.state == State::Settled) {
                return;
            }
            self.apply(Step::Receive(10, LEASE));
            self.apply(Step::StoreDeadLetters);
            while self.messages.iter().any(Message::is_leased) {
                let handles = self.messages.iter().filter(|it| it.attempts > 0 && it.state != State::Settled);
                let which = handles.take_while(|it| !it.is_leased()).count();
                self.apply(Step::Respond(which, AckAction::Ack));
            }
        }
        panic!("the queue is not empty: {:?}", self.messages);
    }
}

proptest! {
    #[test]
    fn a_fifo_queue_follows_the_model(
        (in_flight_max, held_max) in prop_oneof![(1..8usize, 1..20usize), Just((999, 999))],
        attempts_max in 0..4u16,
        listed_retries_max in prop_oneof![0..3usize, Just(128)],
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let queue = fifo_queue(in_flight_max, held_max, |policy| {
            (policy.attempts_max, policy.listed_retries_max) = (attempts_max, listed_retries_max);
        });
        let mut model =
            Model { queue, store: Store::default(), messages: Vec::new(), pulls_count: 0 };
        for step in steps {
            model.apply(step);
        }
        model.drain();
    }
}

#[test]
fn a_receive_leases_one_message_of_a_group_until_the_upgrade_is_finalized() {
    let mut queue = fifo_queue(99, 99, |_| {});
    send(&mut queue, [0, 1, 0, 1]);
    queue.0.log.replication.features.common_level = Some(13);
    assert_eq!(receive(&mut queue, 10), [0, 1]);
    queue.0.log.replication.features.common_level = Some(14);
    queue.wait(30);
    assert_eq!(receive(&mut queue, 10), [0, 2, 1, 3]);
}

#[test]
fn deletes_behind_a_failing_message_do_not_grow_the_progress() {
    let mut queue = fifo_queue(99, 9_999, |_| {});
    send(&mut queue, [0; 1_000]);
    for round in 0..100 {
        let (pulled, _) = pull(&mut queue, 10, LEASE, true);
        assert_eq!((pulled[0].0, pulled[1].0, pulled.len()), (0, 1 + 9 * round, 10));
        assert!(respond(&mut queue, &pulled[0].1, AckAction::Nack(Some(0))));
        assert!(pulled[1..].iter().rev().all(|(_, id)| respond(&mut queue, id, AckAction::Ack)));
    }
    assert!(queue.state().len() < 100, "{} bytes", queue.state().len());
    queue.fail_over();
    assert_eq!(receive(&mut queue, 3), [0, 901, 902]);
}

#[test]
fn messages_within_the_delay_of_their_queue_are_not_due() {
    let due_count = |queue: &mut Queue| {
        let Harness { subscription, log, now_ns, .. } = &mut queue.0;
        let summary = subscription.summarize(log, 0..1, 0, *now_ns);
        let due = subscription.due_count(log, 0, 1, *now_ns);
        let due = due.saturating_sub(subscription.withheld_count(log, 0..1, *now_ns).0);
        assert_eq!(summary.waiting + summary.counts.leased, due);
        due
    };
    let mut queue = fifo_queue(999, 999, |policy| {
        (policy.delay_ns, policy.listed_retries_max) = (900 * SECOND, 2);
    });
    send(&mut queue, [0]);
    queue.wait(500);
    send(&mut queue, [0, 1, 2, 3, 4, 4]);
    assert_eq!(due_count(&mut queue), 0);
    queue.wait(400);
    assert_eq!(due_count(&mut queue), 1);
    let (pulled, _) = pull(&mut queue, 10, 900 * SECOND, true);
    assert_eq!((pulled.len(), due_count(&mut queue)), (1, 1));
    send(&mut queue, [4, 5]);
    queue.wait(60);
    assert_eq!(due_count(&mut queue), 1);
    assert!(respond(&mut queue, &pulled[0].1, AckAction::Ack));
    assert_eq!(due_count(&mut queue), 0);

    queue.0.policy.delay_ns = 100 * SECOND;
    fail_over(&mut queue, &mut Store::default());
    let mut offsets: Vec<usize> = (0..3).flat_map(|_| receive(&mut queue, 10)).collect();
    offsets.sort_unstable();
    assert_eq!(offsets, [1, 2, 3, 4, 5, 6], "a shorter delay applies at once");
}
