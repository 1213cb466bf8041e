//! Recognizes dead letters and redriven copies.
//!
//! The limits of HTTP publishes do not apply to them, so that every stored record can be copied. The
//! broker sends a dead letter to its leader over HTTP, and appends a redriven copy locally.

use super::{records, Codec, Header, RecordRef};

/// See `sprawl/broker/dead_letters/headers.py`.
const LETTER_ORIGIN: &[u8] = b"dead-letter-origin";
const REDRIVE_ORIGIN: &[u8] = b"redrive-origin";

/// An upper bound for the bytes that the broker adds to a record when it copies it.
pub const BROKER_HEADERS_BYTES_MAX: usize = 64 * 1024;

/// Returns `true` if the first batch in `bytes` has the form of a dead letter or a redriven copy.
#[cold]
#[must_use]
pub fn is_copy(bytes: &[u8]) -> bool {
    is_single(bytes, |mut record| {
        record.headers.any(|(name, _)| name == LETTER_ORIGIN || name == REDRIVE_ORIGIN)
    })
}

/// Returns `true` if the first batch in `bytes` has the form of a dead letter.
#[cold]
pub(super) fn is_dead_letter(bytes: &[u8]) -> bool {
    is_single(bytes, |mut record| {
        record.idempotency_key.is_some() && record.headers.any(|(name, _)| name == LETTER_ORIGIN)
    })
}

/// Returns `true` if the first batch in `bytes` is one uncompressed record that `matches`.
fn is_single(bytes: &[u8], matches: impl FnOnce(RecordRef<'_>) -> bool) -> bool {
    let Ok(Some(header)) = Header::parse(bytes) else { return false };
    if header.records_count != 1 || header.codec() != Ok(Codec::None) {
        return false;
    }
    let mut scratch = Vec::new();
    let first = records(bytes, &mut scratch).ok().and_then(|mut records| records.next()?.ok());
    first.is_some_and(matches)
}
