//! One connection: where it stands between requests, and what the driver has to do next.

use super::admission::Address;
use super::again;
use super::away::Away;
use super::encode::write_event_id;
use super::leaders::{slot_of_name, Form};
use super::page::Want;
use super::publish::{draining, is_media_type, Asked, NDJSON};
use super::reader::Reader;
use super::split::{begin_request, Ending, Split};
use super::{route, Edge, Exchange, Hot};
use crate::http::chunked::Decoder;
use crate::http::response::{self, Refusal};
use crate::http::{head, Framing, Head, HttpError, Known};
use crate::json::trim_line;
use crate::limits::{
    BODY_BYTES_MAX, BUFFERED_BYTES_MAX, COLD_BODY_BYTES_MAX, FORWARD_HOPS_MAX, LINES_COUNT_MAX,
    WRITE_BUFFER_BYTES_MAX,
};
use crate::log::durable::both;
use crate::log::Log;
use crate::problem::{Code, Outcome, Problem};
use std::borrow::Cow;
use std::ops::RangeInclusive;

/// An incomplete request of at most this size is held even when the bound on all of them is reached.
const SMALL_BODY_BYTES: usize = 65_536;

/// A complete request that the hot paths do not serve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Method token.
    pub method: String,
    /// Path as sent.
    pub path: String,
    /// Query as sent.
    pub query: String,
    /// 0 or 1.
    pub minor_version: u8,
    /// Whether the connection stays open afterwards.
    pub keep_alive: bool,
    /// Fields in order, names in lower case.
    pub headers: Vec<(Vec<u8>, Vec<u8>)>,
    /// The body without its framing.
    pub body: Vec<u8>,
}

impl Request {
    /// The subscription and the verb of a plain call of one, as consumers make them all the time: JSON or nothing is posted to
    /// `/v1/subscriptions/{name}:{verb}` without a query, by no web page, and JSON is to come back on a connection that stays open.
    #[must_use]
    pub fn consumer_call(&self) -> Option<(&str, &str)> {
        let (name, verb) = self.path.strip_prefix("/v1/subscriptions/")?.split_once(':')?;
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_call =
            self.method == "POST" && self.query.is_empty() && self.keep_alive && self.minor_version == 1;
        (is_call
            && name.bytes().all(is_plain)
            && self.headers.iter().all(|(name, value)| is_usual(name, value)))
        .then_some((name, verb))
    }
}

/// Whether a header changes nothing about a call that takes and gives JSON.
fn is_usual(name: &[u8], value: &[u8]) -> bool {
    match name {
        b"origin" | b"sec-fetch-site" => false,
        b"content-type" => value == b"application/json",
        b"accept" => value == b"*/*" || value == b"application/json",
        _ => true,
    }
}

/// A read that has not been answered, or streams.
#[derive(Clone, Debug)]
pub struct Waiting {
    /// The cursor.
    pub reader: Reader,
    /// It has no end.
    pub streams: bool,
    /// The stream is framed in chunks (HTTP/1.1).
    pub is_chunked: bool,
    /// What the answer says about the connection.
    pub connection: response::Connection,
    /// Bytes of a plain answer.
    pub bytes_max: usize,
    /// Messages of a plain answer.
    pub messages_max: u64,
    /// Until when a plain read that has looked at everything waits for a message (ns).
    pub wait_until_ns: i64,
}

impl Waiting {
    /// What its reader needs from disk before it goes on; `None` when nothing.
    #[must_use]
    pub fn want(&self, log: &Log) -> Option<Want> {
        if self.streams {
            self.reader.want(log)
        } else {
            self.reader.want_few(log, self.messages_max)
        }
    }
}

/// What the driver does after it wrote the answer bytes.
#[derive(Debug)]
pub enum Step {
    /// Read on.
    More,
    /// Answer this request, then [`Edge::resume`].
    Cold(Box<Request>),
    /// Take the connection over for a WebSocket.
    Upgrade(Box<Request>),
    /// [`Edge::answer_fetch`] in the next turns while it `Looks`, when its partitions change while it `Waits`, and for
    /// the last time when this time (ns) has come; then [`Edge::resume`].
    Wait(Box<Waiting>, i64),
    /// Write what the reader gives until it ends.
    Stream(Box<Waiting>),
    /// Write, and [`Edge::resume`] once the client has taken its answers: there is more to answer.
    Full,
    /// Give each share to its leader and write the answer, then [`Edge::resume`].
    Split(Box<Split>),
    /// Close when everything is written.
    Close,
}

/// Bytes of batches that the reads of one call go through, those of the last one apart.
const LOOKED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Bytes of a stream of lines that are answered before the answers are weighed: a line of two bytes can cost a
/// problem of some hundred.
const LINES_PIECE_BYTES: usize = 1_024;
/// The same of lines that go to several leaders: a piece takes as long as their answers.
const SPLIT_PIECE_BYTES: usize = 128 * 1_024;
/// Lengths of NDJSON bodies that are received in full before the response starts. nginx stops sending a body
/// once it sees the response head, and many clients read nothing until they have sent everything. Shorter
/// bodies fit in the socket buffers.
const BUFFERED_LINES_BYTES: RangeInclusive<u64> = 16 * 1_024..=BODY_BYTES_MAX as u64;
/// An NDJSON body shorter than this cannot have more than `LINES_COUNT_MAX` non-empty lines.
const FEW_LINES_BYTES: usize = 2 * LINES_COUNT_MAX;

