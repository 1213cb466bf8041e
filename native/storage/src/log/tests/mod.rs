//! Edge cases of the log. Randomized tests are in `tests/integration/log.rs`.

pub(super) mod cloud_totals;
mod imports;
mod oldest_record;

use super::*;
use crate::batch::Builder;
use crate::batch::Record;
use crate::envelope::ENVELOPE_LEN;
use crate::limits::TTL_HISTORY_MAX;
use crate::log::Producer;
use crate::log::verified_entries::parsed;
use crate::log::{DiskLimits, Level};
use crate::problem::{Code, Problem};

const SECOND: i64 = 1_000_000_000;

pub(super) fn log_of(memory_bytes_max: usize) -> Log {
    let setup = Setup {
        memory_bytes_max,
        chunk_bytes: 16 * 1024,
        dedup_keys_max: 4,
        topics_max: 5,
        seed: 1,
        auto_create: true,
        delete_grace_s: 10,
        disk_lsn: None,
    };
    Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()))
}

fn log() -> Log {
    log_of(256 * 1024)
}

pub(super) fn put(log: &mut Log, name: &str, size: usize, now_ns: i64) -> Result<Receipt, Problem> {
    let topic = log.topic_to_publish(name.as_bytes(), now_ns)?;
    let value = vec![b'x'; size];
    log.publish(topic, &NewRecord { value: &value, ..NewRecord::default() }, &Options::default(), now_ns)
}

fn pinned() -> Config {
    Config { discard_new: true, ..Config::default() }
}

fn handle(log: &Log, name: &str) -> u32 {
    let topic = log.topics().find(name.as_bytes(), name_hash(name.as_bytes())).unwrap();
    log.topics().get(topic).handles.as_slice()[0]
}

#[test]
fn deleting_a_discard_new_topic_frees_its_quota() {
    let mut log = log();
    log.put_topic(b"kept", &pinned(), 0).unwrap();
    while put(&mut log, "kept", 4000, 0).is_ok() {}
    assert_eq!(put(&mut log, "kept", 4000, 0).unwrap_err().code, Code::StorageFull);
    assert!(log.delete_topic(b"kept", 0));
    assert_eq!(log.storage.memory.unevictable_bytes(), 0);
    log.put_topic(b"next", &pinned(), 0).unwrap();
    put(&mut log, "next", 4000, 0).unwrap();
}

#[test]
fn records_of_the_open_tick_count_towards_the_bound_of_discard_new() {
    let mut log = log();
    for name in [&b"a"[..], b"b", b"c"] {
        log.put_topic(name, &pinned(), 0).unwrap();
    }
    let taken = (0..1000).filter(|i| put(&mut log, ["a", "b", "c"][i % 3], 400, 0).is_ok()).count();
    assert!(taken < 128 * 1024 / 400, "{taken} records of 400 bytes are more than half of 256 KiB");
    log.end_tick(0);
    assert!(log.storage.memory.unevictable_bytes() <= 128 * 1024);
}

#[test]
fn full_ring_evicts_one_batch_per_append() {
    let mut log = log();
    let mut publish = || {
        put(&mut log, "t", 100, 0).unwrap();
        log.end_tick(0);
        log.counters().evicted_records
    };
    while publish() == 0 {}
    for evicted in 2..500 {
        assert_eq!(publish(), evicted, "no publish waits until a chunk of 70 batches is gone");
    }
}

#[test]
fn eviction_terminates_with_pinned_chunks() {
    // Alternating one byte with just over a chunk gives the worst packing.
    let mut log = log();
    log.put_topic(b"kept", &pinned(), 0).unwrap();
    let mut sizes = [1, 16_300].into_iter().cycle();
    let mut rejection = 0;
    while rejection < 3 {
        rejection += usize::from(put(&mut log, "kept", sizes.next().unwrap(), 0).is_err());
        log.end_tick(0);
    }
    let end = log.partition(handle(&log, "kept")).end;
    for _ in 0..200 {
        put(&mut log, "other", 9000, 0).unwrap();
        log.end_tick(0);
        assert!(log.storage.memory.ring().bytes_allocated() <= 256 * 1024 + 17 * 1024);
    }
    let partition = log.partition(handle(&log, "kept"));
    assert_eq!((partition.retained_start, partition.end), (0, end));
    assert_eq!(
        log.partitions()
            .batches(handle(&log, "kept"), 0, &log.storage.memory)
            .map(|b| u64::from(b.envelope.records_count))
            .sum::<u64>(),
        end
    );
}

#[test]
fn batches_that_moved_while_pinned_are_dropped_in_order_of_offsets() {
    let mut log = log();
    log.put_topic(b"t", &pinned(), 0).unwrap();
    for _ in 0..10 {
        put(&mut log, "t", 1000, 0).unwrap();
        put(&mut log, "other", 15_000, 0).unwrap();
        log.end_tick(0);
    }
    for _ in 0..8 {
        put(&mut log, "other", 15_000, 0).unwrap();
        log.end_tick(0);
    }
    log.put_topic(b"t", &Config { dedup_window_s: 1, ..Config::default() }, 0).unwrap();
    let at = handle(&log, "t");
    let mut start_offset = 0;
    while start_offset < 10 {
        put(&mut log, "other", 15_000, 0).unwrap();
        log.end_tick(0);
        let partition = log.partition(at);
        assert!(partition.retained_start >= start_offset);
        start_offset = partition.retained_start;
        let held: usize = log
            .partitions()
            .batches(at, start_offset, &log.storage.memory)
            .map(|b| ENVELOPE_LEN + b.bytes.len())
            .sum();
        assert_eq!(log.partition(at).bytes, held as u64);
        assert_eq!(
            log.partitions().batches(at, start_offset, &log.storage.memory).next().map_or(10, |b| b.base),
            start_offset
        );
    }
    assert_eq!(log.storage.memory.unevictable_bytes(), 0);
}

