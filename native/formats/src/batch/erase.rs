//! Erases unreadable records from a batch.
//!
//! The batch keeps its offset range and producer fields. A record below the log start offset leaves
//! an offset gap. An expired or settled record leaves a placeholder, which readers skip, because a
//! missing offset would look like corruption.
use super::varint::Small;
use super::{BatchError, Codec, HEADER_LEN, Header, RecordRef, TTL, least_ttl_s, records};
use crate::limits::BATCH_BYTES_MAX;
use std::ops::Range;

/// The zstd levels to try, fastest first.
const ZSTD_LEVELS: [i32; 3] = [3, 1, 19];

/// Returns `batch` without the records below `start_offset`, and with placeholders for those in the
/// ascending `expired` ranges. Returns `None` if there is nothing to erase.
///
/// The result is shorter than `batch` unless the remaining records compress worse.
pub fn erase_records(
    batch: &[u8],
    start_offset: u64,
    expired: &[Range<u64>],
) -> Result<Option<Vec<u8>>, BatchError> {
    let (mut scratch, mut body, mut least_s) = (Vec::new(), Vec::new(), least_ttl_s(batch));
    let mut source = records(batch, &mut scratch)?;
    let (mut header, old_len) = (Header { records_count: 0, ..*source.header() }, source.remaining().len());
    loop {
        let encoded = source.remaining();
        let Some(record) = source.next().transpose()? else { break };
        let offset = record.offset as u64;
        // `Envelope::given_ttl_s` depends on the smallest TTL, and a batch cannot be empty.
        let is_required = least_s.take_if(|ttl_s| record.ttl_s == Some(*ttl_s)).is_some()
            || (body.is_empty() && source.remaining().is_empty());
        if offset < start_offset && !is_required {
            continue;
        }
        let range = expired.get(expired.partition_point(|range| range.end <= offset));
        if offset < start_offset || range.is_some_and(|range| range.contains(&offset)) {
            push_placeholder(&header, &record, &mut body);
        } else {
            body.extend_from_slice(&encoded[..encoded.len() - source.remaining().len()]);
        }
        header.records_count += 1;
    }
    if body.len() == old_len {
        return Ok(None);
    }
    let codec = header.codec()?;
    if codec != Codec::None {
        header.attributes &= !(codec as i16);
        if let Some(packed) = compress(&body, batch.len() - HEADER_LEN) {
            (body, header.attributes) = (packed, header.attributes | Codec::Zstd as i16);
        }
    }
    if HEADER_LEN + body.len() > BATCH_BYTES_MAX {
        return Err(BatchError::invalid(0, "the remaining records exceed batch_bytes_max"));
    }
    Ok(Some([&header.encode(&body)[..], &body].concat()))
}

/// Appends a record that has only the offset, timestamp and TTL of `record`.
fn push_placeholder(header: &Header, record: &RecordRef<'_>, out: &mut Vec<u8>) {
    let (mut length, mut fields) = (Small::<1>::default(), Small::<32>::default());
    fields.byte(0);
    fields.varint(record.timestamp_ms.wrapping_sub(header.base_timestamp_ms));
    fields.varint(record.offset - header.base_offset);
    // A null key, an empty value and the number of headers.
    for value in [-1, 0, i64::from(record.ttl_s.is_some())] {
        fields.varint(value);
    }
    if let Some(ttl_s) = record.ttl_s {
        fields.varint(1);
        fields.byte(TTL);
        fields.varint(4);
        for byte in ttl_s.to_be_bytes() {
            fields.byte(byte);
        }
    }
    length.varint(fields.as_slice().len() as i64);
    out.extend_from_slice(length.as_slice());
    out.extend_from_slice(fields.as_slice());
}

/// Compresses `body`, to less than `target_len` if possible. Returns `None` if that gains nothing.
fn compress(body: &[u8], target_len: usize) -> Option<Vec<u8>> {
    let mut best: Option<Vec<u8>> = None;
    for packed in ZSTD_LEVELS.iter().filter_map(|level| zstd::bulk::compress(body, *level).ok()) {
        if packed.len() < best.as_ref().map_or(body.len(), Vec::len) {
            best = Some(packed);
        }
        if best.as_ref().map_or(body.len(), Vec::len) < target_len {
            break;
        }
    }
    best
}
