//! Translates the requests and the responses of one SQS connection.

use super::admission::bearer;
use super::error::{Error, ErrorKind, unexpected};
use super::fields::{
    Entry, begin_element, no_queue, parse, parse_entries, queue_name, write_field, write_uuid,
};
use super::receive::{Receive, Selection};
use super::send::{self, Receipt};
use super::settle::{self, Command, Settlement};
use super::{Action, MARKER_HEADER};
use crate::edge::request::route::MESSAGES_JSON;
use crate::edge::request::slow_path::Request;
use crate::http::chunked::Decoder;
use crate::http::response;
use crate::http::response_parser::{ParseStatus, ResponseParser, header_value};
use crate::time_format::Clock;
use serde::Deserialize;
use std::collections::VecDeque;

const CONTENT_TYPE: &str = "application/x-amz-json-1.0";
const JSON: &str = "application/json";
const SUBSCRIPTIONS: &str = "/v1/subscriptions/";
/// An idle connection keeps no larger buffer.
const IDLE_BYTES_MAX: usize = 16 * 1024;

/// The attributes of a queue that its actions on messages depend on.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs)]
pub struct Queue {
    pub is_fifo: bool,
    pub delay_s: u32,
    pub wait_s: u32,
    pub message_bytes_max: usize,
    pub deduplicates_content: bool,
    pub deduplicates_by_group: bool,
    /// Whether every node can compute a `MessageId` that encodes the broker id.
    pub has_reversible_ids: bool,
}

/// The response to a request that needs no publish, pull or ack, because it is invalid.
#[derive(Debug)]
pub struct Rejection {
    /// The queue whose attributes or absence the response depends on, or empty.
    pub queue: String,
    /// The HTTP response.
    pub response: Vec<u8>,
}

/// The fields of an entry's result, without braces, or its error.
pub(super) type EntryResult = Result<Vec<u8>, Error>;

/// An action whose requests are in progress.
enum Pending {
    Receive(Selection),
    Entries(Entries),
}

struct Entries {
    action: Action,
    queue: Queue,
    /// The id of each entry. Empty unless the action is a batch.
    ids: Vec<String>,
    results: Vec<EntryResult>,
    /// For each request without a response, the indexes of its entries.
    awaited: VecDeque<Vec<usize>>,
}

#[derive(Deserialize)]
struct Results<T> {
    results: Vec<T>,
}

impl Entries {
    fn new<'a>(
        (action, is_batch): (Action, bool),
        queue: &Queue,
        entries: &[impl Entry<'a>],
        results: Vec<EntryResult>,
    ) -> Self {
        let ids = entries.iter().filter(|_| is_batch).filter_map(|entry| entry.id().map(str::to_owned));
        Self { action, queue: *queue, ids: ids.collect(), results, awaited: VecDeque::new() }
    }

    /// Applies the response to the oldest request.
    fn apply(&mut self, body: &[u8], request_id: u128) -> Result<(), Error> {
        fn results<'a, T: Deserialize<'a>>(body: &'a [u8], count: usize) -> Result<Vec<T>, Error> {
            let parsed = serde_json::from_slice::<Results<T>>(body).ok();
            parsed.map(|it| it.results).filter(|it| it.len() == count).ok_or_else(unexpected)
        }
        let indexes = self.awaited.front().ok_or_else(unexpected)?;
        if self.action == Action::Send {
            for (&at, receipt) in indexes.iter().zip(results::<Receipt<'_>>(body, indexes.len())?) {
                if let Ok(fields) = &mut self.results[at]
                    && let Err(error) =
                        receipt.complete(&self.queue, request_id ^ ((at as u128) << 96), fields)
                {
                    self.results[at] = Err(error);
                }
            }
        } else {
            for (&at, result) in indexes.iter().zip(results::<&str>(body, indexes.len())?) {
                self.results[at] =
                    settle::check_result(result, self.action, self.queue.is_fifo).map(|()| Vec::new());
            }
        }
        Ok(())
    }

