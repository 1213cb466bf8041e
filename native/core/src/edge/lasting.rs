//! Answers without end that another node gives, and how the next one goes on with them.
//!
//! In: the answer of that node, and of whoever is asked for the rest once it is lost. Out: the bytes for the client. Invariants: the
//! client sees one head, each message of a topic once, and no event or frame in two parts. Design:
//! `docs/design/forwarding.md`.

use super::again::{is_pull, read_on};
use super::away::{field, read_head, Answer, Passed};
use super::events::Events;
use super::fetch::Fetch;
use super::reader::is_pattern;
use super::socket::Socket;
use super::{route, Hot};
use crate::cursor::{self, Entry};
use crate::http::head;
use crate::ids::{MessageId, Position};
use crate::limits::{LEADER_PAUSE_NS, PAYLOAD_BYTES_MAX, READ_PARTITIONS_MAX};
use crate::log::Log;
use memchr::memchr;

/// Bytes of an event or a frame that wait for its end: more than any message has, though JSON may take six for each of its own.
pub(super) const HELD_BYTES_MAX: usize = 8 * PAYLOAD_BYTES_MAX;

/// Partitions of which a place is kept until those of topics that are gone are forgotten. Who has so many has missed some.
const ENTRIES_MAX: usize = 4 * READ_PARTITIONS_MAX;

/// For how long a node has to go on with an answer, to be asked for another such time when it is lost, ns.
const SERVED_NS: i64 = 5_000_000_000;

/// A stream of events, or a WebSocket, over the nodes that serve it.
#[derive(Debug)]
pub(super) struct Lasting {
    /// As the client sent it.
    request: Box<[u8]>,
    place: Place,
    form: Form,
    stage: Stage,
    closes: bool,
    /// When it was lost, and has not been served for a while since.
    lost_ns: Option<i64>,
    /// When somebody was last asked for the rest.
    asked_ns: i64,
}

#[derive(Debug)]
enum Form {
    Events(Events),
    Socket(Box<Socket>),
}

#[derive(Debug)]
enum Stage {
    Served,
    /// Nobody is asked for the rest.
    Lost,
    /// Somebody is, whose answer begins with a head that the client does not need, or with a status that refuses it.
    Asked {
        answer: Answer,
        status: u16,
    },
}

/// Where it goes on.
#[derive(Debug, Default)]
pub(super) struct Place {
    /// Of a subscription whoever asks gets what is not settled.
    is_topic: bool,
    /// Whether all its messages are of the one partition that it began with.
    is_single: bool,
    entries: Vec<Entry>,
    /// Whether entries were added since they last fitted a cursor.
    has_grown: bool,
    /// The id of the last event, which says it for all partitions.
    id: String,
    /// Messages that the client still wants, if it said how many.
    left: Option<u64>,
}

impl Lasting {
    /// What follows this head of an answer, if it lasts and can be asked for again. With `is_relayed` another node asked for it.
    pub fn begin(request: &[u8], answer: &[u8], closes: bool, is_relayed: bool) -> Option<Self> {
        let (asked, said) = (head::parse(request).ok()??, read_head(answer)?);
        let form = match said.status {
            101 => Form::Socket(Box::new(Socket::new(is_relayed))),
            200 if said.is_chunked => Form::Events(Events::of(&field(answer, "content-type")?)?),
            _ => return None,
        };
        let mut place = Place::default();
        if let Some(Hot::Fetch(topic)) = route(&asked) {
            place.is_topic = true;
            place.entries = cursor::decode(&field(answer, "sprawl-cursor")?).ok()?;
            place.is_single = place.entries.len() == 1 && !is_pattern(&topic);
            place.left = Fetch::parse(asked.query, None, 0).ok()?.limit;
        } else if !is_pull(&asked) {
            return None;
        }
        Some(Self {
            request: request.into(),
            place,
            form,
            stage: Stage::Served,
            closes,
            lost_ns: None,
            asked_ns: i64::MIN,
        })
    }

