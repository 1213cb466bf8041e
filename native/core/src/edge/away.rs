//! Requests about slots that other nodes lead: to whom they go, and where their answers end.
//!
//! In: whole requests of a connection, later the bytes that the leader answered. Out: the same bytes, for the leader and for
//! the client. Invariants: nothing is stored or created here; while requests are away, only more of them for the same leader
//! are taken, so answers leave in request order; a request that may have been stored is never called refused. Design:
//! `docs/design/forwarding.md`.

use super::again;
use super::choosing::Asked;
use super::connection::{Connection, LinesRest, Served, State};
use super::delivering::slot_of_delivery;
use super::fetch::Fetch;
use super::lasting::Lasting;
use super::leaders::{slot_of_name, Form, Item, Whose};
use super::publish::{is_media_type, NDJSON};
use super::reader::is_pattern;
use super::split::Split;
use super::{Edge, Hot, Step};
use crate::envelope::HOME_SLOT;
use crate::http::chunked::Decoder;
use crate::http::response::{self, Refusal};
use crate::http::{head, Framing, Head, Known, Method};
use crate::ids;
use crate::json::publish::parse_alias;
use crate::limits::{
    FORWARDED_BYTES_MAX, FORWARDED_REQUESTS_MAX, FORWARD_HOPS_MAX, HEADERS_COUNT_MAX, HEAD_BYTES_MAX,
    LEADER_PAUSE_NS, LEADER_WAIT_NS,
};
use crate::log::Place;
use crate::problem::{Code, Outcome, Problem};
use crate::trie::pattern_matches;
use std::collections::VecDeque;

/// What a connection has given to one leader, and how far the answers have come.
pub(super) struct Away {
    /// The leader, an index into the members of the slot table of this epoch.
    member: u16,
    table_epoch: u64,
    /// Requests whose answers are not whole, oldest first.
    open: VecDeque<Sent>,
    /// Bytes given since no request was open.
    given: u64,
    /// Those of whole requests whose answers are not whole.
    open_bytes: u64,
    /// Those that the driver has not taken.
    untaken: Vec<u8>,
    answer: Answer,
    /// Reads were asked again after their leader was lost.
    has_retried: bool,
}

#[derive(Debug)]
pub(super) struct Sent {
    /// Where it ends among the bytes given.
    pub end: u64,
    /// Its bytes, where it is whole.
    length: u64,
    /// Its own bytes if it may be asked twice.
    again: Option<Box<[u8]>>,
    since_ns: i64,
    connection: response::Connection,
    is_alias: bool,
    head_only: bool,
    is_publish: bool,
    /// Whether its lines are stored one by one: once a byte was looked at nobody can say that nothing was.
    pub is_lines: bool,
    /// What its client does when nobody knows whether it was done.
    advice: &'static str,
    /// Until its answer begins.
    asked: Option<Asked>,
}

/// Where an answer stands.
#[derive(Debug)]
pub(super) enum Answer {
    /// Inside its head, whose bytes so far are held. A read that waits may have said where it began.
    Head { held: Vec<u8>, cursor: String },
    /// So many bytes of its body are missing.
    Length { left: u64, closes: bool },
    /// Inside its chunks.
    Chunks { decoder: Box<Decoder>, closes: bool },
    /// Without end, and another node can go on with it.
    Lasting(Box<Lasting>),
    /// It ends with the connection.
    Rest,
}

/// What the head of an answer says.
pub(super) struct AnswerHead {
    pub status: u16,
    length: Option<u64>,
    pub is_chunked: bool,
    closes: bool,
}

pub(super) fn read_head(bytes: &[u8]) -> Option<AnswerHead> {
    let mut fields = [httparse::EMPTY_HEADER; HEADERS_COUNT_MAX];
    let mut parsed = httparse::Response::new(&mut fields);
    if !parsed.parse(bytes).ok()?.is_complete() {
        return None;
    }
    let mut head = AnswerHead { status: parsed.code?, length: None, is_chunked: false, closes: false };
    for field in parsed.headers.iter() {
        if field.name.eq_ignore_ascii_case("content-length") {
            head.length = Some(std::str::from_utf8(field.value).ok()?.parse().ok()?);
        } else if field.name.eq_ignore_ascii_case("transfer-encoding") {
            head.is_chunked = field.value.eq_ignore_ascii_case(b"chunked");
        } else if field.name.eq_ignore_ascii_case("connection") {
            head.closes = field.value.eq_ignore_ascii_case(b"close");
        }
    }
    Some(head)
}

/// A header of an answer, as text.
pub(super) fn field(head: &[u8], name: &str) -> Option<String> {
    let mut fields = [httparse::EMPTY_HEADER; HEADERS_COUNT_MAX];
    let mut parsed = httparse::Response::new(&mut fields);
    parsed.parse(head).ok()?;
    let found = parsed.headers.iter().find(|field| field.name.eq_ignore_ascii_case(name))?;
    String::from_utf8(found.value.to_vec()).ok()
}

/// How far one piece of an answer has brought it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passed {
    More,
    Whole,
    /// Whole, and the connection with it.
    Last,
}

impl Answer {
    pub const fn new() -> Self {
        Self::Head { held: Vec::new(), cursor: String::new() }
    }

    /// Whether the client has seen some of it.
    const fn has_begun(&self) -> bool {
        !matches!(self, Self::Head { .. })
    }

