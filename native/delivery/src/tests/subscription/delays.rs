//! Delayed records are never early, hold their key only once due, and survive failovers in a small progress record.

use super::*;
use crate::delivery::progress::CancelResult;
use crate::limits::{PROGRESS_BYTES_MAX, SUBSCRIPTION_OPEN_MAX};

/// A subscription to a single partition.
pub struct Queue(pub Harness);

impl Queue {
    pub fn new(in_flight_max: usize, held_max: usize, drops_oldest: bool) -> Self {
        let mut harness = Harness::with_held(in_flight_max, held_max, true, drops_oldest);
        harness.log = new_log(1 << 25);
        harness.log.put_topic(b"jobs.a", &Config::default(), harness.now_ns).unwrap();
        harness.subscription = subscription(&harness.log, &harness.policy);
        Self(harness)
    }

    pub fn publish(&mut self, key: Option<u8>, delay_s: i64) {
        self.publish_with_ttl(key, delay_s, None);
    }

    pub fn publish_with_ttl(&mut self, key: Option<u8>, delay_s: i64, ttl_s: Option<u32>) {
        let Harness { log, now_ns, .. } = &mut self.0;
        let delay = format!("sprawl-delay={delay_s}");
        let headers = [(&b""[..], delay.as_bytes())];
        let key = key.as_ref().map(std::slice::from_ref);
        let record =
            NewRecord { key, ttl_s, headers: &headers[..usize::from(delay_s > 0)], ..NewRecord::default() };
        let topic = log.topic(b"jobs.a").unwrap();
        log.publish(topic, &record, &Options::default(), *now_ns).unwrap();
    }

    /// Leases up to `count` records for longer than any test, and returns their offsets and ack ids.
    pub fn pull(&mut self, count: u64) -> Vec<(usize, Vec<u8>)> {
        let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut self.0;
        let mut request = PullRequest {
            is_prefetch: false,
            is_sqs_receive: false,
            messages_max: count,
            bytes_max: 1 << 30,
            lease_ns: 1_000_000 * SECOND,
            form: Form::Ndjson,
            consumer: 1,
        };
        let mut out = Vec::new();
        while request.messages_max > 0 {
            let pulled = subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut out);
            request.messages_max = if pulled.more { request.messages_max - pulled.messages } else { 0 };
        }
        let out = String::from_utf8(out).unwrap();
        let ids = out.split("\"ack_id\":\"").skip(1).map(|rest| rest.as_bytes()[..ACK_ID_LEN].to_vec());
        ids.map(|id| (keys.open(&id).unwrap().offset as usize, id)).collect()
    }

    pub fn respond(&mut self, ack_id: &[u8], action: AckAction) {
        self.0.subscription.acknowledge(&self.0.keys, ack_id, action, self.0.now_ns).unwrap();
    }

    pub fn cancel(&mut self, offset: usize, key: Option<u8>, due_ns: Option<i64>) -> CancelResult {
        let Harness { subscription, log, now_ns, .. } = &mut self.0;
        let topic = log.topic(b"jobs.a").unwrap();
        let key = key.as_ref().map(std::slice::from_ref);
        subscription.cancel((log.topics().get(topic).id, 0), offset as u64, key, due_ns, *now_ns).unwrap()
    }

    /// Acknowledges everything that is deliverable and returns the sorted offsets.
    pub fn drain(&mut self) -> Vec<usize> {
        let mut offsets = Vec::new();
        loop {
            let pulled = self.pull(1_000);
            if pulled.is_empty() {
                offsets.sort_unstable();
                return offsets;
            }
            for (offset, ack_id) in pulled {
                self.respond(&ack_id, AckAction::Ack);
                offsets.push(offset);
            }
        }
    }

    /// Returns `true` if waiting consumers would be woken.
    pub fn wait(&mut self, seconds: i64) -> bool {
        self.0.log.end_tick(self.0.now_ns);
        self.0.now_ns += seconds * SECOND;
        self.0.subscription.expire(self.0.now_ns)
    }

    pub fn partition_id(&self) -> (u64, u16) {
        let topics = self.0.log.topics();
        (topics.get(topics.known_matching(b"jobs.a").next().unwrap()).id, 0)
    }

    pub fn state(&self) -> Vec<u8> {
        self.0.subscription.states().remove(0).2
    }

    pub fn restore(&mut self, state: &[u8]) {
        self.inherit(state, &[]);
    }

    pub fn inherit(&mut self, state: &[u8], leases: &[u8]) {
        let Harness { log, policy, .. } = &self.0;
        let mut next = subscription(log, policy);
        let topic_id = self.0.subscription.states()[0].0;
        next.restore(log, topic_id, 0, Progress::inherit(state, leases).unwrap());
        self.0.subscription = next;
    }

    pub fn fail_over(&mut self) {
        self.restore(&self.state());
    }

    fn delayed(&self) -> u64 {
        self.0.subscription.partition_stats(&self.0.log, 0, 1).map(|row| row.delayed).sum()
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Publish(Option<u8>, i64),
    Pull(u64),
    /// Acknowledge a leased record, or nack it for some seconds.
    Respond(usize, Option<i64>),
    /// Cancel an unsettled record.
    Cancel(usize),
    Wait(i64),
    Failover,
}

