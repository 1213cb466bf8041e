//! Fuzzes a Kafka connection: no panics, exact buffer accounting, and complete response frames that
//! do not depend on how the input is split.
use sprawl_core::access::Grant;
use sprawl_core::edge::Edge;
use sprawl_core::edge::kafka::{Connection, ListOffsets, ReplicaCandidate, Step};
use sprawl_core::edge::rate_limits::Address;
use sprawl_core::limits::{BODY_BYTES_MAX, KAFKA_TURN_BYTES_MAX};
use sprawl_core::log::Config;
use sprawl_core::log::{Log, Setup};
use sprawl_core::slot_table::SlotTable;
use std::sync::Arc;

const LIST_OFFSETS: [u8; 2] = [0, 2];
const NOW: i64 = 1_700_000_000_000_000_000;
const SASL_HANDSHAKE_V0: &[u8] = &[0, 17, 0, 0];
const SETUP: Setup = Setup {
    memory_bytes_max: 1 << 20,
    chunk_bytes: 1 << 14,
    dedup_keys_max: 1 << 20,
    topics_max: 1,
    seed: 1,
    auto_create: false,
    delete_grace_s: 1,
    disk_lsn: None,
};

/// Feeds the input in chunks sized by its first byte, then all at once, and compares the responses.
pub fn run(data: &[u8]) {
    let Some((&size, bytes)) = data.split_first() else { return };
    let responses = serve(bytes.chunks(usize::from(size) + 1));
    assert!(responses == serve([bytes]), "responses depend on how the input was split");
    let mut rest = &responses[..];
    while let Some((length, after)) = rest.split_first_chunk() {
        rest = &after[u32::from_be_bytes(*length) as usize..];
    }
    assert!(rest.is_empty(), "a response is incomplete");
    compare_streamed(bytes, usize::from(size) + 1);
}

fn list_offsets(edge: &mut Edge, request: &[u8], out: &mut Vec<u8>) {
    let Ok(mut parsed) = ListOffsets::parse(request) else { return };
    for search in parsed.resolve(edge, |name| name == "denied") {
        assert!(search.topic == "t" && search.timestamp_ms.is_none_or(|it| it >= 0));
        parsed.complete_search(edge, search.key, 0, 0);
    }
    let body = parsed.encode_response();
    assert!(body.len() <= 3 * request.len(), "a response is out of proportion to its request");
    out.extend_from_slice(&(body.len() as u32).to_be_bytes());
    out.extend_from_slice(&body);
}

/// Pads the first request until it is streamed. If it is a valid Produce, its response must not change.
fn compare_streamed(input: &[u8], chunk_bytes: usize) {
    let Some((size, rest)) = input.split_first_chunk() else { return };
    let request = rest.get(..u32::from_be_bytes(*size) as usize).unwrap_or_default();
    let Some((header @ [0, 0, ..], rest)) = request.split_first_chunk::<8>() else { return };
    let Some((client_id_bytes, rest)) = rest.split_first_chunk() else { return };
    let Some(body) = rest.get(i16::from_be_bytes(*client_id_bytes).max(0) as usize..) else { return };
    // The longest client id moves the body beyond the input that is buffered before streaming starts.
    let padding = vec![0; KAFKA_TURN_BYTES_MAX];
    let header = [header, &i16::MAX.to_be_bytes()[..], &padding[..i16::MAX as usize]].concat();
    let padded_size = ((header.len() + body.len() + padding.len()) as u32).to_be_bytes();
    let chunks = [&padded_size[..], &header].into_iter().chain(body.chunks(chunk_bytes));
    let streamed = serve(chunks.chain([&padding[..]]));
    let buffered = serve([&size[..], request]);
    assert!(buffered.is_empty() || buffered == streamed, "streaming changes a response");
}

fn serve<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut edge = Edge::new(Log::new(SETUP, Arc::new(SlotTable::single("n", 1).expect("a table"))));
    edge.log.put_topic(b"t", &Config { partitions: 2, ..Config::default() }, NOW).expect("a topic");
    let mut connection = Connection::new(Address::parse("127.0.0.1"));
    connection.set_grant(Arc::new(Grant { is_admin: true, ..Grant::default() }));
    let (mut out, mut now_ns) = (Vec::new(), NOW);
    'open: for mut chunk in chunks {
        loop {
            let step = connection.receive(&mut edge, std::mem::take(&mut chunk), now_ns, &mut out);
            assert_eq!(edge.buffered(), connection.buffered());
            match step {
                Step::Request(request) if request.starts_with(&LIST_OFFSETS) => {
                    list_offsets(&mut edge, &request, &mut out);
                }
                Step::More => break,
                Step::Close(_) => break 'open,
                Step::Blocked => panic!("nothing waits for a commit without a disk tier"),
                Step::Pause(ns) => now_ns += ns,
                Step::Verify(request) => assert!(!request.partitions.is_empty()),
                Step::Request(request) if request.starts_with(SASL_HANDSHAKE_V0) => {
                    connection.expect_sasl_token();
                }
                Step::Request(request) => assert!(request.len() <= BODY_BYTES_MAX),
                Step::Reject(request) => assert!(!request.reason.is_empty()),
                Step::Fetch(mut fetch) => {
                    let candidates = [ReplicaCandidate { peer: 0, broker_id: 1 }];
                    connection.select_replicas(&mut edge, &mut fetch, &candidates, now_ns);
                    assert!(fetch.is_ready(&mut edge) || fetch.wait_ms > 0);
                    assert!(fetch.wants(&mut edge).is_empty());
                    out.extend_from_slice(&connection.respond(&mut edge, &mut fetch, now_ns).into_rest(0));
                }
            }
        }
    }
    connection.forget(&mut edge);
    assert_eq!(edge.buffered(), 0);
    out
}
