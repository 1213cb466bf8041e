//! Publish admission: rate limits and the budget for responses that wait for a commit.

use serde_json::Value;
use sprawl_core::edge::rate_limits::{Address, Admission};
use sprawl_core::edge::{Connection, Edge, Step};
use sprawl_core::limits::HELD_RESPONSES_BYTES_MAX;
use sprawl_core::log::{Log, Setup};
use sprawl_core::slot_table::SlotTable;
use std::sync::Arc;

const NOW: i64 = 1_700_000_000_000_000_000;
const SECOND: i64 = 1_000_000_000;

fn edge(disk_lsn: Option<u64>) -> Edge {
    let setup = Setup {
        memory_bytes_max: 1 << 26,
        chunk_bytes: 1 << 20,
        dedup_keys_max: 100,
        topics_max: 100,
        seed: 1,
        auto_create: true,
        delete_grace_s: 1,
        disk_lsn,
    };
    Edge::new(Log::new(setup, Arc::new(SlotTable::single("n", 1).unwrap())))
}

fn post(target: &str, content_type: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("POST {target} HTTP/1.1\r\nHost: h\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n{body}")
        .into_bytes()
}

fn raw(topic: &str) -> Vec<u8> {
    post(&format!("/v1/topics/{topic}/messages"), "text/plain", "x")
}

fn batch(topic: &str, count: usize) -> Vec<u8> {
    let body = format!("{{\"messages\":[{}]}}", vec!["{\"payload\":\"x\"}"; count].join(","));
    post(&format!("/v1/topics/{topic}/messages"), "application/vnd.sprawl.messages+json", &body)
}

/// Sends a request and returns the status, head and body of its immediate response.
fn call(edge: &mut Edge, connection: &mut Connection, request: &[u8], now_ns: i64) -> (u16, String, String) {
    let mut out = Vec::new();
    assert!(matches!(edge.receive(connection, request, now_ns, &mut out), Step::More));
    let text = String::from_utf8(out).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("a response");
    (head[9..12].parse().unwrap(), head.to_owned(), body.to_owned())
}

fn from(number: u64, address: &str) -> Connection {
    Connection::new(number, true).of(Address::parse(address))
}

#[test]
fn a_rate_limited_address_gets_retry_after() {
    let mut edge = edge(None);
    edge.admission = Admission::new(2, 0);
    let (mut one, mut two) = (from(1, "10.0.0.1"), from(2, "10.0.0.1"));
    assert_eq!(call(&mut edge, &mut one, &raw("t"), NOW).0, 201);
    assert_eq!(call(&mut edge, &mut two, &raw("u"), NOW).0, 201);
    let (status, head, body) = call(&mut edge, &mut one, &raw("t"), NOW);
    assert_eq!(status, 429);
    assert!(head.contains("\r\nRetry-After: 1\r\n"), "{head}");
    assert!(head.contains("\r\nRateLimit-Policy: \"address\";q=2;qu=\"messages\";w=1\r\n"), "{head}");
    assert!(head.contains("\r\nRateLimit: \"address\";r=0;t=1\r\n"), "{head}");
    let problem: Value = serde_json::from_str(&body).unwrap();
    assert_eq!(problem["code"], "too_many_requests");
    assert_eq!((&problem["retryable"], &problem["outcome"]), (&Value::from(true), &Value::from("none")));
    // Other addresses are unaffected, and the bucket refills.
    assert_eq!(call(&mut edge, &mut from(3, "10.0.0.2"), &raw("t"), NOW).0, 201);
    assert_eq!(call(&mut edge, &mut one, &raw("t"), NOW + SECOND).0, 201);
    assert_eq!((edge.stats.limited_publishes, edge.log.counters().records), (1, 4));
}

