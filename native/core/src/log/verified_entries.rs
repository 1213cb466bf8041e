//! Parsers for log entries that are already verified. They panic on malformed input.

use crate::batch::HEADER_LEN;
use crate::envelope::Envelope;

/// Returns the envelope at the start of `bytes` and its length including the batch.
pub(super) fn parsed(bytes: &[u8]) -> (Envelope, usize) {
    Envelope::parse(bytes).ok().flatten().expect("the ring holds whole envelopes")
}

pub(super) fn base_offset(batch: &[u8]) -> u64 {
    u64::from_be_bytes(*batch.first_chunk().expect("a batch has a header"))
}

/// Returns whether compaction has removed records from a stored batch.
#[inline]
pub(super) fn is_compacted(envelope: &Envelope, batch: &[u8]) -> bool {
    // The record count is the last field of the batch header.
    batch[HEADER_LEN - 4..HEADER_LEN] != envelope.records_count.to_be_bytes()
}