    fn write(&self, out: &mut Vec<u8>) -> Result<(), Error> {
        if self.ids.is_empty() {
            let fields = self.results[0].as_ref().map_err(Clone::clone)?;
            out.push(b'{');
            out.extend_from_slice(fields);
            out.push(b'}');
            return Ok(());
        }
        for (opening, is_ok) in [(&b"{\"Successful\":["[..], true), (b"],\"Failed\":[", false)] {
            // SQS omits an empty `Failed`, and programs test for its presence.
            if !is_ok && self.results.iter().all(Result::is_ok) {
                break;
            }
            out.extend_from_slice(opening);
            for (id, result) in self.ids.iter().zip(&self.results).filter(|(_, it)| it.is_ok() == is_ok) {
                begin_element(out);
                match result {
                    Ok(fields) => out.extend_from_slice(fields),
                    Err(error) => error.write_entry(out),
                }
                write_field(out, "Id", id);
                out.push(b'}');
            }
        }
        out.extend_from_slice(b"]}");
        Ok(())
    }
}

fn header<'r>(request: &'r Request, wanted: &str) -> Option<&'r [u8]> {
    request.headers.iter().find(|(name, _)| *name == wanted.as_bytes()).map(|(_, value)| value)
}

/// Returns the region for which a request was signed, so that ARNs match the client's configuration.
#[must_use]
pub fn region(request: &Request) -> &str {
    let is_region = |text: &&str| {
        (1..=32).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let signature = header(request, "authorization").and_then(|it| std::str::from_utf8(it).ok());
    let scope = signature.and_then(|it| it.split_once("/sqs/aws4_request"));
    scope.and_then(|(before, _)| before.rsplit('/').next()).filter(is_region).unwrap_or("us-east-1")
}

/// Writes the requests of the HTTP API that replace one SQS request.
struct Replacement<'r> {
    original: &'r Request,
    host: &'r str,
    bytes: Vec<u8>,
}

impl Replacement<'_> {
    fn push(&mut self, path: [&str; 3], content_type: &str, pull_id: &[u8], body: &[u8], is_last: bool) {
        let out = &mut self.bytes;
        out.reserve(body.len() + 384);
        out.extend_from_slice(b"POST ");
        for part in path {
            out.extend_from_slice(part.as_bytes());
        }
        out.extend_from_slice(b" HTTP/1.1\r\nWorker-Name: sqs\r\n");
        response::header(out, "Host", self.host.as_bytes());
        response::header(out, MARKER_HEADER, b"1");
        response::header(out, "Content-Type", content_type.as_bytes());
        if let Some(token) = header(self.original, "x-amz-security-token") {
            response::header(out, "Authorization", &bearer(token));
        }
        if !pull_id.is_empty() {
            response::header(out, "Pull-Id", pull_id);
        }
        if is_last && closes(self.original) {
            response::header(out, "Connection", b"close");
        }
        response::header(out, "Content-Length", itoa::Buffer::new().format(body.len()).as_bytes());
        response::end_head(out);
        out.extend_from_slice(body);
    }
}

fn closes(request: &Request) -> bool {
    !request.keep_alive || request.minor_version == 0
}

/// The translation on one connection. It has at most one SQS request in progress.
pub struct Gateway {
    host: String,
    /// The id of the last response.
    request_id: u128,
    clock: Clock,
    parser: ResponseParser,
    /// The start of a response of the HTTP API.
    received: Vec<u8>,
    /// The size of its head, once that is complete.
    head_bytes: usize,
    is_chunked: bool,
    pending: Option<Pending>,
}

impl Gateway {
    /// Creates a gateway whose requests have the secret `host`. Request ids start at `random`.
    #[must_use]
    pub fn new(host: String, random: u128) -> Self {
        let (clock, parser) = (Clock::default(), ResponseParser::default());
        Self {
            host,
            request_id: random,
            clock,
            parser,
            received: Vec::new(),
            head_bytes: 0,
            is_chunked: false,
            pending: None,
        }
    }