fn step() -> impl Strategy<Value = Step> {
    let delay_s = prop_oneof![3 => Just(0), 3 => 1..30i64, 1 => Just(900)];
    prop_oneof![
        6 => (prop::option::of(0..3u8), delay_s).prop_map(|(key, delay_s)| Step::Publish(key, delay_s)),
        4 => prop_oneof![1..4u64, Just(1_000)].prop_map(Step::Pull),
        5 => (any::<usize>(), prop::option::weighted(0.3, 0..20i64)).prop_map(|(at, s)| Step::Respond(at, s)),
        2 => any::<usize>().prop_map(Step::Cancel),
        2 => (1..12i64).prop_map(Step::Wait),
        2 => Just(Step::Failover),
    ]
}

/// The ordering key and due time of each unsettled offset.
type Unsettled = BTreeMap<usize, (Option<u8>, i64)>;

fn is_deliverable(unsettled: &Unsettled, offset: usize, now_ns: i64) -> bool {
    unsettled.get(&offset).is_some_and(|(key, due_ns)| {
        *due_ns <= now_ns && (key.is_none() || unsettled.range(..offset).all(|(_, other)| other.0 != *key))
    })
}

proptest! {
    #[test]
    fn delays_and_retries_follow_the_model(
        in_flight_max in prop_oneof![1..5usize, Just(999)],
        held_max in prop_oneof![1..20usize, Just(999)],
        steps in prop::collection::vec(step(), 1..200),
    ) {
        let mut queue = Queue::new(in_flight_max, held_max, false);
        let (mut unsettled, mut leased, mut end) = (Unsettled::new(), Vec::new(), 0);
        let (mut delays, mut keys) = (Vec::new(), Vec::new());
        for step in steps {
            let now_ns = queue.0.now_ns;
            match step {
                Step::Publish(key, delay_s) => {
                    queue.publish(key, delay_s);
                    unsettled.insert(end, (key.filter(|_| delay_s == 0), now_ns + delay_s * SECOND));
                    delays.push((delay_s > 0).then_some(now_ns + delay_s * SECOND));
                    keys.push(key);
                    end += 1;
                }
                Step::Pull(count) => {
                    for (offset, ack_id) in queue.pull(count) {
                        prop_assert!(is_deliverable(&unsettled, offset, now_ns), "{offset} is early or repeated");
                        let has_same_key = |(at, _): &(usize, _)| keys[offset].is_some() && keys[*at] == keys[offset];
                        prop_assert!(!leased.iter().any(has_same_key), "{offset} runs beside its key");
                        unsettled.get_mut(&offset).unwrap().1 = i64::MAX;
                        leased.push((offset, ack_id));
                    }
                    prop_assert!(leased.len() <= in_flight_max);
                    if count == 1_000 && held_max == 999 && leased.len() < in_flight_max {
                        // A key is taken by a lease, or by a record that waits for a retry.
                        let takes_key = |at: usize, ns: i64| ns > now_ns && delays[at] != Some(ns);
                        let is_free = |key: Option<u8>| {
                            key.is_none() || !unsettled.iter().any(|(at, it)| keys[*at] == key && takes_key(*at, it.1))
                        };
                        let is_missed = |at: &usize| is_deliverable(&unsettled, *at, now_ns) && is_free(keys[*at]);
                        prop_assert_eq!((0..end).find(is_missed), None);
                        prop_assert_eq!(queue.0.subscription.partitions.backlog(&queue.0.log, 0, 1), unsettled.len() as u64);
                        let next_ns = unsettled.values().map(|it| it.1).filter(|ns| *ns > now_ns).min();
                        prop_assert!(queue.0.subscription.due_ns() <= next_ns.unwrap_or(i64::MAX));
                    }
                }
                Step::Respond(..) if leased.is_empty() => {}
                Step::Respond(which, retry_s) => {
                    let (offset, ack_id) = leased.remove(which % leased.len());
                    queue.respond(&ack_id, retry_s.map_or(AckAction::Ack, |s| AckAction::Nack(Some(s * SECOND))));
                    let (key, _) = unsettled.remove(&offset).unwrap();
                    unsettled.extend(retry_s.map(|s| (offset, (key, now_ns + s * SECOND))));
                }
                Step::Cancel(_) if unsettled.is_empty() => {}
                Step::Cancel(which) => {
                    let (&offset, &(key, _)) = unsettled.iter().nth(which % unsettled.len()).unwrap();
                    // `job_model` covers the cancellation of leased records.
                    if leased.iter().all(|(at, _)| *at != offset) {
                        prop_assert_eq!(queue.cancel(offset, key, delays[offset]), CancelResult::Cancelled);
                        unsettled.remove(&offset);
                    }
                }
                Step::Wait(seconds) => _ = queue.wait(seconds),
                Step::Failover => queue.fail_over(),
            }
            let kept_from = Progress::decode(&queue.state()).unwrap().kept_from() as usize;
            prop_assert_eq!(unsettled.range(..kept_from).next(), None);
        }
        queue.wait(2_000_000);
        prop_assert_eq!(queue.drain(), unsettled.into_keys().collect::<Vec<_>>());
        prop_assert_eq!((queue.0.subscription.totals().lost, queue.delayed()), (0, 0));
    }
}

