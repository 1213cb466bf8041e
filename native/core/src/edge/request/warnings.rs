//! Reports input that a fast-path route accepts but ignores, in the `Sprawl-Warning` header.
//!
//! The header is a comma-separated list, so a warning never contains a comma. It names the input but
//! never its value, which could be a secret. `sprawl/edge/request/ignored_input.py` covers the slow path.

use super::route::{BATCH, MESSAGES_JSON, NDJSON, is_media_type};
use super::unknown_headers::{advice, is_unknown};
use crate::http::known_headers::{has_sprawl_prefix, is_cloud_event_attribute, record_header_name};
use crate::http::{Head, Known, query, response};
use crate::json::batch_detection::{BatchShape, detect_batch};
use crate::json::publish::legacy::IGNORED_FIELDS_MAX as WARNINGS_MAX;

const NAME_CHARS_MAX: usize = 64;

/// The headers that only a `/v1` publish interprets.
const PUBLISH_HEADERS: [Known; 14] = [
    Known::SprawlAt,
    Known::SprawlDelay,
    Known::SprawlKey,
    Known::SprawlMaxDelay,
    Known::SprawlOnDuplicate,
    Known::SprawlPartition,
    Known::SprawlRequestId,
    Known::SprawlTtl,
    Known::IdempotencyKey,
    Known::IfMatch,
    Known::IfNoneMatch,
    Known::ProducerEpoch,
    Known::ProducerId,
    Known::ProducerSeq,
];

const USE_V1: &str = "use POST /v1/topics/{topic}/messages";

/// The warnings of one request. A request without any allocates nothing.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Vec<String>);

impl Warnings {
    /// Checks a `/v1` publish.
    #[inline]
    pub(crate) fn for_publish(head: &Head<'_>) -> Self {
        let is_batch = || {
            let content_type = head.get(Known::ContentType);
            [BATCH, MESSAGES_JSON, NDJSON].iter().any(|media| is_media_type(content_type, media))
        };
        if !(head.has_unknown_sprawl_headers || (head.has_record_headers && is_batch())) {
            return Self::default();
        }
        Self::for_headers(head, "it applies to a single message", |name| {
            is_cloud_event_attribute(name) && is_batch()
        })
    }

    /// Checks whether the body of a single message was probably meant as several.
    #[inline(never)]
    pub(crate) fn for_single_message(head: &Head<'_>, body: &[u8]) -> Self {
        // These headers apply only to a single message, so they show that one is intended.
        if head.get(Known::IdempotencyKey).is_some() || head.get(Known::SprawlKey).is_some() {
            return Self::default();
        }
        let content_type = head.get(Known::ContentType);
        let is_curl_default = content_type == Some(b"application/x-www-form-urlencoded");
        let advice = match detect_batch(body, is_curl_default) {
            None => return Self::default(),
            Some(_) if is_media_type(content_type, "application/octet-stream") => return Self::default(),
            Some(BatchShape::MessageArray) => {
                format!("send {{\"messages\":[...]}} with Content-Type: {MESSAGES_JSON}")
            }
            Some(BatchShape::Ndjson) => format!(
                "send it with Content-Type: {NDJSON} (curl needs --data-binary) and add ?value=json unless \
                 the lines are message objects"
            ),
        };
        Self(vec![format!("the body looks like several messages but was stored as one: {advice}")])
    }

    /// Checks a topic read.
    pub(crate) fn for_read(head: &Head<'_>) -> Self {
        if !has_publish_headers(head) && head.get(Known::SprawlDurability).is_none() {
            return Self::default();
        }
        Self::for_headers(head, "a read takes its options from the query", has_sprawl_prefix)
    }

    /// Checks a legacy publish whose body has `ignored_fields`.
    pub(crate) fn for_legacy_publish(head: &Head<'_>, ignored_fields: &[String]) -> Self {
        let mut warnings = Self::default();
        if has_publish_headers(head) {
            warnings = Self::for_headers(head, USE_V1, |name| match Known::lookup(name.as_bytes()) {
                Some(known) => PUBLISH_HEADERS.contains(&known),
                None => record_header_name(name).is_some() || is_cloud_event_attribute(name),
            });
        }
        for name in ignored_fields {
            let reason = match name.as_str() {
                "partition" | "json" | "base64" => USE_V1,
                "ttl_s" => "did you mean ttl?",
                "idempotency_key" => "did you mean id?",
                "message" => "payload takes precedence",
                _ => "this endpoint does not use it",
            };
            warnings.add("field", name, reason);
        }
        for (name, _) in query::pairs(head.query).flatten() {
            warnings.add("query parameter", &name, "this endpoint does not use it");
        }
        warnings
    }

    /// Reports unknown `Sprawl-*` headers, and gives `reason` for others that match `is_ignored`.
    #[cold]
    fn for_headers(head: &Head<'_>, reason: &str, is_ignored: impl Fn(&str) -> bool) -> Self {
        let mut warnings = Self::default();
        for (name, _) in head.headers() {
            if is_unknown(name) {
                warnings.add("header", name, &advice(name));
            } else if is_ignored(name) {
                warnings.add("header", name, reason);
            }
        }
        warnings
    }

    fn add(&mut self, kind: &str, name: &str, reason: &str) {
        if self.0.len() < WARNINGS_MAX {
            let printable = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '?' };
            let name: String = name.chars().take(NAME_CHARS_MAX).map(printable).collect();
            self.0.push(format!("{kind} {name} was ignored: {reason}"));
        }
    }

    /// Appends the response header, if there are warnings.
    #[inline]
    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        if !self.0.is_empty() {
            response::header(out, "Sprawl-Warning", self.0.join(", ").as_bytes());
        }
    }
}

fn has_publish_headers(head: &Head<'_>) -> bool {
    head.has_unknown_sprawl_headers
        || head.has_record_headers
        || PUBLISH_HEADERS.iter().any(|known| head.get(*known).is_some())
}