    /// Passes on what belongs to this answer, as [`Answer::pass`] does.
    pub fn pass(&mut self, data: &[u8], out: &mut Vec<u8>) -> Option<(usize, Passed)> {
        let whole = if self.closes { Passed::Last } else { Passed::Whole };
        let (answer, status) = match (&mut self.stage, &mut self.form) {
            (Stage::Served, Form::Events(events)) => {
                let progress = events.pass(data, &mut self.place, out)?;
                return Some((progress.consumed, if progress.done { whole } else { Passed::More }));
            }
            (Stage::Served, Form::Socket(socket)) => {
                socket.give(data, &mut self.place, out);
                return Some((data.len(), Passed::More));
            }
            (Stage::Lost, _) => return Some((data.len(), Passed::More)),
            (Stage::Asked { answer, status }, _) => (answer, status),
        };
        let mut said = Vec::new();
        let (used, passed) = answer.pass(data, false, &mut said)?;
        if *status == 0 && !said.is_empty() {
            *status = read_head(&said)?.status;
            if matches!(*status, 101 | 200) {
                self.stage = Stage::Served;
                match &mut self.form {
                    Form::Events(events) => events.go_on(),
                    Form::Socket(socket) => socket.go_on(),
                }
                return Some((used, Passed::More));
            }
        }
        if passed == Passed::More {
            return Some((used, passed));
        }
        if *status >= 500 {
            // Nobody can say yet, or this node cannot: somebody is asked again.
            self.stage = Stage::Lost;
            return Some((used, Passed::More));
        }
        // Nothing can follow, as of a topic that is gone: whoever asks again is told why.
        Some((used, if self.end(out) { whole } else { Passed::Last }))
    }

    /// Ends it in order; whether more can be asked on its connection.
    fn end(&self, out: &mut Vec<u8>) -> bool {
        match &self.form {
            Form::Events(_) => crate::http::response::end_chunks(out),
            Form::Socket(socket) => socket.say_goodbye(out),
        }
        matches!(self.form, Form::Events(_))
    }

    /// The node that served it is gone. `false` when nobody can go on where it stopped.
    pub fn break_off(&mut self, now_ns: i64, out: &mut Vec<u8>) -> bool {
        // Who takes it and drops it at once has not served it.
        let has_lasted =
            matches!(self.stage, Stage::Served) && now_ns.saturating_sub(self.asked_ns) >= SERVED_NS;
        if has_lasted || self.lost_ns.is_none() {
            self.lost_ns = Some(now_ns);
        }
        self.stage = Stage::Lost;
        let is_complete = self.place.left == Some(0);
        match &mut self.form {
            Form::Events(events) => {
                events.break_off();
                if is_complete {
                    crate::http::response::end_chunks(out);
                }
                !is_complete
            }
            Form::Socket(socket) if is_complete => {
                socket.say_complete(out);
                false
            }
            Form::Socket(socket) => socket.break_off(self.place.is_topic, out),
        }
    }

    /// Forgets topics of a pattern that are gone, oldest first, while it has more partitions than a cursor holds: so does its leader.
    pub fn forget_gone(&mut self, log: &Log) {
        let Place { entries, has_grown, .. } = &mut self.place;
        let find = |entry: &Entry| log.topics().find_id(entry.topic_id);
        while *has_grown && entries.len() < ENTRIES_MAX {
            if cursor::check_size(entries.iter().map(|entry| entry.topic_id)).is_ok() {
                *has_grown = false;
                return;
            }
            // Of those behind the newest one that is known here, this node may not have heard yet.
            let known = entries.iter().rposition(|entry| find(entry).is_some()).map_or(0, |at| at + 1);
            let is_gone = |entry| find(entry).is_none_or(|at| log.topics().get(at).deleted_ns != 0);
            let Some(at) = entries[..known].iter().position(is_gone) else { return };
            let gone = entries[at].topic_id;
            entries.retain(|entry| entry.topic_id != gone);
        }
    }

    /// Whether it is the events or lines of a subscription.
    pub const fn is_consumed(&self) -> bool {
        !self.place.is_topic && matches!(self.form, Form::Events(_))
    }

    /// Whether somebody is to be asked for the rest.
    pub const fn is_lost(&self) -> bool {
        matches!(self.stage, Stage::Lost)
    }