#[test]
fn one_pull_passes_cancelled_records_that_were_evicted_behind_their_key() {
    let mut queue = Queue::new(100, 1, false);
    (0..5).for_each(|_| queue.publish(Some(0), 0));
    let (_, first) = queue.pull(100).remove(0);
    assert!((1..4).all(|offset| queue.cancel(offset, Some(0), None) == CancelResult::Cancelled));
    queue.respond(&first, AckAction::Ack);
    assert_eq!(queue.drain(), [4]);
}

#[test]
fn progress_stays_small_when_pending_and_settled_records_interleave() {
    for stride in [2, 300] {
        let mut queue = Queue::new(100, 99, false);
        let delay_s = |at: usize| i64::try_from(1 + at * 7_919 % 13).unwrap() * i64::from(at % stride == 1);
        (0..20_000).for_each(|at| queue.publish(None, delay_s(at)));
        for second in 0..=13 {
            assert_eq!(queue.drain(), (0..20_000).filter(|at| delay_s(*at) == second).collect::<Vec<_>>());
            assert!(queue.state().len() < 200, "{} bytes", queue.state().len());
            if second % 5 == 0 {
                queue.fail_over();
            }
            assert_eq!(queue.delayed(), (0..20_000).filter(|at| delay_s(*at) > second).count() as u64);
            assert_eq!(queue.wait(1), second < 13);
        }
    }
}