#[test]
fn relocated_batch_is_evicted_with_its_successor() {
    let mut log = log();
    let at = |log: &Log| handle(log, "t");
    log.put_topic(b"t", &pinned(), 0).unwrap();
    put(&mut log, "t", 1000, 0).unwrap();
    log.end_tick(0);
    let chunk = |log: &Log, at: u32, i| log.partition(at).index.get(i).unwrap().position;
    let mut ends = 0;
    // A successor is stored in each chunk until the first batch moves behind one of them.
    while ends == 0 || chunk(&log, at(&log), 0) < chunk(&log, at(&log), ends) {
        put(&mut log, "t", 500, 0).unwrap();
        log.end_tick(0);
        ends += 1;
        put(&mut log, "other", 5000, 0).unwrap();
        log.end_tick(0);
    }
    log.put_topic(b"t", &Config { dedup_window_s: 1, ..Config::default() }, 0).unwrap();
    while log.partition(at(&log)).retained_start < log.partition(at(&log)).end {
        put(&mut log, "other", 5000, 0).unwrap();
        log.end_tick(0);
    }
    assert_eq!((log.partition(at(&log)).bytes, log.partition(at(&log)).index.len()), (0, 0));
}

#[test]
fn retention_resumes_after_undelete() {
    let mut log = log();
    log.put_topic(b"t", &Config { retention_age_s: 5, ..Config::default() }, 0).unwrap();
    put(&mut log, "t", 10, 0).unwrap();
    assert!(log.delete_topic(b"t", SECOND));
    log.sweep(2 * SECOND);
    assert!(log.undelete(b"t", None, false).is_ok());
    log.sweep(6 * SECOND);
    let at = handle(&log, "t");
    assert_eq!((log.partition(at).retained_start, log.partitions().records_held()), (1, 0));
}

#[test]
fn deleted_topic_is_purged_after_its_grace_period() {
    let mut log = log();
    put(&mut log, "t", 10, 0).unwrap();
    let at = handle(&log, "t");
    assert!(log.delete_topic(b"t", 0));
    assert_eq!((log.partitions().records_held(), log.partitions().readable(at)), (0, 1));
    log.sweep(11 * SECOND);
    assert_eq!((log.partitions().readable(at), log.partition(at).bytes), (0, 0));
    assert!(log.undelete(b"t", None, false).is_err());
}

#[test]
fn atomic_publish_stores_nothing_under_backpressure() {
    let value = [b'x'; 150];
    let record = NewRecord { value: &value, ..NewRecord::default() };
    // Vary which message of the atomic publish seals the earlier records of the tick.
    for before in 1..300 {
        let setup = Setup { disk_lsn: Some(0), ..log().storage.setup };
        let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
        let topic = log.topic_to_publish(b"t", 0).unwrap();
        for _ in 0..before {
            log.publish(topic, &record, &Options::default(), 0).unwrap();
        }
        let mut end = before;
        while log.publish_all(topic, &[record; 50], &Options::default(), 0).is_ok() {
            end += 50;
        }
        assert_eq!(log.partition(handle(&log, "t")).end, end);
    }
}

#[test]
fn an_atomic_publish_rejected_for_its_second_message_stores_none() {
    let mut log = log();
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    let name: &[(&[u8], &[u8])] = &[(&[1], b"reserved")];
    let good = NewRecord { value: b"a", idempotency_key: Some(b"k"), ..NewRecord::default() };
    let faults = [
        (
            NewRecord { value: b"b", idempotency_key: Some(b"k"), ..NewRecord::default() },
            Code::IdempotencyConflict,
        ),
        (NewRecord { value: b"b", headers: name, ..NewRecord::default() }, Code::InvalidBatch),
        (
            NewRecord { value: b"b", idempotency_key: Some(&[b'k'; 256]), ..NewRecord::default() },
            Code::InvalidBatch,
        ),
    ];
    for (fault, code) in faults {
        let problem = log.publish_all(topic, &[good, fault], &Options::default(), 0).unwrap_err();
        assert_eq!((problem.code, &problem.location[..]), (code, "/messages/1"));
        assert_eq!((log.partition(handle(&log, "t")).end, log.storage.dedup.keys.len()), (0, 0));
    }
    let receipts = log.publish_all(topic, &[good, good], &Options::default(), 0).unwrap();
    assert_eq!(receipts.iter().map(|r| (r.offset, r.duplicate)).collect::<Vec<_>>(), [(0, false), (0, true)]);
}

#[test]
fn records_are_invisible_until_sealed_and_then_whole() {
    let mut log = log();
    put(&mut log, "t", 3, 7).unwrap();
    put(&mut log, "t", 3, 8).unwrap();
    let at = handle(&log, "t");
    assert!(log.partitions().batches(at, 0, &log.storage.memory).next().is_none() && log.is_dirty());
    log.watch(at, true);
    assert_eq!(log.end_tick(9), [at]);
    assert!(log.end_tick(9).is_empty() && !log.is_dirty());
    let batch = log.partitions().batches(at, 0, &log.storage.memory).next().unwrap();
    assert_eq!((batch.base, batch.end(), batch.envelope.append_ns), (0, 2, 7));
}