    /// Returns the requests of the HTTP API that replace `request`, or `None` if the driver serves it.
    ///
    /// # Errors
    /// The response, if the request is invalid or `find_queue` does not know its queue.
    pub fn translate(
        &mut self,
        request: &Request,
        find_queue: impl FnOnce(&str) -> Option<Queue>,
        now_ns: i64,
    ) -> Result<Option<Vec<u8>>, Rejection> {
        let Some(action) = header(request, "x-amz-target").and_then(Action::parse) else { return Ok(None) };
        let mut queue = String::new();
        let find_queue = |name: &str| {
            name.clone_into(&mut queue);
            find_queue(name).ok_or_else(|| no_queue(name))
        };
        let mut replacement = Replacement { original: request, host: &self.host, bytes: Vec::new() };
        let (pending, mut response) = (replace(action, find_queue, &mut replacement), Vec::new());
        match pending {
            Ok(Pending::Entries(entries)) if entries.awaited.is_empty() => {
                self.respond(closes(request), now_ns, &mut response, |out| entries.write(out));
            }
            Ok(pending) => {
                self.pending = Some(pending);
                return Ok(Some(replacement.bytes));
            }
            Err(error) => self.respond(closes(request), now_ns, &mut response, |_| Err(error)),
        }
        Err(Rejection { queue, response })
    }

    /// Returns the response to an action that the driver has served, with its JSON body or its error.
    pub fn encode_response(
        &mut self,
        request: &Request,
        result: Result<&[u8], (ErrorKind, &str)>,
        now_ns: i64,
    ) -> Vec<u8> {
        let mut response = Vec::new();
        self.respond(closes(request), now_ns, &mut response, |out| {
            result.map(|body| out.extend_from_slice(body)).map_err(|(kind, message)| kind.with(message))
        });
        response
    }

    /// Translates the server's output, and appends each complete SQS response to `out`.
    ///
    /// Returns false if the output is malformed.
    pub fn rewrite(&mut self, mut data: &[u8], now_ns: i64, out: &mut Vec<u8>) -> bool {
        while !data.is_empty() {
            if let Some(rest) = data.strip_prefix(response::CONTINUE).filter(|_| !self.parser.has_begun()) {
                out.extend_from_slice(response::CONTINUE);
                data = rest;
                continue;
            }
            let is_in_head = !self.parser.has_begun();
            let Some((used, status)) = self.parser.pass(data, false, &mut self.received) else {
                return false;
            };
            data = &data[used..];
            if is_in_head {
                self.head_bytes = self.received.len();
                self.is_chunked = matches!(self.parser, ResponseParser::Chunks { .. });
            }
            if status == ParseStatus::More {
                continue;
            }
            let mut received = std::mem::take(&mut self.received);
            if self.complete(&received, status == ParseStatus::Last, now_ns, out).is_none() {
                return false;
            }
            if received.capacity() <= IDLE_BYTES_MAX {
                received.clear();
                self.received = received;
            }
        }
        true
    }

    /// Handles one response of the server.
    fn complete(&mut self, received: &[u8], closes: bool, now_ns: i64, out: &mut Vec<u8>) -> Option<()> {
        let ((head_bytes, mut body), mut decoded) = (received.split_at(self.head_bytes), Vec::new());
        // The parser has checked that the head starts like `HTTP/1.1 200`.
        let status: u16 = str::from_utf8(head_bytes.get(9..12)?).ok()?.parse().ok()?;
        if self.is_chunked {
            Decoder::new().decode(body, &mut decoded, usize::MAX).ok()?;
            body = &decoded;
        }
        let result = if status < 300 { Ok(body) } else { Err(Error::from_response(status, body)) };
        match self.pending.take() {
            Some(Pending::Receive(selection)) => {
                self.respond(closes, now_ns, out, |out| selection.write(result?, now_ns / 1_000_000, out));
            }
            Some(Pending::Entries(mut entries)) => {
                let applied = result.and_then(|body| entries.apply(body, self.request_id));
                let indexes = entries.awaited.pop_front()?;
                if let Err(error) = &applied {
                    for at in indexes {
                        entries.results[at] = Err(error.clone());
                    }
                }
                if entries.awaited.is_empty() {
                    // SDKs retry a request that fails as a whole, but not the entries of a batch.
                    self.respond(closes, now_ns, out, |out| applied.and_then(|()| entries.write(out)));
                } else if closes {
                    self.respond(closes, now_ns, out, |_| applied.and_then(|()| Err(unexpected())));
                } else {
                    self.pending = Some(Pending::Entries(entries));
                }
            }
            None => match result {
                Err(error)
                    if header_value(head_bytes, "content-type").is_none_or(|it| it.ends_with("json")) =>
                {
                    self.respond(closes, now_ns, out, |_| Err(error));
                }
                // The driver has written an SQS response.
                _ => out.extend_from_slice(received),
            },
        }
        Some(())
    }

