//! A publish whose messages belong to several leaders: a request for each of them, and their answers as one.
//!
//! In: messages with the slots of their partitions; later what the leaders answered. Out: requests, and the answer to the client with
//! a result for each message in its place. Invariants: messages of one leader keep their order; a message that its leader may
//! have stored is never called refused, and none is called stored by anybody but its leader. No socket, no clock. Design:
//! `docs/design/forwarding.md`.

use super::admission::Address;
use super::away::{read_head, Answer, Passed, Sent};
use super::connection::Connection;
use super::leaders::{Form, Item};
use super::publish::{Asked, NDJSON};
use super::{Edge, Exchange, Hot};
use crate::http::chunked::Decoder;
use crate::http::response::{self, Refusal};
use crate::http::Head;
use crate::log::Place;
use crate::problem::{Code, Outcome, Problem};
use crate::slots::NO_LEADER;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

const NOT_STORED: &str = "the leader of this partition cannot be reached; the message was not stored";
const UNKNOWN: &str = "the leader of this partition was lost before it answered; whether the message is stored is not known, publish \
                       again with the same id";

/// A request for one leader, and its answer; of a row all requests for it.
#[derive(Debug)]
pub struct Share {
    /// The leader, an index into the members of the slot table of then.
    pub member: u16,
    /// The whole request, until it is taken.
    request: Vec<u8>,
    length: usize,
    /// Which messages it has.
    items: Vec<usize>,
    answer: Answer,
    got: Vec<u8>,
    /// How many of its messages have their answers; those of one request come together.
    answered_count: usize,
    is_done: bool,
}

/// Whole requests, each of which has an answer of its own.
#[derive(Debug)]
struct Row {
    /// What was sent; it ends there in its share.
    sent: Vec<Sent>,
    /// Whether the connection ends with an answer.
    is_last: Vec<bool>,
    date: [u8; 29],
}

/// How the client's answer ends.
#[derive(Debug)]
pub(super) enum Ending {
    /// With its only body, whose length is told.
    Body,
    /// The results are a chunk of it, before these bytes.
    Chunk(Vec<u8>),
}

/// One publish, or a piece of a stream of lines, on its way to several leaders.
#[derive(Debug)]
pub struct Split {
    /// What goes to whom.
    pub shares: Vec<Share>,
    /// Whether the connection closes behind the answer.
    pub closes: bool,
    form: Form,
    /// The answer up to its length.
    begun: Vec<u8>,
    ending: Ending,
    /// A JSON object for each message, or a whole answer for each request of a row; empty until it is known.
    results: Vec<Vec<u8>>,
    row: Option<Row>,
}

/// Headers that belong to one body, one connection or one place.
const LEFT_OUT: [&str; 6] =
    ["content-length", "transfer-encoding", "expect", "connection", "trailer", "last-event-id"];