#[test]
fn sequenced_records_get_their_own_batch_and_are_deduplicated() {
    let mut log = log();
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    let record = NewRecord { value: b"v", ..NewRecord::default() };
    let publish = |log: &mut Log, sequence: Option<i32>| {
        let producer = sequence.map(|sequence| Producer { id: 5, epoch: 0, sequence });
        log.publish(topic, &record, &Options { producer, ..Options::default() }, 0)
    };
    for sequence in [None, Some(0), None, Some(1)] {
        assert!(!publish(&mut log, sequence).unwrap().duplicate);
    }
    let again = publish(&mut log, Some(0)).unwrap();
    assert_eq!((again.offset, again.duplicate), (1, true));
    assert_eq!(publish(&mut log, Some(3)).unwrap_err().code, Code::SequenceGap);
    log.end_tick(0);
    let at = handle(&log, "t");
    let producers: Vec<i64> = log
        .partitions()
        .batches(at, 0, &log.storage.memory)
        .map(|b| i64::from_be_bytes(b.bytes[43..51].try_into().unwrap()))
        .collect();
    assert_eq!(producers, [-1, 5, -1, 5]);
}

#[test]
fn a_rejected_first_record_leaves_no_batch_behind() {
    let mut log = log();
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    let bad = NewRecord { headers: &[(&[2], b"")], ..NewRecord::default() };
    assert!(log.publish(topic, &bad, &Options::default(), 0).is_err());
    assert!(!log.is_dirty());
    assert_eq!(put(&mut log, "t", 1, 0).unwrap().offset, 0);
}

#[test]
fn topic_and_key_limits_are_enforced() {
    let mut log = log();
    for name in ["a", "b", "c", "d", "e"] {
        put(&mut log, name, 1, 0).unwrap();
    }
    assert_eq!(put(&mut log, "f", 1, 0).unwrap_err().code, Code::TooManyRequests);
    let topic = log.topic(b"a").unwrap();
    let mut keyed = |key: &[u8], now_ns| {
        let record = NewRecord { idempotency_key: Some(key), ..NewRecord::default() };
        log.publish(topic, &record, &Options::default(), now_ns).map(|r| r.duplicate)
    };
    for key in [b"1", b"2", b"3", b"4"] {
        assert_eq!(keyed(key, 0), Ok(false));
    }
    assert_eq!(keyed(b"5", 599 * SECOND).unwrap_err().code, Code::TooManyRequests);
    assert_eq!(keyed(b"1", 599 * SECOND), Ok(true));
    assert_eq!(keyed(b"1", 600 * SECOND), Ok(false));
}

#[test]
fn a_record_below_the_low_offset_is_not_found_though_its_batch_is_held() {
    let mut log = log();
    log.put_topic(b"t", &Config { retention_count: 2, ..Config::default() }, 0).unwrap();
    for _ in 0..5 {
        put(&mut log, "t", 1, 0).unwrap();
    }
    log.end_tick(0);
    let at = handle(&log, "t");
    assert_eq!((log.partition(at).retained_start, log.partition(at).index.len()), (3, 1));
    assert!(
        log.partitions().find_record(at, 2, 0, log.topics(), &log.storage.memory).is_none()
            && log.partitions().find_record(at, 3, 0, log.topics(), &log.storage.memory).is_some()
    );
}

#[test]
fn views_of_a_batch_outlive_its_eviction() {
    let mut log = log();
    put(&mut log, "t", 100, 0).unwrap();
    log.end_tick(0);
    let at = handle(&log, "t");
    let batch = log.partitions().batches(at, 0, &log.storage.memory).next().unwrap();
    let (lease, bytes) = (log.storage.memory.lease(&batch).unwrap(), batch.bytes.to_vec());
    while log.partition(at).retained_start == 0 {
        put(&mut log, "other", 15_000, 0).unwrap();
        log.end_tick(0);
    }
    assert!(log.partitions().batches(at, 0, &log.storage.memory).next().is_none());
    assert_eq!(*lease, bytes[..]);
    assert_eq!(log.counters().evicted_records, 2, "the first chunk held a record of the other topic, too");
}

#[test]
fn a_batch_has_the_earliest_expiry_of_its_records() {
    let mut log = log();
    log.put_topic(b"t", &Config { ttl_s: 9, ..Config::default() }, 0).unwrap();
    let topic = log.topic(b"t").unwrap();
    let at = handle(&log, "t");
    for (ttls, expiry_s) in [(&[None, Some(4)][..], 4), (&[Some(20), Some(30)], 20), (&[Some(20), None], 9)] {
        let mut builder = Builder::new();
        for ttl_s in ttls {
            builder.push(&Record { ttl_s: *ttl_s, ..Record::default() }).unwrap();
        }
        let mut bytes = Vec::new();
        builder.finish_into(&mut bytes, 0, 0, None);
        let verified = crate::batch::verify(&bytes).unwrap().unwrap();
        let end = log.partition(at).end;
        log.publish_batch(topic, &bytes, &verified, &Options::default(), 0).unwrap();
        assert_eq!(
            log.partitions().batches(at, end, &log.storage.memory).next().unwrap().envelope.expiry_ns,
            expiry_s * SECOND
        );
    }
}

