//! The record header that carries a due time and an expiry time from one Sprawl cluster to a mirror.
//!
//! Delays and TTLs count from the append time, which a Kafka fetch does not have. The source
//! therefore adds this header for a copier, and the import converts it back. It is never stored.
//!
//! Its value is `sprawl-times=`, followed by the due time and the expiry time as big-endian 64-bit
//! milliseconds.

use crate::batch::{BatchError, Builder, Record, RecordRef};
use crate::delay;
use crate::envelope::Envelope;
use crate::limits::TTL_S_MAX;
use crate::publisher::is_hidden_header;
use crate::time_format::Clock;

/// The `client.rack` of a consumer that wants the header. `sprawl/mirror/consumer.py` has it too.
pub const COPIER_RACK: &str = "sprawl-mirror-times";
/// Starts the value. The header's name is empty, like that of the delay header.
const PREFIX: &[u8] = b"sprawl-times=";
const MILLISECOND_NS: i64 = 1_000_000;

/// A record's times, in milliseconds since the Unix epoch. 0 means that it has none.
#[derive(Clone, Copy)]
pub(super) struct Times {
    due_ms: i64,
    expiry_ms: i64,
}

impl Times {
    /// Returns the times in a header, or `None` for another header.
    pub fn parse(name: &[u8], value: Option<&[u8]>) -> Option<Self> {
        let (due, expiry) = value.filter(|_| name.is_empty())?.strip_prefix(PREFIX)?.split_first_chunk()?;
        Some(Self {
            due_ms: i64::from_be_bytes(*due),
            expiry_ms: i64::from_be_bytes(expiry.try_into().ok()?),
        })
    }

    /// Returns the value of the delay header, if the record is delayed.
    pub fn delay_value(self) -> Option<Vec<u8>> {
        (self.due_ms > 0)
            .then(|| [delay::AT_PREFIX.as_bytes(), Clock::default().timestamp(self.due_ms)].concat())
    }

    /// Returns the TTL that is left at `now_ns`, rounded up. A record that never expires needs one
    /// only to override its topic's.
    pub fn ttl_s(self, now_ns: i64, topic_has_ttl: bool) -> Option<u32> {
        if self.expiry_ms == 0 {
            return topic_has_ttl.then_some(TTL_S_MAX as u32);
        }
        let left_ms = self.expiry_ms.saturating_sub(now_ns / MILLISECOND_NS).max(1) as u64;
        Some(left_ms.div_ceil(1000).min(TTL_S_MAX) as u32)
    }
}

/// Returns whether a record of a batch may need the header, given its topic's default TTL.
#[must_use]
pub fn needs_times(envelope: &Envelope, topic_ttl_s: u64) -> bool {
    topic_ttl_s > 0 || envelope.expiry_ns != 0 || !envelope.is_plain()
}

/// Appends a copy of a stored record in which the header replaces the hidden and the reserved headers.
///
/// Without `is_required`, a record that has neither time gets no header.
pub fn push_with_times(
    builder: &mut Builder,
    record: &RecordRef<'_>,
    append_ns: i64,
    expiry_ns: i64,
    is_required: bool,
) -> Result<u32, BatchError> {
    let due_ns = delay::due_ns(record.headers, append_ns).unwrap_or(0);
    let [due, expiry] =
        [due_ns, expiry_ns].map(|ns| (ns as u64).div_ceil(MILLISECOND_NS as u64).to_be_bytes());
    let value = (is_required || due_ns != 0 || expiry_ns != 0).then(|| [PREFIX, &due, &expiry].concat());
    let RecordRef { timestamp_ms, key, value: payload, headers, .. } = *record;
    let copy = Record { timestamp_ms, key, value: payload, ..Record::default() };
    let kept = headers.nullable().filter(|(name, value)| !is_hidden_header(name, value.unwrap_or_default()));
    let added = value.as_deref().map(|value| (&b""[..], Some(value)));
    builder.push_extended(&copy, added.into_iter().chain(kept))
}