    /// Passes on what belongs to this answer; the count of bytes used. `None` when they are no answer.
    pub fn pass(&mut self, data: &[u8], head_only: bool, out: &mut Vec<u8>) -> Option<(usize, Passed)> {
        let whole = |closes| if closes { Passed::Last } else { Passed::Whole };
        match self {
            Self::Head { held, .. } => {
                let before = held.len();
                let head = if before == 0 {
                    data
                } else {
                    held.extend_from_slice(data);
                    held.as_slice()
                };
                // The end may be cut: look again from three bytes before what is new.
                let from = before.saturating_sub(3);
                let Some(end) = memchr::memmem::find(&head[from..], b"\r\n\r\n") else {
                    if head.len() > HEAD_BYTES_MAX {
                        return None;
                    }
                    if before == 0 {
                        held.extend_from_slice(data);
                    }
                    return Some((data.len(), Passed::More));
                };
                let end = from + end + 4;
                let said = read_head(&head[..end])?;
                let used = end - before;
                if (100..200).contains(&said.status) && said.status != 101 {
                    // The client was asked for its body here.
                    let cursor = field(&head[..end], "sprawl-cursor").unwrap_or_default();
                    *self = Self::Head { held: Vec::new(), cursor };
                    return Some((used, Passed::More));
                }
                out.extend_from_slice(&head[..end]);
                *self = match said {
                    AnswerHead { status: 101, .. } => Self::Rest,
                    _ if head_only || matches!(said.status, 204 | 304) || said.length == Some(0) => {
                        *self = Self::new();
                        return Some((used, whole(said.closes)));
                    }
                    AnswerHead { length: Some(left), closes, .. } => Self::Length { left, closes },
                    AnswerHead { is_chunked: true, closes, .. } => {
                        Self::Chunks { decoder: Box::new(Decoder::new()), closes }
                    }
                    _ => Self::Rest,
                };
                Some((used, Passed::More))
            }
            Self::Length { left, closes } => {
                let used = usize::try_from(*left).unwrap_or(usize::MAX).min(data.len());
                out.extend_from_slice(&data[..used]);
                *left -= used as u64;
                if *left > 0 {
                    return Some((used, Passed::More));
                }
                let closes = *closes;
                *self = Self::new();
                Some((used, whole(closes)))
            }
            Self::Chunks { decoder, closes } => {
                let progress = decoder.skip(data).ok()?;
                out.extend_from_slice(&data[..progress.consumed]);
                if !progress.done {
                    return Some((progress.consumed, Passed::More));
                }
                let closes = *closes;
                *self = Self::new();
                Some((progress.consumed, whole(closes)))
            }
            Self::Lasting(lasting) => {
                let (used, passed) = lasting.pass(data, out)?;
                if passed != Passed::More {
                    *self = Self::new();
                }
                Some((used, passed))
            }
            Self::Rest => {
                out.extend_from_slice(data);
                Some((data.len(), Passed::More))
            }
        }
    }

    /// Has another node go on, once this one is lost, with what follows this `head`, if the `request` was for something without end.
    fn follow(&mut self, request: Option<&[u8]>, head: &[u8], is_relayed: bool) {
        let closes = match self {
            Self::Chunks { closes, .. } => *closes,
            Self::Rest => true,
            _ => return,
        };
        if let Some(lasting) = request.and_then(|request| Lasting::begin(request, head, closes, is_relayed)) {
            *self = Self::Lasting(Box::new(lasting));
        }
    }
}

impl Sent {
    /// Appends the answer that its leader did not give.
    pub fn refuse(
        &self,
        problem: &Problem,
        outcome: Outcome,
        connection: response::Connection,
        date: &[u8; 29],
        out: &mut Vec<u8>,
    ) {
        let refusal = Refusal { connection, outcome, head_only: self.head_only, ..Refusal::closing(date) };
        if self.is_alias {
            response::alias_error(out, problem, &refusal);
        } else {
            response::problem(out, problem, &refusal);
        }
    }

    /// The same on a connection that goes on as the client asked.
    pub fn refuse_alone(&self, problem: &Problem, outcome: Outcome, date: &[u8; 29], out: &mut Vec<u8>) {
        self.refuse(problem, outcome, self.connection, date, out);
    }
}

impl Away {
    /// Who has requests that are not answered.
    pub fn busy_member(&self) -> Option<u16> {
        (!self.open.is_empty()).then_some(self.member)
    }

    /// Bytes of whole requests whose answers are not whole.
    pub const fn open_bytes(&self) -> u64 {
        self.open_bytes
    }

    /// Whether reads are asked again, of which nobody knows why they were not answered.
    pub const fn has_retried(&self) -> bool {
        self.has_retried
    }

    /// Whether the oldest of its requests may go on waiting for messages.
    fn has_time(&self, now_ns: i64) -> bool {
        let oldest = self.open.front();
        oldest.is_some_and(|sent| again::left_ns(sent.again.as_deref(), now_ns - sent.since_ns) > 0)
    }

    /// Whether somebody else is to go on with its answer.
    pub fn is_broken_off(&self) -> bool {
        matches!(&self.answer, Answer::Lasting(lasting) if lasting.is_lost())
    }

    /// Tells a node that goes on what it has to know before the client says more; whether it has just begun.
    fn greet(&mut self) -> bool {
        let Answer::Lasting(lasting) = &mut self.answer else { return false };
        let Some(mut greeting) = lasting.take_greeting() else { return false };
        self.given += greeting.len() as u64;
        self.untaken.append(&mut greeting);
        true
    }

    fn new(member: u16, table_epoch: u64) -> Self {
        Self {
            member,
            table_epoch,
            open: VecDeque::new(),
            given: 0,
            open_bytes: 0,
            untaken: Vec::new(),
            answer: Answer::new(),
            has_retried: false,
        }
    }