#[test]
fn keys_inside_a_batch_are_stored_once() {
    let mut log = log();
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    let batch_of = |records: &[(&str, &str)]| {
        let mut builder = crate::batch::Builder::default();
        for (key, value) in records {
            let key = (!key.is_empty()).then_some(key.as_bytes());
            let record = Record { value: Some(value.as_bytes()), idempotency_key: key, ..Record::default() };
            builder.push(&record).unwrap();
        }
        let mut bytes = Vec::new();
        builder.finish_into(&mut bytes, 0, 0, None);
        bytes
    };
    let mut publish = |records: &[(&str, &str)]| {
        let bytes = batch_of(records);
        let verified = crate::batch::verify(&bytes).unwrap().unwrap();
        log.publish_batch(topic, &bytes, &verified, &Options::default(), 0).map_err(|problem| problem.code)
    };
    let pair = [("a", "1"), ("b", "2")];
    assert_eq!(publish(&pair).unwrap().first.offset, 0);
    let again = publish(&pair).unwrap();
    assert_eq!((again.first.offset, again.first.duplicate, again.count), (0, true, 2));
    for other in
        [&[("a", "1"), ("c", "3")][..], &[("a", "9")], &[("c", "3"), ("c", "3")], &[("a", "1"), ("", "4")]]
    {
        assert_eq!(publish(other), Err(Code::IdempotencyConflict), "{other:?}");
    }
    assert_eq!(publish(&[("c", "3"), ("", "4")]).unwrap().first.offset, 2);
    // The table has room for four keys and holds three.
    assert_eq!(publish(&[("d", "5"), ("e", "6")]), Err(Code::TooManyRequests));
    assert_eq!(publish(&[("", "7")]).unwrap().first.offset, 4);
    let single = NewRecord { value: b"1", idempotency_key: Some(b"a"), ..NewRecord::default() };
    let receipt = log.publish(topic, &single, &Options::default(), 0).unwrap();
    assert_eq!((receipt.offset, receipt.duplicate), (0, true));
}

fn put_for(log: &mut Log, name: &str, ttl_s: Option<u32>, now_ns: i64) {
    let topic = log.topic_to_publish(name.as_bytes(), now_ns).unwrap();
    let record = NewRecord { value: b"v", ttl_s, ..NewRecord::default() };
    log.publish(topic, &record, &Options::default(), now_ns).unwrap();
    log.end_tick(now_ns);
}

#[test]
fn expired_records_leave_the_totals() {
    let mut log = log();
    put_for(&mut log, "t", None, 0);
    put_for(&mut log, "t", Some(2), SECOND);
    put_for(&mut log, "t", Some(9), 2 * SECOND);
    log.put_topic(b"short", &Config { ttl_s: 1, ..Config::default() }, 2 * SECOND).unwrap();
    put_for(&mut log, "short", None, 2 * SECOND);
    let (t, short) = (handle(&log, "t"), handle(&log, "short"));
    let mut counts = |now_ns: i64| {
        log.sweep(now_ns);
        (
            log.partitions().readable(t),
            log.partitions().time_range(t, &log.storage.memory),
            log.partitions().readable(short),
            log.partitions().time_range(short, &log.storage.memory),
            log.partitions().records_held(),
        )
    };
    let short_ns = 2 * SECOND;
    let all = Some((0, 2 * SECOND));
    assert_eq!(counts(3 * SECOND - 1), (3, all, 1, Some((short_ns, short_ns)), 4));
    assert_eq!(counts(3 * SECOND), (2, all, 0, None, 2));
    assert_eq!(counts(11 * SECOND), (1, Some((0, 0)), 0, None, 1));
    assert_eq!(log.counters().expired_records, 3);
    assert_eq!(
        (log.partition(t).retained_start, log.partition(short).retained_start),
        (0, 0),
        "expiry is not a gap"
    );
}

#[test]
fn records_in_a_batch_expire_individually() {
    let mut log = log();
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    for ttl_s in [Some(3), None, Some(1), Some(5), Some(1)] {
        let record = NewRecord { value: b"v", ttl_s, ..NewRecord::default() };
        log.publish(topic, &record, &Options::default(), 0).unwrap();
    }
    log.end_tick(0);
    let at = handle(&log, "t");
    assert_eq!(log.partition(at).index.len(), 1);
    let mut left = Vec::new();
    for now_s in 0..7 {
        log.expire(now_s * SECOND);
        left.push(log.partitions().readable(at));
        assert_eq!(log.partitions().records_held(), log.partitions().readable(at));
    }
    assert_eq!(left, [5, 3, 3, 2, 2, 1, 1]);
}

#[test]
fn mass_expiry_runs_in_bounded_passes() {
    let mut log = log_of(1 << 20);
    // Expiry order differs from append order.
    for at in 0..3000 {
        put_for(&mut log, "t", Some(if at % 2 == 0 { 2 } else { 1 }), at);
    }
    let mut left = Vec::new();
    while log.sweep(3 * SECOND) {
        left.push((log.partitions().records_held(), log.partition(handle(&log, "t")).index.len()));
    }
    assert_eq!(left, [(1976, 1976), (952, 952)]);
    assert_eq!((log.partitions().records_held(), log.partition(handle(&log, "t")).bytes), (0, 0));
}