pub(super) enum State {
    /// Between requests, or inside one whose bytes are not complete.
    Request,
    /// Inside a chunked body.
    Chunked { head: Vec<u8>, decoder: Decoder, body: Vec<u8>, bound: usize },
    /// Inside a stream of lines.
    Lines(Box<Lines>),
    /// Inside a stream of lines for the leader of another slot; whether the connection stays open afterwards.
    Relay(Box<(LinesRest, bool)>),
    /// All further bytes are for the leader of another slot.
    Spliced,
    /// An answer of the driver is pending.
    Pending,
    /// Nothing more is read.
    Closed,
}

pub(super) struct Lines {
    topic: String,
    asked: Asked,
    rest: LinesRest,
    partial: Vec<u8>,
    keep_alive: bool,
    /// The head of requests with pieces of it.
    request: Vec<u8>,
}

impl Lines {
    /// Takes a piece of the body: bytes used, whether the body ends with them, its data, and what broke its framing.
    fn take<'a>(&mut self, input: &'a [u8]) -> (usize, bool, Cow<'a, [u8]>, Option<Problem>) {
        match &mut self.rest {
            LinesRest::Length(left) => {
                let take = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
                *left -= take as u64;
                (take, *left == 0, input[..take].into(), None)
            }
            LinesRest::Chunked(decoder) => {
                let mut decoded = Vec::new();
                match decoder.decode(input, &mut decoded, usize::MAX) {
                    Ok(progress) => (progress.consumed, progress.done, decoded.into(), None),
                    // The lines that were whole before it are taken all the same.
                    Err(error) => (0, false, decoded.into(), Some(error.problem())),
                }
            }
        }
    }
}

pub(super) enum LinesRest {
    Length(u64),
    Chunked(Decoder),
}

/// How far an incomplete request has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inside {
    /// No request has begun.
    Nothing = 0,
    /// Its head is not complete.
    Head = 1,
    /// Its body is not complete.
    Body = 2,
}

/// A connection's parser state.
pub struct Connection {
    pub(super) id: u64,
    address: Address,
    pub(super) requests: u64,
    /// How often its requests were forwarded before they came here.
    pub(super) hops: u8,
    /// Requests that another node answers.
    pub(super) away: Option<Box<Away>>,
    /// Publishes of the same read for several nodes, until all of them are there.
    pub(super) row: Option<Box<Split>>,
    /// Bytes of a publish that several leaders have.
    split_bytes: u64,
    /// Bytes of its requests that other nodes have not answered, as they are counted.
    forwarded_bytes: u64,
    pub(super) buffer: Vec<u8>,
    /// Bytes that `buffer` must hold before parsing makes sense.
    pub(super) needed: usize,
    pub(super) has_continued: bool,
    /// Whether answers wait to be taken before the next request is looked at.
    is_full: bool,
    /// Whether publish and fetch are served here; else every request is the driver's (the health port).
    is_hot: bool,
    /// Answers that wait for the disk, and how many bytes of them wait for which mark.
    held: Vec<u8>,
    marks: Vec<(u64, usize)>,
    /// Where in this call's output the answers that wait begin.
    held_from: Option<usize>,
    /// A request waits until no answer is held, or none of another node is awaited.
    pub(super) is_blocked: bool,
    /// It is blocked because its slot has no leader at the moment.
    pub(super) awaits_leader: bool,
    /// Since when it has been so, whatever the slot table did meanwhile; 0: it is not.
    pub(super) leaderless_ns: i64,
    /// Since when its next request waits for word of a topic.
    pub(super) awaits_topic_ns: Option<i64>,
    /// The connection closes when no answer is held.
    closes: bool,
    /// The last publish came on the original's route.
    is_alias: bool,
    pub(super) state: State,
}

impl Connection {
    /// A fresh connection; `id` keeps its keyless records together.
    #[must_use]
    pub fn new(id: u64, is_hot: bool) -> Self {
        Self {
            id,
            address: Address::default(),
            requests: 0,
            hops: 0,
            away: None,
            row: None,
            split_bytes: 0,
            forwarded_bytes: 0,
            buffer: Vec::new(),
            needed: 0,
            has_continued: false,
            is_full: false,
            is_hot,
            held: Vec::new(),
            marks: Vec::new(),
            held_from: None,
            is_blocked: false,
            awaits_leader: false,
            leaderless_ns: 0,
            awaits_topic_ns: None,
            closes: false,
            is_alias: false,
            state: State::Request,
        }
    }

    /// The same, its messages counted against the rate of `address`.
    #[must_use]
    pub fn of(self, address: Address) -> Self {
        Self { address, ..self }
    }