    /// The request for what follows of that which the client asked for at `asked_ns`. `None` when nobody has served it for so long that
    /// the client should ask elsewhere, or it has come to more partitions than one request names.
    pub fn rest(&self, asked_ns: i64, now_ns: i64, out: &mut Vec<u8>) -> Option<Vec<u8>> {
        let is_late = self.lost_ns.is_some_and(|lost_ns| now_ns >= lost_ns + LEADER_PAUSE_NS);
        let rest = if is_late { None } else { self.request_from_place(asked_ns) };
        if let (None, Form::Socket(socket)) = (&rest, &self.form) {
            socket.say_goodbye(out);
        }
        rest
    }

    fn request_from_place(&self, asked_ns: i64) -> Option<Vec<u8>> {
        let Place { is_topic, entries, id, left, .. } = &self.place;
        if !is_topic {
            return Some(self.request.to_vec());
        }
        let asked = head::parse(&self.request).ok()??;
        let cursor = if id.is_empty() { cursor::try_encode(entries).ok()? } else { id.clone() };
        let limit = left.map_or_else(String::new, |left| format!("limit={left}"));
        Some(read_on(&asked, asked_ns, &limit, &cursor))
    }

    /// Somebody is asked for the rest.
    pub fn ask(&mut self, now_ns: i64) {
        self.asked_ns = now_ns;
        self.stage = Stage::Asked { answer: Answer::new(), status: 0 };
    }

    /// What the next node has to know before the client says more; `None` but once behind its handshake.
    pub fn take_greeting(&mut self) -> Option<Vec<u8>> {
        match &mut self.form {
            Form::Socket(socket) => socket.take_greeting(),
            Form::Events(_) => None,
        }
    }

    /// Takes what the client of a WebSocket says, and gives what the other node is to get.
    pub fn hear(&mut self, input: &[u8], out: &mut Vec<u8>) {
        match &mut self.form {
            Form::Socket(socket) => socket.hear(input, out),
            Form::Events(_) => out.extend_from_slice(input),
        }
    }
}

impl Place {
    /// Moves on to an id that says where all partitions are.
    pub fn follow_id(&mut self, id: &[u8]) {
        if self.is_topic {
            self.id.clear();
            self.id.push_str(&String::from_utf8_lossy(id));
        }
    }

    /// Moves on over a JSON object; whether it is a message.
    pub fn follow_object(&mut self, object: &[u8]) -> bool {
        let Some(named) = object.strip_prefix(b"{\"id\":\"") else { return false };
        let id = &named[..memchr(b'"', named).unwrap_or(named.len())];
        let Ok(MessageId { topic_id, partition, position: Position::Offset(offset) }) = MessageId::parse(id)
        else {
            return false;
        };
        if self.is_topic {
            self.move_behind(topic_id, partition, offset);
        }
        true
    }

    /// Moves on over a batch of one record, with the topic id and partition of its label. `false` where nobody knows of which
    /// partition it is: an older version writes no labels.
    pub fn follow_batch(&mut self, batch: &[u8], label: Option<(u64, u16)>) -> bool {
        let only = self.entries.first().filter(|_| self.is_single);
        let named = label.or(only.map(|entry| (entry.topic_id, entry.partition)));
        let (Some((topic_id, partition)), Some(offset)) = (named, batch.first_chunk()) else { return false };
        self.move_behind(topic_id, partition, u64::from_be_bytes(*offset));
        true
    }

    fn move_behind(&mut self, topic_id: u64, partition: u16, offset: u64) {
        let next = offset.saturating_add(1);
        let is_its = |entry: &&mut Entry| (entry.topic_id, entry.partition) == (topic_id, partition);
        if let Some(entry) = self.entries.iter_mut().find(is_its) {
            // The stamp does not cover messages that were appended after it was issued.
            (entry.next, entry.epoch) = (next, 0);
        } else if self.entries.len() < ENTRIES_MAX {
            self.has_grown = true;
            self.entries.push(Entry { topic_id, partition, epoch: 0, next });
        }
    }

    /// So many messages more were given.
    pub fn count(&mut self, messages: u64) {
        self.left = self.left.map(|left| left.saturating_sub(messages));
    }
}
