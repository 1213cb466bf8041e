//! Job state across crashes, and the cost of many leases.

use super::delays::Queue;
use super::paged_model::Store;
use super::*;
use crate::delivery::ack_request::{Ack, AckRequest};
use crate::delivery::progress::{CancelResult, RecordState, Settlement};
use crate::log::Start;

/// A consumer id that stands for a worker's name.
pub const WORKER: u32 = 1 << 31 | 7;

pub struct Delivery {
    pub offset: usize,
    pub ack_id: Vec<u8>,
    pub text: String,
}

/// Leases up to `count` records for [`LEASE`].
pub fn pull(queue: &mut Queue, count: u64, is_prefetch: bool) -> Vec<Delivery> {
    let Harness { subscription, log, clock, encoded, keys, now_ns, .. } = &mut queue.0;
    let (form, mut out) = (Form::Ndjson, Vec::new());
    let mut request = PullRequest {
        messages_max: count,
        bytes_max: 1 << 30,
        lease_ns: LEASE,
        form,
        consumer: WORKER,
        is_prefetch,
        is_sqs_receive: false,
    };
    while request.messages_max > 0 {
        let pulled = subscription.pull(log, clock, encoded, keys, &request, *now_ns, &mut out);
        request.messages_max = if pulled.more { request.messages_max - pulled.messages } else { 0 };
    }
    let parse = |text: &str| {
        let ack_id = text.split_once("\"ack_id\":\"").unwrap().1.as_bytes()[..ACK_ID_LEN].to_vec();
        Delivery { offset: keys.open(&ack_id).unwrap().offset as usize, ack_id, text: text.into() }
    };
    String::from_utf8(out).unwrap().lines().map(parse).collect()
}

pub fn state_of(queue: &Queue, offset: usize, key: Option<u8>, due_ns: Option<i64>) -> RecordState {
    let key = key.as_ref().map(std::slice::from_ref);
    queue.0.subscription.state_of(queue.partition_id(), offset as u64, key, due_ns, queue.0.now_ns).unwrap().0
}

fn settlements(queue: &Queue, count: usize) -> Vec<Option<Settlement>> {
    (0..count).map(|offset| state_of(queue, offset, None, None).settlement).collect()
}

fn with_jobs(mut queue: Queue, count: usize) -> Queue {
    (0..count).for_each(|_| queue.publish(None, 0));
    queue.wait(1);
    queue
}

fn restart(queue: &mut Queue, store: &mut Store) {
    queue.0.subscription.mark_all_dirty();
    store.write(queue);
    store.restore(queue);
}

fn nack(queue: &mut Queue, ack_id: &[u8], reason: &str) {
    let Harness { subscription, keys, now_ns, .. } = &mut queue.0;
    let request = AckRequest { reason: reason.into(), ..AckRequest::new(AckAction::Nack(Some(LEASE))) };
    subscription.apply_action(keys, &request, &Ack::new(ack_id, &[]), *now_ns).unwrap();
}

#[test]
fn only_the_holder_of_the_latest_lease_can_start_after_a_crash() {
    let mut queue = with_jobs(Queue::new(9, 9, false), 1);
    let before = queue.state();
    let lost = pull(&mut queue, 1, true).remove(0);
    queue.restore(&before);
    queue.wait(1);
    let current = pull(&mut queue, 1, true).remove(0);
    restart(&mut queue, &mut Store::default());
    let Harness { subscription, keys, now_ns, .. } = &mut queue.0;
    for action in [AckAction::Start(LEASE), AckAction::Nack(None)] {
        assert_eq!(subscription.acknowledge(keys, &lost.ack_id, action, *now_ns), Err(AckError::Stale));
    }
    queue.respond(&current.ack_id, AckAction::Start(LEASE));
}