    /// The same, for requests that were forwarded so often.
    #[must_use]
    pub fn forwarded(self, hops: u8) -> Self {
        Self { hops, ..self }
    }

    /// Bytes held for it.
    #[must_use]
    pub fn held(&self) -> usize {
        let inside = match &self.state {
            State::Chunked { head, body, .. } => head.len() + body.len(),
            State::Lines(lines) => lines.partial.len(),
            _ => 0,
        };
        self.buffer.len() + inside
    }

    /// How far a request has come whose bytes are not complete: its deadline runs.
    #[must_use]
    pub fn inside(&self) -> Inside {
        match &self.state {
            // What is held is answered first, however long that takes.
            _ if self.is_full || self.is_blocked || self.is_away() || self.holds() => Inside::Nothing,
            State::Request if self.buffer.is_empty() => Inside::Nothing,
            State::Request if self.needed == 0 => Inside::Head,
            State::Request | State::Chunked { .. } => Inside::Body,
            // A stream of lines may be silent as long as it likes.
            State::Lines(_) | State::Relay(_) | State::Spliced | State::Pending | State::Closed => {
                Inside::Nothing
            }
        }
    }

    /// The head of the request at the start of `input`, or of the one whose body is being collected, if it is sound.
    fn head<'a>(&'a self, input: &'a [u8]) -> Option<Head<'a>> {
        let head = match &self.state {
            State::Chunked { head, .. } => head,
            _ => input,
        };
        head::parse(head).ok().flatten()
    }

    /// Whether answers wait for the disk.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.held_from.is_some() || !self.held.is_empty()
    }

    /// Puts this call's answers behind those that wait for the disk, if there are any.
    fn keep(&mut self, out: &mut Vec<u8>, mark: u64) {
        let from = if self.held.is_empty() { self.held_from.take() } else { Some(0) };
        self.held_from = None;
        let Some(from) = from.filter(|from| *from < out.len()) else { return };
        self.held.extend_from_slice(&out[from..]);
        match self.marks.last_mut() {
            Some((last, length)) if mark == 0 || *last == mark => *length += out.len() - from,
            _ => self.marks.push((mark, out.len() - from)),
        }
        out.truncate(from);
    }

    /// Whether a request waits for a leader of its slot: [`Edge::release`] looks at it again.
    #[must_use]
    pub fn awaits_leader(&self) -> bool {
        self.awaits_leader && self.is_blocked
    }

    /// Whether an answer of the driver is pending.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        matches!(self.state, State::Pending)
    }
}

/// How one request ended.
pub(super) enum Served {
    /// Answered, with this many bytes of input consumed.
    Next(usize),
    /// More input is needed.
    Starved,
    /// The driver is needed, after this many bytes.
    Step(usize, Step),
}

impl Edge {
    /// Takes bytes of a connection; appends answers to `out` and says what the driver does next.
    pub fn receive(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        self.stats.bytes_in += data.len() as u64;
        let now_ns = self.log.advance(now_ns);
        let before = connection.held();
        let mut mark = 0;
        let mut step = self.advance(connection, data, now_ns, &mut mark, out);
        self.bodies.spend(connection.held() as u64);
        self.bodies.give_back(before as u64);
        if self.bodies.left() < 0 && connection.held() > before.max(SMALL_BODY_BYTES) {
            step = self.shed(connection, now_ns, out).unwrap_or(step);
        }
        if let Step::Split(split) = &step {
            connection.split_bytes = split.length();
        }
        self.count_forwarded(connection);
        if connection.holds() {
            let before = connection.held.len();
            connection.keep(out, mark);
            self.answers.spend((connection.held.len() - before) as u64);
            match step {
                Step::Close => (connection.closes, step) = (true, Step::More),
                Step::Full => step = Step::More,
                _ => {}
            }
        }
        self.stats.bytes_out += out.len() as u64;
        step
    }

    /// Appends the answers whose mark is reached to `out`; when none is held any more, goes on where it stopped for them.
    pub fn release(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if connection.away.as_deref().is_some_and(Away::is_broken_off) {
            return self.go_on(connection, now_ns, out);
        }
        let count = connection.marks.iter().take_while(|(mark, _)| self.log.has_reached(*mark)).count();
        let bytes: usize = connection.marks.drain(..count).map(|(_, bytes)| bytes).sum();
        out.extend(connection.held.drain(..bytes));
        self.answers.give_back(bytes as u64);
        if connection.held.is_empty() {
            connection.held = Vec::new();
            if !connection.closes && (connection.is_blocked || connection.is_full) {
                connection.is_blocked = false;
                connection.is_full = false;
                return self.receive(connection, &[], now_ns, out);
            }
        }
        self.stats.bytes_out += bytes as u64;
        if connection.holds() || !connection.closes {
            Step::More
        } else {
            Step::Close
        }
    }

