//! Fuzzes a connection: no panics, exact buffer accounting, and complete responses that do not
//! depend on how the input is split.
use sprawl_core::edge::{Connection, Edge, Step};
use sprawl_core::log::{Log, Setup};
use sprawl_core::slot_table::SlotTable;
use std::sync::Arc;

const NOW: i64 = 1_700_000_000_000_000_000;
const STEPS_MAX: usize = 1000;

/// Feeds the input in chunks sized by its first byte, then all at once, and compares the responses.
pub fn run(data: &[u8]) {
    let Some((&size, bytes)) = data.split_first() else { return };
    let cut = serve(bytes.chunks(usize::from(size % 64) + 1));
    let whole = serve(std::iter::once(bytes));
    // NDJSON response chunks and `100 Continue` depend on when the bytes arrive.
    let depends = bytes.windows(6).any(|w| w.eq_ignore_ascii_case(b"ndjson"))
        || bytes.windows(6).any(|w| w.eq_ignore_ascii_case(b"expect"));
    if !depends {
        assert!(cut == whole, "responses depend on how the input was split");
    }
}

fn serve<'a>(chunks: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let setup = Setup {
        memory_bytes_max: 1 << 18,
        chunk_bytes: 1 << 14,
        dedup_keys_max: 8,
        topics_max: 16,
        seed: 1,
        auto_create: true,
        delete_grace_s: 1,
        disk_lsn: None,
    };
    let mut edge = Edge::new(Log::new(setup, Arc::new(SlotTable::single("n", 1).expect("a table"))));
    let mut connection = Connection::new(1, true);
    let mut all = Vec::new();
    let mut is_open = true;
    for chunk in chunks {
        let mut out = Vec::new();
        let mut step = edge.receive(&mut connection, chunk, NOW, &mut out);
        loop {
            assert_eq!(edge.buffered(), connection.held());
            match step {
                Step::More => break,
                Step::Close => {
                    is_open = false;
                    break;
                }
                // Drain the output as a client would, or the connection stays full forever.
                Step::Full => all.append(&mut out),
                Step::Split(_) => panic!("a node that leads all slots never forwards"),
                Step::Authenticate(_) | Step::Deny(_) => panic!("authentication is off"),
                Step::NewClient(_) => panic!("no proxy is trusted"),
                Step::Upgrade(_) => {
                    edge.take_rest(&mut connection);
                    is_open = false;
                    break;
                }
                Step::Cold(request) => {
                    assert!(connection.is_pending() && request.body.len() <= 1 << 20);
                    out.extend_from_slice(b"HTTP/1.1 204 No Content\r\n\r\n");
                }
                Step::Wait(mut waiting, until_ns) => {
                    assert!(until_ns > NOW);
                    edge.poll_read(&mut waiting, until_ns, true, &mut out);
                }
                Step::Stream(mut waiting) => {
                    let mut pulls = 0;
                    while edge.pull(&mut waiting.reader, 1000, u64::MAX, NOW, &mut out).more {
                        pulls += 1;
                        assert!(pulls < STEPS_MAX, "the stream never ends");
                    }
                    is_open = false;
                    break;
                }
            }
            step = edge.resume(&mut connection, NOW, &mut out);
        }
        assert!(
            out.is_empty() || out.starts_with(b"HTTP/1.1 ") || is_chunk(&out),
            "invalid start of a response"
        );
        all.extend(out);
        if !is_open {
            break;
        }
    }
    edge.forget(&mut connection);
    assert_eq!(edge.buffered(), 0);
    for _ in 0..2 {
        edge.log.end_tick(NOW);
    }
    assert!(!edge.log.is_dirty() && edge.log.storage.memory.ring().bytes_allocated() <= 1 << 18);
    all
}

/// Returns whether `out` continues a chunked response.
fn is_chunk(out: &[u8]) -> bool {
    out[0].is_ascii_hexdigit()
}
