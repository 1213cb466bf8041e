//! Limits on the headers of a record.
//!
//! The broker adds headers to dead letters and to their redriven copies. These do not count towards
//! the limits, so the copy of an accepted record is accepted too.

use super::BatchError;
use crate::limits::{RECORD_HEADERS_BYTES_MAX, RECORD_HEADERS_COUNT_MAX};

/// The names in `sprawl/broker/redrive/headers.py`.
const BROKER_HEADERS: [&[u8]; 12] = [
    b"dead-letter-cause",
    b"dead-letter-reason",
    b"dead-letter-attempts",
    b"dead-letter-origin",
    b"dead-letter-topic",
    b"dead-letter-subscription",
    b"dead-letter-path",
    b"dead-letter-root",
    b"redrive-letter",
    b"redrive-origin",
    b"redrive-topic",
    b"redrive-count",
];
/// The longest value that the broker writes, which is a reason or a path.
const BROKER_VALUE_BYTES_MAX: usize = 4 * 1024;

/// An upper bound for the bytes that the broker adds to a record when it copies it.
pub const BROKER_HEADERS_BYTES_MAX: usize = 64 * 1024;

/// Returns `true` for the name of a header that the broker adds.
#[must_use]
pub fn is_broker_header(name: &[u8]) -> bool {
    BROKER_HEADERS.contains(&name)
}

/// Returns `true` if headers of this count and total size are within the limits, whatever their
/// names are.
#[inline(always)]
#[must_use]
pub fn headers_fit(count: usize, bytes: usize) -> bool {
    count <= RECORD_HEADERS_COUNT_MAX && bytes <= RECORD_HEADERS_BYTES_MAX
}

/// Counts the headers of one record. The first header with each of the broker's names is exempt.
#[derive(Default)]
pub(super) struct HeaderBudget {
    count: usize,
    bytes: usize,
    is_exempted: [bool; BROKER_HEADERS.len()],
}

impl HeaderBudget {
    /// Adds the header at byte `at`, and fails if that exceeds a limit.
    #[cold]
    pub(super) fn add(&mut self, name: &[u8], value: Option<&[u8]>, at: usize) -> Result<(), BatchError> {
        let value_len = value.map_or(0, <[u8]>::len);
        if let Some(index) = BROKER_HEADERS.iter().position(|known| *known == name) {
            if value_len <= BROKER_VALUE_BYTES_MAX && !std::mem::replace(&mut self.is_exempted[index], true) {
                return Ok(());
            }
        }
        self.count += 1;
        self.bytes += name.len() + value_len;
        for (what, found, limit, max) in [
            ("header count", self.count, "record_headers_count_max", RECORD_HEADERS_COUNT_MAX),
            ("header bytes", self.bytes, "record_headers_bytes_max", RECORD_HEADERS_BYTES_MAX),
        ] {
            if found > max {
                return Err(BatchError::above(at, what, found, limit, max));
            }
        }
        Ok(())
    }
}
