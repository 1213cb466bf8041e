//! Reads of a topic whose partition 1 is stored only on another node.

use sprawl_core::edge::{Connection, Edge, PendingRead, Progress, Step};
use sprawl_core::ids::slot_of;
use sprawl_core::limits::SLOTS_COUNT;
use sprawl_core::log::Config;
use sprawl_core::log::page::Page;
use sprawl_core::log::{Log, Setup};
use sprawl_core::problem::Code;
use sprawl_core::slot_table::{SlotEntry, SlotTable};
use std::sync::Arc;

const NOW: i64 = 1_700_000_000 * 1_000_000_000;
const REMOTE: u32 = 1;

/// Creates a node with topic `t`. Equal seeds give it the same id on every node.
fn node() -> Edge {
    let setup = Setup {
        seed: 1,
        disk_lsn: None,
        auto_create: false,
        topics_max: 1,
        dedup_keys_max: 1,
        delete_grace_s: 1,
        chunk_bytes: 1 << 15,
        memory_bytes_max: 1 << 20,
    };
    let mut edge = Edge::new(Log::new(setup, Arc::new(SlotTable::single("a", 1).unwrap())));
    edge.log.put_topic(b"t", &Config { partitions: 2, ..Config::default() }, NOW).unwrap();
    edge.log.remote.enable(NOW, &edge.log.storage.partitions);
    edge
}

fn publish(edge: &mut Edge, partition: u32, payload: &str) {
    let length = payload.len();
    let request = format!(
        "POST /v1/topics/t/messages?partition={partition} HTTP/1.1\r\nHost: n\r\nContent-Length: {length}\r\n\r\n{payload}"
    );
    let mut out = Vec::new();
    edge.receive(&mut Connection::new(2, true), request.as_bytes(), NOW, &mut out);
    assert!(edge.log.partition(partition).end > 0, "{}", String::from_utf8_lossy(&out));
    edge.log.end_tick(NOW);
}

/// Returns the serving node, which has a stale copy of partition 1, and that partition's leader.
fn pair() -> (Edge, Edge) {
    let (mut here, mut leader) = (node(), node());
    publish(&mut here, 0, "near");
    publish(&mut here, REMOTE, "stale");
    publish(&mut leader, REMOTE, "far");
    let entry = |leader| SlotEntry { leader, epoch: 1, replicas: vec![leader], in_sync: 1 };
    let entries: Vec<_> =
        (0..).take(SLOTS_COUNT).map(|slot| entry(u16::from(slot_of(b"t", REMOTE) == slot))).collect();
    here.log.set_slots(Arc::new(SlotTable::new(vec!["a".into(), "b".into()], &entries, 2).unwrap()), "a");
    (here, leader)
}

fn open(here: &mut Edge, leader: &mut Edge, query: &str) -> PendingRead {
    let (mut client, mut out) = (Connection::new(1, true), Vec::new());
    let request = format!("GET /v1/topics/t/messages?{query} HTTP/1.1\r\nHost: n\r\n\r\n");
    here.receive(&mut client, request.as_bytes(), NOW, &mut out);
    let (round, refreshed, _) = here.log.remote.take_requests();
    assert_eq!(refreshed, [REMOTE]);
    // The response to an earlier round may predate the request.
    here.log.apply_report(REMOTE, Some(leader.log.offsets(REMOTE)), round - 1);
    assert!(!matches!(here.release(&mut client, NOW, &mut out), Step::Wait(..)) && out.is_empty());
    here.log.apply_report(REMOTE, Some(leader.log.offsets(REMOTE)), round);
    match here.release(&mut client, NOW, &mut out) {
        Step::Wait(read, _) => *read,
        step => panic!("{step:?}"),
    }
}

fn fetch(here: &Edge, leader: &Edge, read: &mut PendingRead) {
    let pages = read.reader.remote_wants(&here.log, 10).into_iter().map(|want| {
        let (bytes, end) = leader.log.partitions().copy_entries(
            REMOTE,
            want.offset..want.end,
            1 << 20,
            &leader.log.storage.memory,
        );
        Arc::new(Page::new(&want, end, bytes, Vec::new()).unwrap())
    });
    read.reader.feed_remote(pages);
}

fn respond(here: &mut Edge, read: &mut PendingRead) -> String {
    let mut out = Vec::new();
    assert_eq!(here.poll_read(read, NOW, false, &mut out), Progress::Complete);
    String::from_utf8(out).unwrap()
}

#[test]
fn a_page_joins_local_and_remote_records_and_ignores_a_stale_copy() {
    let (mut here, mut leader) = pair();
    let mut read = open(&mut here, &mut leader, "");
    fetch(&here, &leader, &mut read);
    let page = respond(&mut here, &mut read);
    assert!(page.contains("near") && page.contains("far") && !page.contains("stale"), "{page}");
    assert!(page.contains("\"up_to_date\":true"));
    assert_eq!(here.look_up(REMOTE, 0, None, NOW).err().map(|problem| problem.code), Some(Code::NoLeader));
}

#[test]
fn an_unreachable_partition_is_never_reported_as_empty() {
    let (mut here, mut leader) = pair();
    let mut read = open(&mut here, &mut leader, "");
    here.log.apply_report(REMOTE, None, 0);
    let page = respond(&mut here, &mut read);
    assert!(page.contains("near") && page.contains("\"up_to_date\":false"), "{page}");
    assert!(respond(&mut here, &mut read).starts_with("HTTP/1.1 503"));
}

#[test]
fn a_notification_wakes_a_reader_and_a_late_response_does_not_undo_it() {
    let (mut here, mut leader) = pair();
    let mut read = open(&mut here, &mut leader, "from=latest");
    here.log.watch(REMOTE, true);
    assert_eq!(here.log.remote.take_requests().2, [REMOTE]);
    let before = leader.log.offsets(REMOTE);
    publish(&mut leader, REMOTE, "newer");
    here.log.apply_report(REMOTE, Some(leader.log.offsets(REMOTE)), 0);
    here.log.apply_report(REMOTE, Some(before), 0);
    assert_eq!(here.log.end_tick(NOW), [REMOTE]);
    fetch(&here, &leader, &mut read);
    let page = respond(&mut here, &mut read);
    assert!(page.contains("newer") && !page.contains("far"), "{page}");
}
