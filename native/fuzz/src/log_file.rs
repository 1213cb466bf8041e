//! Fuzzes the log file format: headers round-trip, a scan reports every byte that differs from what
//! was written, and a rewrite keeps every position.
use sprawl_core::disk::extent::{Extent, ExtentKind, FileHeader, Span, SpanKind, spans_of_entries};
use sprawl_core::disk::rewrite::{Change, Edit, ExtentBuilder, apply_edits};
use sprawl_core::disk::scan::{CorruptRange, scan, scan_within};
use sprawl_core::envelope::{ENVELOPE_LEN, Envelope};
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

const LSN: u64 = 1 << 32;
/// Two valid entries of different sizes, from which the logs are built.
const TEMPLATES: &[u8] = include_bytes!("../seeds/log_file/entries");

/// Treats `data` as a header, as log bytes, and as instructions for corrupting and editing a log.
pub fn run(data: &[u8]) {
    headers(data);
    arbitrary_log(data);
    if let Some((layout, instructions)) = data.split_first_chunk() {
        corrupted_log(*layout, instructions);
        edited_log(*layout, instructions);
    }
}

fn headers(data: &[u8]) {
    if let Ok(header) = FileHeader::parse(data) {
        assert_eq!(header.encode()[..40], data[..40]);
    }
    // The fuzzer cannot guess a checksum, so also try the input with a valid one.
    let count = data.get(6..8).map_or(0, |count| usize::from(u16::from_le_bytes([count[0], count[1]])));
    let fields = &data[..data.len().min(48 + 8 * count)];
    for bytes in [data, &[fields, &xxh3_64(fields).to_le_bytes()].concat()] {
        let Ok(extent) = Extent::parse(bytes) else { continue };
        assert_eq!(extent.encode(), bytes[..extent.header_len()]);
        for (lsn, offset, span) in extent.located_spans() {
            assert!(extent.lsn <= lsn && lsn + u64::from(span.length) <= extent.end_lsn());
            assert!(extent.offset <= offset && offset + span.data_len() <= extent.offset + extent.file_len());
        }
    }
}

/// Scans bytes that need not be entries, under their own spans and under arbitrary ones.
fn arbitrary_log(data: &[u8]) {
    let (head, tail) = data.split_at(data.len() / 2);
    let spans = spans_of_entries(LSN, &[head, tail]);
    assert_eq!(spans.iter().map(|span| span.data_len()).sum::<u64>(), data.len() as u64);
    assert_ordered(&scan(LSN, data, &spans), LSN..LSN + data.len() as u64);

    let (mut spans, mut left, mut end) = (Vec::new(), data.len() as u32, LSN);
    for pair in data.rchunks_exact(2).take(8) {
        let kind = SpanKind::from_code(pair[0] % 5).expect("a span kind");
        let length = (1 + 2 * u32::from(pair[1])).min(left);
        // Writers give a hash only to spans that start at an entry.
        let span = Span { kind, length, hash: u32::from(kind == SpanKind::Entries && pair[0] >= 128) };
        if length > 0 {
            left -= span.data_len() as u32;
            end += u64::from(length);
            spans.push(span);
        }
    }
    let bytes = &data[..data.len() - left as usize];
    assert_ordered(&scan(LSN, bytes, &spans), LSN..end);
    let inner = LSN + (end - LSN) / 3..end - (end - LSN) / 3;
    assert_ordered(&scan_within(LSN, bytes, &spans, &inner), inner);
}

fn assert_ordered(found: &[CorruptRange], bounds: Range<u64>) {
    let mut at = bounds.start;
    for range in found {
        assert!(at <= range.start && range.start < range.end && range.end <= bounds.end, "{found:?}");
        at = range.end;
    }
}

/// Returns sixteen distinct entries. Each bit of `sizes` selects the size of one.
fn entries(sizes: u16, first_sequence: u64) -> Vec<Vec<u8>> {
    let (_, first_len) = Envelope::check(TEMPLATES).expect("a valid entry").expect("a whole entry");
    let templates = [&TEMPLATES[..first_len], &TEMPLATES[first_len..]];
    let entry = |number: u16| {
        let template = templates[usize::from(sizes >> number & 1)];
        let (mut envelope, _) = Envelope::check(template).expect("a valid entry").expect("a whole entry");
        envelope.sequence = first_sequence + u64::from(number);
        let mut entry = Vec::new();
        envelope.write_into(&template[ENVELOPE_LEN..], &mut entry);
        entry
    };
    (0..16).map(entry).collect()
}

