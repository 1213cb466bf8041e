//! Adapts stored record batches for Kafka consumers.

use super::wire::Encode;
use crate::batch::{self, Builder, Header, Record, RecordRef};
use crate::delay::is_delay_header;

/// Slot epochs do not map to offsets, so clients must not validate positions against them.
const NO_LEADER_EPOCH: i32 = -1;
const VERIFIED: &str = "stored batches were verified";

/// Iterates over consecutive batches that a reader has written.
pub(super) fn batches(mut bytes: &[u8]) -> impl Iterator<Item = (Header, &[u8])> {
    std::iter::from_fn(move || {
        let header = Header::parse(bytes).expect(VERIFIED)?;
        let (batch, rest) = bytes.split_at(header.length);
        bytes = rest;
        Some((header, batch))
    })
}

/// Iterates over the records of a stored batch. `inflated` is left empty unless it is compressed.
pub(super) fn records<'a>(
    bytes: &'a [u8],
    inflated: &'a mut Vec<u8>,
) -> impl Iterator<Item = RecordRef<'a>> + Clone {
    inflated.clear();
    batch::records(bytes, inflated).expect(VERIFIED).flatten()
}

/// Appends a batch without its leader epoch. It is re-encoded only if it has reserved headers.
pub(super) fn write_batch(header: &Header, bytes: &[u8], inflated: &mut Vec<u8>, out: &mut Vec<u8>) {
    let records = records(bytes, inflated);
    let has_reserved = |mut it: RecordRef<'_>| {
        it.ttl_s.is_some()
            || it.idempotency_key.is_some()
            || it.content_type.is_some()
            || it.headers.any(|(name, _)| is_delay_header(name))
    };
    if !records.clone().any(has_reserved) {
        let at = out.len();
        out.extend_from_slice(bytes);
        return batch::stamp(&mut out[at..], header.base_offset, NO_LEADER_EPOCH);
    }
    let (mut builder, mut base) = (Builder::default(), header.base_offset);
    for record in records {
        let RecordRef { offset, timestamp_ms, key, value, mut headers, .. } = record;
        let copy = Record { timestamp_ms, key, value, ..Record::default() };
        let headers =
            std::iter::from_fn(move || headers.next_nullable()).filter(|(name, _)| !is_delay_header(name));
        let is_next = offset == base + i64::from(builder.next_delta());
        if !is_next || builder.push_with(&copy, headers.clone()).is_err() {
            if !builder.is_empty() {
                builder.finish_into(out, base, NO_LEADER_EPOCH, None);
            }
            builder.clear();
            base = offset;
            builder.push_with(&copy, headers).expect("one record of a verified batch fits a batch");
        }
    }
    builder.finish_into(out, base, NO_LEADER_EPOCH, None);
}

/// Appends a batch without records, which advances a consumer to offset `next`.
pub(super) fn write_gap(next: u64, out: &mut Vec<u8>) {
    let mut checked = Vec::new();
    checked.put_i16(0); // attributes
    checked.put_i32(0); // last offset delta
    checked.extend_from_slice(&[0xff; 30]); // -1 for both timestamps and the producer id, epoch and sequence
    checked.put_i32(0); // records
    out.put_i64(next as i64 - 1);
    let length = out.begin_sized();
    out.put_i32(NO_LEADER_EPOCH);
    out.push(2); // magic
    out.extend_from_slice(&crc32c::crc32c(&checked).to_be_bytes());
    out.extend_from_slice(&checked);
    out.end_sized(length);
}
