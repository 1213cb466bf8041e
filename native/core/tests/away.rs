//! Requests for slots that other nodes lead: what goes to whom, and how the answers come back.

use sprawl_core::batch::{Builder, Producer, Record};
use sprawl_core::cursor::{self, Entry};
use sprawl_core::edge::encode::{write_frame, write_label};
use sprawl_core::edge::{Connection, Edge, Step};
use sprawl_core::ids::{slot_of, slot_of_topic_id, MessageId, Position};
use sprawl_core::limits::{
    FORWARDED_BYTES_MAX, FORWARD_HOPS_MAX, LEADER_PAUSE_NS, LEADER_WAIT_NS, SLOTS_COUNT,
    WRITE_BUFFER_BYTES_MAX,
};
use sprawl_core::log::replica::Duty;
use sprawl_core::log::topics::Config;
use sprawl_core::log::{Log, Setup};
use sprawl_core::slots::{SlotEntry, SlotTable, NO_LEADER};
use std::sync::Arc;

const NOW: i64 = 1_700_000_000 * 1_000_000_000;

fn edge(node_id: &str, seed: u64, table: &Arc<SlotTable>) -> Edge {
    let setup = Setup {
        memory_bytes_max: 1 << 20,
        chunk_bytes: 32 * 1024,
        dedup_keys_max: 100,
        topics_max: 400,
        seed,
        auto_create: true,
        delete_grace_s: 10,
        disk_lsn: None,
    };
    let mut edge = Edge::new(Log::new(setup, Arc::new(SlotTable::single(node_id, 1).unwrap())));
    edge.log.set_slots(Arc::clone(table), node_id);
    edge.log.delivers_by_name = true;
    edge
}

/// "a" leads even slots and "b" odd ones, but nobody the slot of `orphan`.
fn table(orphan: Option<&str>) -> Arc<SlotTable> {
    let mut entries: Vec<SlotEntry> = (0u16..)
        .take(SLOTS_COUNT)
        .map(|slot| SlotEntry { leader: slot % 2, epoch: 1, replicas: vec![0, 1], in_sync: 3 })
        .collect();
    if let Some(topic) = orphan {
        entries[usize::from(slot_of(topic.as_bytes(), 0))].leader = NO_LEADER;
    }
    Arc::new(SlotTable::new(vec!["a".into(), "b".into()], &entries, 2).unwrap())
}

/// The `n`th topic whose slot this member leads.
fn topic(member: u16, n: usize) -> String {
    (0..).map(|i| format!("t{i}")).filter(|t| slot_of(t.as_bytes(), 0) % 2 == member).nth(n).unwrap()
}

fn publish(topic: &str, body: &str) -> String {
    let length = body.len();
    format!("POST /v1/topics/{topic}/messages HTTP/1.1\r\nHost: n\r\nContent-Length: {length}\r\n\r\n{body}")
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: n\r\n\r\n")
}

/// A client at "a", whose requests for "b" are answered there.
struct Pair {
    a: Edge,
    b: Edge,
    client: Connection,
    there: Connection,
}

impl Pair {
    fn new() -> Self {
        let table = table(None);
        let (client, there) = (Connection::new(1, true), Connection::new(2, true).forwarded(1));
        Self { a: edge("a", 1, &table), b: edge("b", 2, &table), client, there }
    }

    /// What the client sees at once, and what goes to "b".
    fn send(&mut self, data: &str) -> (String, String) {
        let mut out = Vec::new();
        let step = self.a.receive(&mut self.client, data.as_bytes(), NOW, &mut out);
        assert!(matches!(step, Step::More), "{step:?}");
        (text(out), self.away())
    }

    fn away(&mut self) -> String {
        self.client
            .take_away()
            .map(|(member, bytes)| (assert_eq!(member, 1), text(bytes)).1)
            .unwrap_or_default()
    }

    fn at_b(&mut self, data: &str) -> Vec<u8> {
        let mut out = Vec::new();
        self.b.receive(&mut self.there, data.as_bytes(), NOW, &mut out);
        self.b.log.end_tick(NOW);
        out
    }

    fn answered(&mut self, data: &[u8]) -> String {
        let mut out = Vec::new();
        let step = self.a.answered(&mut self.client, data, NOW, &mut out);
        assert!(matches!(step, Step::More), "{step:?}");
        text(out)
    }

    fn lost(&mut self, unseen: usize) -> (Step, String) {
        let mut out = Vec::new();
        let step = self.a.lost(&mut self.client, unseen as u64, NOW, &mut out);
        (step, text(out))
    }

    /// A stream whose node is lost behind these bytes: what the client has seen of them, and what is asked next.
    fn go_on(&mut self, answer: &str) -> (String, String) {
        let seen = self.answered(answer.as_bytes());
        let (step, more) = self.lost(0);
        assert!(matches!(step, Step::More) && more.is_empty() && self.client.awaits_leader());
        (seen, self.ask_on())
    }

    fn ask_on(&mut self) -> String {
        let mut out = Vec::new();
        let step = self.a.release(&mut self.client, NOW + 1, &mut out);
        assert!(matches!(step, Step::More) && out.is_empty(), "{step:?}");
        self.away()
    }
}

fn begin(kind: &str, next: u64) -> String {
    let cursor = cursor(next);
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nSprawl-Cursor: {cursor}\r\nTransfer-Encoding: chunked\r\n\r\n"
    )
}

fn cursor(next: u64) -> String {
    cursor::encode(&[Entry { topic_id: 7, partition: 0, epoch: 0, next }])
}

fn chunk(data: &str) -> String {
    format!("{:x}\r\n{data}\r\n", data.len())
}

fn event(offset: u64) -> String {
    format!("id: {}\nevent: message\ndata: {offset}\n\n", cursor(offset + 1))
}

fn line(offset: u64) -> String {
    let mut id = Vec::new();
    MessageId::at(7, 0, offset).write_into(&mut id);
    format!("{{\"id\":\"{}\",\"partition\":0}}\n", text(id))
}

fn stream(query: &str, kind: &str) -> String {
    let topic = topic(1, 0);
    format!("GET /v1/topics/{topic}/messages{query} HTTP/1.1\r\nHost: n\r\nAccept: {kind}\r\n\r\n")
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8(bytes).unwrap()
}

fn status(answer: &str) -> &str {
    answer.get(9..12).unwrap_or_default()
}

#[test]
fn only_requests_for_other_nodes_leave_and_as_they_came() {
    let mut pair = Pair::new();
    let (own, other) = (topic(0, 0), topic(1, 0));
    let (answer, away) = pair.send(&publish(&own, "x"));
    assert_eq!((status(&answer), away.as_str()), ("201", ""));
    let alias = format!("{{\"topic\":\"{other}\",\"payload\":\"x\"}}");
    let length = alias.len();
    let id = MessageId::parse(b"aaaaaaaaaaaaa-0-0").unwrap();
    let mut theirs = Vec::new();
    MessageId { topic_id: 1 << 52 | 7, ..id }.write_into(&mut theirs);
    for request in [
        publish(&other, "x"),
        format!("POST /publish HTTP/1.1\r\nHost: n\r\nContent-Length: {length}\r\n\r\n{alias}"),
        get(&format!("/v1/topics/{other}/messages?from=earliest")),
        get(&format!("/v1/topics/{other}")),
        format!("DELETE /topics/{other} HTTP/1.1\r\nHost: n\r\n\r\n"),
        get(&format!("/v1/messages/{}", text(theirs))),
        format!("PUT /v1/topics/{other} HTTP/1.1\r\nHost: n\r\nContent-Length: 2\r\n\r\n{{}}"),
    ] {
        assert_eq!(pair.send(&request), (String::new(), request.clone()));
        assert_eq!(pair.answered(b"HTTP/1.1 204 No Content\r\n\r\n"), "HTTP/1.1 204 No Content\r\n\r\n");
    }
    assert_eq!(pair.a.log.topics().live(), 1);
    assert_eq!((pair.a.stats.forwarded_requests, pair.a.stats.forwarded_publishes), (7, 2));
}