/// The head of a request up to the length of its body, for parts of that, or with another `query`. It names no place to go on from.
pub(super) fn begin_request(head: &Head<'_>, query: &str) -> Vec<u8> {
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
        if LEFT_OUT.into_iter().any(is) {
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

impl Edge {
    /// Cuts a whole request. `None` for what is no publish to a topic that is known here.
    pub(super) fn split_publish(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        hot: Option<&Hot<'_>>,
        form: Form,
        items: Vec<Item<'_>>,
        now_ns: i64,
    ) -> Option<Split> {
        let Some(Hot::Publish(topic)) = hot else { return None };
        let topic = self.log.topic(topic.as_bytes())?;
        connection.requests += 1;
        let (address, sticky, number) = (Address::default(), connection.id, connection.requests);
        let exchange = Exchange { head, now_ns, address, sticky, number, is_alias: false };
        let asked = Asked::parse(&exchange, self.log.levels()).ok()?;
        let is_async = asked.is_async && form != Form::Lines;
        let content_type = if form == Form::Lines { NDJSON } else { "application/json" };
        let mut begun = Vec::with_capacity(256);
        self.begin(&exchange, if is_async { 202 } else { 200 }, content_type, &mut begun);
        self.promise(topic, asked.level, is_async).header(&mut begun);
        let free = self.free_slot(topic, sticky);
        Some(self.split(
            &begin_request(head, head.query),
            form,
            items,
            free,
            begun,
            Ending::Body,
            !head.keep_alive,
        ))
    }

    /// Cuts a publish by the leaders of its messages; those without a partition go to the leader of `free`.
    #[allow(clippy::too_many_arguments)] // a request, and what its answer needs
    pub(super) fn split(
        &mut self,
        request: &[u8],
        form: Form,
        items: Vec<Item<'_>>,
        free: u16,
        begun: Vec<u8>,
        ending: Ending,
        closes: bool,
    ) -> Split {
        let results = vec![Vec::new(); items.len()];
        let mut split = Split { shares: Vec::new(), closes, form, begun, ending, results, row: None };
        let mut bodies: Vec<Vec<u8>> = Vec::new();
        for (at, item) in items.into_iter().enumerate() {
            let slot = item.slot.unwrap_or(free);
            let member = self.log.slots().leader(slot);
            let fault = item.fault.or_else(|| {
                let detail = || format!("slot {slot} has no leader at the moment");
                (member == NO_LEADER).then(|| Problem::new(Code::NoLeader, detail()))
            });
            if let Some(problem) = fault {
                write_result(&mut split.results[at], &problem, Outcome::None);
                continue;
            }
            let share = split.shares.iter().position(|share| share.member == member).unwrap_or_else(|| {
                let is_away = u64::from(self.log.place(slot) != Place::Here);
                self.stats.forwarded_requests += is_away;
                self.stats.forwarded_publishes += is_away;
                bodies.push(Vec::new());
                split.shares.push(Share::new(member, request.to_vec()));
                bodies.len() - 1
            });
            let body = &mut bodies[share];
            if form == Form::Json {
                body.extend_from_slice(if body.is_empty() { b"{\"messages\":[" } else { b"," });
            }
            body.extend_from_slice(item.bytes);
            if form == Form::Lines {
                body.push(b'\n');
            }
            split.shares[share].items.push(at);
        }
        for (share, mut body) in split.shares.iter_mut().zip(bodies) {
            if form == Form::Json {
                body.extend_from_slice(b"]}");
            }
            let mark = response::begin_body(&mut share.request);
            share.request.extend_from_slice(&body);
            response::end_body(&mut share.request, mark);
            share.length = share.request.len();
        }
        split
    }
}

impl Share {
    fn new(member: u16, request: Vec<u8>) -> Self {
        Self {
            member,
            request,
            length: 0,
            items: Vec::new(),
            answer: Answer::new(),
            got: Vec::new(),
            answered_count: 0,
            is_done: false,
        }
    }

    /// Takes the request, which goes to the leader.
    pub fn take_request(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.request)
    }
}

impl Split {
    /// An empty row of publishes that came one behind the other and are for several nodes.
    pub(super) fn row(date: [u8; 29]) -> Self {
        Self {
            shares: Vec::new(),
            closes: false,
            form: Form::Lines,
            begun: Vec::new(),
            ending: Ending::Body,
            results: Vec::new(),
            row: Some(Row { sent: Vec::new(), is_last: Vec::new(), date }),
        }
    }

    /// Puts a whole request behind the others of a row.
    pub(super) fn push(&mut self, member: u16, request: &[&[u8]], mut sent: Sent) {
        let Some(row) = &mut self.row else { return };
        let share = self.shares.iter().position(|share| share.member == member).unwrap_or_else(|| {
            self.shares.push(Share::new(member, Vec::new()));
            self.shares.len() - 1
        });
        let share = &mut self.shares[share];
        for piece in request {
            share.request.extend_from_slice(piece);
        }
        share.length = share.request.len();
        share.items.push(self.results.len());
        sent.end = share.length as u64;
        row.sent.push(sent);
        row.is_last.push(false);
        self.results.push(Vec::new());
    }

    /// Bytes of the requests for all of them.
    pub(super) fn length(&self) -> u64 {
        self.shares.iter().map(|share| share.length as u64).sum()
    }

    /// Messages, or requests of a row.
    pub(super) fn len(&self) -> usize {
        self.results.len()
    }

    /// Takes bytes that the leader of a share answered. Whether that is known then, as far as it ever will be.
    pub fn answered(&mut self, share: usize, data: &[u8]) -> bool {
        let mut rest = data;
        while !rest.is_empty() && !self.shares[share].is_done {
            let Share { answer, got, .. } = &mut self.shares[share];
            let Some((used, passed)) = answer.pass(rest, false, got) else {
                self.lost(share, 0);
                break;
            };
            rest = &rest[used..];
            if passed == Passed::More {
                continue;
            }
            let Some(row) = &mut self.row else {
                self.settle(share);
                break;
            };
            let share = &mut self.shares[share];
            let item = share.items[share.answered_count];
            self.results[item] = std::mem::take(&mut share.got);
            row.is_last[item] = passed == Passed::Last;
            share.answered_count += 1;
            share.is_done = share.answered_count == share.items.len();
        }
        self.shares[share].is_done
    }

    /// The way to the leader of a share is gone, or nothing came back in time. The last `unseen` bytes of its request certainly
    /// did not reach it.
    pub fn lost(&mut self, share: usize, unseen: usize) {
        let share = &mut self.shares[share];
        if std::mem::replace(&mut share.is_done, true) {
            return;
        }
        if let Some(Row { sent, date, .. }) = &self.row {
            let seen = share.length.saturating_sub(unseen) as u64;
            for &at in &share.items[share.answered_count..] {
                let (outcome, problem) = if seen == 0 || (sent[at].end > seen && !sent[at].is_lines) {
                    (Outcome::None, Problem::new(Code::NoLeader, NOT_STORED))
                } else {
                    (Outcome::Unknown, Problem::new(Code::LeaderLost, UNKNOWN))
                };
                self.results[at].clear();
                sent[at].refuse_alone(&problem, outcome, date, &mut self.results[at]);
            }
            return;
        }
        // Lines are stored one by one, all else once it is whole.
        let is_stored = unseen < if self.form == Form::Lines { share.length } else { 1 };
        for at in &share.items {
            if is_stored {
                write_unknown(&mut self.results[*at]);
            } else {
                let problem = Problem::new(Code::NoLeader, NOT_STORED);
                write_result(&mut self.results[*at], &problem, Outcome::None);
            }
        }
    }

    /// Whether the answer is whole.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.shares.iter().all(|share| share.is_done)
    }

    /// The answer to the client, once every share is known.
    pub fn answer(&mut self) -> Vec<u8> {
        debug_assert!(self.is_done());
        if let Some(row) = &self.row {
            // Nobody reads behind an answer that ends the connection.
            let last = row.is_last.iter().position(|is_last| *is_last);
            self.closes |= last.is_some();
            return self.results[..last.map_or(self.results.len(), |at| at + 1)].concat();
        }
        let mut body = Vec::new();
        if self.form == Form::Lines {
            for result in &self.results {
                body.extend_from_slice(result);
                body.push(b'\n');
            }
        } else {
            body.extend_from_slice(b"{\"results\":[");
            body.extend_from_slice(&self.results.join(&b','));
            body.extend_from_slice(b"]}");
        }
        let mut out = std::mem::take(&mut self.begun);
        match &self.ending {
            Ending::Body => {
                let mark = response::begin_body(&mut out);
                out.extend_from_slice(&body);
                response::end_body(&mut out, mark);
            }
            Ending::Chunk(rest) => {
                response::chunk(&mut out, &body);
                out.extend_from_slice(rest);
            }
        }
        out
    }

    /// Takes the results out of a whole answer.
    fn settle(&mut self, share: usize) {
        let share = &mut self.shares[share];
        share.is_done = true;
        let got = std::mem::take(&mut share.got);
        let found = results(&got, self.form, share.items.len()).unwrap_or_default();
        for (at, item) in share.items.iter().enumerate() {
            match found.get(at) {
                Some(result) => self.results[*item].clone_from(result),
                None => write_unknown(&mut self.results[*item]),
            }
        }
    }
}

