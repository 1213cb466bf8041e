//! Corruption and rewrite tests of the log file format. `tests/unit/log/store` runs them on files.
use proptest::prelude::*;
use sprawl_core::batch::{Builder, Record};
use sprawl_core::disk::extent::{Extent, ExtentKind, Span, SpanKind, spans_of_entries};
use sprawl_core::disk::rewrite::{Change, Edit, ExtentBuilder, apply_edits};
use sprawl_core::disk::scan::{scan, scan_within};
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope, KIND_BATCH};

/// Envelopes of one topic with payloads of these sizes, and where each begins.
fn log_of(first_lsn: u64, sizes: &[usize]) -> (Vec<u8>, Vec<(u64, u64)>) {
    let (mut log, mut places) = (Vec::new(), Vec::new());
    for (number, &size) in sizes.iter().enumerate() {
        let payload = vec![number as u8; size];
        let mut builder = Builder::new();
        builder.push(&Record { value: Some(&payload), ..Record::default() }).unwrap();
        let mut batch = Vec::new();
        builder.finish_into(&mut batch, number as i64, 0, None);
        let envelope = Envelope {
            kind: KIND_BATCH,
            slot: 5,
            epoch: 1,
            partition: 0,
            flags: 0,
            sequence: number as u64 + 1,
            topic_id: 9 + number as u64 % 3,
            append_ns: number as i64,
            expiry_ns: 0,
            records_count: 1,
        };
        let start = first_lsn + log.len() as u64;
        envelope.write_into(&batch, &mut log);
        places.push((start, first_lsn + log.len() as u64));
    }
    (log, places)
}

fn corrupt_ranges(lsn: u64, bytes: &[u8], spans: &[Span]) -> Vec<(u64, u64)> {
    scan(lsn, bytes, spans).into_iter().map(|range| (range.start, range.end)).collect()
}

fn extent_of(lsn: u64, log: &[u8]) -> Extent {
    let spans = spans_of_entries(lsn, &[log]);
    Extent { kind: ExtentKind::Append, salt: 7, file: 1, offset: 4096, lsn, spans }
}

fn sizes() -> impl Strategy<Value = Vec<usize>> {
    let size = prop_oneof![20 => 0..200_usize, 2 => 200..3000_usize, 1 => 60_000..140_000_usize];
    prop::collection::vec(size, 1..60)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn spans_do_not_depend_on_how_a_commit_is_sliced(sizes in sizes(), lsn in 0..1_u64 << 50, at: prop::sample::Index) {
        let (log, places) = log_of(lsn, &sizes);
        let extent = extent_of(lsn, &log);
        let (head, rest) = log.split_at(at.index(log.len()));
        prop_assert_eq!(&spans_of_entries(lsn, &[head, rest]), &extent.spans);
        prop_assert!(extent.located_spans().all(|(start, ..)| places.iter().any(|place| place.0 == start)));
        prop_assert_eq!(extent.end_lsn(), lsn + log.len() as u64);
        prop_assert_eq!(corrupt_ranges(lsn, &log, &extent.spans), []);
    }

    #[test]
    fn bit_flip_invalidates_an_extent_header(sizes in sizes(), at: prop::sample::Index, bit in 0..8_u8) {
        let extent = extent_of(0, &log_of(0, &sizes).0);
        let mut header = extent.encode();
        prop_assert_eq!(Extent::parse(&header), Ok(extent));
        let at = at.index(header.len());
        prop_assert!(Extent::parse(&header[..at]).is_err());
        header[at] ^= 1 << bit;
        prop_assert!(Extent::parse(&header).is_err());
    }

    #[test]
    fn bit_flip_loses_one_entry(
        sizes in sizes(), lsn in 0..1_u64 << 50, entry: prop::sample::Index, at in 0..128_u64, bit in 0..8_u8,
    ) {
        let (mut log, places) = log_of(lsn, &sizes);
        let (spans, hit) = (spans_of_entries(lsn, &[&log]), *entry.get(&places));
        log[(hit.0 - lsn + at) as usize] ^= 1 << bit;
        prop_assert_eq!(corrupt_ranges(lsn, &log, &spans), [hit]);
        prop_assert_eq!(scan_within(lsn, &log, &spans, &(lsn..hit.0)), []);
        prop_assert_eq!(scan_within(lsn, &log, &spans, &(hit.1..u64::MAX)), []);
    }

    #[test]
    fn rewrite_keeps_the_positions_and_bytes_of_other_entries(sizes in sizes(), lsn in 0..1_u64 << 50, goes: u64) {
        let (log, places) = log_of(lsn, &sizes);
        let is_pruned = |number: &usize| goes >> number & 1 == 1;
        let bytes = |start: u64, end: u64| &log[(start - lsn) as usize..(end - lsn) as usize];
        let edits: Vec<_> = (0..places.len())
            .filter(is_pruned)
            .map(|number| Edit { range: places[number].0..places[number].1, change: Change::Prune })
            .collect();
        let edited = apply_edits(&extent_of(lsn, &log), &edits, &[]).unwrap();
        let mut builder = ExtentBuilder::default();
        for piece in &edited.pieces {
            builder.push(piece.lsn, piece.span, bytes(piece.lsn, piece.lsn + piece.span.data_len()));
        }
        let kept = (0..places.len()).filter(|number| !is_pruned(number));
        let kept: Vec<u8> = kept.flat_map(|number| bytes(places[number].0, places[number].1)).copied().collect();
        prop_assert_eq!(&builder.data, &kept);
        prop_assert_eq!((edited.is_changed, edited.pruned_bytes), (!edits.is_empty(), (log.len() - kept.len()) as i64));
        prop_assert_eq!(corrupt_ranges(lsn, &builder.data, &builder.spans), []);
    }
}

#[test]
fn valid_old_entries_of_a_recycled_file_are_corrupt() {
    let (log, places) = log_of(0, &[100; 8]);
    let (spans, size) = (spans_of_entries(0, &[&log[..log.len() / 2]]), places[0].1 as usize);
    let (new, old) = log.split_at(4 * size);
    for written in [0, size, size + ENVELOPE_LEN + 70, 3 * size] {
        for mixed in
            [[&new[..written], &old[written..]], [&old[..4 * size - written], &new[4 * size - written..]]]
        {
            assert_eq!(corrupt_ranges(0, &mixed.concat(), &spans), [(0, new.len() as u64)], "{written}");
        }
    }
}

#[test]
fn entry_inside_a_payload_is_never_taken_for_data() {
    let (log, places) = log_of(0, &[10, 10, 10]);
    let size = places[0].1 as u32;
    // The second entry stands for a part of the payload of the first, which is lost.
    let spans = [SpanKind::Lost, SpanKind::Continuation, SpanKind::Entries].map(|kind| Span::new(kind, size));
    assert_eq!(corrupt_ranges(0, &log[size as usize..], &spans), [(0, places[1].1)]);
}

#[test]
fn only_pruned_ranges_can_be_refilled() {
    let (log, _) = log_of(0, &[10]);
    let edit = Edit { range: 0..log.len() as u64, change: Change::Refill(&log) };
    assert!(apply_edits(&extent_of(0, &log), &[edit], &[]).is_err());
}