#[test]
fn expiry_frees_the_discard_new_quota() {
    let mut log = log();
    log.put_topic(b"kept", &Config { ttl_s: 5, ..pinned() }, 0).unwrap();
    while put(&mut log, "kept", 4000, SECOND).is_ok() {
        log.end_tick(SECOND);
    }
    log.sweep(5 * SECOND);
    assert_eq!(put(&mut log, "kept", 4000, 5 * SECOND).unwrap_err().code, Code::StorageFull);
    log.sweep(7 * SECOND);
    let at = handle(&log, "kept");
    assert_eq!(
        (log.storage.memory.unevictable_bytes(), log.partition(at).bytes, log.partitions().readable(at)),
        (0, 0, 0)
    );
    put(&mut log, "kept", 4000, 7 * SECOND).unwrap();
}

#[test]
fn records_use_the_topic_ttl_at_append_time() {
    let mut log = log();
    let ttl = |ttl_s| Config { ttl_s, ..Config::default() };
    put_for(&mut log, "t", None, 0); // offset 0: none
    log.put_topic(b"t", &ttl(4), 0).unwrap();
    put_for(&mut log, "t", None, 0); // offset 1: 4 s
    log.put_topic(b"t", &ttl(100), 0).unwrap();
    put_for(&mut log, "t", None, 0); // offset 2: 100 s
    log.put_topic(b"t", &ttl(0), 0).unwrap();
    put_for(&mut log, "t", None, 0); // offset 3: none
    put_for(&mut log, "t", Some(2), 0); // offset 4: 2 s, its own
    let at = handle(&log, "t");
    let found = |log: &Log, now_s: i64| {
        (0..5)
            .filter(|o| {
                log.partitions()
                    .find_record(at, *o, now_s * SECOND, log.topics(), &log.storage.memory)
                    .is_some()
            })
            .collect::<Vec<_>>()
    };
    for (now_s, there) in [(1, &[0, 1, 2, 3, 4][..]), (3, &[0, 1, 2, 3]), (5, &[0, 2, 3]), (101, &[0, 3])] {
        assert_eq!(found(&log, now_s), there);
        log.expire(now_s * SECOND);
        assert_eq!((found(&log, now_s), log.partitions().readable(at)), (there.to_vec(), there.len() as u64));
    }
}

#[test]
fn recovery_restores_the_ttl_history() {
    let setup = Setup { disk_lsn: Some(0), ..log().storage.setup };
    let empty = || Log::new(setup.clone(), Arc::new(SlotTable::single("n", 1).unwrap()));
    let mut log = empty();
    let ttl = |ttl_s| Config { ttl_s, ..Config::default() };
    for ttl_s in [4, 100, 0] {
        log.put_topic(b"t", &ttl(ttl_s), SECOND).unwrap();
        put_for(&mut log, "t", None, SECOND);
    }
    let topic = log.topic(b"t").unwrap();
    let ttl_history = log.topics().ttl_history(topic);
    assert_eq!(ttl_history.iter().map(|(_, ttl_s)| *ttl_s).collect::<Vec<_>>(), [4, 100, 0]);
    let (key, state) = log.topics().topic_state(log.topics().get(topic).id).unwrap();
    let mut started = empty();
    started.restore_topic(&TopicRecord::decode(&key, &state).unwrap());
    let topic = started.topic(b"t").unwrap();
    assert_eq!(started.topics().ttl_history(topic), ttl_history);
    // New appends sort after the last change even though the clock moved backward.
    assert!(started.storage.clock.advance(0) >= ttl_history[2].0);
    // A newer record with an empty TTL history clears the old history.
    let record = TopicRecord::decode(&key, &state).unwrap();
    started.restore_topic(&TopicRecord { ttl_history: Vec::new(), ..record });
    assert_eq!(started.topics().ttl_history(topic), []);
}

#[test]
fn ttl_change_is_rejected_when_the_history_is_full() {
    let mut log = log();
    put_for(&mut log, "t", None, 0);
    let ttl = |ttl_s| Config { ttl_s, ..Config::default() };
    let last_ttl_s = TTL_HISTORY_MAX as u64 - 1;
    for ttl_s in 1..=last_ttl_s {
        log.put_topic(b"t", &ttl(ttl_s), 0).unwrap();
    }
    let rejection = log.put_topic(b"t", &ttl(5), 0).unwrap_err();
    assert_eq!((rejection.code, &*rejection.location), (Code::TopicConflict, "/ttl_s"));
    let topic = log.topic(b"t").unwrap();
    assert_eq!((log.topics().get(topic).config(), log.topics().ttl_s(topic, 0)), (ttl(last_ttl_s), 0));
    // Other settings can still change, and so can the TTL once the messages are removed.
    log.put_topic(b"t", &Config { retention_age_s: 1, ..ttl(last_ttl_s) }, 0).unwrap();
    log.sweep(3 * SECOND);
    log.put_topic(b"t", &ttl(5), 3 * SECOND).unwrap();
    assert_eq!(log.topics().ttl_history(topic), [(i64::MIN, 5)]);
}