    /// Ends a connection whose answers waited too long for the disk: whether their publishes are stored is not known.
    pub fn give_up(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) {
        if connection.is_away() {
            return self.give_up_away(connection, now_ns, out);
        }
        let is_alias = connection.is_alias;
        let problem = Problem::new(
            Code::PublishTimeout,
            "Request timed out; whether the message is stored is not known, publish again with the same id",
        );
        let date = *self.clock.date(now_ns);
        let refusal = Refusal { outcome: Outcome::Unknown, ..Refusal::closing(&date) };
        if is_alias {
            response::alias_error(out, &problem, &refusal);
        } else {
            response::problem(out, &problem, &refusal);
        }
        self.forget(connection);
    }

    /// Goes on after an answer of the driver.
    pub fn resume(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if matches!(connection.state, State::Pending) {
            connection.state = State::Request;
            connection.needed = 0;
        }
        connection.is_full = false;
        connection.split_bytes = 0;
        self.count_forwarded(connection);
        self.receive(connection, &[], now_ns, out)
    }

    /// Counts what other nodes are yet to answer of a connection.
    pub(super) fn count_forwarded(&mut self, connection: &mut Connection) {
        let bytes = connection.away.as_ref().map_or(0, |away| away.open_bytes()) + connection.split_bytes;
        self.forwarded.spend(bytes);
        self.forwarded.give_back(std::mem::replace(&mut connection.forwarded_bytes, bytes));
    }

    /// Gives back what a closed connection held, its answers too.
    pub fn forget(&mut self, connection: &mut Connection) {
        self.answers.give_back(connection.held.len() as u64);
        connection.held = Vec::new();
        connection.marks.clear();
        connection.away = None;
        self.end(connection);
    }

    /// Takes no more requests; answers that wait for the disk still leave.
    pub(super) fn end(&mut self, connection: &mut Connection) {
        self.bodies.give_back(connection.held() as u64);
        connection.buffer = Vec::new();
        connection.state = State::Closed;
        connection.split_bytes = 0;
        self.count_forwarded(connection);
    }

    /// Bytes that came after a request that upgraded the connection.
    pub fn take_rest(&mut self, connection: &mut Connection) -> Vec<u8> {
        self.bodies.give_back(connection.held() as u64);
        connection.state = State::Closed;
        std::mem::take(&mut connection.buffer)
    }

    /// Ends a connection whose request did not arrive in time.
    pub fn time_out(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) {
        let problem = Problem::new(Code::RequestTimeout, "the request was not complete in time");
        self.hang_up(connection, &connection.buffer, &problem, now_ns, out);
        self.end(connection);
    }

    fn advance(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        mark: &mut u64,
        out: &mut Vec<u8>,
    ) -> Step {
        match connection.state {
            State::Closed => return Step::More,
            State::Pending => {
                connection.buffer.extend_from_slice(data);
                return Step::More;
            }
            _ if connection.is_full || connection.is_blocked => {
                connection.buffer.extend_from_slice(data);
                return Step::More;
            }
            _ => {}
        }
        connection.awaits_leader = false;
        let mut taken = std::mem::take(&mut connection.buffer);
        let input: &[u8] = if taken.is_empty() {
            data
        } else {
            taken.extend_from_slice(data);
            &taken
        };
        if input.len() < connection.needed {
            connection.buffer = if taken.is_empty() { input.to_vec() } else { taken };
            return Step::More;
        }
        connection.needed = 0;
        let mut at = 0;
        let mut step = Step::More;
        self.looked = 0;
        while at < input.len() {
            let is_behind = self.answers.is_used_up() && connection.holds();
            // Small answers may have cost much: others have their turns before the next one.
            if is_behind
                || self.looked >= LOOKED_BYTES_MAX
                || out.len() + connection.held.len() >= WRITE_BUFFER_BYTES_MAX
            {
                connection.is_full = true;
                step = Step::Full;
                break;
            }
            let before = out.len();
            let served = match &mut connection.state {
                State::Request => self.serve(connection, &input[at..], now_ns, out),
                State::Chunked { .. } => self.collect(connection, &input[at..], now_ns, out),
                State::Lines(_) => Ok(self.lines(connection, &input[at..], now_ns, out)),
                State::Relay(_) => Ok(Self::relay(connection, &input[at..])),
                State::Spliced => Ok(Self::splice(connection, &input[at..])),
                State::Pending | State::Closed => break,
            };
            let hold = self.take_hold();
            if hold > 0 {
                *mark = both(*mark, hold);
                connection.held_from.get_or_insert(before);
            }
            if connection.is_blocked {
                break;
            }
            match served {
                Ok(Served::Next(consumed)) => {
                    (connection.leaderless_ns, connection.awaits_topic_ns) = (0, None);
                    at += consumed;
                }
                Ok(Served::Starved) => break,
                Ok(Served::Step(consumed, next)) => {
                    (connection.leaderless_ns, connection.awaits_topic_ns) = (0, None);
                    at += consumed;
                    match (&next, &connection.state) {
                        (Step::Close, _) => connection.state = State::Closed,
                        // The stream goes on behind these results.
                        (Step::Split(_), State::Lines(_)) => connection.is_full = true,
                        _ => connection.state = State::Pending,
                    }
                    step = next;
                    break;
                }
                // It is refused behind the answers to the row.
                Err(_) if connection.row.is_some() => break,
                Err(_) if connection.is_away() => {
                    // It is refused when the answers before it have left.
                    connection.is_blocked = true;
                    break;
                }
                Err(problem) => {
                    return self.refuse_all(connection, &input[at..], &problem, now_ns, out);
                }
            }
        }
        if let Some(row) = connection.row.take() {
            connection.state = State::Pending;
            step = Step::Split(row);
        }
        if !matches!(connection.state, State::Closed) && at < input.len() {
            if at == 0 && !taken.is_empty() {
                connection.buffer = taken;
            } else {
                connection.buffer = Vec::with_capacity(connection.needed.max(input.len() - at));
                connection.buffer.extend_from_slice(&input[at..]);
            }
        }
        step
    }