    /// Passes on answers; whether the connection ends with them. `None` when they are none. With `is_relayed` they go to
    /// another node.
    fn pass(&mut self, mut data: &[u8], is_relayed: bool, out: &mut Vec<u8>) -> Option<bool> {
        while !data.is_empty() {
            // What comes unasked is the end of a connection that was idle.
            let Some(sent) = self.open.front_mut() else { return Some(false) };
            let (before, had_begun) = (out.len(), self.answer.has_begun());
            let (used, passed) = self.answer.pass(data, sent.head_only, out)?;
            if self.answer.has_begun() && !had_begun {
                sent.asked = None;
                self.answer.follow(sent.again.as_deref(), &out[before..], is_relayed);
            }
            data = &data[used..];
            if passed == Passed::More {
                continue;
            }
            self.open_bytes -= self.open.pop_front().map_or(0, |sent| sent.length);
            self.has_retried = false;
            if passed == Passed::Last {
                return Some(true);
            }
        }
        Some(false)
    }
}

impl Connection {
    /// Whether answers of another node are awaited.
    #[must_use]
    pub fn is_away(&self) -> bool {
        self.away.as_ref().is_some_and(|away| !away.open.is_empty())
    }

    /// Whether the oldest of them is to a publish or another request that changes something: such a one has a deadline.
    #[must_use]
    pub fn awaits_receipt(&self) -> bool {
        let oldest = self.away.as_ref().and_then(|away| away.open.front());
        oldest.is_some_and(|sent| sent.again.is_none())
            && !matches!(self.state, State::Relay(_) | State::Spliced)
    }

    /// Whether the answer that comes from there may go on for ever.
    #[must_use]
    pub fn is_streaming(&self) -> bool {
        let answer = self.away.as_ref().map(|away| &away.answer);
        matches!(answer, Some(Answer::Chunks { .. } | Answer::Lasting(_) | Answer::Rest))
    }

    /// Whether that is the events of a subscription, which are others' once this client has let them wait.
    #[must_use]
    pub fn is_consuming(&self) -> bool {
        matches!(self.away.as_ref().map(|away| &away.answer), Some(Answer::Lasting(it)) if it.is_consumed())
    }

    /// Takes the bytes that go to another member, an index into the slot table of now.
    pub fn take_away(&mut self) -> Option<(u16, Vec<u8>)> {
        let away = self.away.as_mut().filter(|away| !away.untaken.is_empty())?;
        Some((away.member, std::mem::take(&mut away.untaken)))
    }
}

/// How long a publish waits for word of its topic: as a rule that is milliseconds behind.
const TOPIC_WAIT_NS: i64 = 500_000_000;

/// Where a request is served.
enum Placed<'a> {
    Here,
    /// By another member of the slot table.
    Member(u16),
    /// Its messages by several.
    Several(Form, Vec<Item<'a>>),
}

/// Whether the client takes what a follower shows, which may be a moment behind.
fn asks_follower(head: &Head<'_>) -> bool {
    head.query.split('&').any(|pair| pair == "read=follower")
}

fn no_room() -> Problem {
    let detail = format!(
        "requests in flight to other nodes would exceed forwarded_bytes_max {FORWARDED_BYTES_MAX}; nothing was stored"
    );
    Problem::of_bytes("bodies", FORWARDED_BYTES_MAX, detail)
}

fn no_leader(detail: &str) -> Problem {
    Problem::new(Code::NoLeader, detail)
}

impl Edge {
    /// The slot that a request is about of which only its path tells; `None` for what is served where it arrives.
    fn slot_of_path(&self, head: &Head<'_>) -> Option<u16> {
        let path = head.path.strip_prefix("/v1").unwrap_or(head.path).strip_prefix('/')?;
        let (list, rest) = path.split_once('/').unwrap_or((path, ""));
        let one = || crate::http::query::percent_decode_path(rest.split('/').next()?).ok();
        let slot = match list {
            "topics" => one().and_then(|one| slot_of_name(one.strip_suffix(":undelete").unwrap_or(&one))),
            "messages" => one()
                .and_then(|one| ids::MessageId::parse(one.as_bytes()).ok())
                .map(|id| self.log.slot_of_id(id.topic_id)),
            "cluster:rebalance" | "cluster:upgrade" => None,
            "store" if rest.starts_with("tiers") && head.method == Method::Post => None,
            _ => return None,
        };
        slot.or(Some(HOME_SLOT))
    }

    /// The slot of the original's `GET /topics/{topic}`, which tells of subscribers, too: the home counts them. Of a topic that the home
    /// has not heard of yet its leader tells.
    fn slot_of_subscribers(&mut self, connection: &Connection, head: &Head<'_>) -> Option<u16> {
        let path = head.path.strip_prefix("/topics/")?;
        if !matches!(head.method, Method::Get | Method::Head) {
            return None;
        }
        let topic = crate::http::query::percent_decode_path(path.split('/').next()?).ok()?;
        let slot = slot_of_name(&topic)?;
        let is_unknown = self.log.topic(topic.as_bytes()).is_none();
        let is_new = match self.log.place(HOME_SLOT) {
            Place::Here => is_unknown,
            // A relay has one hop left, and hears of topics as the home does.
            _ => connection.hops > 0 && (is_unknown || matches!(self.log.place(slot), Place::Here)),
        };
        Some(if is_new { slot } else { HOME_SLOT })
    }

    /// Whether a request, that is no publish, has something written that others must have, too. A pull need not, unless it brings acks.
    pub(super) fn is_change(&self, head: &Head<'_>, body: &[u8]) -> bool {
        let has_acks = || memchr::memmem::find(body, b"ack_ids").is_some();
        !matches!(head.method, Method::Get | Method::Head | Method::Options)
            && (!head.path.ends_with(":pull") || has_acks())
            && (self.slot_of_path(head).is_some() || slot_of_delivery(head, &[]).is_some())
    }