#[test]
fn the_sum_over_topics_is_the_total_also_when_one_is_deleted() {
    let mut log = log();
    put_for(&mut log, "a", None, 0);
    put_for(&mut log, "b", None, 0);
    put_for(&mut log, "b", Some(5), 0);
    assert!(log.delete_topic(b"b", 0));
    assert_eq!(log.partitions().records_held(), 1);
    log.sweep(6 * SECOND);
    assert_eq!(log.partitions().records_held(), 1);
    assert!(log.undelete(b"b", None, false).is_ok());
    assert_eq!((log.partitions().records_held(), log.partitions().readable(handle(&log, "b"))), (2, 1));
}

#[test]
fn retention_of_a_topic_with_discard_new_drops_the_oldest_and_rejects_nothing() {
    for config in [Config { retention_count: 3, ..pinned() }, Config { retention_bytes: 13_000, ..pinned() }]
    {
        let mut log = log();
        log.put_topic(b"kept", &config, 0).unwrap();
        for _ in 0..200 {
            put(&mut log, "kept", 4000, 0).unwrap();
            log.end_tick(0);
        }
        let at = handle(&log, "kept");
        assert_eq!(
            (log.partition(at).retained_start, log.partitions().readable(at), log.counters().retired_records),
            (197, 3, 197)
        );
        assert_eq!(log.storage.memory.unevictable_bytes(), log.partition(at).bytes);
    }
}

#[test]
fn retention_by_count_keeps_the_newest_that_can_be_read() {
    let mut log = log();
    log.put_topic(b"t", &Config { retention_count: 4, ..Config::default() }, 0).unwrap();
    for ttl_s in [None, None, Some(1), Some(1)] {
        put_for(&mut log, "t", ttl_s, 0);
    }
    let at = handle(&log, "t");
    let offsets = |log: &Log, now_ns| {
        (0..20)
            .filter(|o| {
                log.partitions().find_record(at, *o, now_ns, log.topics(), &log.storage.memory).is_some()
            })
            .collect::<Vec<_>>()
    };
    // Two records have expired, but no sweep has counted them.
    for _ in 0..2 {
        put_for(&mut log, "t", None, SECOND);
    }
    assert_eq!(offsets(&log, SECOND), [0, 1, 4, 5]);
    log.sweep(SECOND);
    assert_eq!((log.partitions().readable(at), log.partition(at).retained_start), (4, 0));
    put_for(&mut log, "t", None, SECOND);
    assert_eq!((offsets(&log, SECOND), log.partitions().readable(at)), (vec![1, 4, 5, 6], 4));
    // Inside a batch, too.
    let topic = log.topic(b"t").unwrap();
    for ttl_s in [None, Some(1), None, None] {
        let record = NewRecord { value: b"v", ttl_s, ..NewRecord::default() };
        log.publish(topic, &record, &Options::default(), 2 * SECOND).unwrap();
    }
    log.end_tick(2 * SECOND);
    assert_eq!(offsets(&log, 2 * SECOND), [7, 8, 9, 10]);
    log.sweep(3 * SECOND);
    for _ in 0..2 {
        put_for(&mut log, "t", None, 3 * SECOND);
    }
    assert_eq!((log.partitions().readable(at), log.partition(at).retained_start), (4, 8));
}

#[test]
fn purging_frees_topic_capacity() {
    let mut log = log();
    let mut now_ns = 0;
    for round in 0..3 {
        for at in 0..5 {
            let name = format!("t{round}.{at}");
            log.put_topic(name.as_bytes(), &Config { partitions: 1 + at % 3, ..Config::default() }, now_ns)
                .unwrap();
            put(&mut log, &name, 10, now_ns).unwrap();
        }
        assert_eq!(put(&mut log, "more", 1, now_ns).unwrap_err().code, Code::TooManyRequests);
        for at in 0..5 {
            assert!(log.delete_topic(format!("t{round}.{at}").as_bytes(), now_ns));
        }
        log.sweep(now_ns + 10 * SECOND);
        assert_eq!(put(&mut log, "more", 1, now_ns).unwrap_err().code, Code::TooManyRequests);
        now_ns += 11 * SECOND;
        log.sweep(now_ns);
        assert_eq!((log.topics().known(), log.topics().len(), log.partitions().records_held()), (0, 5, 0));
    }
    assert!(
        log.storage.partitions.handles().len() <= 2 * 9,
        "handles are used again: {}",
        log.storage.partitions.handles().len()
    );
}

