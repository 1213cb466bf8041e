//! Recognizes dead letters and redriven copies.
//!
//! The broker appends them without the limits of HTTP publishes, so that every stored record can be
//! copied. A client's HTTP batch of the same form has those limits.

use super::{Codec, Header, RecordRef, records};

/// See `delivery/dead_letters/letter.rs` and `sprawl/broker/dead_letters/headers.py`.
const LETTER_ORIGIN: &[u8] = b"dead-letter-origin";
const REDRIVE_ORIGIN: &[u8] = b"redrive-origin";

/// An upper bound for the bytes that the broker adds to a record when it copies it.
pub const BROKER_HEADERS_BYTES_MAX: usize = 64 * 1024;

/// Returns `true` if the first batch in `bytes` has the form of a dead letter or a redriven copy: one
/// uncompressed record with an origin header.
#[cold]
#[must_use]
pub fn is_copy(bytes: &[u8]) -> bool {
    let Ok(Some(header)) = Header::parse(bytes) else { return false };
    if header.records_count != 1 || header.codec() != Ok(Codec::None) {
        return false;
    }
    let mut scratch = Vec::new();
    let first = records(bytes, &mut scratch).ok().and_then(|mut records| records.next()?.ok());
    first.is_some_and(|mut record| {
        record.headers.any(|(name, _)| name == LETTER_ORIGIN || name == REDRIVE_ORIGIN)
    })
}

/// A redriven copy keeps this header.
pub(crate) const DEAD_LETTER_KEY: &[u8] = b"dead-letter-idempotency-key";

/// Returns a record's idempotency key or, for a redriven copy, that of the original.
#[inline]
pub(crate) fn original_idempotency_key<'a>(record: &RecordRef<'a>, is_copy: bool) -> Option<&'a [u8]> {
    if is_copy {
        record.headers.filter(|(name, _)| *name == DEAD_LETTER_KEY).last().map(|(_, value)| value)
    } else {
        record.idempotency_key
    }
}
