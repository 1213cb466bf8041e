//! Fuzzes a Kafka connection: no panics, exact buffer accounting, and complete response frames that
//! do not depend on how the input is split.
use sprawl_core::access::Grant;
use sprawl_core::edge::kafka::{Connection, Step};
use sprawl_core::edge::rate_limits::Address;
use sprawl_core::edge::Edge;
use sprawl_core::log::Config;
use sprawl_core::log::{Log, Setup};
use sprawl_core::slot_table::SlotTable;
use std::sync::Arc;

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
    let responses = serve(bytes, usize::from(size) + 1);
    assert!(responses == serve(bytes, usize::MAX), "responses depend on how the input was split");
    let mut rest = &responses[..];
    while let Some((length, after)) = rest.split_first_chunk() {
        rest = &after[u32::from_be_bytes(*length) as usize..];
    }
    assert!(rest.is_empty(), "a response is incomplete");
}

fn serve(input: &[u8], chunk_bytes: usize) -> Vec<u8> {
    let mut edge = Edge::new(Log::new(SETUP, Arc::new(SlotTable::single("n", 1).expect("a table"))));
    edge.log.put_topic(b"t", &Config { partitions: 2, ..Config::default() }, NOW).expect("a topic");
    let mut connection = Connection::new(Address::parse("127.0.0.1"));
    connection.set_grant(Arc::new(Grant { is_admin: true, ..Grant::default() }));
    let (mut out, mut now_ns) = (Vec::new(), NOW);
    'open: for mut chunk in input.chunks(chunk_bytes) {
        loop {
            let step = connection.receive(&mut edge, std::mem::take(&mut chunk), now_ns, &mut out);
            assert_eq!(edge.buffered(), connection.buffered());
            match step {
                Step::More => break,
                Step::Close(_) => break 'open,
                Step::Blocked => panic!("nothing waits for a commit without a disk tier"),
                Step::Pause(ns) => now_ns += ns,
                Step::Verify(request) => assert!(!request.partitions.is_empty()),
                Step::Request(request) if request.starts_with(SASL_HANDSHAKE_V0) => {
                    connection.expect_sasl_token();
                }
                Step::Request(request) => assert!(request.len() <= 1 << 20),
                Step::Fetch(mut fetch) => {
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