#[test]
fn reused_topic_entry_inherits_no_state() {
    let mut log = log();
    let config = Config { ttl_s: 30, dedup_window_s: 1000, ..Config::default() };
    log.put_topic(b"old", &config, 0).unwrap();
    log.put_topic(b"old", &Config { ttl_s: 40, ..config }, 0).unwrap();
    let old = log.topic(b"old").unwrap();
    let old_id = log.topics().get(old).id;
    let keyed = |value| NewRecord { value, idempotency_key: Some(b"k"), ..NewRecord::default() };
    let numbers = Options { producer: Some(Producer { id: 5, epoch: 0, sequence: 0 }), ..Options::default() };
    log.publish(old, &keyed(b"old"), &numbers, 0).unwrap();
    log.end_tick(0);
    let at = handle(&log, "old");
    log.watch(at, true); // a reader of the old topic that has not left yet
    assert!(log.delete_topic(b"old", 0));
    assert_eq!(log.end_tick(0), [at], "its readers learn that it is gone");
    log.sweep(11 * SECOND);
    let key = crate::batch::key_hash(b"k");
    assert!(
        log.storage.dedup.keys.find_anywhere(key, 11 * SECOND).is_none() && log.storage.dedup.keys.is_empty()
    );

    let new = log.topic_to_publish(b"new", 11 * SECOND).unwrap();
    assert_eq!((new, handle(&log, "new")), (old, at), "entry and handle are used again");
    assert!(log.topics().is_deleted(old, old_id) && log.topics().find_id(old_id).is_none());
    assert!(log.topic(b"old").is_none() && log.undelete(b"old", None, false).is_err());
    let receipt = log.publish(new, &keyed(b"new"), &numbers, 11 * SECOND).unwrap();
    assert_eq!((receipt.offset, receipt.duplicate), (0, false));
    log.watch(at, true);
    log.watch(at, false); // the old reader leaves
    assert_eq!(log.end_tick(11 * SECOND), [at], "readers of the new topic are woken");
    log.sweep(100 * SECOND);
    assert_eq!(
        (
            log.partitions().readable(at),
            log.partitions().find_record(at, 0, 100 * SECOND, log.topics(), &log.storage.memory).is_some()
        ),
        (1, true),
        "no lifetime is left over"
    );
    // The old topic's batch leaves the ring while the new one's index has a batch with the same
    // offset.
    while log.storage.memory.ring().memory_tail() == 0 {
        put(&mut log, "other", 15_000, 100 * SECOND).unwrap();
        log.end_tick(100 * SECOND);
    }
}