/// Returns the bytes and spans of a log. Real spans hold 64 KiB, which would be slow to fuzz.
fn small_spans(entries: &[Vec<u8>], entries_per_span: usize) -> (Vec<u8>, Vec<Span>) {
    let (mut bytes, mut spans) = (Vec::new(), Vec::new());
    for group in entries.chunks(entries_per_span).map(<[_]>::concat) {
        spans.extend(spans_of_entries(LSN + bytes.len() as u64, &[&group]));
        bytes.extend(group);
    }
    (bytes, spans)
}

/// Replaces ranges of a log with the earlier contents of a recycled file or zeros, or flips bits.
fn corrupted_log(layout: [u8; 5], instructions: &[u8]) {
    let sizes = u16::from_le_bytes([layout[0], layout[1]]);
    let (written, spans) = small_spans(&entries(sizes, 100), 1 + usize::from(layout[4] % 8));
    let mut stale = entries(sizes ^ u16::from_le_bytes([layout[2], layout[3]]), 0).concat();
    stale.resize(written.len(), 0);
    let mut stored = written.clone();
    for step in instructions.as_chunks::<5>().0.iter().take(4) {
        let start = usize::from(u16::from_le_bytes([step[1], step[2]])) % written.len();
        let end = written.len().min(start + usize::from(u16::from_le_bytes([step[3], step[4]])));
        match step[0] % 3 {
            0 => stored[start..end].copy_from_slice(&stale[start..end]),
            1 => stored[start..end].fill(0),
            _ => stored[start] ^= 1 << (step[3] % 8),
        }
    }
    let found = scan(LSN, &stored, &spans);
    assert_ordered(&found, LSN..LSN + written.len() as u64);
    assert_eq!(found.is_empty(), stored == written, "{found:?}");
    for range in &found {
        let offsets = (range.start - LSN) as usize..(range.end - LSN) as usize;
        stored[offsets.clone()].copy_from_slice(&written[offsets]);
    }
    assert!(stored == written, "a changed byte is outside {found:?}");
}

/// Cleans, prunes and overwrites entries, and compares the rewritten extent with the edits.
fn edited_log(layout: [u8; 5], instructions: &[u8]) {
    let sizes = u16::from_le_bytes([layout[0], layout[1]]);
    let (old, new) = (entries(sizes, 100), entries(sizes, 200));
    let (bytes, spans) = small_spans(&old, 1 + usize::from(layout[4] % 8));
    let extent = Extent { kind: ExtentKind::Append, salt: 1, file: 1, offset: 4096, lsn: LSN, spans };
    let (mut edits, mut boundaries, mut expected, mut lsn) = (Vec::new(), Vec::new(), Vec::new(), LSN);
    for (number, entry) in old.iter().enumerate() {
        let instruction = instructions.get(number).copied().unwrap_or(0);
        let range = lsn..lsn + entry.len() as u64;
        let (change, kept) = match instruction % 4 {
            0 => (None, &entry[..]),
            1 => (Some(Change::Clean), &[][..]),
            2 => (Some(Change::Prune), &[][..]),
            _ => (Some(Change::Overwrite(&new[number])), &new[number][..]),
        };
        expected.extend_from_slice(kept);
        boundaries.extend((instruction >= 128).then_some(lsn));
        lsn = range.end;
        edits.extend(change.map(|change| Edit { range, change }));
    }
    let edited = apply_edits(&extent, &edits, &boundaries).expect("no edit is a refill");
    assert_eq!(edited.is_changed, !edits.is_empty());
    let (mut builder, mut at) = (ExtentBuilder::default(), LSN);
    for piece in &edited.pieces {
        assert_eq!(piece.lsn, at);
        let copied = &bytes[(at - LSN) as usize..][..piece.span.data_len() as usize];
        builder.push(at, piece.span, piece.data.unwrap_or(copied));
        at += u64::from(piece.span.length);
    }
    assert_eq!((at, &builder.data), (extent.end_lsn(), &expected));
    assert_eq!(scan(LSN, &builder.data, &builder.spans), []);
}