    /// Who serves a request, or why nobody does.
    fn place_of<'a>(
        &mut self,
        connection: &Connection,
        head: &Head<'_>,
        hot: Option<&Hot<'_>>,
        body: &'a [u8],
    ) -> Result<Placed<'a>, Problem> {
        let delivery = if hot.is_none() { slot_of_delivery(head, body) } else { None };
        let delivery = delivery.map(|slot| if self.log.delivers_by_name { slot } else { HOME_SLOT });
        let slot = match hot {
            Some(Hot::Publish(topic)) => match self.whose(connection.id, head, topic, body) {
                Whose::Anybody => None,
                Whose::Slot(slot) => Some(slot),
                Whose::Several(..) if connection.hops >= FORWARD_HOPS_MAX => return Err(self.misrouted()),
                Whose::Several(form, items) => return Ok(Placed::Several(form, items)),
            },
            // What is wrong is refused here.
            Some(Hot::Alias) => {
                parse_alias(body).ok().and_then(|alias| self.whose_alias(connection.id, &alias))
            }
            Some(Hot::Fetch(topic)) => {
                let replica =
                    if asks_follower(head) { self.replica_for(connection, head, topic) } else { None };
                match replica {
                    Some(member) if member == self.log.here() => None,
                    Some(member) => return Ok(Placed::Member(member)),
                    // A pattern is no name.
                    None => slot_of_name(topic).or(Some(HOME_SLOT)),
                }
            }
            None => delivery
                .or_else(|| self.slot_of_subscribers(connection, head))
                .or_else(|| self.slot_of_path(head)),
        };
        let Some(slot) = slot else { return Ok(Placed::Here) };
        let counts_subscribers = || slot == HOME_SLOT && hot.is_none() && head.path.starts_with("/topics");
        let place = self.log.place(slot);
        if let Some(problem) = self.fence(head, hot).filter(|_| matches!(place, Place::Here)) {
            return Err(problem);
        }
        match place {
            Place::Here if !self.log.delivers(slot) && (delivery.is_some() || counts_subscribers()) => {
                Err(no_leader(&format!("the subscriptions of slot {slot} are not loaded yet")))
            }
            Place::Here => match self.lacking(head, hot) {
                Some(what) => Err(no_leader(&format!("{what}: this node has not got all of it yet"))),
                None => Ok(Placed::Here),
            },
            Place::Member(_) if connection.hops >= FORWARD_HOPS_MAX => Err(self.misrouted()),
            Place::Member(member) => Ok(Placed::Member(member)),
            Place::Nobody if self.shows(head, hot, slot) => Ok(Placed::Here),
            Place::Nobody => Err(self
                .missing_quorum(self.shows_committed)
                .unwrap_or_else(|| no_leader(&format!("slot {slot} has no leader at the moment")))),
        }
    }

    /// Why a leader does not answer that may be none any more. Publishes are refused later, each in its own form, and who asks a follower
    /// takes what is old.
    fn fence(&self, head: &Head<'_>, hot: Option<&Hot<'_>>) -> Option<Problem> {
        let problem = self.missing_quorum(false).filter(|_| self.is_replaceable)?;
        let is_fenced = hot.is_none_or(|hot| matches!(hot, Hot::Fetch(_)) && !asks_follower(head));
        is_fenced.then_some(problem)
    }

    /// What a read is about that other nodes lead, beside what this one leads, and of which it lacks a part that readers have seen.
    fn lacking(&mut self, head: &Head<'_>, hot: Option<&Hot<'_>>) -> Option<String> {
        if self.log.leads_all() || !matches!(head.method, Method::Get | Method::Head) {
            return None;
        }
        let Some(Hot::Fetch(topic)) = hot else { return self.lacking_message(head) };
        let lacks = match self.log.topic(topic.as_bytes()) {
            Some(known) => self.lacks_of(head, known),
            None => is_pattern(topic) && self.log.may_be_behind() && self.lacks_some(topic),
        };
        lacks.then(|| format!("topic {topic}"))
    }

    fn lacks_of(&self, head: &Head<'_>, topic: u32) -> bool {
        let asked = Fetch::parse(head.query, head.get_str(Known::LastEventId), 0).ok();
        let number = asked.and_then(|asked| asked.partition);
        let parts =
            self.log.topics().get(topic).parts.as_slice().iter().map(|part| (*part, self.log.part(*part)));
        let mut wanted =
            parts.filter(|(_, part)| number.is_none_or(|number| number == u32::from(part.number)));
        wanted.any(|(part, _)| self.log.is_behind(part))
            || (!self.log.has_all_of(topic) && self.is_ahead(head, Some(topic)))
    }

    fn lacks_some(&self, pattern: &str) -> bool {
        let topics = self.log.topics();
        let count = u32::try_from(topics.len()).expect("topics_max is below 2^32");
        let matching = (0..count)
            .map(|at| topics.get(at))
            .filter(|topic| topic.deleted_ns == 0 && pattern_matches(pattern.as_bytes(), &topic.name));
        matching.flat_map(|topic| topic.parts.as_slice()).any(|part| self.log.is_behind(*part))
    }

    /// The same of a message that is asked for by its id.
    fn lacking_message(&self, head: &Head<'_>) -> Option<String> {
        let path = head.path.strip_prefix("/v1").unwrap_or(head.path);
        let id = crate::http::query::percent_decode_path(path.strip_prefix("/messages/")?).ok()?;
        let wanted = ids::MessageId::parse(id.as_bytes()).ok()?;
        let topic = self.log.topics().find_id(wanted.topic_id)?;
        let part = *self.log.topics().get(topic).parts.as_slice().get(usize::from(wanted.partition))?;
        let ids::Position::Offset(offset) = wanted.position else { return None };
        let is_ahead = offset >= self.log.part(part).end && !self.log.leads(part);
        (self.log.is_behind(part) || (is_ahead && !self.log.has_all_of(topic)))
            .then(|| format!("message {id}"))
    }

    /// Whether this node answers a read of what it does not lead, since nobody can be elected to lead it.
    fn shows(&self, head: &Head<'_>, hot: Option<&Hot<'_>>, slot: u16) -> bool {
        let path = head.path.strip_prefix("/v1").unwrap_or(head.path);
        let is_of_messages = ["/topics", "/messages"].iter().any(|list| path.starts_with(list));
        self.shows_committed
            && matches!(head.method, Method::Get | Method::Head)
            && (is_of_messages || matches!(hot, Some(Hot::Fetch(_))))
            && self.log.slots().replicas(slot).contains(&self.log.here())
    }

    /// A request came to the wrong node as often as it may be forwarded.
    fn misrouted(&mut self) -> Problem {
        self.stats.misrouted_requests += 1;
        no_leader(&format!("leaders are changing: the request was forwarded {FORWARD_HOPS_MAX} times"))
    }

    /// Has a request wait whose slot has just lost its leader; it is looked at again when there is another one, or in time. One that may
    /// wait for messages waits for a leader as long.
    pub(super) fn await_leader(
        &mut self,
        connection: &mut Connection,
        patience_ns: i64,
        now_ns: i64,
    ) -> bool {
        if connection.leaderless_ns == 0 {
            connection.leaderless_ns = now_ns;
        }
        let waited_ns = now_ns - connection.leaderless_ns;
        // Cut off from the majority it hears of no other leader soon.
        let is_expected = self.no_quorum.is_none() && self.log.expects_leader(now_ns);
        let waits =
            (is_expected && waited_ns < LEADER_WAIT_NS) || waited_ns < patience_ns.min(LEADER_PAUSE_NS);
        connection.is_blocked |= waits;
        connection.awaits_leader = waits;
        waits
    }

    /// Has a publish wait that came before its topic did: whoever forwarded it knows that already, or it is not certain yet that the
    /// topic has these partitions. So does a read whose place another leader gave, before this node heard of it.
    fn await_topic(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        hot: Option<&Hot<'_>>,
        body: &[u8],
        now_ns: i64,
    ) -> bool {
        let may_come = connection.hops > 0 || self.log.makes_topics();
        let is_coming = match hot {
            Some(Hot::Fetch(topic)) => {
                let (slot, known) = (slot_of_name(topic), self.log.topic(topic.as_bytes()));
                matches!(self.log.place(slot.unwrap_or(HOME_SLOT)), Place::Here) && self.is_ahead(head, known)
            }
            Some(Hot::Publish(topic)) => may_come && self.is_coming(connection, topic),
            Some(Hot::Alias) => {
                may_come && parse_alias(body).is_ok_and(|it| self.is_coming(connection, &it.topic))
            }
            None => false,
        };
        if !is_coming {
            return false;
        }
        let since_ns = *connection.awaits_topic_ns.get_or_insert(now_ns);
        let waits = now_ns < since_ns + TOPIC_WAIT_NS;
        connection.is_blocked |= waits;
        connection.awaits_leader |= waits;
        waits
    }

    fn is_coming(&mut self, connection: &Connection, topic: &str) -> bool {
        if let Some(topic) = self.log.topic(topic.as_bytes()) {
            return self.log.is_being_made(topic);
        }
        let place = slot_of_name(topic).map(|slot| self.log.place(slot));
        connection.hops > 0 && matches!(place, Some(Place::Member(_)))
    }

    /// Whether the connection can give something to `member` now; else it looks at the request again when it can.
    fn may_send(&self, connection: &mut Connection, member: u16) -> bool {
        let epoch = self.log.slots().table_epoch();
        let is_same = |away: &Away| (away.member, away.table_epoch) == (member, epoch);
        let has_room = |away: &Away| is_same(away) && away.open.len() < FORWARDED_REQUESTS_MAX;
        let may = !connection.holds()
            && (!connection.is_away() || connection.away.as_deref().is_some_and(has_room));
        if !may {
            connection.is_blocked = true;
        } else if !connection.away.as_deref().is_some_and(is_same) {
            let has_retried = connection.away.as_ref().is_some_and(|away| away.has_retried);
            connection.away = Some(Box::new(Away { has_retried, ..Away::new(member, epoch) }));
        }
        may
    }

    /// Gives a whole request to the leader of its slot. `None` when it is to be served here, and now.
    #[allow(clippy::too_many_arguments)] // one complete request
    pub(super) fn send_away(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        hot: Option<&Hot<'_>>,
        body: &[u8],
        consumed: usize,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Option<Served> {
        let may_wait = head.framing != Framing::Chunked && connection.row.is_none();
        if may_wait && self.await_topic(connection, head, hot, body, now_ns) {
            return Some(Served::Starved);
        }
        let mut place = self.place_of(connection, head, hot, body);
        let leaves = matches!(place, Ok(Placed::Member(_) | Placed::Several(..)));
        if leaves && !body.is_empty() && self.forwarded.is_used_up() {
            place = Err(no_room());
        }
        if let Some(served) = self.join_row(connection, head, hot, body, consumed, &place, now_ns) {
            return Some(served);
        }
        let Ok(Placed::Member(member)) = place else {
            // Nothing is held where a body came in chunks: this was looked at before.
            let waits = connection.holds() && matches!(place, Ok(Placed::Several(..)));
            if connection.is_away() || waits {
                connection.is_blocked = true;
                return Some(Served::Starved);
            }
            let problem = match place {
                Ok(Placed::Several(form, items)) => {
                    let split = self.split_publish(connection, head, hot, form, items, now_ns)?;
                    return Some(Served::Step(consumed, Step::Split(Box::new(split))));
                }
                other => other.err()?,
            };
            let mut patience_ns = again::patience_ns(head, body);
            // It can be passed to nobody, so it would wait in vain wherever another node gets to lead.
            let is_stranded = patience_ns > 0 && connection.hops >= FORWARD_HOPS_MAX;
            if is_stranded {
                patience_ns = patience_ns.min(LEADER_WAIT_NS);
            }
            if self.is_replaceable
                && (matches!(head.method, Method::Get | Method::Head) || again::is_pull(head))
            {
                // An election that takes a little longer is no reason to refuse it.
                patience_ns = patience_ns.max(LEADER_WAIT_NS);
            }
            // What came in chunks cannot be looked at again, and a body for which there is no room is not to wait in memory.
            if head.framing != Framing::Chunked
                && problem.code != Code::TooManyRequests
                && self.await_leader(connection, patience_ns, now_ns)
            {
                return Some(Served::Starved);
            }
            if is_stranded {
                // Without an answer whoever passed it on asks again, by the table of now.
                return Some(Served::Step(consumed, Step::Close));
            }
            self.stats.refused_requests += 1;
            self.answer_lost(&sent(head, None), &problem, Outcome::None, head.connection(), now_ns, out);
            let close = || Served::Step(consumed, Step::Close);
            return Some(if head.keep_alive { Served::Next(consumed) } else { close() });
        };
        if !self.may_send(connection, member) {
            return Some(Served::Starved);
        }
        self.stats.forwarded_requests += 1;
        connection.requests += 1;
        let away = connection.away.as_mut()?;
        let from = away.untaken.len();
        away.untaken.extend_from_slice(head.bytes());
        if head.framing == Framing::Chunked {
            response::chunk(&mut away.untaken, body);
            response::end_chunks(&mut away.untaken);
        } else {
            away.untaken.extend_from_slice(body);
        }
        let request = &away.untaken[from..];
        if away.open.is_empty() {
            away.given = 0;
        }
        let length = request.len() as u64;
        away.given += length;
        away.open_bytes += length;
        // A pull stores nothing; what the lost node gave for it comes again.
        let is_read = matches!(head.method, Method::Get | Method::Head) || again::is_pull(head);
        let again = is_read.then(|| request.into());
        let id = &self.log.slots().members()[usize::from(member)];
        let asked = if asks_follower(head) { self.choosing.ask(id, head) } else { None };
        let sent = Sent { end: away.given, length, asked, since_ns: now_ns, ..sent(head, again) };
        self.stats.forwarded_publishes += u64::from(sent.is_publish);
        away.open.push_back(sent);
        if head.upgrade_websocket {
            connection.state = State::Spliced;
        } else if !head.keep_alive {
            connection.state = State::Closed;
        }
        Some(Served::Next(consumed))
    }

    /// Takes a publish into the row of those that several nodes answer, which begins at the first one that is for another node than
    /// those before it in the same read. `None` when it goes alone.
    #[allow(clippy::too_many_arguments)] // one complete request
    fn join_row(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        hot: Option<&Hot<'_>>,
        body: &[u8],
        consumed: usize,
        place: &Result<Placed<'_>, Problem>,
        now_ns: i64,
    ) -> Option<Served> {
        let is_publish =
            matches!(hot, Some(Hot::Publish(_) | Hot::Alias)) && head.framing != Framing::Chunked;
        let member = match place {
            Ok(Placed::Here) => Some(self.log.here()),
            Ok(Placed::Member(member)) => Some(*member),
            _ => None,
        };
        if connection.row.is_none() {
            let away = connection.away.as_deref_mut()?;
            let is_untouched = away.given == away.untaken.len() as u64;
            let are_publishes = away.open.iter().all(|sent| sent.is_publish);
            let begins = is_publish
                && !away.open.is_empty()
                && is_untouched
                && are_publishes
                && member.is_some_and(|member| member != away.member)
                && away.table_epoch == self.log.slots().table_epoch();
            if !begins {
                return None;
            }
            let mut row = Split::row(*self.clock.date(now_ns));
            let mut from = 0;
            for sent in std::mem::take(&mut away.open) {
                let end = usize::try_from(sent.end).unwrap_or(usize::MAX);
                row.push(away.member, &[&away.untaken[from..end]], sent);
                from = end;
            }
            connection.away = None;
            connection.row = Some(Box::new(row));
        }
        let row = connection.row.as_mut()?;
        let Some(member) = member.filter(|_| is_publish && row.len() < FORWARDED_REQUESTS_MAX) else {
            // It is looked at again behind the answers to the row.
            return Some(Served::Starved);
        };
        row.push(member, &[head.bytes(), body], sent(head, None));
        self.stats.forwarded_requests += u64::from(member != self.log.here());
        self.stats.forwarded_publishes += u64::from(member != self.log.here());
        connection.requests += 1;
        if head.keep_alive {
            return Some(Served::Next(consumed));
        }
        row.closes = true;
        Some(Served::Step(consumed, Step::Split(connection.row.take()?)))
    }

    /// Begins to pass a stream of lines on. `None` when it is to be taken here, and now.
    pub(super) fn begin_relay(
        &mut self,
        connection: &mut Connection,
        head: &Head<'_>,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Result<Option<Served>, Problem> {
        let hot = super::route(head);
        let place = self.place_of(connection, head, hot.as_ref(), &[]);
        if connection.is_away() || (connection.holds() && !matches!(place, Ok(Placed::Here))) {
            connection.is_blocked = true;
            return Ok(Some(Served::Starved));
        }
        if place.is_err() && self.await_leader(connection, 0, now_ns) {
            return Ok(Some(Served::Starved));
        }
        let Placed::Member(member) = place? else { return Ok(None) };
        if matches!(&hot, Some(Hot::Publish(topic)) if self.log.topic(topic.as_bytes()).is_some()) {
            // Cut here, each piece goes to whoever leads by then: the stream outlives its leader.
            return Ok(None);
        }
        if !self.may_send(connection, member) {
            return Ok(Some(Served::Starved));
        }
        self.stats.forwarded_requests += 1;
        self.stats.forwarded_publishes += 1;
        connection.requests += 1;
        Self::ask_for_body(connection, head, out);
        connection.has_continued = false;
        let rest = match head.framing {
            Framing::Length(length) => LinesRest::Length(length),
            _ => LinesRest::Chunked(Decoder::new()),
        };
        let Some(away) = connection.away.as_mut() else { return Ok(None) };
        away.untaken.extend_from_slice(head.bytes());
        away.given = away.untaken.len() as u64;
        // Lines are stored one by one: once a byte was looked at nobody can say that nothing was.
        away.open.push_back(Sent { end: 0, is_publish: false, ..sent(head, None) });
        connection.state = State::Relay(Box::new((rest, head.keep_alive)));
        Ok(Some(Served::Next(head.consumed)))
    }

    /// Passes a piece of a stream of lines on, up to its end.
    pub(super) fn relay(connection: &mut Connection, input: &[u8]) -> Served {
        let State::Relay(relay) = &mut connection.state else { return Served::Starved };
        let (rest, keep_alive) = &mut **relay;
        let (consumed, ends) = match rest {
            LinesRest::Length(left) => {
                let take = usize::try_from(*left).unwrap_or(usize::MAX).min(input.len());
                *left -= take as u64;
                (take, *left == 0)
            }
            LinesRest::Chunked(decoder) => {
                let progress = decoder.skip(input);
                // The leader finds the same fault, and ends the connection.
                *keep_alive &= progress.is_ok();
                progress.map_or((input.len(), true), |progress| (progress.consumed, progress.done))
            }
        };
        let keep_alive = *keep_alive;
        pass_on(connection, &input[..consumed]);
        if ends {
            connection.state = if keep_alive { State::Request } else { State::Closed };
        }
        Served::Next(consumed)
    }

    /// Passes bytes of a client on whose connection is no longer HTTP.
    pub(super) fn splice(connection: &mut Connection, input: &[u8]) -> Served {
        pass_on(connection, input);
        Served::Next(input.len())
    }

    /// Takes bytes that the leader answered; appends those for the client to `out`, and goes on with the requests that waited
    /// for the last of them.
    pub fn answered(
        &mut self,
        connection: &mut Connection,
        data: &[u8],
        now_ns: i64,
        out: &mut Vec<u8>,
    ) -> Step {
        let Some(away) = connection.away.as_deref_mut() else { return Step::More };
        let passed = away.pass(data, connection.hops > 0, out);
        if let Answer::Lasting(lasting) = &mut away.answer {
            lasting.forget_gone(&self.log);
        }
        if away.is_broken_off() {
            return Self::pause(connection);
        }
        if away.greet() {
            connection.is_blocked = false;
            return self.receive(connection, &[], now_ns, out);
        }
        // What follows a handshake is no request, also where that was refused.
        let is_last = away.open.is_empty() && matches!(connection.state, State::Closed | State::Spliced);
        if passed != Some(false) || is_last {
            // What is left of the client's requests was sent behind the last one.
            self.stats.bytes_out += out.len() as u64;
            self.forget_away(connection);
            return Step::Close;
        }
        self.go_on_here(connection, now_ns, out)
    }

    fn go_on_here(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        self.count_forwarded(connection);
        if connection.is_blocked && !connection.is_away() {
            connection.is_blocked = false;
            return self.receive(connection, &[], now_ns, out);
        }
        self.stats.bytes_out += out.len() as u64;
        Step::More
    }

    /// The way to the leader is gone. Of the bytes given to it the last `unseen` certainly did not reach it.
    ///
    /// Reads are asked again, once, or as long as they may wait for messages; streams and WebSockets go on elsewhere. Publishes that did not reach it are refused, and the
    /// connection goes on; at the first that may be stored it ends. `Close` without an answer when one had begun: then the connection is to be cut.
    pub fn lost(&mut self, connection: &mut Connection, unseen: u64, now_ns: i64, out: &mut Vec<u8>) -> Step {
        if !connection.is_away() {
            return Step::More;
        }
        let Some(mut away) = connection.away.take() else { return Step::More };
        if away.answer.has_begun() {
            // Nobody waits for the answer to what was sent behind a stream without end.
            let goes_on = match &mut away.answer {
                Answer::Lasting(lasting) => lasting.break_off(now_ns, out) && away.open.len() == 1,
                _ => false,
            };
            if goes_on {
                connection.away = Some(away);
                return Self::pause(connection);
            }
            self.forget_away(connection);
            return Step::Close;
        }
        if away.open.iter().all(|sent| sent.again.is_some()) && (!away.has_retried || away.has_time(now_ns)) {
            // Only the first of them can have begun.
            let mut cursor = match &mut away.answer {
                Answer::Head { cursor, .. } => std::mem::take(cursor),
                _ => String::new(),
            };
            let mut input: Vec<u8> = Vec::new();
            for sent in &away.open {
                let request = sent.again.as_deref().unwrap_or_default();
                input.append(&mut again::repeat(request, sent.since_ns, now_ns, &cursor));
                cursor.clear();
            }
            self.bodies.spend(input.len() as u64);
            input.append(&mut connection.buffer);
            connection.buffer = input;
            connection.needed = 0;
            connection.is_blocked = false;
            connection.state = State::Request;
            connection.away =
                Some(Box::new(Away { has_retried: true, ..Away::new(away.member, away.table_epoch) }));
            if away.has_retried {
                return Self::pause(connection);
            }
            return self.receive(connection, &[], now_ns, out);
        }
        let seen = away.given - unseen.min(away.given);
        // What is left of a body that nobody takes would look like the next request, and what follows a handshake is none.
        let is_inside = matches!(connection.state, State::Relay(_) | State::Spliced);
        for sent in std::mem::take(&mut away.open) {
            self.stats.refused_requests += 1;
            if seen == 0 || (sent.end > seen && !sent.is_lines) || sent.again.is_some() {
                let problem = no_leader("the leader of this slot takes no requests now; nothing was stored");
                let kept = if is_inside { response::Connection::Close } else { sent.connection };
                self.answer_lost(&sent, &problem, Outcome::None, kept, now_ns, out);
                if kept != response::Connection::Close {
                    continue;
                }
            } else {
                let detail = format!(
                    "the leader of this slot was lost before it answered; whether it did what was asked is not known, {}",
                    sent.advice
                );
                let problem = Problem::new(Code::LeaderLost, detail);
                self.answer_lost(&sent, &problem, Outcome::Unknown, response::Connection::Close, now_ns, out);
            }
            self.forget_away(connection);
            return Step::Close;
        }
        self.go_on_here(connection, now_ns, out)
    }

    /// Has what is asked again wait for a moment, or until somebody else leads.
    fn pause(connection: &mut Connection) -> Step {
        connection.is_blocked = true;
        connection.awaits_leader = true;
        Step::More
    }

    /// Asks whoever can answer now for the rest of it; `Close` when nobody could for too long.
    pub(super) fn go_on(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) -> Step {
        let Some(mut away) = connection.away.take() else { return Step::More };
        let Answer::Lasting(lasting) = &mut away.answer else { return Step::More };
        let asked_ns = away.open.front().map_or(now_ns, |sent| sent.since_ns);
        let rest = lasting.rest(asked_ns, now_ns, out).unwrap_or_default();
        let Ok(Some(head)) = head::parse(&rest) else {
            self.forget_away(connection);
            return Step::Close;
        };
        let hot = super::route(&head);
        let member = match self.place_of(connection, &head, hot.as_ref(), &[]) {
            Ok(Placed::Member(member)) => member,
            // Over its way to itself: the client has had the head of this answer.
            Ok(_) => self.log.here(),
            Err(_) => {
                connection.away = Some(away);
                return Self::pause(connection);
            }
        };
        lasting.ask(now_ns);
        self.stats.forwarded_requests += 1;
        connection.awaits_leader = false;
        (away.member, away.table_epoch) = (member, self.log.slots().table_epoch());
        away.given = rest.len() as u64;
        away.untaken = rest;
        connection.away = Some(away);
        Step::More
    }

    /// Ends a connection whose leader did not answer a publish in time.
    pub(super) fn give_up_away(&mut self, connection: &mut Connection, now_ns: i64, out: &mut Vec<u8>) {
        let Some(away) = connection.away.take() else { return };
        if let Some(sent) = away.open.front().filter(|_| !away.answer.has_begun()) {
            let detail = format!("Request timed out; whether it was done is not known, {}", sent.advice);
            let problem = Problem::new(Code::PublishTimeout, detail);
            self.answer_lost(sent, &problem, Outcome::Unknown, response::Connection::Close, now_ns, out);
        }
        self.forget_away(connection);
    }

    fn forget_away(&mut self, connection: &mut Connection) {
        connection.away = None;
        self.end(connection);
    }

    fn answer_lost(
        &mut self,
        sent: &Sent,
        problem: &Problem,
        outcome: Outcome,
        connection: response::Connection,
        now_ns: i64,
        out: &mut Vec<u8>,
    ) {
        let date = *self.clock.date(now_ns);
        sent.refuse(problem, outcome, connection, &date, out);
    }
}

fn sent(head: &Head<'_>, again: Option<Box<[u8]>>) -> Sent {
    let is_publish = matches!(super::route(head), Some(Hot::Publish(_) | Hot::Alias));
    Sent {
        end: 0,
        length: 0,
        again,
        since_ns: 0,
        connection: head.connection(),
        is_alias: !head.path.starts_with("/v1/"),
        head_only: head.method == Method::Head,
        is_publish,
        is_lines: is_publish && is_media_type(head.get(Known::ContentType), NDJSON),
        advice: if is_publish { "publish again with the same id" } else { "send it again as it is" },
        asked: None,
    }
}

fn pass_on(connection: &mut Connection, input: &[u8]) {
    if let Some(away) = connection.away.as_mut() {
        let before = away.untaken.len();
        match &mut away.answer {
            Answer::Lasting(lasting) => lasting.hear(input, &mut away.untaken),
            _ => away.untaken.extend_from_slice(input),
        }
        away.given += (away.untaken.len() - before) as u64;
    }
}