/// Returns a recovered log with a `memory` and a `disk` topic. Each has offsets 0 to 9 in a batch
/// ending at LSN 100.
fn restored(unclean: &[(u64, u64)], corrupt_lsns: &[u64]) -> Log {
    let setup = Setup { disk_lsn: Some(1000), ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    for (id, name, level) in [(70, "m", Level::Memory), (71, "d", Level::Disk)] {
        let config = Config { level: Some(level), ..Config::default() };
        let name = name.as_bytes().into();
        log.restore_topic(&TopicRecord {
            id,
            name,
            config,
            created_ns: 1,
            deleted_ns: 0,
            ttl_history: vec![],
        });
        let (base, records) = (0, 10);
        let batch =
            StoredBatch { topic_id: id, partition: 0, base, records, length: 50, append_ns: 5, end_lsn: 100 };
        log.storage.recovered.restore_batch(
            &batch,
            &TtlIndex::default(),
            &log.storage.topics,
            &mut log.storage.partitions,
            &mut log.storage.disk,
            &mut log.storage.clock,
        );
    }
    assert_eq!(log.storage.finish_restore(unclean, corrupt_lsns, &log.replication), None);
    log
}

#[test]
fn recovery_skips_offsets_that_may_have_been_visible() {
    let ends = |log: &Log| [log.partition(handle(log, "m")).end, log.partition(handle(log, "d")).end];
    let jump = LOST_TAIL_OFFSETS;
    assert_eq!(ends(&restored(&[], &[])), [10, 10]);
    // A crash or corruption before the newest batch causes no jump.
    assert_eq!(ends(&restored(&[(99, 1)], &[99])), [10, 10]);
    assert_eq!(ends(&restored(&[(100, 1)], &[])), [10 + jump, 10]);
    assert_eq!(ends(&restored(&[(99, 5), (100, 2), (300, 1)], &[])), [10 + 3 * jump, 10]);
    // Corrupt bytes could belong to any partition without a later batch, at any level.
    assert_eq!(ends(&restored(&[], &[300])), [10 + jump, 10 + jump]);
    assert_eq!(ends(&restored(&[(400, 1)], &[300])), [10 + 2 * jump, 10 + jump]);
}

#[test]
fn missing_offsets_are_gaps_only_below_the_recovered_end() {
    let log = restored(&[(400, 1)], &[300]);
    let (memory, disk) = (handle(&log, "m"), handle(&log, "d"));
    let end = 10 + 2 * LOST_TAIL_OFFSETS;
    assert_eq!(log.gap_at(memory, 10, u64::MAX), Some((end, "lost_tail")));
    assert_eq!(log.gap_at(memory, 10, 12), Some((12, "lost_tail")));
    assert_eq!(log.gap_at(memory, 10, 10), None);
    assert_eq!(log.gap_at(memory, end, end + 5), None, "expiry is not a gap");
    assert_eq!(log.gap_at(disk, 10, u64::MAX), Some((10 + LOST_TAIL_OFFSETS, "damaged")));
}

#[test]
fn start_offset_stays_zero_if_the_first_batch_is_corrupt() {
    let setup = Setup { disk_lsn: Some(1000), ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    let (name, config) = (b"t"[..].into(), Config::default());
    log.restore_topic(&TopicRecord {
        id: 70,
        name,
        config,
        created_ns: 1,
        deleted_ns: 0,
        ttl_history: vec![],
    });
    let batch = StoredBatch {
        topic_id: 70,
        partition: 0,
        base: 7,
        records: 1,
        length: 50,
        append_ns: 5,
        end_lsn: 100,
    };
    log.storage.recovered.restore_batch(
        &batch,
        &TtlIndex::default(),
        &log.storage.topics,
        &mut log.storage.partitions,
        &mut log.storage.disk,
        &mut log.storage.clock,
    );
    log.storage.recovered.restore_batch(
        &StoredBatch { topic_id: 99, ..batch },
        &TtlIndex::default(),
        &log.storage.topics,
        &mut log.storage.partitions,
        &mut log.storage.disk,
        &mut log.storage.clock,
    );
    assert_eq!(
        log.storage.finish_restore(&[], &[], &log.replication),
        Some(99),
        "of this one only the messages are left"
    );
    assert_eq!(log.partition(handle(&log, "t")).retained_start, 0);
}

#[test]
fn a_planned_commit_is_taken_without_later_ticks() {
    let setup = Setup { disk_lsn: Some(0), ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    let tick = |log: &mut Log| {
        let topic = log.topic_to_publish(b"t", 0).unwrap();
        let record = NewRecord { value: b"v", ..NewRecord::default() };
        log.publish(topic, &record, &Options::default(), 0).unwrap();
        log.finish_auto_create(topic, 0);
        log.storage.disk.mark();
        log.end_tick(0);
        log.storage.memory.ring().head_lsn()
    };
    let plan = |log: &mut Log, lsn, bytes_min| {
        log.storage.disk.plan_commit(lsn, bytes_min, 1 << 20, &log.storage.memory).map(|next| next.end_lsn)
    };
    let take = |log: &mut Log| log.storage.disk.take_commit(1 << 20, &log.storage.memory).unwrap().end_lsn;
    tick(&mut log);
    let planned_lsn = tick(&mut log);
    assert_eq!(plan(&mut log, 1, 0), None, "it starts elsewhere");
    assert_eq!(plan(&mut log, 0, planned_lsn + 1), None, "it is too small");
    assert_eq!(plan(&mut log, 0, planned_lsn), Some(planned_lsn));
    tick(&mut log);
    let end_lsn = tick(&mut log);
    assert_eq!((take(&mut log), take(&mut log)), (planned_lsn, end_lsn));
}

#[test]
fn auto_created_topic_is_logged_only_if_the_publish_succeeds() {
    let setup = Setup { disk_lsn: Some(0), ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    assert!(!log.finish_auto_create(topic, 0));
    log.storage.disk.mark();
    log.end_tick(0);
    assert_eq!((log.storage.memory.ring().head_lsn(), log.topics().known()), (0, 0));
    let topic = log.topic_to_publish(b"t", 0).unwrap();
    let record = NewRecord { value: b"v", ..NewRecord::default() };
    log.publish(topic, &record, &Options::default(), 0).unwrap();
    assert!(log.finish_auto_create(topic, 0));
    log.storage.disk.mark();
    log.end_tick(0);
    let taken = log.storage.disk.take_commit(1 << 20, &log.storage.memory).expect("one commit holds both");
    assert_eq!(taken.end_lsn, log.storage.memory.ring().head_lsn());
    let (mut bytes, mut ids) =
        (taken.slices.iter().flat_map(|s| s.iter().copied()).collect::<Vec<u8>>(), Vec::new());
    while !bytes.is_empty() {
        let (envelope, length) = parsed(&bytes);
        ids.push(envelope.topic_id);
        bytes.drain(..length);
    }
    assert_eq!(ids, [topics::internal::CONFIGS_ID, log.topics().get(topic).id]);
}

#[test]
fn disk_rejections_are_counted_by_reason() {
    let setup = Setup { disk_lsn: Some(0), ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    log.put_topic(b"t", &Config::default(), 0).unwrap();
    let rejection = loop {
        if let Err(problem) = put(&mut log, "t", 4000, 0) {
            break problem;
        }
    };
    assert_eq!(rejection.code, Code::DiskBehind);
    assert_eq!((log.counters().backlog_rejections, log.counters().disk_full_rejections), (1, 0));
    log.storage.disk.set_disk_full(true);
    assert_eq!(put(&mut log, "t", 4000, 0).unwrap_err().code, Code::StorageFull);
    assert_eq!((log.counters().backlog_rejections, log.counters().disk_full_rejections), (1, 1));
}

#[test]
fn disk_limit_is_exceeded_by_at_most_one_batch() {
    let setup = Setup { disk_lsn: Some(0), memory_bytes_max: 1 << 20, ..log().storage.setup };
    let mut log = Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap()));
    log.put_topic(b"new", &Config::default(), 0).unwrap();
    log.put_topic(b"old", &Config { discard_old: true, ..Config::default() }, 0).unwrap();
    log.storage.disk.set_limits(DiskLimits { new_lsn: 10_000, old_lsn: 20_000, reserve_lsn: 0 });
    let fill = |log: &mut Log, topic: &str| loop {
        if let Err(problem) = put(log, topic, 4000, 0) {
            break (problem.code, log.storage.memory.ring().head_lsn());
        }
        log.end_tick(0);
    };
    let (code, head) = fill(&mut log, "new");
    assert_eq!(code, Code::StorageFull);
    assert!((10_000..14_200).contains(&head), "{head}");
    let (code, head) = fill(&mut log, "old");
    assert_eq!(code, Code::DiskBehind, "the oldest are being dropped");
    assert!((20_000..24_200).contains(&head), "{head}");
    log.storage.disk.set_limits(DiskLimits { new_lsn: head, old_lsn: head, reserve_lsn: 0 });
    assert_eq!(put(&mut log, "old", 1, 0).unwrap_err().code, Code::StorageFull);
    log.storage.disk.set_limits(DiskLimits { new_lsn: head + 1, old_lsn: head + 1, reserve_lsn: 0 });
    assert!(put(&mut log, "new", 1, 0).is_ok(), "there is room again");
}
