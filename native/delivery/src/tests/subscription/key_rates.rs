//! A key gets one allowance of deliveries, whatever makes its records deliverable.

use super::delays::Queue;
use super::*;

const MS: i64 = 1_000_000;

/// Creates a fair queue in which each key gets one delivery per second.
fn limited_queue(by_key: bool) -> Queue {
    let mut queue = Queue::new(100_000, 1 << 20, false);
    queue.0.policy = Policy { by_key, is_fair: true, key_interval_ns: SECOND, ..queue.0.policy };
    queue.fail_over();
    queue
}

fn publish_to(queue: &mut Queue, topic: &[u8], key: &[u8]) {
    let Harness { log, now_ns, .. } = &mut queue.0;
    let (topic, record) = (log.topic(topic).unwrap(), NewRecord { key: Some(key), ..NewRecord::default() });
    log.publish(topic, &record, &Options::default(), *now_ns).unwrap();
}

#[test]
fn keys_are_limited_separately_and_records_without_a_key_are_not() {
    for by_key in [false, true] {
        let mut queue = limited_queue(by_key);
        for key in [Some(1), Some(1), Some(1), Some(2), None, None] {
            queue.publish(key, 0);
        }
        assert_eq!(queue.drain(), [0, 3, 4, 5]);
        let (now_ns, id) = (queue.0.now_ns, queue.partition_id());
        assert_eq!(queue.0.subscription.due_ns(), now_ns + SECOND);
        let (state, _) = queue.0.subscription.state_of(id, 1, Some(&[1]), None, now_ns).unwrap();
        assert_eq!((state.name, state.attempts, state.until_ns), ("key_rate", 0, now_ns + SECOND));
        assert_eq!(queue.0.subscription.summarize(&queue.0.log, 0..1, 1, now_ns).throttled_keys, 1);
        let held = queue.0.subscription.partition_stats(&queue.0.log, 0, 1).next().unwrap().held;
        assert_eq!(held, u64::from(by_key));
        assert!(queue.wait(1));
        assert_eq!(queue.drain(), [1]);
        assert!(queue.wait(60));
        assert_eq!(queue.drain(), [2]);
    }
}

#[test]
fn the_limit_holds_for_a_key_whose_queue_is_empty_between_jobs() {
    let mut queue = limited_queue(false);
    for offset in 0..5 {
        queue.publish(Some(1), 0);
        if offset > 0 {
            assert!(queue.drain().is_empty());
            assert!(queue.wait(1));
        }
        assert_eq!(queue.drain(), [offset]);
    }
}

#[test]
fn delays_retries_and_released_records_share_the_allowance() {
    let mut queue = limited_queue(false);
    (0..4).for_each(|at| queue.publish(Some(1), at % 2));
    let mut actions = vec![AckAction::Nack(Some(0)), AckAction::Defer(0), AckAction::Nack(Some(SECOND))];
    for _ in 0..7 {
        let pulled = queue.pull(10);
        assert_eq!(pulled.len(), 1);
        queue.respond(&pulled[0].1, actions.pop().unwrap_or(AckAction::Ack));
        assert!(queue.pull(10).is_empty());
        queue.wait(1);
    }
    assert_eq!(queue.0.subscription.partitions.backlog(&queue.0.log, 0, 1), 0);
}

#[test]
fn expired_records_use_no_tokens() {
    let mut queue = limited_queue(false);
    (0..5).for_each(|_| queue.publish_with_ttl(Some(1), 0, Some(2)));
    queue.publish(Some(1), 0);
    assert_eq!(queue.drain(), [0]);
    queue.wait(3);
    assert_eq!(queue.drain(), [5]);
}

#[test]
fn partitions_take_turns_with_the_allowance_of_a_key() {
    let mut queue = limited_queue(false);
    queue.0.log.put_topic(b"jobs.b", &Config::default(), queue.0.now_ns).unwrap();
    queue.0.subscription.adopt_all(&queue.0.log);
    for topic in [b"jobs.a", b"jobs.b"] {
        (0..20).for_each(|_| publish_to(&mut queue, topic, b"key"));
    }
    let mut offsets = Vec::new();
    for _ in 0..1_000 {
        offsets.extend(queue.drain());
        queue.0.now_ns += 10 * MS;
    }
    // Both partitions start to wait at the same time, so the first one also gets the second token.
    assert_eq!(offsets, [0, 1, 0, 2, 1, 3, 2, 4, 3, 5]);
}

#[test]
fn throttled_keys_cause_no_work_and_no_write() {
    const KEYS: usize = 50_000;
    let mut queue = limited_queue(false);
    (0..2 * KEYS).for_each(|at| publish_to(&mut queue, b"jobs.a", &(at % KEYS).to_le_bytes()));
    assert_eq!(queue.drain().len(), KEYS);
    let state = queue.state();
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    assert_eq!(subscription.summarize(log, 0..1, 1, *now_ns).throttled_keys, KEYS as u64);
    assert_eq!(subscription.due_ns(), *now_ns + SECOND);
    let request = PullRequest {
        is_prefetch: false,
        is_sqs_receive: false,
        messages_max: 1,
        bytes_max: 1 << 20,
        lease_ns: LEASE,
        form: Form::Ndjson,
        consumer: 1,
    };
    let pulled = subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut Vec::new());
    assert_eq!((pulled.messages, pulled.more), (0, false));
    assert_eq!(queue.state(), state);
    assert!(queue.wait(1));
    assert_eq!(queue.drain().len(), KEYS);
}