    /// Ends a connection whose framing, or whose share of the node's memory, is lost.
    fn refuse_all(
        &mut self,
        connection: &mut Connection,
        input: &[u8],
        problem: &Problem,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        self.stats.malformed_requests += 1;
        self.hang_up(connection, input, problem, now_ns, out);
        connection.buffer = Vec::new();
        connection.state = State::Closed;
        Step::Close
    }

    /// Ends a connection that brought more than the node holds of incomplete requests; none whose answer is pending.
    fn shed(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Option<Step> {
        let problem = no_room();
        match &connection.state {
            // No answer can pass those that are awaited.
            _ if connection.is_away() => {}
            State::Request | State::Chunked { .. } => {
                self.hang_up(connection, &connection.buffer, &problem, now_ns, out);
            }
            // Results that are not here yet go first.
            State::Lines(_) if connection.is_full => {}
            State::Lines(_) => {
                self.break_lines(&problem, out);
            }
            State::Relay(_) | State::Spliced | State::Pending | State::Closed => return None,
        }
        self.end(connection);
        Some(Step::Close)
    }

    /// The last answer of a connection, in the shape that the client of the request at the start of `input` reads.
    fn hang_up(
        &mut self,
        connection: &Connection,
        input: &[u8],
        problem: &Problem,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) {
        let date = *self.clock.date(now_ns);
        let closing = Refusal::closing(&date);
        let Some(head) = connection.head(input) else { return response::problem(out, problem, &closing) };
        if !head.path.starts_with("/v1/") {
            return response::alias_error(out, problem, &closing);
        }
        let request_id = format!("{:x}-{}", connection.id, connection.requests);
        response::problem(out, problem, &Refusal { instance: head.path, request_id: &request_id, ..closing });
    }

    /// Serves the request at the start of `input`.
    fn serve(
        &mut self,
        connection: &mut Connection,
        input: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Served, Problem> {
        let Some(head) = head::parse(input).map_err(HttpError::problem)? else { return Ok(Served::Starved) };
        let hot = route(&head).filter(|_| connection.is_hot);
        let is_publish = matches!(hot, Some(Hot::Publish(_) | Hot::Alias));
        if connection.row.is_some() && !is_publish {
            return Ok(Served::Starved);
        }
        if connection.holds() && !is_publish {
            connection.is_blocked = true;
            return Ok(Served::Starved);
        }
        let bound = if hot.is_some() { BODY_BYTES_MAX } else { COLD_BODY_BYTES_MAX };
        let is_lines =
            matches!(hot, Some(Hot::Publish(_))) && is_media_type(head.get(Known::ContentType), NDJSON);
        // HTTP/1.0 has no chunks to stream results in: such a body is collected like any other. So is the share of this node that
        // another one made of a request for several leaders: only all of it says that.
        let is_share = connection.hops > 0
            && matches!(head.framing, Framing::Length(_))
            && matches!(&hot, Some(Hot::Publish(topic)) if !self.log.leads_topic(topic.as_bytes()));
        let body_at = head.consumed;
        let has_whole_body = match head.framing {
            Framing::None => true,
            Framing::Length(length) => (input.len() - body_at) as u64 >= length,
            Framing::Chunked => false,
        };
        let streams = is_lines
            && head.minor_version == 1
            && !is_share
            && streams_lines(head.framing, has_whole_body, connection.hops > 0);
        let is_incremental = streams || !has_whole_body;
        if is_incremental && connection.row.is_some() {
            return Ok(Served::Starved);
        }
        if is_incremental && connection.is_hot && (!self.log.leads_all() || connection.is_away()) {
            if streams {
                if let Some(served) = self.begin_relay(connection, &head, now_ns, out)? {
                    return Ok(served);
                }
            }
            let asks =
                head.framing == Framing::Chunked || (head.expect_continue && !connection.has_continued);
            if asks && (connection.is_away() || connection.holds()) {
                connection.is_blocked = true;
                return Ok(Served::Starved);
            }
        }
        if streams {
            return self.begin_lines(connection, &head, now_ns, out);
        }
        let length = match head.framing {
            Framing::None => 0,
            Framing::Length(length) => length,
            Framing::Chunked => {
                Self::ask_for_body(connection, &head, out);
                let head = input[..body_at].to_vec();
                connection.has_continued = false;
                connection.state = State::Chunked { head, decoder: Decoder::new(), body: Vec::new(), bound };
                return Ok(Served::Next(body_at));
            }
        };
        let available = (input.len() - body_at) as u64;
        if available < length {
            let total = admit_body(length, bound)?;
            if total > SMALL_BODY_BYTES && self.bodies.left() < total as i64 {
                return Err(no_room());
            }
            Self::ask_for_body(connection, &head, out);
            connection.needed = body_at + total;
            return Ok(Served::Starved);
        }
        connection.has_continued = false;
        let length = admit_body(length, bound)?;
        let body = &input[body_at..body_at + length];
        if is_lines {
            check_lines_count(body)?;
        }
        Ok(self.dispatch(connection, &head, hot, body, body_at + length, now_ns, out))
    }

    pub(super) fn ask_for_body(connection: &mut Connection, head: &Head<'_>, out: &mut Vec<u8>) {
        if head.expect_continue && !connection.has_continued {
            connection.has_continued = true;
            out.extend_from_slice(response::CONTINUE);
        }
    }

    #[allow(clippy::too_many_arguments)] // one complete request
    fn dispatch(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        hot: Option<Hot<'_>>,
        body: &[u8],
        consumed: usize,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Served {
        // What is away was sent when another node led: its answer comes first.
        if connection.is_hot && (!self.log.serves_all() || connection.is_away() || self.no_quorum.is_some()) {
            let served = self.send_away(connection, head, hot.as_ref(), body, consumed, now_ns, out);
            if let Some(served) = served {
                return served;
            }
        }
        connection.requests += 1;
        let is_alias = matches!(hot, Some(Hot::Alias));
        connection.is_alias = is_alias;
        let exchange = Exchange {
            head,
            now_ns,
            address: connection.address,
            sticky: connection.id,
            number: connection.requests,
            is_alias,
        };
        let step = match hot {
            // Whether there is a WebSocket on a path, the driver knows.
            Some(Hot::Fetch(_)) | None if head.upgrade_websocket => Step::Upgrade(Box::new(cold(head, body))),
            Some(Hot::Fetch(topic)) => self.get_messages(&exchange, &topic, out),
            Some(hot) => {
                match (Self::check_origin(head), hot) {
                    (Err(problem), _) => self.refuse(&exchange, &problem, out),
                    (Ok(()), Hot::Publish(topic)) => self.post_messages(&exchange, &topic, body, out),
                    (Ok(()), _) => self.post_alias(&exchange, body, out),
                }
                Step::More
            }
            None if self.no_quorum.is_some() && self.is_change(head, body) => {
                if let Err(problem) = self.check_quorum() {
                    self.refuse(&exchange, &problem, out);
                }
                Step::More
            }
            None => {
                self.stats.cold_requests += 1;
                Step::Cold(Box::new(cold(head, body)))
            }
        };
        if let Step::Wait(waiting, _) = &step {
            if connection.hops > 0 && again::begins_at_end(head) {
                // Asked again elsewhere, it would begin behind what comes meanwhile.
                response::early_cursor(out, &waiting.reader.cursor());
            }
        }
        if let Step::Stream(waiting) = &step {
            if again::needs_initial_id(head, &waiting.reader) {
                write_event_id(out, &waiting.reader.cursor(), waiting.is_chunked);
            }
        }
        match step {
            Step::More if head.keep_alive => Served::Next(consumed),
            Step::More => Served::Step(consumed, Step::Close),
            step => Served::Step(consumed, step),
        }
    }

    fn collect(
        &mut self,
        connection: &mut Connection,
        input: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Served, Problem> {
        let State::Chunked { decoder, body, bound, .. } = &mut connection.state else {
            return Ok(Served::Starved);
        };
        let progress = decoder.decode(input, body, *bound).map_err(HttpError::problem)?;
        if !progress.done {
            return Ok(Served::Next(progress.consumed));
        }
        let done = std::mem::replace(&mut connection.state, State::Request);
        let State::Chunked { head, body, .. } = done else { return Ok(Served::Starved) };
        let head = head::parse(&head).map_err(HttpError::problem)?.expect("it was parsed before");
        let hot = route(&head).filter(|_| connection.is_hot);
        Ok(self.dispatch(connection, &head, hot, &body, progress.consumed, now_ns, out))
    }

    /// Starts the response to an NDJSON body that is published piece by piece.
    fn begin_lines(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Served, Problem> {
        connection.requests += 1;
        self.stats.publish_requests += 1;
        let exchange = Exchange {
            head,
            now_ns,
            address: connection.address,
            sticky: connection.id,
            number: connection.requests,
            is_alias: false,
        };
        let Some(Hot::Publish(topic)) = route(head) else { return Ok(Served::Starved) };
        // A refusal here ends the connection: its body is not worth reading.
        Self::check_origin(head)?;
        let asked = Asked::parse(&exchange, self.log.levels())?;
        asked.check_lines(head)?;
        let reached = self.lines_level(&topic, &asked)?;
        Self::ask_for_body(connection, head, out);
        connection.has_continued = false;
        let rest = match head.framing {
            Framing::Length(length) => LinesRest::Length(length),
            _ => LinesRest::Chunked(Decoder::new()),
        };
        self.begin(&exchange, 200, NDJSON, out);
        response::header(
            out,
            "Sprawl-Durability",
            reached.name(self.log.copies(), self.log.is_volatile).as_bytes(),
        );
        out.extend_from_slice(response::NO_PROXY_BUFFERING);
        response::begin_chunks(out);
        connection.state = State::Lines(Box::new(Lines {
            topic: topic.into_owned(),
            asked,
            rest,
            partial: Vec::new(),
            keep_alive: head.keep_alive,
            request: begin_request(head, head.query),
        }));
        Ok(Served::Next(head.consumed))
    }

    fn lines(&mut self, connection: &mut Connection, input: &[u8], now_ns: i64, out: &mut Vec<u8>) -> Served {
        let address = connection.address;
        if let Some(served) = self.split_lines(connection, input, now_ns, out) {
            return served;
        }
        let State::Lines(lines) = &mut connection.state else { return Served::Starved };
        let (consumed, done, data, lost) = lines.take(&input[..input.len().min(LINES_PIECE_BYTES)]);
        let mut results = std::mem::take(&mut self.scratch);
        results.clear();
        let mut rest = &*data;
        while let Some(end) = memchr::memchr(b'\n', rest) {
            let line = &rest[..end];
            if lines.partial.is_empty() {
                self.line(lines, line, address, now_ns, &mut results);
            } else {
                lines.partial.extend_from_slice(line);
                let whole = std::mem::take(&mut lines.partial);
                self.line(lines, &whole, address, now_ns, &mut results);
            }
            rest = &rest[end + 1..];
        }
        lines.partial.extend_from_slice(rest);
        if done {
            let last = std::mem::take(&mut lines.partial);
            self.line(lines, &last, address, now_ns, &mut results);
        }
        response::chunk(out, &results);
        self.scratch = results;
        if let Some(problem) = lost {
            return self.break_lines(&problem, out);
        }
        if let Some(problem) = line_too_long(&lines.partial) {
            return self.break_lines(&problem, out);
        }
        if !done {
            return Served::Next(consumed);
        }
        response::end_chunks(out);
        let keep_alive = lines.keep_alive;
        connection.state = State::Request;
        if keep_alive {
            Served::Next(consumed)
        } else {
            Served::Step(consumed, Step::Close)
        }
    }

    /// Gives a piece of a stream of lines to the leaders of their partitions. `None` when this node leads all of these.
    fn split_lines(
        &mut self,
        connection: &mut Connection,
        input: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Option<Served> {
        let State::Lines(lines) = &connection.state else { return None };
        // Where leaders change so fast, each line says that it was refused.
        if connection.hops >= FORWARD_HOPS_MAX || self.log.leads_topic(lines.topic.as_bytes()) {
            return None;
        }
        let topic = self.log.topic(lines.topic.as_bytes());
        if self.lacks_leader(topic) && self.await_leader(connection, 0, now_ns) {
            return Some(Served::Starved);
        }
        let holds = connection.holds();
        let State::Lines(lines) = &mut connection.state else { return None };
        let options = lines.asked.options;
        let free = match topic {
            Some(topic) => self.free_slot(topic, options.sticky),
            None => slot_of_name(&lines.topic)?,
        };
        if holds {
            connection.is_blocked = true;
            return Some(Served::Starved);
        }
        let (consumed, done, data, lost) = lines.take(&input[..input.len().min(SPLIT_PIECE_BYTES)]);
        let whole = memchr::memrchr(b'\n', &data).map_or(0, |at| at + 1);
        let whole = if done { data.len() } else { whole };
        let mut body = Vec::new();
        if whole > 0 || done {
            body = std::mem::take(&mut lines.partial);
            body.extend_from_slice(&data[..whole]);
        }
        lines.partial.extend_from_slice(&data[whole..]);
        let request = lines.request.clone();
        let mut rest = Vec::new();
        let mut closes = !lines.keep_alive;
        let lost = lost.or_else(|| line_too_long(&lines.partial));
        if let Some(problem) = &lost {
            self.break_lines(problem, &mut rest);
            closes = true;
        } else if done {
            response::end_chunks(&mut rest);
        }
        let is_over = done || lost.is_some();
        if is_over {
            connection.state = State::Request;
        }
        let items = self.items(topic, Form::Lines, &body, &options).unwrap_or_default();
        if items.is_empty() {
            out.extend_from_slice(&rest);
            return Some(if is_over && closes {
                Served::Step(consumed, Step::Close)
            } else {
                Served::Next(consumed)
            });
        }
        let split = self.split(
            &request,
            Form::Lines,
            items,
            free,
            Vec::new(),
            Ending::Chunk(rest),
            is_over && closes,
        );
        Some(Served::Step(consumed, Step::Split(Box::new(split))))
    }

    fn line(&mut self, lines: &Lines, line: &[u8], address: Address, now_ns: i64, results: &mut Vec<u8>) {
        let line = trim_line(line);
        if !line.is_empty() {
            self.publish_line(&lines.topic, line, &lines.asked, Some(address), now_ns, results);
            results.push(b'\n');
        }
    }

    /// The framing of a stream of lines is lost: one last line says why, and the connection closes.
    fn break_lines(&mut self, problem: &Problem, out: &mut Vec<u8>) -> Served {
        self.stats.malformed_requests += 1;
        end_lines(problem, out);
        Served::Step(0, Step::Close)
    }

    /// Appends what a client has to know whose connection ends because the node stops: of a stream of lines nothing is stored behind
    /// the last result.
    pub fn part(&mut self, connection: &mut Connection, out: &mut Vec<u8>) {
        if matches!(connection.state, State::Lines(_)) && !connection.holds() {
            end_lines(&draining(), out);
            self.end(connection);
        }
    }
}

/// Returns true if an NDJSON body should now be published piece by piece, with a streamed response.
fn streams_lines(framing: Framing, has_whole_body: bool, is_forwarded: bool) -> bool {
    match framing {
        Framing::Length(length) if !is_forwarded && BUFFERED_LINES_BYTES.contains(&length) => {
            has_whole_body && length >= FEW_LINES_BYTES as u64
        }
        _ => !has_whole_body,
    }
}

/// Ends the answer to a stream of lines with a last one.
fn end_lines(problem: &Problem, out: &mut Vec<u8>) {
    let date = [b' '; 29]; // a line has no head
    let mut line = Vec::new();
    response::write_problem(&mut line, problem, &Refusal::closing(&date));
    line.push(b'\n');
    response::chunk(out, &line);
    response::end_chunks(out);
}

fn line_too_long(line: &[u8]) -> Option<Problem> {
    let bytes = line.len();
    let detail = || format!("line of {bytes} bytes or more exceeds body_bytes_max {BODY_BYTES_MAX}");
    (bytes > BODY_BYTES_MAX).then(|| Problem::new(Code::TooLarge, detail()))
}

fn no_room() -> Problem {
    let detail = format!("bodies in flight would exceed buffered_bytes_max {BUFFERED_BYTES_MAX}");
    Problem::of_bytes("bodies", BUFFERED_BYTES_MAX, detail)
}

/// Refuses a body of lines whose answer would be far longer than it is.
fn check_lines_count(body: &[u8]) -> Result<(), Problem> {
    if body.len() < FEW_LINES_BYTES {
        return Ok(());
    }
    let count = body.strip_suffix(b"\n").unwrap_or(body).split(|byte| *byte == b'\n').count();
    if count <= LINES_COUNT_MAX {
        return Ok(());
    }
    let detail =
        format!("a body of {count} lines exceeds lines_count_max {LINES_COUNT_MAX}: send it in parts");
    Err(Problem::new(Code::TooLarge, detail))
}

fn admit_body(length: u64, bound: usize) -> Result<usize, Problem> {
    usize::try_from(length)
        .ok()
        .filter(|n| *n <= bound)
        .ok_or_else(|| HttpError::BodyTooLarge { bytes: length, bytes_max: bound as u64 }.problem())
}

fn cold(head: &Head<'_>, body: &[u8]) -> Request {
    Request {
        method: head.method.as_str().to_owned(),
        path: head.path.to_owned(),
        query: head.query.to_owned(),
        minor_version: head.minor_version,
        keep_alive: head.keep_alive,
        headers: head
            .headers()
            .map(|(name, value)| (name.to_ascii_lowercase().into_bytes(), value.to_vec()))
            .collect(),
        body: body.to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_call_of_a_consumer_is_known_and_no_other() {
        let header = |name: &str, value: &str| (name.as_bytes().to_vec(), value.as_bytes().to_vec());
        let plain = Request {
            method: "POST".to_owned(),
            path: "/v1/subscriptions/a.b-c_1:ack".to_owned(),
            query: String::new(),
            minor_version: 1,
            keep_alive: true,
            headers: vec![
                header("host", "h"),
                header("content-type", "application/json"),
                header("accept", "*/*"),
            ],
            body: Vec::new(),
        };
        assert_eq!(plain.consumer_call(), Some(("a.b-c_1", "ack")));
        let with = |change: &dyn Fn(&mut Request)| {
            let mut other = plain.clone();
            change(&mut other);
            assert_eq!(other.consumer_call(), None, "{other:?}");
        };
        with(&|other| other.method = "GET".to_owned());
        with(&|other| other.query = "a=1".to_owned());
        with(&|other| other.keep_alive = false);
        with(&|other| other.minor_version = 0);
        for path in ["/v1/subscriptions/a", "/v1/subscriptions/%61:ack", "/v1/topics/a:ack", "/"] {
            with(&|other| other.path = path.to_owned());
        }
        for (name, value) in [
            ("origin", "http://h"),
            ("sec-fetch-site", "same-origin"),
            ("accept", "text/event-stream"),
            ("content-type", "text/plain"),
        ] {
            with(&|other| other.headers.push(header(name, value)));
        }
    }
}