#[test]
fn an_ack_for_an_unpersisted_delivery_is_kept() {
    let mut queue = Queue::new(9, 99, false);
    queue.publish(None, 1);
    assert!(queue.drain().is_empty());
    let state = queue.state();
    queue.publish(None, 2);
    queue.wait(2);
    let (_, ack_id) = queue.pull(9).remove(1);
    queue.restore(&state);
    queue.respond(&ack_id, AckAction::Ack);
    // The new leader's clock is behind, so it schedules the acknowledged record.
    queue.0.now_ns -= SECOND;
    assert_eq!(queue.drain(), [0]);
    queue.fail_over();
    queue.wait(5);
    assert!(queue.drain().is_empty());
}

#[test]
fn a_count_limit_removes_pending_records_only_long_after_they_are_due() {
    for (fails_over, is_late) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut queue = Queue::new(9, 99, false);
        (0..5).for_each(|_| queue.publish(None, 60));
        assert!(queue.drain().is_empty());
        if fails_over {
            queue.fail_over();
        }
        queue.publish(None, 60);
        let config = Config { retention_count: 1, ..Config::default() };
        queue.0.log.put_topic(b"jobs.a", &config, queue.0.now_ns).unwrap();
        queue.wait(if is_late { 900 } else { 60 });
        queue.0.log.sweep(queue.0.now_ns);
        let expected = if is_late { (vec![5], 5) } else { ((0..6).collect(), 0) };
        assert_eq!((queue.drain(), queue.0.subscription.totals().lost), expected);
    }
}

#[test]
fn drop_oldest_keeps_delayed_records() {
    let mut queue = Queue::new(2, 99, true);
    for delay_s in [0, 5, 5, 5, 0, 0, 0] {
        queue.publish(None, delay_s);
    }
    assert_eq!(queue.drain(), [5, 6]);
    queue.fail_over();
    (0..4).for_each(|_| queue.publish(None, 0));
    queue.wait(2);
    assert_eq!(queue.drain(), [9, 10]);
    queue.wait(3);
    assert_eq!((queue.drain(), queue.0.subscription.totals().dropped), (vec![1, 2, 3], 4));
}

#[test]
fn drop_oldest_skips_a_long_backlog_behind_a_pending_delay_in_one_pull() {
    let mut queue = Queue::new(2, 99, true);
    queue.publish(None, 900);
    assert!(queue.drain().is_empty());
    (0..60_000).for_each(|_| queue.publish(Some(1), 0));
    queue.wait(2);
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    let (form, lease_ns) = (Form::Ndjson, LEASE);
    let request = PullRequest {
        messages_max: 9,
        bytes_max: 1 << 20,
        lease_ns,
        form,
        consumer: 1,
        is_prefetch: false,
        is_sqs_receive: false,
    };
    assert_eq!(subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut Vec::new()).messages, 1);
    queue.wait(900);
    assert_eq!(queue.drain(), [0, 59_999, 60_000]);
}

#[test]
fn drop_oldest_keeps_a_burst_that_idle_consumers_take_in_time() {
    for key in [None, Some(1)] {
        let mut queue = Queue::new(2, 99, true);
        assert!(queue.drain().is_empty());
        (0..9).for_each(|_| queue.publish(key, 0));
        assert_eq!((queue.drain(), queue.0.subscription.totals().dropped), ((0..9).collect(), 0));
    }
}

