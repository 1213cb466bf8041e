//! The record headers that delay delivery to subscriptions.
//!
//! They are ordinary headers, so every tier and every released version stores them unchanged. A
//! relative delay is kept as given, which makes a retried publish identical to the first one.

use crate::edge::time::{parse_duration, parse_rfc3339};

/// Header whose value is a number of seconds or a duration, counted from the append time.
pub const DELAY_HEADER: &str = "sprawl-delay";
/// Header whose value is an RFC 3339 time.
pub const AT_HEADER: &str = "sprawl-at";

/// Returns `true` for the name of either header.
#[inline]
#[must_use]
pub fn is_delay_header(name: &[u8]) -> bool {
    name == DELAY_HEADER.as_bytes() || name == AT_HEADER.as_bytes()
}

/// Returns when a record is due, or `None` if it was already due when it was appended.
#[inline]
pub fn due_ns<'a>(mut headers: impl Iterator<Item = (&'a [u8], &'a [u8])>, append_ns: i64) -> Option<i64> {
    let (name, value) = headers.find(|(name, _)| is_delay_header(name))?;
    parse(name, value, append_ns).filter(|due_ns| *due_ns > append_ns)
}

/// Converts either header to a due time. Returns `None` if the value is malformed.
pub(crate) fn parse(name: &[u8], value: &[u8], append_ns: i64) -> Option<i64> {
    let text = std::str::from_utf8(value.trim_ascii()).ok()?;
    if name == AT_HEADER.as_bytes() {
        return parse_rfc3339(text);
    }
    let delay_ns = match text.parse::<f64>() {
        Ok(seconds) => (seconds >= 0.0).then(|| (seconds * 1e9).round() as i64)?,
        Err(_) => parse_duration(text)?,
    };
    Some(append_ns.saturating_add(delay_ns))
}