#[test]
fn the_topic_rate_limit_applies_to_every_format() {
    let mut edge = edge(None);
    edge.admission = Admission::new(0, 10);
    assert_eq!(call(&mut edge, &mut from(1, "10.0.0.1"), &batch("t", 30), NOW).0, 200);
    let mut other = from(2, "10.0.0.2");
    for request in [raw("t"), batch("t", 1)] {
        let (status, head, _) = call(&mut edge, &mut other, &request, NOW);
        assert!(status == 429 && head.contains("Retry-After: 3\r\n"), "{head}");
        assert!(head.contains("RateLimit: \"topic\";r=0;t=3\r\n"), "{head}");
    }
    let legacy = post("/publish", "application/json", "{\"topic\":\"t\",\"payload\":\"x\"}");
    let (status, head, body) = call(&mut edge, &mut other, &legacy, NOW);
    assert!(status == 429 && head.contains("Retry-After: 3\r\n"), "{head}");
    let response: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&response["status"], &response["retry_after"]), (&Value::from(429), &Value::from("3")));
    assert_eq!(call(&mut edge, &mut other, &raw("u"), NOW).0, 201, "another topic");
    assert_eq!(call(&mut edge, &mut other, &raw("t"), NOW + 3 * SECOND).0, 201);
}

#[test]
fn ndjson_lines_are_rate_limited_individually() {
    let mut edge = edge(None);
    edge.admission = Admission::new(3, 0);
    let request = post("/v1/topics/t/messages", "application/x-ndjson", &"{\"payload\":\"x\"}\n".repeat(5));
    let mut client = from(1, "::1");
    let (status, _, body) = call(&mut edge, &mut client, &request, NOW);
    // The request was admitted, so each line gets its own result.
    assert_eq!(status, 200);
    let results: Vec<Value> = body.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let taken = results.iter().filter(|result| result.get("offset").is_some()).count();
    assert_eq!((taken, results.len()), (3, 5));
    assert_eq!((&results[4]["status"], &results[4]["retry_after"]), (&Value::from(429), &Value::from("1")));
}

/// Syncs everything that was appended.
fn sync(edge: &mut Edge) {
    edge.log.end_tick(NOW);
    while let Some(taken) = edge.log.storage.disk.take_commit(u64::MAX, &edge.log.storage.memory) {
        edge.log.synced(taken.end_lsn, taken.mark);
    }
}

#[test]
fn held_responses_use_bounded_memory() {
    let mut edge = edge(Some(0));
    let topic = "t".repeat(249); // each receipt names it
    let (mut request, mut out) = (raw(&topic), Vec::new());
    let mut waiting = Vec::new();
    while edge.held_response_bytes() < HELD_RESPONSES_BYTES_MAX {
        let mut connection = Connection::new(waiting.len() as u64, true);
        assert!(matches!(edge.receive(&mut connection, &request, NOW, &mut out), Step::More));
        request = batch(&topic, 10_000);
        assert!(out.is_empty() && connection.holds());
        waiting.push(connection);
    }
    let (stored, held) = (edge.log.counters().records, edge.held_response_bytes());
    // A new connection is rejected. One with held responses is paused.
    let mut newest = Connection::new(1_000, true);
    let (status, head, _) = call(&mut edge, &mut newest, &raw(&topic), NOW);
    assert!(status == 429 && head.contains("Retry-After: 1\r\n"), "{head}");
    assert!(head.contains("RateLimit-Policy: \"answers\";q=67108864;qu=\"content-bytes\"\r\n"), "{head}");
    edge.receive(&mut waiting[0], &raw(&topic), NOW, &mut out);
    assert!(out.is_empty());
    assert_eq!((edge.log.counters().records, edge.held_response_bytes()), (stored, held));
    // The sync releases the held responses, and then the paused request is served.
    sync(&mut edge);
    for connection in waiting.iter_mut().rev() {
        out.clear();
        edge.release(connection, NOW, &mut out);
        assert!(out.starts_with(b"HTTP/1.1 20"));
    }
    assert_eq!(edge.log.counters().records, stored + 1);
    assert!(waiting[0].holds());
    // Closing a connection returns its budget.
    edge.forget(&mut waiting[0]);
    assert_eq!(edge.held_response_bytes(), 0);
    edge.receive(&mut newest, &raw(&topic), NOW, &mut out);
    assert!(newest.holds());
}

#[test]
fn internal_publishes_are_not_rate_limited() {
    let mut edge = edge(None);
    edge.admission = Admission::new(1, 1);
    let mut own = from(1, "");
    for _ in 0..3 {
        assert_eq!(call(&mut edge, &mut own, &raw("t"), NOW).0, 201);
    }
    assert_eq!(call(&mut edge, &mut from(2, "10.0.0.1"), &raw("t"), NOW).0, 201);
}
