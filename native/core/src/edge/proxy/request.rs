//! Builds the head of a forwarded request and tracks it until its response is complete.

use super::replica_selection::InFlightToken;
use crate::edge::request::route::{FastRoute, NDJSON, is_job_output, is_media_type, route};
use crate::http::response::{self, ErrorContext};
use crate::http::{Head, Known, Method};
use crate::problem::{Outcome, Problem};

const EVENT_STREAM: &str = "text/event-stream";

/// A forwarded request whose response is incomplete.
#[derive(Debug)]
pub struct ForwardedRequest {
    /// The offset of the request's end in the bytes sent upstream.
    pub end: u64,
    /// The request size, or 0 for a relayed body.
    pub length: u64,
    /// A copy of the request if it is safe to retry.
    pub retry: Option<Box<[u8]>>,
    pub since_ns: i64,
    pub connection: response::Connection,
    pub is_legacy: bool,
    pub head_only: bool,
    pub is_publish: bool,
    /// Whether the body is NDJSON, where even a partial request may have stored messages.
    pub is_lines: bool,
    /// Whether a browser's `EventSource` follows a job's output. It stops after an error status.
    pub is_event_source: bool,
    /// Advice for the client when the outcome is unknown.
    pub advice: &'static str,
    /// Counts a follower read against its replica until the response begins.
    pub in_flight: Option<InFlightToken>,
}

impl ForwardedRequest {
    pub fn new(head: &Head<'_>, retry: Option<Box<[u8]>>) -> Self {
        let is_publish = matches!(route(head), Some(FastRoute::Publish(_) | FastRoute::LegacyPublish));
        Self {
            end: 0,
            length: 0,
            retry,
            since_ns: 0,
            connection: head.connection(),
            is_legacy: !head.path.starts_with("/v1/"),
            head_only: head.method == Method::Head,
            is_publish,
            is_lines: is_publish && is_media_type(head.get(Known::ContentType), NDJSON),
            is_event_source: head.method == Method::Get
                && is_job_output(head)
                && is_media_type(head.get(Known::Accept), EVENT_STREAM),
            advice: if is_publish { "publish again with the same id" } else { "retry the same request" },
            in_flight: None,
        }
    }

    /// Appends an error response in place of the leader's response.
    pub fn reject(
        &self,
        problem: &Problem,
        outcome: Outcome,
        connection: response::Connection,
        date: &[u8; 29],
        out: &mut Vec<u8>,
    ) {
        let context =
            ErrorContext { connection, outcome, head_only: self.head_only, ..ErrorContext::closing(date) };
        if self.is_event_source && matches!(problem.code.status(), 429 | 500..) {
            // The browser reconnects after an empty stream.
            response::begin(out, 200, date, EVENT_STREAM, connection);
            response::header(out, "Cache-Control", b"no-store");
            let mark = response::begin_body(out);
            response::end_body(out, mark);
        } else if self.is_legacy {
            response::legacy_error(out, problem, &context);
        } else {
            response::problem(out, problem, &context);
        }
    }

    /// Appends an error response that honours the request's keep-alive setting.
    pub fn reject_keeping_connection(
        &self,
        problem: &Problem,
        outcome: Outcome,
        date: &[u8; 29],
        out: &mut Vec<u8>,
    ) {
        self.reject(problem, outcome, self.connection, date, out);
    }
}

/// Framing, hop-by-hop and resume headers, which a rewritten request does not inherit.
const OMITTED_HEADERS: [&str; 6] =
    ["content-length", "transfer-encoding", "expect", "connection", "trailer", "last-event-id"];

/// Copies a request head with a new `query`. The caller adds framing headers and ends the head.
pub fn begin_request(head: &Head<'_>, query: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(head.bytes().len() + 64);
    out.extend_from_slice(head.method.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(head.path.as_bytes());
    if !query.is_empty() {
        out.push(b'?');
        out.extend_from_slice(query.as_bytes());
    }
    out.extend_from_slice(b" HTTP/1.1\r\n");
    let mut has_host = false;
    for (name, value) in head.headers() {
        let is = |other: &str| name.eq_ignore_ascii_case(other);
        if OMITTED_HEADERS.into_iter().any(is) {
            continue;
        }
        has_host |= is("host");
        response::header(&mut out, name, value);
    }
    if !has_host {
        out.extend_from_slice(b"Host: sprawl\r\n");
    }
    out
}
