//! Checks a request's credential, topic rights and quotas before its body is buffered or forwarded.
//!
//! A connection remembers its last credential and the driver's verdict on it, so the driver only
//! authenticates a credential that differs. The verdict is replaced only while no response is
//! outstanding. The rights of slow-path requests are checked by their handlers.

use crate::access::{Denial, Grant};
use crate::edge::auth_state::{Credential, Denied, Session, Verdict};
use crate::edge::connection::{Connection, RemainingBody, Served, State, Step};
use crate::edge::request::route::{
    FastRoute, IMPORT, is_job_output, is_media_type, is_pull, is_transaction, reads_messages,
};
use crate::edge::request::slow_path::Request;
use crate::edge::sqs::admission as sqs;
use crate::http::chunked::Decoder;
use crate::http::{Framing, Head, Known, Method};
use crate::json::publish::legacy::parse_legacy;
use crate::limits::BODY_BYTES_MAX;
use crate::log::Log;
use crate::problem::{Code, Problem};
use std::sync::Arc;

/// Returns `None` if the request may proceed. `received` is the input after its head.
///
/// A request is parsed again whenever it has had to wait, so this may run several times for it.
#[inline(never)]
pub(crate) fn check(
    connection: &mut Connection,
    log: &Log,
    head: &Head<'_>,
    fast_route: Option<&FastRoute<'_>>,
    received: &[u8],
    now_ns: i64,
) -> Option<Served> {
    if head.framing == Framing::Chunked && matches!(fast_route, Some(FastRoute::LegacyPublish)) {
        // A chunked body cannot be parsed again, so its denial must never have to wait.
        if let Some(waiting) = await_earlier_responses(connection) {
            return Some(waiting);
        }
    }
    let number = connection.requests;
    let is_pipelined = connection.is_forwarding();
    let is_sqs = connection.is_sqs_request(head);
    let session = connection.session.as_deref_mut()?;
    let session_token = is_sqs.then(|| sqs::credential(head));
    let (is_ticket, value) =
        session_token.as_deref().map_or_else(|| credential(head, fast_route), |it| (false, it));
    if !session.is_current(is_ticket, value, number) {
        return await_earlier_responses(connection).or_else(|| {
            let credential = Credential { is_ticket, value: value.to_vec() };
            connection.session.as_deref_mut()?.begin(credential.clone(), number);
            Some(Served::Step(0, Step::Authenticate(Box::new(credential))))
        });
    }
    let is_bodiless = matches!(head.framing, Framing::None | Framing::Length(0));
    if matches!(session.verdict, Verdict::Anonymous)
        && is_bodiless
        && !is_sqs
        && fast_route.is_none()
        && !head.upgrade_websocket
    {
        // The endpoint table decides whether the route is public. The request is never forwarded.
        connection.requests += 1;
        return Some(Served::Step(head.consumed, Step::Cold(Box::new(Request::new(head, &[])))));
    }
    let admitted = if is_sqs {
        charge(session, head, sqs::is_send(head), sqs::is_receive(head), false, number, now_ns)
    } else {
        admit(session, log, head, fast_route, received, number, now_ns)
    };
    let Err(denial) = admitted else {
        // The request waits if too many different ones precede it.
        let is_listed = session.open_requests.add(head, fast_route, is_pipelined);
        return if is_listed { None } else { await_earlier_responses(connection) };
    };
    await_earlier_responses(connection)
        .or_else(|| Some(deny(connection, head, denial, head.framing, head.consumed)))
}

/// Checks the topic in the decoded body of a chunked legacy publish.
pub(crate) fn check_chunked(
    connection: &mut Connection,
    log: &Log,
    head: &Head<'_>,
    body: &[u8],
    consumed: usize,
) -> Option<Served> {
    let denial = match &connection.session.as_deref()?.verdict {
        Verdict::Granted(grant) | Verdict::Forwarded(grant) => check_legacy(grant, log, body).err()?,
        _ => Denial::Credential,
    };
    Some(deny(connection, head, denial, Framing::None, consumed))
}

/// Fails if a publish on this node would create `topic` for a caller whose ACLs do not allow that.
#[inline]
pub(crate) fn check_creation(connection: &Connection, log: &mut Log, topic: &str) -> Result<(), Problem> {
    let Some(grant) = grant_with_acls(connection) else { return Ok(()) };
    if log.resolve_publish_topic(topic.as_bytes())?.is_some() || grant.may_auto_create(topic) {
        return Ok(());
    }
    let detail = format!("topic {topic} does not exist, and creating it needs a Create ACL");
    Err(Problem::new(Code::TopicNotFound, detail))
}

/// Like [`check_creation`], for the body of a legacy publish.
#[inline]
pub(crate) fn check_legacy_creation(
    connection: &Connection,
    log: &mut Log,
    body: &[u8],
) -> Result<(), Problem> {
    let publish = grant_with_acls(connection).and_then(|_| parse_legacy(body).ok());
    publish.map_or(Ok(()), |publish| check_creation(connection, log, &publish.topic))
}

#[inline]
fn grant_with_acls(connection: &Connection) -> Option<&Grant> {
    match &connection.session.as_deref()?.verdict {
        Verdict::Granted(grant) | Verdict::Forwarded(grant) if grant.acls.has_topic_bindings() => Some(grant),
        _ => None,
    }
}

/// Skips the body of a denied request. Closing instead could reset the connection before the client
/// has read the response.
pub(crate) fn discard(connection: &mut Connection, input: &[u8]) -> Served {
    let State::Discard(state) = &mut connection.state else { return Served::Incomplete };
    let (rest, keep_alive) = &mut **state;
    match rest.skip(input) {
        Some((consumed, false)) => Served::Next(consumed),
        Some((consumed, true)) if *keep_alive => {
            connection.state = State::Request;
            Served::Next(consumed)
        }
        _ => Served::Step(input.len(), Step::Close),
    }
}