#[test]
fn a_cancellation_is_uncertain_for_one_lease_after_a_crash() {
    let mut queue = with_jobs(Queue::new(9, 9, false), 2);
    let (now_ns, due_ns) = (queue.0.now_ns, queue.0.now_ns + 900 * SECOND);
    queue.publish(None, 900);
    queue.wait(0);
    queue.0.subscription.partitions.mark_recovered(&queue.0.log, None, now_ns, now_ns + LEASE);
    let mut queue = with_jobs(queue, 1);
    queue.fail_over();
    for _ in 0..2 {
        assert_eq!(queue.cancel(0, None, None), CancelResult::Uncertain);
        assert_eq!(queue.cancel(2, None, Some(due_ns)), CancelResult::Cancelled);
        assert_eq!(queue.cancel(3, None, None), CancelResult::Cancelled);
    }
    queue.wait(30);
    assert_eq!(queue.cancel(1, None, None), CancelResult::Cancelled);
    assert!(queue.drain().is_empty());
}

#[test]
fn a_seek_tells_skipped_jobs_from_acknowledged_ones() {
    use Settlement::{Acknowledged, Skipped};
    let mut queue = with_jobs(Queue::new(9, 9, false), 5);
    let leased = pull(&mut queue, 3, false);
    queue.respond(&leased[1].ack_id, AckAction::Ack);
    queue.0.subscription.seek(&mut queue.0.log, Start::Offset(4)).unwrap();
    restart(&mut queue, &mut Store::default());
    assert_eq!(
        settlements(&queue, 5),
        [Some(Skipped), Some(Acknowledged), Some(Skipped), Some(Skipped), None]
    );
    queue.0.subscription.seek(&mut queue.0.log, Start::Offset(3)).unwrap();
    assert_eq!(queue.drain(), [3, 4]);
    assert_eq!(settlements(&queue, 4)[2..], [Some(Skipped), Some(Acknowledged)]);
}

#[test]
fn a_seek_knows_the_jobs_that_it_skips_behind_a_blocked_key() {
    use Settlement::{Acknowledged, Skipped};
    let keys = [1, 1, 2, 1, 3, 1, 1];
    let causes = |queue: &Queue| {
        let found = keys.iter().enumerate().map(|(at, key)| state_of(queue, at, Some(*key), None).settlement);
        found.collect::<Vec<_>>()
    };
    // The backlog is evicted, or restored and not replayed.
    for (held_max, is_restored) in [(1, false), (9, true)] {
        let (mut queue, mut store) = (Queue::new(9, held_max, false), Store::default());
        for key in keys {
            queue.publish(Some(key), 0);
        }
        for job in pull(&mut queue, 9, false).iter().filter(|job| job.offset > 0) {
            queue.respond(&job.ack_id, AckAction::Ack);
        }
        if is_restored {
            restart(&mut queue, &mut store);
        }
        queue.0.subscription.seek(&mut queue.0.log, Start::Latest).unwrap();
        restart(&mut queue, &mut store);
        assert_eq!(causes(&queue), keys.map(|key| Some(if key == 1 { Skipped } else { Acknowledged })));
        queue.0.subscription.seek(&mut queue.0.log, Start::Offset(5)).unwrap();
        assert_eq!(queue.drain(), [5, 6]);
        restart(&mut queue, &mut store);
        assert_eq!(causes(&queue)[3..], [Skipped, Acknowledged, Acknowledged, Acknowledged].map(Some));
    }
}

#[test]
fn delayed_jobs_wait_for_their_key_in_due_order_without_using_the_limit() {
    let mut queue = Queue::new(2, 9, false);
    for delay_s in [0, 0, 9, 3, 6] {
        queue.publish(Some(1), delay_s);
    }
    let mut running = pull(&mut queue, 9, false).remove(0);
    queue.wait(10);
    queue.publish(None, 0);
    let unrelated = pull(&mut queue, 9, false);
    assert_eq!(unrelated.iter().map(|it| it.offset).collect::<Vec<_>>(), [5]);
    queue.respond(&unrelated[0].ack_id, AckAction::Ack);
    for expected in [3, 4, 2, 1] {
        queue.respond(&running.ack_id, AckAction::Ack);
        let mut next = pull(&mut queue, 9, false);
        running = next.remove(0);
        assert_eq!((running.offset, next.len()), (expected, 0));
    }
}