#[test]
fn drop_oldest_drops_a_burst_once_consumers_are_too_slow() {
    let mut queue = Queue::new(2, 99, true);
    assert!(queue.drain().is_empty());
    (0..9).for_each(|_| queue.publish(None, 0));
    assert_eq!((queue.pull(9).len(), queue.pull(9).len()), (2, 0));
    assert!(queue.wait(2), "a waiting consumer is woken");
    assert_eq!((queue.drain(), queue.0.subscription.totals().dropped), (vec![7, 8], 7));
    // An idle period does not protect a backlog that has grown old since.
    (0..9).for_each(|_| queue.publish(None, 0));
    queue.wait(2);
    assert_eq!(queue.drain(), [16, 17]);
}

#[test]
fn the_largest_list_of_retries_fits_a_record() {
    let policy = Queue::new(1, 99, false).0.policy;
    let mut progress = Progress::new(0);
    for at in 0..u32::try_from(SUBSCRIPTION_OPEN_MAX).unwrap() {
        // Random gaps, attempt counts and delays of up to a year defeat the compression.
        let random = xxhash_rust::xxh3::xxh3_64(&at.to_le_bytes());
        let offset = (u64::from(at) << 30) + (random >> 34);
        let last_ns = i64::try_from(random % 31_000_000 + 1).unwrap() * SECOND;
        progress.offer(&policy, offset, 0, 0);
        for delay_ns in (0..random % 21).map(|_| 0).chain([last_ns]) {
            let attempt = progress.open.deliver(offset, 1, 1).delivered;
            progress.defer(&policy, offset, attempt, delay_ns, 0).unwrap();
        }
    }
    let state = progress.encode(&policy);
    assert!(state.len() <= PROGRESS_BYTES_MAX, "{} bytes", state.len());
    assert_eq!(Progress::decode(&state).unwrap().encode(&policy), state);
    assert!(Progress::decode(&state[..state.len() - 1]).is_none());
}

#[test]
fn many_restored_retries_are_never_early_and_under_a_second_late() {
    let policy = Queue::new(1, 99, false).0.policy;
    let due_ns = |offset: u64| i64::try_from(offset * 7_919 % 20_000 + 1).unwrap() * 999_983;
    let retries = || (0..75_000).filter(|offset| offset % 3 != 0);
    let mut progress = Progress::new(0);
    for offset in retries() {
        assert!(progress.has_room(&policy));
        progress.offer(&policy, offset, offset, 0);
        progress.open.deliver(offset, 1, 1);
        progress.defer(&policy, offset, 1, due_ns(offset), 0).unwrap();
    }
    for _ in 0..2 {
        let state = progress.encode(&policy);
        assert!(state.len() <= crate::limits::TOPIC_STATE_BYTES_MAX);
        progress = Progress::inherit(&state, &[]).unwrap();
        for offset in progress.next()..75_000 {
            progress.offer(&policy, offset, offset, 0);
        }
    }
    let mut delivered = std::collections::BTreeSet::new();
    for now_ns in (0..=40).map(|step| step * SECOND / 2) {
        progress.expire(&policy, now_ns);
        while let Some(offset) = progress.open.first_ready(0) {
            assert!((0..SECOND).contains(&(now_ns - due_ns(offset))));
            assert_eq!(progress.open.deliver(offset, i64::MAX, 1).delivered, 2);
            progress.settle(offset);
            delivered.insert(offset);
        }
    }
    assert!(delivered.into_iter().eq(retries()));
}

#[test]
fn a_removed_record_causes_no_read_of_the_delayed_ones() {
    let mut queue = Queue::new(1_000, 99, false);
    queue.publish(None, 3_600);
    queue.wait(0);
    queue.publish_with_ttl(None, 0, Some(1));
    queue.wait(0);
    for _ in 0..100 {
        (0..500).for_each(|_| queue.publish(None, 3_600));
        queue.wait(0);
    }
    assert_eq!(queue.drain(), [1]);
    queue.wait(5);
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    log.expire(*now_ns);
    assert!(!subscription.reconcile(log, (clock, encoded, keys), 0..1, *now_ns).more);
}