/// Returns whether the request's credential is a ticket, and its value, which is empty without one.
fn credential<'a>(head: &Head<'a>, fast_route: Option<&FastRoute<'_>>) -> (bool, &'a [u8]) {
    if let Some(header) = head.get(Known::Authorization) {
        return (false, header);
    }
    let is_stream = || fast_route.is_some() || is_pull(head) || is_job_output(head);
    let takes_ticket = head.method == Method::Get && is_stream();
    let ticket = head.query.split('&').find_map(|pair| pair.strip_prefix("ticket=")).filter(|_| takes_ticket);
    (ticket.is_some(), ticket.unwrap_or_default().as_bytes())
}

fn admit(
    session: &mut Session,
    log: &Log,
    head: &Head<'_>,
    fast_route: Option<&FastRoute<'_>>,
    received: &[u8],
    number: u64,
    now_ns: i64,
) -> Result<(), Denial> {
    let (Verdict::Granted(grant) | Verdict::Forwarded(grant)) = &session.verdict else {
        return Err(Denial::Credential);
    };
    let length = if let Framing::Length(length) = head.framing { length } else { 0 };
    let publishes = match fast_route {
        Some(FastRoute::Publish(topic)) if !session.last_publish.check(grant, log, topic) => {
            return Err(Denial::Publish(topic.to_string()));
        }
        Some(FastRoute::Publish(topic))
            if is_media_type(head.get(Known::ContentType), IMPORT) && !grant.may_manage(topic) =>
        {
            return Err(Denial::Import(topic.to_string()));
        }
        Some(FastRoute::Fetch(topic)) if !grant.may_read(log, topic) => {
            return Err(Denial::Read(topic.to_string()));
        }
        Some(FastRoute::LegacyPublish) => {
            let body = usize::try_from(length).ok().and_then(|length| received.get(..length));
            check_legacy(grant, log, body.unwrap_or_default())?;
            true
        }
        Some(FastRoute::Publish(_)) => true,
        Some(FastRoute::Fetch(_)) => false,
        None => is_transaction(head),
    };
    let reads = !publishes && reads_messages(head);
    charge(session, head, publishes, reads, head.upgrade_websocket && fast_route.is_some(), number, now_ns)
}

/// Applies the quotas to request `number`, unless they were charged for it already.
#[inline]
fn charge(
    session: &mut Session,
    head: &Head<'_>,
    publishes: bool,
    reads: bool,
    is_topic_socket: bool,
    number: u64,
    now_ns: i64,
) -> Result<(), Denial> {
    let grant = match &session.verdict {
        Verdict::Granted(grant) => grant,
        Verdict::Forwarded(_) => return Ok(()),
        _ => return Err(Denial::Credential),
    };
    if reads {
        if session.charged != Some(number) {
            grant.admit_read(now_ns)?;
        }
        session.read_grant = Some(Arc::clone(grant));
    }
    if session.charged != Some(number) {
        let length = if let Framing::Length(length) = head.framing { length } else { 0 };
        // A longer body is either rejected or streamed, so it is charged as it arrives.
        let is_unbounded = head.framing == Framing::Chunked || length > BODY_BYTES_MAX as u64;
        grant.charge_request(publishes.then_some(if is_unbounded { 0 } else { length }), now_ns)?;
        session.charged = Some(number);
        session.is_uploading = (publishes && is_unbounded) || is_topic_socket;
    }
    Ok(())
}

/// Checks the topic of a legacy publish. The handler rejects a body that does not parse.
fn check_legacy(grant: &Grant, log: &Log, body: &[u8]) -> Result<(), Denial> {
    if grant.is_admin {
        return Ok(());
    }
    match parse_legacy(body) {
        Ok(publish) if !grant.may_publish(log, &publish.topic) => {
            Err(Denial::Publish(publish.topic.to_string()))
        }
        Err(_) if !grant.may_publish_any() => Err(Denial::Publish(String::new())),
        _ => Ok(()),
    }
}

/// Blocks the request if earlier responses are outstanding.
pub(super) fn await_earlier_responses(connection: &mut Connection) -> Option<Served> {
    if connection.pipeline.is_some() {
        return Some(Served::Incomplete);
    }
    connection.is_blocked = connection.holds() || connection.is_forwarding();
    connection.is_blocked.then_some(Served::Incomplete)
}

/// Has the driver respond with an error. `unread` describes the body that is still to be skipped.
fn deny(
    connection: &mut Connection,
    head: &Head<'_>,
    denial: Denial,
    unread: Framing,
    consumed: usize,
) -> Served {
    connection.requests += 1;
    let is_rejected = connection.session.as_ref().is_some_and(|it| matches!(it.verdict, Verdict::Rejected));
    // A client that waits for 100 Continue may or may not send its body.
    let awaits_continue = !std::mem::take(&mut connection.has_continued) && head.expect_continue;
    let keep_alive = head.keep_alive && !is_rejected && !awaits_continue && !head.upgrade_websocket;
    let rest = match unread {
        Framing::None | Framing::Length(0) => None,
        Framing::Length(length) => Some(RemainingBody::Length(length)),
        Framing::Chunked => Some(RemainingBody::Chunked(Decoder::new())),
    };
    connection.state = match rest.filter(|_| !awaits_continue) {
        Some(rest) => State::Discard(Box::new((rest, keep_alive))),
        None if keep_alive => State::Request,
        None => State::Closed,
    };
    let closes = matches!(connection.state, State::Closed);
    let request = Request { keep_alive, ..Request::new(head, &[]) };
    Served::Step(consumed, Step::Deny(Box::new(Denied { request, denial, closes })))
}
