//! Classifies a request by its head: fast-path route, response format and origin.

use crate::edge::cors::Origins;
use crate::http::{Head, Known, Method};
use crate::problem::{Code, Problem};
use crate::read::encode::Form;

/// A route that is served on the fast path, with its topic.
pub(crate) enum FastRoute<'a> {
    Publish(std::borrow::Cow<'a, str>),
    Fetch(std::borrow::Cow<'a, str>),
    LegacyPublish,
}

pub(crate) fn route<'a>(head: &Head<'a>) -> Option<FastRoute<'a>> {
    if let Some(rest) = head.path.strip_prefix("/v1/topics/") {
        let topic = rest.strip_suffix("/messages")?;
        if topic.is_empty() || topic.contains('/') {
            return None;
        }
        let topic = crate::http::query::percent_decode_path(topic).ok()?;
        return match head.method {
            Method::Post => Some(FastRoute::Publish(topic)),
            Method::Get => Some(FastRoute::Fetch(topic)),
            _ => None,
        };
    }
    (matches!(head.path, "/publish" | "/publish/") && head.method == Method::Post)
        .then_some(FastRoute::LegacyPublish)
}

/// Returns true for a request that publishes in a transaction, on the slow path: `POST /v1/transactions`, or the
/// submission of a job batch.
pub(crate) fn is_transaction(head: &Head<'_>) -> bool {
    head.method == Method::Post && head.path == "/v1/transactions"
        || head.method == Method::Put && head.path.starts_with("/v1/job-batches/")
}

/// Returns true for the requests of a consumer that may carry the results of handlers.
pub(crate) fn may_have_outputs(head: &Head<'_>) -> bool {
    head.method == Method::Post
        && (head.path.starts_with("/v1/subscriptions/")
            && ["pull", "ack", "nack", "term", "steps"]
                .iter()
                .any(|verb| strip_verb(head.path, verb).is_some())
            || head.path.starts_with("/v1/messages/") && strip_verb(head.path, "signal").is_some())
}

/// Returns the path without its suffix `:verb`, if it has one. The colon may be percent-encoded.
pub(crate) fn strip_verb<'a>(path: &'a str, verb: &str) -> Option<&'a str> {
    let rest = path.strip_suffix(verb)?;
    [":", "%3A", "%3a"].into_iter().find_map(|colon| rest.strip_suffix(colon))
}

/// Returns true for a subscription pull.
pub(crate) fn is_pull(head: &Head<'_>) -> bool {
    strip_verb(head.path, "pull").is_some_and(|path| path.starts_with("/v1/subscriptions/"))
}

/// Returns true for the stream of a job's output.
pub(crate) fn is_job_output(head: &Head<'_>) -> bool {
    strip_verb(head.path, "output").is_some_and(|path| path.starts_with("/v1/messages/"))
}

/// Returns true for the long polls that have a body: a pull, and a wait for a reply.
pub(crate) fn is_long_poll(head: &Head<'_>) -> bool {
    is_pull(head) || strip_verb(head.path, "receive").is_some_and(|path| path.ends_with("/replies"))
}

/// Returns true if the response can contain messages, and so counts against the read quota.
pub(crate) fn reads_messages(head: &Head<'_>) -> bool {
    let path = head.path.trim_prefix("/v1");
    // Tests the first and third segments, which name collections. The others are user-defined.
    let names_messages =
        || path.split('/').skip(1).step_by(2).any(|it| matches!(it, "messages" | "dead-letters"));
    let waits_for_jobs = || strip_verb(head.path, "wait") == Some("/v1/messages");
    is_long_poll(head) || if head.method == Method::Get { names_messages() } else { waits_for_jobs() }
}

/// Returns the first supported format in an `Accept` header, or JSON if there is none.
pub(crate) fn wanted_form(accept: &[u8]) -> Form {
    for part in accept.split(|b| *b == b',') {
        let end = memchr::memchr(b';', part).unwrap_or(part.len());
        match part[..end].trim_ascii() {
            b"text/event-stream" => return Form::Sse,
            b"application/x-ndjson" => return Form::Ndjson,
            b"application/x-sprawl-batch" => return Form::Binary,
            b"application/json" => return Form::Json,
            _ => {}
        }
    }
    Form::Json
}

/// Rejects cross-origin browser requests, unless their origin is in `allowed`.
pub(crate) fn check_origin(head: &Head<'_>, allowed: &Origins) -> Result<(), Problem> {
    if allowed.find(head.get(Known::Origin)).is_some() {
        return Ok(());
    }
    if head.get(Known::SecFetchSite) == Some(b"cross-site") {
        return Err(Problem::new(Code::ForeignOrigin, "Sec-Fetch-Site is cross-site"));
    }
    let Some(origin) = head.get(Known::Origin) else { return Ok(()) };
    let host = head.get(Known::Host).unwrap_or_default();
    let authority = origin.iter().position(|b| *b == b'/').map(|at| &origin[(at + 2).min(origin.len())..]);
    if authority.is_some_and(|a| a.eq_ignore_ascii_case(host)) {
        return Ok(());
    }
    let excerpt: String = String::from_utf8_lossy(origin).chars().take(80).collect();
    Err(Problem::new(Code::ForeignOrigin, format!("Origin {excerpt} is not this node's host")))
}

/// Media type of a JSON batch.
pub const MESSAGES_JSON: &str = "application/vnd.sprawl.messages+json";
/// Media type of an import into a mirror topic.
pub const IMPORT: &str = "application/vnd.sprawl.import+msgpack";
/// Media type of a stream of JSON lines.
pub const NDJSON: &str = "application/x-ndjson";
/// Media type of RecordBatch v2 bytes.
pub const BATCH: &str = "application/x-sprawl-batch";

/// Returns true if a `Content-Type` value has this media type, ignoring parameters.
#[must_use]
pub fn is_media_type(value: Option<&[u8]>, wanted: &str) -> bool {
    // A publish tests several types, so this does not search the value for the end of its type.
    let value = value.unwrap_or_default().trim_ascii_start();
    value.split_at_checked(wanted.len()).is_some_and(|(name, rest)| {
        matches!(rest.trim_ascii_start().first(), None | Some(b';'))
            && name.eq_ignore_ascii_case(wanted.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_media_type_matches_without_case_whitespace_and_parameters() {
        for value in ["application/x-ndjson", " Application/X-NDJSON\t", "application/x-ndjson ; a=b"] {
            assert!(is_media_type(Some(value.as_bytes()), NDJSON), "{value}");
        }
        for value in [
            "",
            "application/x-nd",
            "application/x-ndjson2",
            "application/x-ndjson x",
            "application/x-ndjsom; a=b",
            "text/plain;application/x-ndjson",
        ] {
            assert!(!is_media_type(Some(value.as_bytes()), NDJSON), "{value}");
        }
        assert!(!is_media_type(None, NDJSON));
    }
}
