//! Reads that are asked again, of another node than the one that was lost with them.
//!
//! In: requests as they were sent, and how far they had come. Out: requests for the rest. Invariants: nothing that was published
//! after a read had begun is passed over; no read waits longer than it asked to. Design: `docs/design/forwarding.md`.

use super::encode::Form;
use super::fetch::Fetch;
use super::reader::Reader;
use super::split::begin_request;
use super::time::Clock;
use super::{route, wanted_form, Hot};
use crate::http::{head, response, Head, Known, Method};
use crate::json::strip_bom;
use crate::limits::LEADER_PAUSE_NS;
use serde_json::Value;

/// Whether a request asks for messages of a subscription.
pub(super) fn is_pull(head: &Head<'_>) -> bool {
    head.path.ends_with(":pull")
}

/// Whether a read names no place but the end that there is when it begins.
pub(super) fn begins_at_end(head: &Head<'_>) -> bool {
    head.get(Known::LastEventId).is_none() && head.query.split('&').any(|pair| pair == "from=latest")
}

/// Returns true for an SSE stream that would start at a later position if its request were repeated.
///
/// Such a stream opens with an event id, so that a client which reconnects before the first message misses
/// nothing. A start time that must still be looked up on disk has no cursor yet.
pub(super) fn needs_initial_id(head: &Head<'_>, reader: &Reader) -> bool {
    let is_relative = || {
        Fetch::parse(head.query, head.get_str(Known::LastEventId), 0)
            .is_ok_and(|fetch| fetch.relative_start_ns().is_some())
            && reader.places().iter().all(|place| place.since_ns == 0)
    };
    reader.form() == Form::Sse && (begins_at_end(head) || is_relative())
}

/// How long a request waits for a leader because it may wait for messages, too, or has no end: 0 for all others.
pub(super) fn patience_ns(head: &Head<'_>, body: &[u8]) -> i64 {
    let is_read = is_pull(head) || matches!(route(head), Some(Hot::Fetch(_)));
    let streams = head.upgrade_websocket
        || matches!(wanted_form(head.get(Known::Accept).unwrap_or_default()), Form::Sse | Form::Ndjson);
    if is_read && streams {
        LEADER_PAUSE_NS
    } else {
        wait_ns(head, body)
    }
}

/// How long a plain read waits for its first message; 0 for all else.
fn wait_ns(head: &Head<'_>, body: &[u8]) -> i64 {
    match route(head) {
        Some(Hot::Fetch(_)) => Fetch::parse(head.query, None, 0).map_or(0, |fetch| fetch.wait_ns()),
        None if is_pull(head) && head.method == Method::Post => {
            let asked = serde_json::from_slice::<Value>(strip_bom(body)).ok();
            let wait_s = asked.and_then(|asked| asked.get("wait_s")?.as_f64()).unwrap_or_default();
            #[allow(clippy::cast_possible_truncation)] // what is too long is cut
            let wait_ns = (wait_s * 1e9) as i64;
            wait_ns
        }
        _ => 0,
    }
}

/// How long a plain read that was asked so long ago may still wait, ns.
pub(super) fn left_ns(request: Option<&[u8]>, waited_ns: i64) -> i64 {
    let request = request.unwrap_or_default();
    let Ok(Some(head)) = head::parse(request) else { return 0 };
    wait_ns(&head, &request[head.consumed..]) - waited_ns
}

/// A read that was asked at `asked_ns`, for the rest of the time that it may wait; from `cursor` on if that is known.
pub(super) fn repeat(request: &[u8], asked_ns: i64, now_ns: i64, cursor: &str) -> Vec<u8> {
    let as_it_was = || request.to_vec();
    let Ok(Some(head)) = head::parse(request) else { return as_it_was() };
    let body = &request[head.consumed..];
    let wait_ns = wait_ns(&head, body);
    if wait_ns == 0 || head.minor_version == 0 {
        return as_it_was();
    }
    #[allow(clippy::cast_precision_loss)] // nobody counts these nanoseconds
    let left_s = (wait_ns - (now_ns - asked_ns)).max(0) as f64 / 1e9;
    if !is_pull(&head) {
        return read_on(&head, asked_ns, &format!("wait={left_s:.3}"), cursor);
    }
    let Ok(Value::Object(mut asked)) = serde_json::from_slice(strip_bom(body)) else { return as_it_was() };
    asked.insert("wait_s".into(), left_s.into());
    let mut out = begin_request(&head, head.query);
    close_after(&head, &mut out);
    let mark = response::begin_body(&mut out);
    out.extend_from_slice(Value::Object(asked).to_string().as_bytes());
    response::end_body(&mut out, mark);
    out
}

/// A read of the same messages as at `asked_ns` with one more parameter, from `cursor` on if there is one.
pub(super) fn read_on(head: &Head<'_>, asked_ns: i64, parameter: &str, cursor: &str) -> Vec<u8> {
    // Of a parameter that comes twice the last one counts, and a cursor before any place.
    let mut query = format!("{}&{parameter}", head.query);
    if let Some(ns) = Fetch::parse(head.query, head.get_str(Known::LastEventId), asked_ns)
        .ok()
        .and_then(|fetch| fetch.relative_start_ns())
    {
        query.push_str("&from=time:");
        query.push_str(&String::from_utf8_lossy(Clock::default().timestamp(ns.max(0) / 1_000_000)));
    }
    let mut out = begin_request(head, &query);
    let cursor = if cursor.is_empty() { head.get_str(Known::LastEventId) } else { Some(cursor) };
    if let Some(cursor) = cursor {
        response::header(&mut out, "Last-Event-ID", cursor.as_bytes());
    }
    if head.upgrade_websocket {
        response::header(&mut out, "Connection", b"Upgrade");
    } else {
        close_after(head, &mut out);
    }
    response::end_head(&mut out);
    out
}

/// A client that asked for the end of its connection reads until it comes.
fn close_after(head: &Head<'_>, out: &mut Vec<u8>) {
    if !head.keep_alive {
        response::header(out, "Connection", b"close");
    }
}