    /// Appends a response with the body that `write_body` appends, or with its error.
    fn respond(
        &mut self,
        closes: bool,
        now_ns: i64,
        out: &mut Vec<u8>,
        write_body: impl FnOnce(&mut Vec<u8>) -> Result<(), Error>,
    ) {
        self.request_id = self.request_id.wrapping_add(1);
        let connection = if closes { response::Connection::Close } else { response::Connection::Implied };
        let (start, date) = (out.len(), self.clock.date(now_ns));
        let begin = |out: &mut Vec<u8>, status| {
            response::begin(out, status, date, CONTENT_TYPE, connection);
            out.extend_from_slice(b"x-amzn-RequestId: ");
            write_uuid(out, self.request_id);
            out.extend_from_slice(b"\r\n");
        };
        begin(out, 200);
        let mut mark = response::begin_body(out);
        if let Err(error) = write_body(out) {
            out.truncate(start);
            begin(out, error.kind.status());
            response::header(out, "x-amzn-query-error", error.query_header().as_bytes());
            mark = response::begin_body(out);
            error.write_body(out);
        }
        response::end_body(out, mark);
    }
}

/// Validates a request, and writes its replacement.
fn replace(
    (action, is_batch): (Action, bool),
    find_queue: impl FnOnce(&str) -> Result<Queue, Error>,
    replacement: &mut Replacement<'_>,
) -> Result<Pending, Error> {
    let request = replacement.original;
    if action == Action::Receive {
        let receive: Receive<'_> = parse(&request.body)?;
        let name = queue_name(receive.queue_url.as_deref())?;
        let queue = find_queue(&name)?;
        let (body, pull_id) = receive.encode(&queue)?;
        replacement.push([SUBSCRIPTIONS, &name, ":pull"], JSON, &pull_id, &body, true);
        return receive.selection(&queue, || region(request)).map(Pending::Receive);
    }
    if action == Action::Send {
        let (name, messages) = parse_entries::<send::Message<'_>>(&request.body, is_batch)?;
        let queue = find_queue(&name)?;
        let (body, results) = send::encode(&messages, &queue, is_batch, header(request, "x-amzn-trace-id"))?;
        let valid: Vec<usize> = (0..results.len()).filter(|at| results[*at].is_ok()).collect();
        let mut entries = Entries::new((action, is_batch), &queue, &messages, results);
        if !valid.is_empty() {
            replacement.push(["/v1/topics/", &name, "/messages"], MESSAGES_JSON, &[], &body, true);
            entries.awaited.push_back(valid);
        }
        return Ok(Pending::Entries(entries));
    }
    let (name, settlements) = parse_entries::<Settlement<'_>>(&request.body, is_batch)?;
    let queue = find_queue(&name)?;
    // Each visibility timeout of a batch needs its own request.
    let mut groups: Vec<(Command, Vec<usize>)> = Vec::new();
    let results = settlements.iter().enumerate().map(|(at, settlement)| {
        let command = settlement.command(action)?;
        match groups.iter_mut().find(|(other, _)| *other == command) {
            Some((_, indexes)) => indexes.push(at),
            None => groups.push((command, vec![at])),
        }
        Ok(Vec::new())
    });
    let mut entries = Entries::new((action, is_batch), &queue, &settlements, results.collect());
    let count = groups.len();
    for (command, indexes) in groups {
        let (verb, body) = command.encode(indexes.iter().map(|at| &settlements[*at]));
        entries.awaited.push_back(indexes);
        replacement.push([SUBSCRIPTIONS, &name, verb], JSON, &[], &body, entries.awaited.len() == count);
    }
    Ok(Pending::Entries(entries))
}