#[test]
fn an_unread_delayed_job_is_due_once_it_is_promoted() {
    for is_counted_before in [false, true] {
        let mut queue = Queue::new(9, 9, false);
        queue.publish(None, 900);
        let (partition_id, due_ns) = (queue.partition_id(), queue.0.now_ns + 900 * SECOND);
        queue.wait(1);
        let Harness { subscription, log, now_ns, .. } = &mut queue.0;
        assert!(!is_counted_before || subscription.due_count(log, 0, 1, *now_ns) == 0);
        assert!(subscription.promote(partition_id, 0, Some(due_ns), *now_ns));
        assert_eq!(subscription.due_count(log, 0, 1, *now_ns), 1);
        queue.fail_over();
        assert_eq!(queue.0.subscription.due_count(&queue.0.log, 0, 1, queue.0.now_ns), 1);
    }
}

#[test]
fn dropped_jobs_are_not_acknowledged() {
    let mut queue = with_jobs(Queue::new(2, 9, true), 5);
    assert_eq!(queue.drain(), [3, 4]);
    restart(&mut queue, &mut Store::default());
    let expected = [[Some(Settlement::Dropped); 3].as_slice(), &[Some(Settlement::Acknowledged); 2]].concat();
    assert_eq!(settlements(&queue, 5), expected);
}

#[test]
fn old_cancellations_outlast_a_restart_and_a_seek() {
    let (mut queue, mut store) = (with_jobs(Queue::new(9, 9, false), 2_001), Store::default());
    assert!((0..2_000).all(|offset| queue.cancel(offset, None, None) == CancelResult::Cancelled));
    for _ in 0..2 {
        assert_eq!(queue.drain(), [2_000]);
        restart(&mut queue, &mut store);
        queue.0.subscription.seek(&mut queue.0.log, Start::Earliest).unwrap();
        restart(&mut queue, &mut store);
    }
}

#[test]
fn long_errors_do_not_lengthen_the_progress_record() {
    let (mut queue, mut store) = (with_jobs(Queue::new(999, 9, false), 500), Store::default());
    for Delivery { offset, ack_id, .. } in pull(&mut queue, 500, false) {
        nack(&mut queue, &ack_id, &format!("{offset:01024}"));
        store.write(&mut queue);
        assert!(store.record().len() < 8_000, "{} bytes", store.record().len());
    }
    store.restore(&mut queue);
    assert_eq!(
        queue.0.subscription.partitions.last_error(queue.partition_id(), 7),
        Some(&*format!("{:01024}", 7))
    );
}

#[test]
fn the_cost_of_an_ack_does_not_grow_with_the_leases() {
    let bytes_per_ack = |count: usize| {
        let (mut queue, mut store) =
            (with_jobs(Queue::new(50_000, 9, false), count + 1_000), Store::default());
        let mut leased = Vec::new();
        for _ in 0..count {
            queue.0.now_ns += 1_000;
            leased.extend(pull(&mut queue, 1, true));
        }
        store.write(&mut queue);
        store.written_bytes = 0;
        for round in 0..1_000 {
            queue.respond(&leased.swap_remove(round * 7_919 % count).ack_id, AckAction::Ack);
            leased.extend(pull(&mut queue, 1, true));
            store.write(&mut queue);
        }
        store.restore(&mut queue);
        assert!(pull(&mut queue, 1, true).is_empty());
        for Delivery { ack_id, .. } in leased {
            queue.respond(&ack_id, AckAction::Ack);
        }
        let bytes = store.written_bytes / 1_000;
        store.write(&mut queue);
        assert!(store.pages.is_empty() && store.record().len() < 100);
        bytes
    };
    let (few, many) = (bytes_per_ack(1_000), bytes_per_ack(20_000));
    assert!(many < 2_000 && many < few * 5 / 4, "{few} and {many} bytes");
}