/// The results in an answer; a refusal of the request is that of each message. `None` when it is not what we ask for.
fn results(answer: &[u8], form: Form, count: usize) -> Option<Vec<Vec<u8>>> {
    let (head, body) = answer.split_at(memchr::memmem::find(answer, b"\r\n\r\n")? + 4);
    let head = read_head(head)?;
    let mut decoded = Vec::new();
    let body = if head.is_chunked {
        Decoder::new().decode(body, &mut decoded, usize::MAX).ok()?;
        &decoded
    } else {
        body
    };
    if !(200..300).contains(&head.status) {
        return (!body.is_empty()).then(|| vec![body.trim_ascii().to_vec(); count]);
    }
    if form == Form::Lines {
        let lines = body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
        return Some(lines.map(<[u8]>::to_vec).collect());
    }
    let document: BTreeMap<&str, Vec<&RawValue>> = serde_json::from_slice(body).ok()?;
    Some(document.get("results")?.iter().map(|result| result.get().as_bytes().to_vec()).collect())
}

fn write_result(out: &mut Vec<u8>, problem: &Problem, outcome: Outcome) {
    let date = [b' '; 29]; // a result has no head
    response::write_problem(out, problem, &Refusal { outcome, ..Refusal::closing(&date) });
}

fn write_unknown(out: &mut Vec<u8>) {
    write_result(out, &Problem::new(Code::LeaderLost, UNKNOWN), Outcome::Unknown);
}
