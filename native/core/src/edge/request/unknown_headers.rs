//! Rejects a publish with an unknown `Sprawl-*` header, which is usually a misspelled option.

use crate::http::known_headers::{has_sprawl_prefix, record_header_name};
use crate::http::{Head, Known};
use crate::problem::{Code, Problem};

const SUGGESTIONS: [&str; 9] = [
    "Sprawl-On-Duplicate",
    "Sprawl-Max-Delay",
    "Sprawl-Request-Id",
    "Sprawl-Key",
    "Sprawl-TTL",
    "Sprawl-Delay",
    "Sprawl-At",
    "Sprawl-Partition",
    "Sprawl-Durability",
];

/// The headers that `sprawl/delivery/push` sends. A webhook's URL may be that of a publish.
const WEBHOOK_HEADERS: [&str; 5] = [
    "sprawl-attempt",
    "sprawl-omitted-headers",
    "sprawl-omitted-names",
    "sprawl-subscription",
    "sprawl-tombstone",
];
/// Only the webhooks of 0.7.0 send these, as during a rolling upgrade.
const WEBHOOK_PREFIX: &str = "sprawl-encoded-";

/// Checks the headers of a publish.
///
/// # Errors
/// `invalid_header`, which names the header but not its value.
#[inline]
pub(crate) fn reject_unknown_headers(head: &Head<'_>) -> Result<(), Problem> {
    if !head.has_unknown_sprawl_headers {
        return Ok(());
    }
    head.headers().try_for_each(|(name, _)| check_name(name))
}

#[cold]
fn check_name(name: &str) -> Result<(), Problem> {
    let lower = name.to_ascii_lowercase();
    let is_from_webhook = WEBHOOK_HEADERS.contains(&lower.as_str()) || lower.starts_with(WEBHOOK_PREFIX);
    // A gateway may add `X-Sprawl-*` headers of its own.
    let is_reserved = || lower.starts_with("sprawl-") || similar_header(name).is_some();
    if is_from_webhook || !is_unknown(name) || !is_reserved() {
        return Ok(());
    }
    let excerpt: String = name.chars().take(64).collect();
    Err(Problem::new(Code::InvalidHeader, format!("header {excerpt} is unknown; {}", advice(name))))
}

/// Returns whether a header has Sprawl's prefix but no meaning in a request.
pub(super) fn is_unknown(name: &str) -> bool {
    has_sprawl_prefix(name) && Known::lookup(name.as_bytes()).is_none() && record_header_name(name).is_none()
}

/// Returns advice for an unknown header. It has no comma, so that it can be part of a warning.
pub(super) fn advice(name: &str) -> String {
    similar_header(name).map_or_else(
        || "message headers are named Sprawl-Header-NAME".to_owned(),
        |known| format!("did you mean {known}?"),
    )
}

fn similar_header(name: &str) -> Option<&'static str> {
    SUGGESTIONS
        .into_iter()
        .filter(|known| known.len().abs_diff(name.len()) <= 2)
        .map(|known| (letter_difference(name, known), known))
        .filter(|(difference, _)| *difference <= 2)
        .min()
        .map(|(_, known)| known)
}

/// Counts the letters that only one of two names has, ignoring order and case.
fn letter_difference(first: &str, second: &str) -> usize {
    let count = |name: &str, letter: u8| name.bytes().filter(|b| b.eq_ignore_ascii_case(&letter)).count();
    (b'a'..=b'z').map(|letter| count(first, letter).abs_diff(count(second, letter))).sum()
}