#[test]
fn what_is_about_no_single_slot_goes_to_the_leader_of_the_first() {
    let mut edge = edge("b", 2, &table(None));
    for (method, path, is_away) in [
        ("GET", "/v1/topics", true),
        ("GET", "/topics/", true),
        ("GET", "/v1/topics/orders.*/messages?wait=1", true),
        ("GET", "/messages/given-by-a-client", true),
        ("GET", "/v1/subscriptions", true),
        ("POST", "/subscribe", true),
        ("GET", "/consumer-groups", true),
        ("POST", "/store/tiers", true),
        ("GET", "/store/tiers", false),
        ("GET", "/store", false),
        ("GET", "/health", false),
        ("GET", "/status", false),
        ("GET", "/v1/cluster", false),
        ("POST", "/v1/node/clock:accept", false),
        ("GET", "/", false),
    ] {
        let mut client = Connection::new(1, true);
        let request = format!("{method} {path} HTTP/1.1\r\nHost: n\r\n\r\n");
        edge.receive(&mut client, request.as_bytes(), NOW, &mut Vec::new());
        let expected = is_away.then_some((0, request));
        let away = client.take_away().map(|(member, bytes)| (member, text(bytes)));
        assert_eq!(away, expected, "{method} {path}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Served,
    Waits,
    To(u16),
}

/// What a node does with a request.
fn way_of(edge: &mut Edge, line: &str, body: &str) -> Way {
    let mut client = Connection::new(1, true);
    let request = format!("{line} HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let step = edge.receive(&mut client, request.as_bytes(), NOW, &mut Vec::new());
    match step {
        Step::Cold(_) => Way::Served,
        _ => client.take_away().map_or(Way::Waits, |(member, _)| Way::To(member)),
    }
}

#[test]
fn a_subscription_and_a_group_are_served_by_the_leader_of_their_name() {
    let mut edge = edge("a", 1, &table(None));
    for (member, expected) in [(0, Way::Served), (1, Way::To(1))] {
        let name = topic(member, 0);
        let shared = |group: &String| format!("group-{:032x}", xxhash_rust::xxh3::xxh3_128(group.as_bytes()));
        let mut groups = (0..).map(|i| format!("g:{i}"));
        let group = groups.find(|group| slot_of(shared(group).as_bytes(), 0) % 2 == member).unwrap();
        let other = topic(1 - member, 0);
        for (line, body) in [
            (format!("PUT /v1/subscriptions/{name}"), format!(r#"{{"id":"{other}"}}"#)),
            (format!("POST /v1/subscriptions/{name}:pull"), String::new()),
            (format!("POST /v1/subscriptions/%74{}%3Aack", &name[1..]), String::new()),
            (format!("DELETE /subscribe/{name}"), String::new()),
            (format!("GET /v1/subscriptions/{}", shared(&group)), String::new()),
            ("POST /subscribe".into(), format!(r#"{{"id":"{other}","group_id":"x","id":"{name}"}}"#)),
            ("POST /unsubscribe".into(), format!(r#"{{"i\u0064":"{name}"}}"#)),
            ("POST /subscribe".into(), format!(r#"{{"id":"","group_id":"{group}"}}"#)),
            ("POST /consumer-groups".into(), format!(r#"{{"metadata":[[{{}}]],"group_id":"{group}"}}"#)),
            (format!("PUT /consumer-groups/{group}"), r#"{"group_id":"x"}"#.into()),
            ("POST /offsets".into(), format!(r#"{{"topic":"{other}","group_id":"{group}"}}"#)),
            (format!("GET /offsets/{other}/{group}"), String::new()),
        ] {
            assert_eq!(way_of(&mut edge, &line, &body), expected, "{line} {body}");
        }
    }
}

#[test]
fn until_all_nodes_can_do_otherwise_every_subscription_is_the_homes() {
    let mut edge = edge("b", 2, &table(None));
    let line = format!("GET /v1/subscriptions/{}", topic(1, 0));
    assert_eq!(way_of(&mut edge, &line, ""), Way::Served);
    edge.log.delivers_by_name = false;
    assert_eq!(way_of(&mut edge, &line, ""), Way::To(0));
    assert_eq!(way_of(&mut edge, "POST /v1/cluster:upgrade", ""), Way::To(0));
}

#[test]
fn a_request_waits_until_the_subscriptions_of_its_slot_are_loaded() {
    let mut edge = edge("a", 1, &Arc::new(SlotTable::single("a", 1).unwrap()));
    let (loaded, other) = (topic(0, 0), topic(0, 1));
    edge.log.set_delivering(&[slot_of(loaded.as_bytes(), 0)]);
    assert_eq!(way_of(&mut edge, &format!("GET /v1/subscriptions/{loaded}"), ""), Way::Served);
    assert_eq!(way_of(&mut edge, &format!("PUT /v1/topics/{other}"), ""), Way::Served);
    let waiting =
        [format!("GET /v1/subscriptions/{other}"), "GET /consumer-groups".into(), "GET /topics".into()];
    for line in &waiting {
        assert_eq!(way_of(&mut edge, line, ""), Way::Waits, "{line}");
    }
    edge.log.set_delivering(&(0u16..).take(SLOTS_COUNT).collect::<Vec<_>>());
    for line in &waiting {
        assert_eq!(way_of(&mut edge, line, ""), Way::Served, "{line}");
    }
}

#[test]
fn subscribers_of_a_topic_are_known_to_the_leader_of_the_first_slot() {
    let (first, second) = (topic(0, 0), topic(1, 0));
    let ask = |edge: &mut Edge, path: &str, hops: u8| {
        let mut client = Connection::new(1, true).forwarded(hops);
        edge.receive(&mut client, get(path).as_bytes(), NOW, &mut Vec::new());
        client.take_away().map(|(member, _)| member)
    };
    let (mut home, mut other) = (edge("a", 1, &table(None)), edge("b", 2, &table(None)));
    for topic in [&first, &second] {
        assert_eq!(ask(&mut other, &format!("/topics/{topic}"), 0), Some(0));
    }
    // The home has not heard of it: whoever leads it tells, and does not ask the home again.
    assert_eq!(ask(&mut home, &format!("/topics/{second}"), 1), Some(1));
    assert_eq!(ask(&mut other, &format!("/topics/{second}"), 2), None);
    // Nor does a relay, from which the home could pass it no further.
    let names = vec!["a".into(), "b".into(), "c".into()];
    let entry = |slot| SlotEntry { leader: slot % 2, epoch: 1, replicas: vec![0, 1, 2], in_sync: 7 };
    let entries: Vec<_> = (0u16..).take(SLOTS_COUNT).map(entry).collect();
    let mut relay = edge("c", 3, &Arc::new(SlotTable::new(names, &entries, 2).unwrap()));
    assert_eq!(ask(&mut relay, &format!("/topics/{second}"), FORWARD_HOPS_MAX - 1), Some(1));
    home.log.set_slots(Arc::new(SlotTable::single("a", 1).unwrap()), "a");
    home.log.put_topic(second.as_bytes(), &Config::default(), NOW).expect("a name");
    home.log.set_slots(table(None), "a");
    assert_eq!(ask(&mut home, &format!("/topics/{second}"), 1), None);
    assert_eq!(ask(&mut home, &format!("/v1/topics/{second}"), 1), Some(1));
}

#[test]
fn cut_off_from_the_majority_it_reads_and_does_not_publish() {
    let mut edge = edge("a", 1, &table(None));
    let (topic, mut client) = (topic(0, 0), Connection::new(1, true));
    let mut ask = |edge: &mut Edge, request: String| {
        let mut out = Vec::new();
        edge.receive(&mut client, request.as_bytes(), NOW, &mut out);
        text(out)
    };
    assert_eq!(status(&ask(&mut edge, publish(&topic, "x"))), "201");
    edge.no_quorum = Some("1 of 2 voters can be reached".into());
    let refused = ask(&mut edge, publish(&topic, "x"));
    assert_eq!(status(&refused), "503");
    assert!(refused.contains("Retry-After: ") && refused.contains("\"code\":\"no_quorum\""), "{refused}");
    assert!(refused.contains("1 of 2 voters") && refused.contains("\"outcome\":\"none\""), "{refused}");
    assert!(refused.contains("; reads go on meanwhile"), "{refused}");
    assert_eq!(status(&ask(&mut edge, get(&format!("/v1/topics/{topic}/messages")))), "200");
    for (line, is_refused) in [
        ("PUT /v1/topics/new", true),
        ("DELETE /v1/subscriptions/jobs", true),
        ("POST /v1/subscriptions/jobs:ack", true),
        ("POST /subscribe", true),
        ("POST /v1/subscriptions/jobs:pull", false),
        ("POST /v1/cluster/members/b:remove", false),
        ("GET /v1/topics", false),
    ] {
        let (mut client, mut out) = (Connection::new(2, true), Vec::new());
        let request = format!("{line} HTTP/1.1\r\nHost: n\r\n\r\n");
        edge.receive(&mut client, request.as_bytes(), NOW, &mut out);
        assert_eq!(text(out).contains("\"code\":\"no_quorum\""), is_refused, "{line}");
    }
    let acks = "{\"ack_ids\":[\"a\"]}";
    let pull = format!(
        "POST /v1/subscriptions/jobs:pull HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{acks}",
        acks.len()
    );
    assert_eq!(status(&ask(&mut edge, pull)), "503");
    edge.no_quorum = None;
    assert_eq!(status(&ask(&mut edge, publish(&topic, "x"))), "201");
}

#[test]
fn answers_leave_in_request_order() {
    let mut pair = Pair::new();
    let (own, first, second) = (topic(0, 0), topic(1, 0), topic(1, 1));
    let requests = [publish(&first, "1"), publish(&second, "2"), publish(&own, "3"), publish(&first, "4")];
    let (answer, away) = pair.send(&requests[..2].concat());
    assert_eq!(pair.send(&requests[2..].concat()), (String::new(), String::new()));
    // Both for "b" go at once; what is for "a" waits for their answers.
    assert_eq!((answer.as_str(), away.as_str()), ("", requests[..2].concat().as_str()));
    let answers = pair.at_b(&away);
    let (head, tail) = answers.split_at(answers.len() - 3);
    let seen = pair.answered(head);
    assert_eq!(seen.matches("HTTP/1.1 201").count(), 2);
    assert_eq!((pair.a.log.topics().live(), pair.away().as_str()), (0, ""));
    let seen = seen + &pair.answered(tail);
    let order: Vec<_> = seen.match_indices("\"topic\":\"").map(|(at, m)| &seen[at + m.len()..]).collect();
    assert!(order[0].starts_with(&first) && order[1].starts_with(&second) && order[2].starts_with(&own));
    assert_eq!(pair.away(), requests[3]);
}

#[test]
fn a_chunked_body_goes_on_whole_and_interim_answers_stay_out() {
    let mut pair = Pair::new();
    let topic = topic(1, 0);
    let head = format!(
        "POST /v1/topics/{topic}/messages HTTP/1.1\r\nHost: n\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
    );
    assert_eq!(pair.send(&head), ("HTTP/1.1 100 Continue\r\n\r\n".into(), String::new()));
    assert_eq!(pair.send("2\r\nab\r\n"), (String::new(), String::new()));
    let (_, away) = pair.send("1\r\nc\r\n0\r\n\r\n");
    assert_eq!(away, head.clone() + "3\r\nabc\r\n0\r\n\r\n");
    let mut answer = pair.at_b(&head);
    answer.extend(pair.at_b(&away[head.len()..]));
    assert!(answer.starts_with(b"HTTP/1.1 100"));
    assert_eq!(status(&pair.answered(&answer)), "201");
}

#[test]
fn a_stream_of_lines_passes_through() {
    let mut pair = Pair::new();
    let topic = topic(1, 0);
    let head = format!(
        "POST /v1/topics/{topic}/messages HTTP/1.1\r\nHost: n\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n"
    );
    let line = "{\"payload\":\"x\"}\n";
    let mut seen = String::new();
    for piece in [head, format!("{:x}\r\n{line}\r\n", line.len()), "0\r\n\r\n".into()] {
        let (_, away) = pair.send(&piece);
        assert_eq!(away, piece);
        let answer = pair.at_b(&away);
        seen += &pair.answered(&answer);
    }
    assert!(seen.contains("\"offset\":0") && seen.ends_with("0\r\n\r\n"), "{seen}");
    assert!(!pair.client.is_away());
}

#[test]
fn whoever_does_not_lead_forwards_once_more_and_then_refuses() {
    let topic = topic(1, 0);
    let table = table(None);
    for (hops, passes) in [(0, true), (FORWARD_HOPS_MAX - 1, true), (FORWARD_HOPS_MAX, false)] {
        let mut edge = edge("a", 1, &Arc::new(SlotTable::single("a", 1).unwrap()));
        edge.log.put_topic(topic.as_bytes(), &Config::default(), NOW).unwrap();
        edge.log.set_slots(Arc::clone(&table), "a");
        let mut connection = Connection::new(1, true).forwarded(hops);
        let mut out = Vec::new();
        edge.receive(&mut connection, publish(&topic, "x").as_bytes(), NOW, &mut out);
        assert_eq!(connection.take_away().is_some(), passes);
        assert_eq!(edge.stats.misrouted_requests, u64::from(!passes));
        assert_eq!(connection.awaits_leader(), !passes);
        edge.release(&mut connection, NOW + LEADER_WAIT_NS, &mut out);
        assert_eq!(status(&text(out)), if passes { "" } else { "503" });
    }
}

#[test]
fn a_read_that_can_go_no_further_is_left_to_whoever_passed_it_on() {
    let topic = topic(1, 0);
    let path = format!("/v1/topics/{topic}/messages");
    let events = get(&path).replace("\r\n\r\n", "\r\nAccept: text/event-stream\r\n\r\n");
    for request in [events, get(&format!("{path}?wait=20"))] {
        let mut edge = edge("a", 1, &table(None));
        let mut connection = Connection::new(1, true).forwarded(FORWARD_HOPS_MAX);
        let mut out = Vec::new();
        edge.receive(&mut connection, request.as_bytes(), NOW, &mut out);
        assert!(connection.awaits_leader());
        let step = edge.release(&mut connection, NOW + LEADER_WAIT_NS, &mut out);
        assert!(matches!(step, Step::Close) && out.is_empty(), "{request}: {step:?}");
    }
}

#[test]
fn a_handshake_that_is_refused_ends_the_connection() {
    let mut pair = Pair::new();
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    pair.send(&stream("", "*/*").replace("\r\n\r\n", &format!("\r\n{upgrade}\r\n")));
    let refusal = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
    let mut out = Vec::new();
    // The next request would be taken for frames, and its answer for nobody's.
    let step = pair.a.answered(&mut pair.client, refusal, NOW, &mut out);
    assert!(matches!(step, Step::Close) && out == refusal, "{step:?}");
}

#[test]
fn a_slot_without_leader_stores_nothing_and_says_when_to_come_again() {
    let topic = topic(0, 0);
    let mut edge = edge("a", 1, &table(Some(&topic)));
    let mut out = Vec::new();
    let requests = publish(&topic, "x") + &publish("none.else", "x");
    let mut connection = Connection::new(1, true);
    edge.receive(&mut connection, requests.as_bytes(), NOW, &mut out);
    edge.release(&mut connection, NOW + LEADER_WAIT_NS - 1, &mut out);
    assert!(out.is_empty() && connection.awaits_leader());
    edge.release(&mut connection, NOW + LEADER_WAIT_NS, &mut out);
    let answer = text(out);
    assert!(answer.starts_with("HTTP/1.1 503 ") && answer.contains("Retry-After: 1\r\n"), "{answer}");
    assert!(answer.contains("\"code\":\"no_leader\"") && answer.contains("\"outcome\":\"none\""), "{answer}");
    assert_eq!(edge.log.counters().records, u64::from(slot_of(b"none.else", 0) % 2 == 0));
}

#[test]
fn a_publish_waits_for_a_leader_no_longer_than_a_majority_is_there() {
    let topic = topic(0, 0);
    let mut edge = edge("a", 1, &table(Some(&topic)));
    let (mut connection, mut out) = (Connection::new(1, true), Vec::new());
    edge.receive(&mut connection, publish(&topic, "x").as_bytes(), NOW, &mut out);
    assert!(out.is_empty() && connection.awaits_leader());
    edge.no_quorum = Some("1 of 3 voters can be reached".into());
    edge.release(&mut connection, NOW + 1, &mut out);
    let answer = text(out);
    assert!(answer.contains("\"code\":\"no_quorum\"") && answer.contains("\"outcome\":\"none\""), "{answer}");
}

#[test]
fn reads_are_said_to_go_on_only_where_they_do() {
    let topic = topic(0, 0);
    for shows in [false, true] {
        let mut edge = edge("a", 1, &table(Some(&topic)));
        edge.no_quorum = Some("1 of 3 voters can be reached".into());
        edge.shows_committed = shows;
        let ask = |edge: &mut Edge, request: String| {
            let mut out = Vec::new();
            edge.receive(&mut Connection::new(1, true), request.as_bytes(), NOW, &mut out);
            text(out)
        };
        let refused = ask(&mut edge, publish(&topic, "x"));
        assert!(refused.contains("\"code\":\"no_quorum\""), "{refused}");
        assert_eq!(refused.contains("; reads go on meanwhile"), shows, "{refused}");
        let read = ask(&mut edge, get(&format!("/v1/topics/{topic}/messages")));
        assert_eq!(read.contains("\"code\":\"no_quorum\""), !shows, "{read}");
    }
}

#[test]
fn a_leader_that_others_may_have_replaced_answers_only_who_asks_a_follower() {
    let messages = format!("/v1/topics/{}/messages", topic(0, 0));
    for is_replaceable in [false, true] {
        let mut edge = edge("a", 1, &Arc::new(SlotTable::single("a", 1).unwrap()));
        let mut now_ns = NOW;
        let mut ask = |edge: &mut Edge, request: String| {
            let (mut connection, mut out) = (Connection::new(1, true), Vec::new());
            edge.receive(&mut connection, request.as_bytes(), now_ns, &mut out);
            assert!(!text(out.clone()).contains("no_quorum"), "an election has a moment");
            now_ns += LEADER_WAIT_NS;
            edge.release(&mut connection, now_ns, &mut out);
            text(out).contains("\"code\":\"no_quorum\"")
        };
        edge.is_replaceable = is_replaceable;
        assert!(!ask(&mut edge, publish(&topic(0, 0), "x")) && !ask(&mut edge, get(&messages)));
        edge.no_quorum = Some("1 of 3 voters can be reached".into());
        for path in [&messages, "/v1/topics", "/v1/subscriptions/work"] {
            assert_eq!(ask(&mut edge, get(path)), is_replaceable, "{path}");
        }
        for path in [&format!("{messages}?read=follower"), "/status"] {
            assert!(!ask(&mut edge, get(path)), "{path}");
        }
    }
}

#[test]
fn who_is_sent_by_somebody_who_knows_the_topic_waits_for_word_of_it() {
    let topic = topic(1, 0);
    let (table, single) = (table(None), Arc::new(SlotTable::single("a", 1).unwrap()));
    for comes in [true, false] {
        let mut edge = edge("a", 1, &table);
        let (mut connection, mut out) = (Connection::new(1, true).forwarded(1), Vec::new());
        edge.receive(&mut connection, publish(&topic, "x").as_bytes(), NOW, &mut out);
        assert!(out.is_empty() && connection.awaits_leader());
        if comes {
            edge.log.set_slots(Arc::clone(&single), "a");
            edge.log.put_topic(topic.as_bytes(), &Config::default(), NOW).unwrap();
        }
        edge.release(&mut connection, NOW + 1, &mut out);
        assert_eq!(connection.awaits_leader(), !comes);
        // Nothing came: the sender took this node for the leader of the topic's first partition.
        edge.release(&mut connection, NOW + LEADER_WAIT_NS, &mut out);
        assert_eq!(
            (status(&text(out)), connection.take_away().is_some()),
            (if comes { "201" } else { "" }, !comes)
        );
    }
}

#[test]
fn a_body_in_chunks_does_not_wait_for_a_leader() {
    let topic = topic(0, 0);
    let mut edge = edge("a", 1, &table(Some(&topic)));
    let request = format!(
        "POST /v1/topics/{topic}/messages HTTP/1.1\r\nHost: n\r\nTransfer-Encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n"
    );
    let mut out = Vec::new();
    edge.receive(&mut Connection::new(1, true), (request.clone() + &request).as_bytes(), NOW, &mut out);
    assert_eq!(text(out).matches("HTTP/1.1 503 ").count(), 2);
}

#[test]
fn who_waits_for_a_leader_is_served_once_there_is_one() {
    let topic = topic(0, 0);
    let mut edge = edge("a", 1, &table(Some(&topic)));
    let (mut connection, mut out) = (Connection::new(1, true), Vec::new());
    edge.receive(&mut connection, (publish(&topic, "x") + &get("/health")).as_bytes(), NOW, &mut out);
    assert!(out.is_empty() && connection.awaits_leader());
    edge.log.set_slots(table(None), "a");
    edge.release(&mut connection, NOW + 1, &mut out);
    assert!(!connection.awaits_leader());
    assert_eq!(status(&text(out)), "201");
}

#[test]
fn what_was_lost_says_whether_it_may_be_stored() {
    let topic = topic(1, 0);
    let (first, second) = (publish(&topic, "1"), publish(&topic, "2"));
    // Neither reached "b": both are refused, and the connection goes on.
    let mut pair = Pair::new();
    pair.send(&(first.clone() + &second));
    let (step, seen) = pair.lost(first.len() + second.len());
    assert!(matches!(step, Step::More));
    assert_eq!((seen.matches("HTTP/1.1 503").count(), seen.matches("\"outcome\":\"none\"").count()), (2, 2));
    assert_eq!(pair.send(&first).1, first);
    // The second was cut by a byte: the first may be stored, and the connection ends with that.
    let mut pair = Pair::new();
    pair.send(&(first.clone() + &second));
    let (step, seen) = pair.lost(1);
    assert!(matches!(step, Step::Close));
    assert!(seen.starts_with("HTTP/1.1 504 ") && seen.contains("Connection: close"), "{seen}");
    assert!(seen.contains("\"code\":\"leader_lost\"") && seen.contains("\"outcome\":\"unknown\""), "{seen}");
    assert!(seen.contains("not known, publish again with the same id"), "{seen}");
    // An answer had begun: nothing more can be said.
    let mut pair = Pair::new();
    pair.send(&first);
    pair.answered(b"HTTP/1.1 201 Created\r\nContent-Length: 9\r\n\r\nx");
    let (step, seen) = pair.lost(0);
    assert!(matches!(step, Step::Close) && seen.is_empty());
}

#[test]
fn reads_are_asked_again_once() {
    let mut pair = Pair::new();
    let request = get(&format!("/v1/topics/{}/messages", topic(1, 0)));
    pair.send(&request);
    let (step, seen) = pair.lost(0);
    assert!(matches!(step, Step::More) && seen.is_empty());
    assert_eq!(pair.away(), request);
    let (step, seen) = pair.lost(0);
    assert!(matches!(step, Step::More));
    assert_eq!(status(&seen), "503");
    // The next one has its own second try, and goes where the table of then says.
    pair.send(&request);
    pair.a.log.set_slots(Arc::new(SlotTable::single("a", 3).unwrap()), "a");
    let (_, seen) = pair.lost(0);
    assert_eq!((status(&seen), pair.away().as_str()), ("404", ""));
}

#[test]
fn a_handshake_that_nobody_takes_ends_the_connection() {
    let mut pair = Pair::new();
    let path = format!("/v1/topics/{}/ws", topic(1, 0));
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    let request = format!("GET {path} HTTP/1.1\r\nHost: n\r\n{upgrade}\r\n");
    assert_eq!(pair.send(&request).1, request);
    pair.lost(0);
    assert_eq!(pair.away(), request);
    // What the client sends next would be taken for frames.
    let (step, seen) = pair.lost(0);
    assert!(matches!(step, Step::Close));
    assert!(seen.starts_with("HTTP/1.1 503 ") && seen.contains("Connection: close"), "{seen}");
}

#[test]
fn what_is_not_http_is_refused_behind_the_answers_before_it() {
    let mut pair = Pair::new();
    let request = publish(&topic(1, 0), "x");
    let (seen, away) = pair.send(&(request.clone() + "nonsense\r\n\r\n"));
    assert_eq!((seen.as_str(), &away), ("", &request));
    let answer = pair.at_b(&away);
    let mut out = Vec::new();
    let step = pair.a.answered(&mut pair.client, &answer, NOW, &mut out);
    let seen = text(out);
    assert!(matches!(step, Step::Close));
    assert!(seen.starts_with("HTTP/1.1 201") && seen.contains("HTTP/1.1 400"), "{seen}");
}

#[test]
fn a_new_topic_tells_its_slot_by_its_id() {
    let mut edge = edge("a", 9, &table(None));
    for n in 0..20 {
        let name = topic(0, n);
        let mut out = Vec::new();
        edge.receive(&mut Connection::new(1, true), publish(&name, "x").as_bytes(), NOW, &mut out);
        let index = edge.log.topic(name.as_bytes()).unwrap();
        assert_eq!(slot_of_topic_id(edge.log.topics().get(index).id), slot_of(name.as_bytes(), 0));
    }
}

#[test]
fn a_pull_may_wait_as_long_as_it_asked_to() {
    let (mut edge, mut client) = (edge("b", 2, &table(None)), Connection::new(1, true));
    let pull =
        "POST /v1/subscriptions/jobs:pull HTTP/1.1\r\nHost: n\r\nContent-Length: 14\r\n\r\n{\"wait_s\": 30}";
    edge.receive(&mut client, pull.as_bytes(), NOW, &mut Vec::new());
    assert!(client.is_away() && !client.awaits_receipt());
}

#[test]
fn a_publish_without_an_answer_in_time_may_be_stored() {
    let mut pair = Pair::new();
    pair.send(&get(&format!("/v1/topics/{}/messages", topic(1, 0))));
    assert!(pair.client.is_away() && !pair.client.awaits_receipt());
    let mut pair = Pair::new();
    pair.send(&publish(&topic(1, 0), "x"));
    assert!(pair.client.awaits_receipt());
    let mut out = Vec::new();
    pair.a.give_up(&mut pair.client, NOW, &mut out);
    let seen = text(out);
    assert!(seen.starts_with("HTTP/1.1 504 ") && seen.contains("\"code\":\"publish_timeout\""), "{seen}");
    assert!(seen.contains("\"outcome\":\"unknown\"") && !pair.client.is_away(), "{seen}");
}

#[test]
fn a_stream_goes_on_behind_the_last_whole_event() {
    let sse = "text/event-stream";
    let mut pair = Pair::new();
    pair.send(&stream("?from=latest", sse));
    let (first, second) = (event(5), event(6));
    let (begun, missing) = second.split_at(50);
    let (seen, asked) = pair.go_on(&(begin(sse, 5) + &chunk(&(first.clone() + begun))));
    assert_eq!(seen, begin(sse, 5) + &chunk(&first));
    assert!(
        asked.starts_with("GET /v1/topics/") && asked.contains("Accept: text/event-stream\r\n"),
        "{asked}"
    );
    assert!(asked.contains(&format!("Last-Event-ID: {}\r\n", cursor(6))), "{asked}");
    // The next answer has no head for the client, and may be lost as well, in the middle of anything.
    assert_eq!(pair.answered(&begin(sse, 6).as_bytes()[..60]), "");
    let (_, asked) = pair.go_on("");
    assert!(asked.contains(&cursor(6)), "{asked}");
    let rest = chunk(&(begun.to_owned() + missing));
    assert_eq!(pair.answered((begin(sse, 6) + &rest + "0\r\n\r\n").as_bytes()), rest + "0\r\n\r\n");
    assert!(!pair.client.is_away());
}

#[test]
fn lines_tell_where_they_go_on_and_how_many_are_wanted() {
    let lines = "application/x-ndjson";
    let mut pair = Pair::new();
    pair.send(&stream("?limit=3", lines));
    let given = line(5) + "{\"heartbeat\":true}\n" + &line(8);
    let (seen, asked) = pair.go_on(&(begin(lines, 2) + &chunk(&given) + &chunk("{\"id\"")));
    assert_eq!(seen, begin(lines, 2) + &chunk(&given));
    assert!(asked.contains("?limit=3&limit=1 ") && asked.contains(&cursor(9)), "{asked}");
}

#[test]
fn a_stream_of_a_subscription_is_asked_for_as_before() {
    let mut pair = Pair::new();
    pair.a.log.set_slots(Arc::new(SlotTable::single("b", 1).unwrap()), "a");
    let body = "{\"max\":5}";
    let request = format!(
        "POST /v1/subscriptions/jobs:pull HTTP/1.1\r\nHost: n\r\nAccept: text/event-stream\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut out = Vec::new();
    pair.a.receive(&mut pair.client, request.as_bytes(), NOW, &mut out);
    assert_eq!(pair.client.take_away(), Some((0, request.clone().into_bytes())));
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\nTransfer-Encoding: chunked\r\n\r\n";
    pair.answered(head.as_bytes());
    pair.lost(0);
    pair.a.release(&mut pair.client, NOW, &mut out);
    assert_eq!(pair.client.take_away(), Some((0, request.into_bytes())));
}

#[test]
fn who_goes_on_with_a_stream_may_refuse_for_a_moment_or_for_good() {
    let sse = "text/event-stream";
    let mut pair = Pair::new();
    pair.send(&stream("", sse));
    let (_, asked) = pair.go_on(&begin(sse, 0));
    let refused = |status: &str| format!("HTTP/1.1 {status}\r\nContent-Length: 2\r\n\r\n{{}}");
    assert_eq!(pair.answered(refused("503 Service Unavailable").as_bytes()), "");
    assert!(pair.client.awaits_leader());
    assert_eq!(pair.ask_on(), asked);
    assert_eq!(pair.answered(refused("404 Not Found").as_bytes()), "0\r\n\r\n");
    // The connection goes on.
    assert_eq!(pair.send(&asked), (String::new(), asked));
}

#[test]
fn this_node_may_be_who_goes_on_with_a_stream_and_nobody_is_waited_for_without_end() {
    let lines = "application/x-ndjson";
    for leader in ["a", "c"] {
        let mut pair = Pair::new();
        pair.send(&stream("", lines));
        pair.answered(begin(lines, 0).as_bytes());
        pair.lost(0);
        let table = SlotTable::single(leader, 3).unwrap();
        let table = if leader == "a" { table } else { table.without_leaders(0..4096) };
        pair.a.log.set_slots(Arc::new(table), "a");
        let mut out = Vec::new();
        pair.a.release(&mut pair.client, NOW + LEADER_PAUSE_NS - 1, &mut out);
        let asked = pair.client.take_away();
        assert_eq!(asked.map(|(member, _)| member), (leader == "a").then_some(0));
        assert_eq!(pair.client.awaits_leader(), leader == "c");
        let step = pair.a.release(&mut pair.client, NOW + LEADER_PAUSE_NS, &mut out);
        assert!(out.is_empty() && matches!(step, Step::Close) == (leader == "c"), "{step:?}");
    }
}

#[test]
fn a_large_event_that_is_cut_is_asked_for_again() {
    let sse = "text/event-stream";
    let mut pair = Pair::new();
    pair.send(&stream("", sse));
    pair.answered(begin(sse, 0).as_bytes());
    let large = event(0).replace("data: 0", &format!("data: {}", "x".repeat(2 * WRITE_BUFFER_BYTES_MAX)));
    let whole = chunk(&large);
    let (part, rest) = whole.split_at(WRITE_BUFFER_BYTES_MAX + 1_000);
    let (seen, asked) = pair.go_on(part);
    assert!(seen.is_empty() && asked.contains(&cursor(0)), "{asked}");
    assert_eq!(pair.answered((begin(sse, 0) + part).as_bytes()), "");
    let (seen, asked) = pair.go_on(&(rest.to_owned() + &chunk("id: ")));
    assert!(seen == whole && asked.contains(&cursor(1)), "{asked}");
}

const SWITCHED: &str = "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nSprawl-Cursor: ";

/// A WebSocket of a client that has been told this much.
fn opened(given: &[Vec<u8>]) -> Pair {
    let mut pair = switched(Pair::new(), &cursor(5));
    assert_eq!(raw(&mut pair, &given.concat()), given.concat());
    pair
}

/// One that begins at this cursor.
fn switched(pair: Pair, cursor: &str) -> Pair {
    switched_with(pair, "", cursor)
}

fn switched_with(mut pair: Pair, query: &str, cursor: &str) -> Pair {
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";
    pair.send(&stream(query, "*/*").replace("\r\n\r\n", &format!("\r\n{upgrade}\r\n")));
    let head = format!("{SWITCHED}{cursor}\r\n\r\n");
    assert_eq!(pair.answered(head.as_bytes()), head);
    pair
}

/// Has another node go on with a WebSocket: what the client is told, and what that node gets behind the handshake.
fn switch_over(pair: &mut Pair) -> (String, Vec<u8>) {
    let mut out = Vec::new();
    assert!(matches!(pair.a.lost(&mut pair.client, 0, NOW, &mut out), Step::More));
    pair.ask_on();
    raw(pair, format!("{SWITCHED}{}\r\n\r\n", cursor(5)).as_bytes());
    (String::from_utf8_lossy(&out).into(), said(pair, b""))
}

fn two_partitions(first: u64, second: u64) -> String {
    let entry = |partition, next| Entry { topic_id: 7, partition, epoch: 0, next };
    cursor::encode(&[entry(0, first), entry(1, second)])
}

fn label(partition: u16) -> Vec<u8> {
    let mut out = Vec::new();
    write_label(&mut out, 7, partition);
    out
}

fn batch_frame(offset: u64) -> Vec<u8> {
    frame(2, &offset.to_be_bytes())
}

fn raw(pair: &mut Pair, data: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    pair.a.answered(&mut pair.client, data, NOW, &mut out);
    out
}

fn said(pair: &mut Pair, data: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    pair.a.receive(&mut pair.client, data, NOW, &mut out);
    assert!(out.is_empty());
    pair.client.take_away().map(|(_, bytes)| bytes).unwrap_or_default()
}

fn frame(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    write_frame(&mut out, opcode, |out| out.extend_from_slice(payload));
    out
}

/// The same of a client.
fn masked(first: u8, payload: &[u8]) -> Vec<u8> {
    let mask = [1, 2, 3, 4];
    let mut out = vec![first, 0x80 | u8::try_from(payload.len()).unwrap()];
    out.extend_from_slice(&mask);
    out.extend(payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    out
}

#[test]
fn a_websocket_goes_on_with_its_credit_and_a_problem_for_what_had_no_answer() {
    let mut pair = opened(&[]);
    for text in ["{\"credit\":{\"messages\":9}}", "{\"publish\":{}}", "{\"publish\":{\"payload\":1}}"] {
        let command = masked(0x81, text.as_bytes());
        let (one, other) = command.split_at(7);
        assert_eq!((said(&mut pair, one), said(&mut pair, other)), (Vec::new(), command));
    }
    let ping = masked(0x89, b"ho");
    assert_eq!(said(&mut pair, &ping), ping);
    let message = frame(1, line(7).as_bytes());
    let given = [message.clone(), frame(1, b"{\"receipt\":{}}")].concat();
    assert_eq!(raw(&mut pair, &[&given[..], &message[..20]].concat()), given);
    let mut out = Vec::new();
    assert!(matches!(pair.a.lost(&mut pair.client, 0, NOW, &mut out), Step::More));
    let (pong, problem) = out.split_at(4);
    assert_eq!(pong, frame(10, b"ho"));
    let problem = String::from_utf8_lossy(problem);
    assert_eq!((problem.matches("{\"problem\":").count(), problem.matches("leader_lost").count()), (1, 2));
    // What the client says meanwhile waits until the next node has taken the handshake, and knows the credit.
    let command = masked(0x81, b"{\"publish\":{}}");
    assert_eq!(said(&mut pair, &command), b"");
    let asked = pair.ask_on();
    assert!(
        asked.contains(&format!("Last-Event-ID: {}\r\nConnection: Upgrade\r\n\r\n", cursor(8))),
        "{asked}"
    );
    let head = format!("{SWITCHED}{}\r\n\r\n", cursor(8));
    assert_eq!(raw(&mut pair, &[head.as_bytes(), &message].concat()), message);
    let (_, away) = pair.client.take_away().unwrap();
    let credit = b"{\"credit\":{\"messages\":7}}";
    assert_eq!((&away[6..6 + credit.len()], &away[6 + credit.len()..]), (&credit[..], &command[..]));
}

#[test]
fn an_ack_without_an_answer_may_be_sent_again_as_it_is() {
    let advice = "not known, send it again as it is";
    let body = "{\"ack_ids\":[\"x\"]}";
    let ack = format!(
        "POST /v1/subscriptions/jobs:ack HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    for is_silent in [false, true] {
        let (mut edge, mut client) = (edge("b", 2, &table(None)), Connection::new(1, true));
        let mut out = Vec::new();
        edge.receive(&mut client, ack.as_bytes(), NOW, &mut out);
        assert!(client.is_away() && out.is_empty());
        if is_silent {
            edge.give_up(&mut client, NOW, &mut out);
        } else {
            edge.lost(&mut client, 0, NOW, &mut out);
        }
        let seen = text(out);
        assert!(seen.starts_with("HTTP/1.1 504 ") && seen.contains(advice), "{seen}");
    }
    // The same over a WebSocket.
    let (mut edge, mut client) = (edge("b", 2, &table(None)), Connection::new(1, true));
    let upgrade = "GET /v1/subscriptions/jobs:pull HTTP/1.1\r\nHost: n\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    edge.receive(&mut client, upgrade.as_bytes(), NOW, &mut Vec::new());
    let switched = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n";
    edge.answered(&mut client, switched, NOW, &mut Vec::new());
    edge.receive(&mut client, &masked(0x81, b"{\"ack\":{\"ack_ids\":[\"x\"]}}"), NOW, &mut Vec::new());
    let mut out = Vec::new();
    edge.lost(&mut client, 0, NOW, &mut out);
    let seen = String::from_utf8_lossy(&out);
    assert!(seen.contains("\"code\":\"leader_lost\"") && seen.contains(advice), "{seen}");
}

#[test]
fn credit_may_come_packed() {
    let mut pair = opened(&[]);
    let mut packer = flate2::Compress::new(flate2::Compression::default(), false);
    let mut packed = Vec::with_capacity(100);
    packer.compress_vec(b"{\"credit\":{\"bytes\":50}}", &mut packed, flate2::FlushCompress::Sync).unwrap();
    packed.truncate(packed.len() - 4);
    said(&mut pair, &masked(0xc1, &packed));
    let (step, seen) = pair.lost(0);
    assert!(matches!(step, Step::More) && seen.is_empty());
    pair.ask_on();
    raw(&mut pair, format!("{SWITCHED}{}\r\n\r\n", cursor(5)).as_bytes());
    assert!(pair.client.take_away().unwrap().1.ends_with(b"{\"credit\":{\"bytes\":50}}"));
}

#[test]
fn a_websocket_with_which_nobody_can_go_on_is_told_to_connect_again() {
    let goodbye = |pair: &mut Pair| {
        let mut out = Vec::new();
        assert!(matches!(pair.a.lost(&mut pair.client, 0, NOW, &mut out), Step::Close));
        (out.first().copied(), out.get(2..4).map(|code| u16::from_be_bytes([code[0], code[1]])))
    };
    // An older version does not say of which partition a batch is.
    let mut pair = switched(Pair::new(), &two_partitions(5, 0));
    raw(&mut pair, &[label(1), batch_frame(0), batch_frame(5)].concat());
    assert_eq!(goodbye(&mut pair), (Some(0x88), Some(1012)));
    // Behind a goodbye there is nothing to say.
    assert_eq!(goodbye(&mut opened(&[frame(8, b"")])), (None, None));
}

#[test]
fn batches_of_several_partitions_go_on_by_labels_that_only_nodes_see() {
    for hops in [0, 1] {
        let pair = Pair { client: Connection::new(1, true).forwarded(hops), ..Pair::new() };
        let mut pair = switched(pair, &two_partitions(5, 0));
        let given = [label(1), batch_frame(0), label(0), batch_frame(8), label(1)].concat();
        let seen: Vec<u8> = given.chunks(3).flat_map(|piece| raw(&mut pair, piece)).collect();
        assert_eq!(seen, if hops == 0 { [batch_frame(0), batch_frame(8)].concat() } else { given });
        let (_, asked) = pair.go_on("");
        assert!(asked.contains(&two_partitions(9, 1)), "{asked}");
    }
}

#[test]
fn batches_of_one_partition_need_no_labels_as_an_older_version_gives_them() {
    let (_, asked) = opened(&[batch_frame(7)]).go_on("");
    assert!(asked.contains(&cursor(8)), "{asked}");
}

#[test]
fn credit_may_come_in_fragments_also_while_nobody_serves() {
    let mut pair = opened(&[]);
    let whole = [masked(1, b"{\"credit\":"), masked(0, b"{\"messages\""), masked(0x80, b":3}}")].concat();
    let begun = [whole, masked(1, b"{\"cre"), masked(0, b"dit")].concat();
    assert_eq!(said(&mut pair, &begun), begun);
    let as_client = |first: u8, text: &[u8]| [&[first, 0x80 | text.len() as u8, 0, 0, 0, 0], text].concat();
    let greeting = [as_client(0x81, b"{\"credit\":{\"messages\":3}}"), as_client(1, b"{\"credit")].concat();
    assert_eq!(switch_over(&mut pair), (String::new(), greeting));
    let rest = masked(0x80, b"\":{\"messages\":4}}");
    assert_eq!(said(&mut pair, &rest), rest);
    assert_eq!(switch_over(&mut pair), (String::new(), as_client(0x81, b"{\"credit\":{\"messages\":7}}")));
}

#[test]
fn a_large_command_in_fragments_gets_one_problem_and_its_rest_goes_nowhere() {
    let mut pair = opened(&[]);
    let more = masked(0, &[b' '; 100]);
    let begun = [masked(1, b"{"), more.repeat(WRITE_BUFFER_BYTES_MAX / 100 + 1)].concat();
    assert_eq!(said(&mut pair, &begun), begun);
    let (told, greeting) = switch_over(&mut pair);
    assert_eq!((told.matches("{\"problem\":").count(), greeting), (1, Vec::new()));
    let (ping, next) = (masked(0x89, b""), masked(0x81, b"{\"credit\":{\"bytes\":1}}"));
    let rest = [more, ping.clone(), masked(0x80, b"}"), next.clone()].concat();
    assert_eq!(said(&mut pair, &rest), [ping, next].concat());
    assert!(!switch_over(&mut pair).0.contains("problem"));
}

#[test]
fn who_has_all_that_was_asked_for_is_told_so_and_gets_no_more() {
    let mut pair = switched_with(Pair::new(), "?limit=1", &cursor(5));
    raw(&mut pair, &batch_frame(5));
    let mut out = Vec::new();
    assert!(matches!(pair.a.lost(&mut pair.client, 0, NOW, &mut out), Step::Close));
    assert_eq!(out, frame(8, &[&1000u16.to_be_bytes()[..], b"nothing will follow"].concat()));
    let (mut pair, sse) = (Pair::new(), "text/event-stream");
    pair.send(&stream("?limit=1", sse));
    pair.answered((begin(sse, 0) + &chunk(&event(0))).as_bytes());
    assert!(matches!(pair.lost(0), (Step::Close, end) if end == "0\r\n\r\n"));
}

#[test]
fn a_read_from_a_while_ago_goes_on_from_the_same_time() {
    let (lines, then) = ("application/x-ndjson", "&from=time:2023-11-14T22:13:18.000Z ");
    let mut pair = Pair::new();
    pair.send(&stream("?from=-2s", lines));
    let (_, asked) = pair.go_on(&begin(lines, 0));
    assert!(asked.contains(then), "{asked}");
    // Of one that came with a cursor the time means nothing.
    let mut pair = Pair::new();
    pair.send(
        &stream("?from=-2s", lines).replace("Host:", &format!("Last-Event-ID: {}\r\nHost:", cursor(0))),
    );
    assert!(!pair.go_on(&begin(lines, 0)).1.contains("time:"));
    let mut pair = Pair::new();
    pair.send(&get(&format!("/v1/topics/{}/messages?from=-2s&wait=30", topic(1, 0))));
    pair.a.lost(&mut pair.client, 0, NOW + 5_000_000_000, &mut Vec::new());
    let asked = pair.away();
    assert!(asked.contains(then), "{asked}");
}

#[test]
fn a_stream_forgets_topics_that_are_gone_once_no_cursor_would_hold_them() {
    let mut pair = switched(Pair::new(), &cursor::encode(&[]));
    let mut living = Vec::new();
    for number in 0..300 {
        let name = topic(0, number);
        pair.a.log.put_topic(name.as_bytes(), &Config::default(), NOW).unwrap();
        let index = pair.a.log.topic(name.as_bytes()).unwrap();
        let topic_id = pair.a.log.topics().get(index).id;
        let mut given = Vec::new();
        write_label(&mut given, topic_id, 0);
        raw(&mut pair, &[given, batch_frame(3)].concat());
        if number % 50 == 0 {
            living.push(Entry { topic_id, partition: 0, epoch: 0, next: 4 });
        } else {
            assert!(pair.a.log.delete_topic(name.as_bytes(), NOW));
        }
    }
    let (_, asked) = pair.go_on("");
    let named = asked.split("Last-Event-ID: ").nth(1).and_then(|rest| rest.lines().next()).unwrap();
    let entries = cursor::decode(named).unwrap();
    assert!(living.iter().all(|entry| entries.contains(entry)), "{entries:?}");
}

#[test]
fn a_large_frame_that_is_cut_is_asked_for_again() {
    let mut pair = opened(&[]);
    let large = frame(1, &vec![b'x'; 2 * WRITE_BUFFER_BYTES_MAX]);
    assert!(raw(&mut pair, &large[..WRITE_BUFFER_BYTES_MAX + 9]).is_empty());
    let (seen, asked) = pair.go_on("");
    assert!(seen.is_empty() && asked.contains(&cursor(5)), "{asked}");
}

#[test]
fn a_pull_is_asked_again_for_the_rest_of_its_time() {
    let (mut edge, mut client) = (edge("b", 2, &table(None)), Connection::new(1, true));
    let body = "{\"max\":5,\"wait_s\":30}";
    let pull = format!(
        "POST /v1/subscriptions/jobs:pull HTTP/1.1\r\nHost: n\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    edge.receive(&mut client, pull.as_bytes(), NOW, &mut Vec::new());
    client.take_away();
    edge.log.set_slots(table(Some("orphan")), "b");
    let mut out = Vec::new();
    edge.lost(&mut client, 0, NOW + 10_000_000_000, &mut out);
    let asked = text(client.take_away().unwrap().1);
    assert!(out.is_empty() && asked.ends_with("{\"max\":5,\"wait_s\":20.0}"), "{asked}");
}

#[test]
fn a_read_that_may_wait_is_asked_again_until_its_time_is_over() {
    let mut pair = Pair::new();
    pair.send(&get(&format!("/v1/topics/{}/messages?wait=5", topic(1, 0))));
    pair.lost(0);
    assert!(pair.away().contains("&wait=5.000 "));
    for seconds in 1..6 {
        let (now, mut out) = (NOW + seconds * 1_000_000_000, Vec::new());
        let step = pair.a.lost(&mut pair.client, 0, now, &mut out);
        assert!(matches!(step, Step::More));
        let expected = if seconds < 5 { ("", true) } else { ("503", false) };
        assert_eq!((status(&text(out)), pair.client.awaits_leader()), expected);
        pair.a.release(&mut pair.client, now, &mut Vec::new());
        pair.away();
    }
}

#[test]
fn a_read_that_waits_for_the_next_message_misses_none_when_it_is_asked_again() {
    let mut pair = Pair::new();
    let request = get(&format!("/v1/topics/{}/messages?from=latest&wait=5", topic(1, 0)));
    let (_, away) = pair.send(&publish(&topic(1, 0), "x"));
    let answer = pair.at_b(&away);
    pair.answered(&answer);
    let (_, away) = pair.send(&request);
    let began = pair.at_b(&away);
    assert_eq!(pair.answered(&began), "");
    pair.lost(0);
    let asked = pair.away();
    assert!(asked.contains("&wait=5.000 ") && asked.contains("\r\nLast-Event-ID: "), "{asked}");
    // What was published meanwhile is behind the place that it named.
    let mut out = Vec::new();
    pair.b.receive(&mut Connection::new(3, true), publish(&topic(1, 0), "y").as_bytes(), NOW, &mut out);
    pair.there = Connection::new(4, true).forwarded(1);
    let answer = text(pair.at_b(&asked));
    assert!(answer.contains("\"payload\":\"y\"") && !answer.contains("\"payload\":\"x\""), "{answer}");
}

#[test]
fn who_may_wait_for_messages_waits_for_a_leader_as_long() {
    let topic = topic(0, 0);
    for (wait_s, waits) in [(0, false), (5, true)] {
        let mut edge = edge("a", 1, &table(Some(&topic)));
        let (mut connection, mut out) = (Connection::new(1, true), Vec::new());
        let request = get(&format!("/v1/topics/{topic}/messages?wait={wait_s}"));
        edge.receive(&mut connection, request.as_bytes(), NOW, &mut out);
        edge.release(&mut connection, NOW + 2 * LEADER_WAIT_NS, &mut out);
        assert_eq!(
            (connection.awaits_leader(), status(&text(out.clone()))),
            (waits, if waits { "" } else { "503" })
        );
        edge.release(&mut connection, NOW + 5 * LEADER_WAIT_NS, &mut out);
        assert_eq!(status(&text(out)), "503");
    }
}

/// "a", which leads the first partition of a topic and follows "b" in the second one, of which it has got nothing yet.
fn behind() -> (Edge, String, u16) {
    let name = (0..).map(|i| format!("p{i}"));
    let name = name
        .into_iter()
        .find(|t| [0, 1].iter().all(|at| slot_of(t.as_bytes(), u32::from(*at)) % 2 == *at))
        .unwrap();
    let slot = slot_of(name.as_bytes(), 1);
    let mut edge = edge("a", 1, &Arc::new(SlotTable::single("a", 1).unwrap()));
    edge.log.put_topic(name.as_bytes(), &Config { partitions: 2, ..Config::default() }, NOW).unwrap();
    edge.log.set_slots(table(None), "a");
    edge.log.replicate(&[(slot, 1)], &Duty::Follow(1), NOW);
    (edge, name, slot)
}

#[test]
fn who_lacks_a_partition_since_its_start_answers_no_reads_of_it() {
    let (mut edge, name, slot) = behind();
    let topic = edge.log.topic(name.as_bytes()).unwrap();
    let topic_id = edge.log.topics().get(topic).id;
    let id = |partition| MessageId { topic_id, partition, position: Position::Offset(0) }.to_string();
    let messages = format!("/v1/topics/{name}/messages");
    let reads = [
        (messages.clone() + "?limit=1", false),
        (messages.clone() + "?partition=1", false),
        (messages.clone() + "?partition=0", true),
        ("/v1/topics/*/messages".into(), false),
        (format!("/v1/messages/{}", id(0)), true),
        (format!("/messages/{}", id(1)), false),
    ];
    let mut now_ns = NOW;
    let mut ask = |edge: &mut Edge, path: &str| {
        let (mut connection, mut out) = (Connection::new(1, true), Vec::new());
        let mut step = edge.receive(&mut connection, get(path).as_bytes(), now_ns, &mut out);
        now_ns += LEADER_WAIT_NS;
        if connection.awaits_leader() {
            step = edge.release(&mut connection, now_ns, &mut out);
        }
        // What is served in Python is served here.
        if matches!(step, Step::Cold(_)) {
            "200".to_owned()
        } else {
            status(&text(out)).to_owned()
        }
    };
    for (path, is_served) in &reads {
        assert_eq!(ask(&mut edge, path), if *is_served { "200" } else { "503" }, "{path}");
    }
    let mut leader = self::edge("b", 2, &table(None));
    leader.log.replicate(&[(slot, 1)], &Duty::Lead(&[(0, true)]), NOW);
    let have = edge.log.have(1).unwrap();
    leader.log.hear(0, &have, NOW).unwrap();
    let run = leader.log.feed(0, 1 << 16).unwrap();
    edge.log.hear(1, &run, NOW).unwrap();
    for (path, _) in &reads {
        assert_eq!(ask(&mut edge, path), "200", "{path}");
    }
    // Nobody has given this place yet: here it is known, and so it is refused for good.
    assert_eq!(ask(&mut edge, &(messages + "?partition=1&from=offset:9")), "416");
}

#[test]
fn a_damaged_batch_refuses_those_for_other_leaders_too() {
    let (mut edge, name, _) = behind();
    let mut batches = Vec::new();
    for id in 0..8 {
        let mut builder = Builder::new();
        builder.push(&Record { value: Some(b"x"), ..Record::default() }).unwrap();
        builder.finish_into(&mut batches, 0, 0, Some(Producer { id, epoch: 0, sequence: 0 }));
    }
    let request = |body: &[u8]| {
        let head = format!("POST /v1/topics/{name}/messages HTTP/1.1\r\nHost: n\r\nContent-Type: application/x-sprawl-batch\r\nContent-Length: {}\r\n\r\n", body.len());
        [head.as_bytes(), body].concat()
    };
    let mut send = |body: &[u8]| {
        let mut out = Vec::new();
        let step = edge.receive(&mut Connection::new(1, true), &request(body), NOW, &mut out);
        (matches!(step, Step::Split(_)), status(&text(out)).to_owned())
    };
    assert_eq!(send(&batches), (true, String::new()));
    *batches.last_mut().unwrap() ^= 1;
    assert_eq!(send(&batches), (false, "400".into()));
}

#[test]
fn a_leader_that_stands_still_is_given_only_so_much() {
    let mut pair = Pair::new();
    let body = "x".repeat(16 << 20);
    let request = publish(&topic(1, 0), &body);
    let count = FORWARDED_BYTES_MAX / request.len() + 1;
    let mut clients: Vec<_> = (0..=count as u64).map(|id| Connection::new(10 + id, true)).collect();
    let send = |a: &mut Edge, client: &mut Connection| {
        let mut out = Vec::new();
        a.receive(client, request.as_bytes(), NOW, &mut out);
        (text(out), client.take_away().is_some())
    };
    for client in &mut clients[..count] {
        assert_eq!(send(&mut pair.a, client), (String::new(), true));
    }
    let (answer, is_sent) = send(&mut pair.a, &mut clients[count]);
    assert!(answer.starts_with("HTTP/1.1 429 ") && answer.contains("forwarded_bytes_max"), "{answer}");
    assert!(!is_sent);
    // One is answered, and one gives up.
    let mut out = Vec::new();
    let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
    pair.a.answered(&mut clients[0], answer, NOW, &mut out);
    assert_eq!(send(&mut pair.a, &mut clients[count]), (String::new(), true));
    assert!(!send(&mut pair.a, &mut clients[0]).1);
    for client in &mut clients[1..] {
        pair.a.forget(client);
    }
    assert_eq!(send(&mut pair.a, &mut clients[0]), (String::new(), true));
}
