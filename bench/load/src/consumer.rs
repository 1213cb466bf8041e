//! A work-queue consumer that overlaps each pull with the acks for the previous one.
//!
//! On every protocol it requests `batch` messages, acks each explicitly in one write, and requests
//! more without waiting. Messages count as settled once the server confirms the acks. Over HTTP one
//! ack request is in flight at a time, as in the Python client. Streams are acked in groups of
//! `batch`. Acks can also be piggybacked on the next pull.

use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use memchr::{memchr, memmem};

use crate::conn::{Conn, EpollSet};
use crate::http::{self, Body};
use crate::message::{Form, MAGIC};
use crate::reader::{Decoder, Kind};
use crate::unit::post;
use crate::wire::{NATS_CONNECT, NatsItem, nats_next};

/// The limit on unacknowledged messages, for every system under test.
const IN_FLIGHT_MAX: usize = 2000;
/// The long-poll duration of a pull.
const WAIT_S: u64 = 5;

/// Where messages come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// A Sprawl subscription, pulled as JSON.
    Subscription,
    /// A subscription with acks piggybacked on the next pull. The final acks are not awaited.
    Joined,
    /// Paged JSON reads of the topic, without acks.
    Reads,
    /// A subscription of the node as Server-Sent Events.
    Stream,
    /// A durable pull consumer of the `JetStream` stream `j`.
    JetStream,
}

impl Source {
    pub fn parse(text: &str) -> Result<Self, String> {
        match text {
            "sprawl" => Ok(Self::Subscription),
            "sprawl-joined" => Ok(Self::Joined),
            "sprawl-read" => Ok(Self::Reads),
            "sprawl-stream" => Ok(Self::Stream),
            "jetstream" => Ok(Self::JetStream),
            other => Err(format!(
                "--kind {other}: sprawl, sprawl-joined, sprawl-read, sprawl-stream or jetstream"
            )),
        }
    }

    /// Creates the subscription `name`, starting at the earliest message of `topic`.
    pub fn subscribe(self, addr: SocketAddr, topic: &str, name: &str) -> Result<(), String> {
        match self {
            Self::Reads => Ok(()),
            Self::Subscription | Self::Joined | Self::Stream => {
                let config = format!(
                    "{{\"topics\":[\"{topic}\"],\"from\":\"earliest\",\"order\":\"none\",\"max_in_flight\":{IN_FLIGHT_MAX}}}"
                );
                let path = format!("/v1/subscriptions/{name}");
                let request = post("load", &path, "application/json", config.as_bytes());
                let request = [b"PUT", &request[b"POST".len()..]].concat();
                request_once(addr, &request, |data| Ok(response(data)?.is_some()))
            }
            Self::JetStream => {
                let config = format!(
                    "{{\"stream_name\":\"j\",\"config\":{{\"durable_name\":\"{name}\",\"ack_policy\":\"explicit\",\
                     \"deliver_policy\":\"all\",\"max_ack_pending\":{IN_FLIGHT_MAX}}}}}"
                );
                let mut request = [NATS_CONNECT, b"SUB _INBOX.s 1\r\n"].concat();
                let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.j.{name} _INBOX.s");
                publish(subject.as_bytes(), config.as_bytes(), &mut request);
                request_once(addr, &request, is_created)
            }
        }
    }
}

/// Sends a request on a new connection and waits until `is_complete` returns true.
fn request_once(
    addr: SocketAddr,
    request: &[u8],
    is_complete: impl Fn(&[u8]) -> Result<bool, String>,
) -> Result<(), String> {
    let failed = |reason: std::io::Error| format!("no response to a subscription: {reason}");
    let mut stream = TcpStream::connect(addr).map_err(failed)?;
    stream
        .set_read_timeout(Some(Duration::from_secs(10)))
        .map_err(failed)?;
    stream.write_all(request).map_err(failed)?;
    let (mut data, mut piece) = (Vec::new(), vec![0; 65536]);
    while !is_complete(&data)? {
        match stream.read(&mut piece).map_err(failed)? {
            0 => return Err("closed instead of an answer to a subscription".to_owned()),
            count => data.extend_from_slice(&piece[..count]),
        }
    }
    Ok(())
}

fn is_created(data: &[u8]) -> Result<bool, String> {
    let mut at = 0;
    while let Some((item, used)) = nats_next(&data[at..])? {
        match item {
            NatsItem::Message { payload, .. } if memmem::find(payload, b"\"error\"").is_none() => {
                return Ok(true);
            }
            NatsItem::Message { payload, .. } | NatsItem::Error(payload) => {
                return Err(http::excerpt(payload));
            }
            _ => at += used,
        }
    }
    Ok(false)
}

/// Parses a complete response into its body and total length. An error status is an error.
fn response(data: &[u8]) -> Result<Option<(&[u8], usize)>, String> {
    let Some(head) = http::head(data)? else {
        return Ok(None);
    };
    let Body::Length(length) = head.body else {
        return Err(format!("an answer {} without a length", head.status));
    };
    let end = head.bytes + length;
    let Some(body) = data.get(head.bytes..end) else {
        return Ok(None);
    };
    if !(200..300).contains(&head.status) {
        return Err(format!("{} {}", head.status, http::excerpt(body)));
    }
    Ok(Some((body, end)))
}

/// Appends a NATS message; `subject` may name a reply subject after a space.
fn publish(subject: &[u8], payload: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(b"PUB ");
    out.extend_from_slice(subject);
    out.extend_from_slice(format!(" {}\r\n", payload.len()).as_bytes());
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// The ack ids, or NATS ack subjects, of unacknowledged messages, one per line.
#[derive(Default)]
struct Held {
    names: Vec<u8>,
    count: usize,
}

impl Held {
    fn add(&mut self, name: &[u8]) {
        self.names.extend_from_slice(name);
        self.names.push(b'\n');
        self.count += 1;
    }

    fn each(&self) -> impl Iterator<Item = &[u8]> {
        self.names.split(|byte| *byte == b'\n').take(self.count)
    }

    /// Appends the ack ids as a JSON field.
    fn list(&self, body: &mut Vec<u8>) {
        body.extend_from_slice(b"\"ack_ids\":[");
        for id in self.each() {
            body.push(b'"');
            body.extend_from_slice(id);
            body.extend_from_slice(b"\",");
        }
        body.pop();
        body.push(b']');
    }

    fn clear(&mut self) {
        self.names.clear();
        self.count = 0;
    }
}

type Each<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), String>;

/// Passes each payload of a JSON response to `each` and collects the ack ids in `held`, if set.
fn messages(body: &[u8], size: usize, mut held: Option<&mut Held>, each: Each<'_>) -> Result<(), String> {
    const ACK_ID: &[u8] = b"\"ack_id\":\"";
    let (magic, ack_id) = (memmem::Finder::new(MAGIC), memmem::Finder::new(ACK_ID));
    let mut at = 0;
    while let Some(found) = magic.find(&body[at..]) {
        at += found;
        each(body.get(at..at + size).ok_or("a payload cut short")?)?;
        at += size;
        if let Some(held) = &mut held {
            at += ack_id.find(&body[at..]).ok_or("a message without an ack_id")? + ACK_ID.len();
            let length = memchr(b'"', &body[at..]).ok_or("an ack_id without an end")?;
            held.add(&body[at..at + length]);
            at += length;
        }
    }
    Ok(())
}

pub struct Consumer {
    source: Source,
    number: usize,
    topic: String,
    name: String,
    batch: usize,
    size: usize,
    conn: Conn,
    /// A separate HTTP connection for acks, which a waiting pull would otherwise block.
    acks: Option<Conn>,
    /// Messages that the current pull may still return.
    requested: usize,
    held: Held,
    /// The size of each ack batch in flight.
    settling: VecDeque<usize>,
    /// Messages whose acks were confirmed.
    pub settled: u64,
    /// The start position of the next page.
    from: Vec<u8>,
    /// Splits a stream into events.
    decoder: Decoder,
    /// Whether the run is ending, so that partial batches are acked too.
    is_ending: bool,
}

impl Consumer {
    /// Consumer `number` of the subscription `name`; its connections have the tokens 2 × `number` and the next.
    pub fn open(
        source: Source,
        addr: SocketAddr,
        set: &EpollSet,
        number: usize,
        (topic, name): (&str, &str),
        (batch, size): (usize, usize),
    ) -> Result<Self, String> {
        let mut conn = Conn::open(addr, set, 2 * number)?;
        let acks = match source {
            Source::Subscription | Source::Stream => Some(Conn::open(addr, set, 2 * number + 1)?),
            _ => None,
        };
        if source == Source::JetStream {
            // Use unique inboxes to avoid replies to an earlier consumer's requests.
            conn.out().extend_from_slice(NATS_CONNECT);
            let inboxes = format!("SUB _INBOX.m.{name}.{number} 1\r\nSUB _INBOX.a.{name}.{number} 2\r\n");
            conn.out().extend_from_slice(inboxes.as_bytes());
        }
        Ok(Self {
            source,
            number,
            topic: topic.to_owned(),
            name: name.to_owned(),
            batch,
            size,
            conn,
            acks,
            requested: 0,
            held: Held::default(),
            settling: VecDeque::new(),
            settled: 0,
            from: b"earliest".to_vec(),
            decoder: Decoder::new(Kind::SprawlQueue, topic, Form::new(true, size)?),
            is_ending: false,
        })
    }

    /// Returns true if all messages are acked and all standalone ack requests are confirmed.
    pub fn is_settled(&self) -> bool {
        self.held.count == 0 && (self.settling.is_empty() || self.source == Source::Joined)
    }

    /// Acks the received messages and, if the current pull is complete, sends the next one.
    pub fn advance(&mut self) -> Result<(), String> {
        if self.requested == 0 || self.acks.is_some() {
            self.settle();
        }
        if self.requested == 0 {
            self.pull();
        }
        self.flush()
    }

    /// Acks the received messages without waiting for a full batch.
    pub fn finish(&mut self) -> Result<(), String> {
        self.is_ending = true;
        self.settle();
        self.flush()
    }

    /// Writes as much queued output as the sockets accept.
    pub fn flush(&mut self) -> Result<(), String> {
        if let Some(acks) = &mut self.acks {
            acks.flush()?;
        }
        self.conn.flush()
    }

    fn pull(&mut self) {
        let Self { batch, name, .. } = self;
        match self.source {
            Source::Subscription | Source::Joined => {
                let path = format!("/v1/subscriptions/{name}:pull");
                let mut body = b"{".to_vec();
                if self.source == Source::Joined && self.held.count > 0 {
                    self.held.list(&mut body);
                    body.push(b',');
                    self.settling.push_back(self.held.count);
                    self.held.clear();
                }
                body.extend_from_slice(format!("\"max\":{batch},\"wait_s\":{WAIT_S}}}").as_bytes());
                let request = post("load", &path, "application/json", &body);
                self.conn.out().extend_from_slice(&request);
            }
            Source::Reads => {
                let out = self.conn.out();
                out.extend_from_slice(format!("GET /v1/topics/{}/messages?from=", self.topic).as_bytes());
                out.extend_from_slice(&self.from);
                let rest = format!("&limit={batch}&wait={WAIT_S} HTTP/1.1\r\nHost: load\r\n\r\n");
                out.extend_from_slice(rest.as_bytes());
            }
            Source::Stream => {
                let path = format!("/v1/subscriptions/{name}:pull?max={IN_FLIGHT_MAX}");
                let request =
                    format!("GET {path} HTTP/1.1\r\nHost: load\r\nAccept: text/event-stream\r\n\r\n");
                self.conn.out().extend_from_slice(request.as_bytes());
                self.requested = usize::MAX;
                return;
            }
            Source::JetStream => {
                let subject = format!(
                    "$JS.API.CONSUMER.MSG.NEXT.j.{name} _INBOX.m.{name}.{}",
                    self.number
                );
                let body = format!("{{\"batch\":{batch},\"expires\":{WAIT_S}000000000}}");
                publish(subject.as_bytes(), body.as_bytes(), self.conn.out());
            }
        }
        self.requested = self.batch;
    }

    fn settle(&mut self) {
        let is_next = self.source == Source::Joined;
        if self.held.count == 0 || is_next || self.acks.is_some() && !self.settling.is_empty() {
            return;
        }
        if self.source == Source::Stream && self.held.count < self.batch && !self.is_ending {
            return;
        }
        if let Some(acks) = &mut self.acks {
            let mut body = b"{".to_vec();
            self.held.list(&mut body);
            body.push(b'}');
            let path = format!("/v1/subscriptions/{}:ack", self.name);
            acks.out()
                .extend_from_slice(&post("load", &path, "application/json", &body));
        } else {
            // Acks apply in order, so a reply to the last one confirms them all.
            let mut subject = Vec::new();
            for (index, reply) in self.held.each().enumerate() {
                subject.clear();
                subject.extend_from_slice(reply);
                if index + 1 == self.held.count {
                    subject.extend_from_slice(format!(" _INBOX.a.{}.{}", self.name, self.number).as_bytes());
                }
                publish(&subject, b"+ACK", self.conn.out());
            }
        }
        self.settling.push_back(self.held.count);
        self.held.clear();
    }

    /// Reads available input and passes each payload to `each`.
    pub fn receive(&mut self, scratch: &mut [u8], each: Each<'_>) -> Result<(), String> {
        let Self {
            source,
            size,
            conn,
            requested,
            held,
            settling,
            settled,
            from,
            decoder,
            ..
        } = self;
        let mut pings = 0;
        conn.receive(scratch, |data| {
            if *source == Source::Stream {
                let mut each = |events: &[u8]| messages(events, *size, Some(&mut *held), each);
                return decoder.feed(data, &mut Vec::new(), &mut each);
            }
            if *source != Source::JetStream {
                let Some((body, used)) = response(data)? else {
                    return Ok(0);
                };
                *requested = 0;
                if matches!(*source, Source::Subscription | Source::Joined) {
                    messages(body, *size, Some(held), each)?;
                    let joined = if *source == Source::Joined {
                        settling.pop_front()
                    } else {
                        None
                    };
                    if let Some(count) = joined {
                        *settled += all_counted(body, count)?;
                    }
                } else {
                    messages(body, *size, None, each)?;
                    next_cursor(body, from)?;
                }
                return Ok(used);
            }
            let mut at = 0;
            while let Some((item, used)) = nats_next(&data[at..])? {
                match item {
                    NatsItem::Message { head, payload } => {
                        let mut words = head.split(|byte| *byte == b' ').skip(1);
                        if words.next() == Some(b"2") {
                            *settled += settling.pop_front().ok_or("an answer to no ack")? as u64;
                        } else if payload.is_empty() {
                            // A status message ends the pull.
                            *requested = 0;
                        } else {
                            each(payload)?;
                            held.add(words.next().unwrap_or_default());
                            *requested = requested.checked_sub(1).ok_or("more messages than asked for")?;
                        }
                    }
                    NatsItem::Ping => pings += 1,
                    NatsItem::Error(text) => return Err(http::excerpt(text)),
                    NatsItem::Pong | NatsItem::Other => {}
                }
                at += used;
            }
            Ok(at)
        })?;
        for _ in 0..pings {
            conn.out().extend_from_slice(b"PONG\r\n");
        }
        Ok(())
    }

    /// Reads ack responses and fails unless every ack took effect.
    pub fn receive_acks(&mut self, scratch: &mut [u8]) -> Result<(), String> {
        let (settling, settled) = (&mut self.settling, &mut self.settled);
        let acks = self.acks.as_mut().ok_or("no acks on this connection")?;
        acks.receive(scratch, |data| {
            let mut at = 0;
            while let Some((body, used)) = response(&data[at..])? {
                let count = settling.pop_front().ok_or("an answer to no ack")?;
                *settled += all_counted(body, count)?;
                at += used;
            }
            Ok(at)
        })
    }
}

/// Checks that a response confirms all `count` acks, and returns that count.
fn all_counted(body: &[u8], count: usize) -> Result<u64, String> {
    let results = memmem::rfind(body, b"\"results\":").ok_or("an answer that says nothing of its acks")?;
    if memmem::find_iter(&body[results..], b"\"ok\"").count() != count {
        return Err(format!(
            "of {count} acks not all counted: {}",
            http::excerpt(&body[results..])
        ));
    }
    Ok(count as u64)
}

/// Replaces `from` by the cursor at the end of a page.
fn next_cursor(body: &[u8], from: &mut Vec<u8>) -> Result<(), String> {
    const CURSOR: &[u8] = b"\"cursor\":\"";
    let at = memmem::rfind(body, CURSOR).ok_or("a page without a cursor")? + CURSOR.len();
    let length = memchr(b'"', &body[at..]).ok_or("a cursor without an end")?;
    from.clear();
    from.extend_from_slice(b"cursor:");
    from.extend_from_slice(&body[at..at + length]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_and_their_ack_ids_are_found() {
        let body = br#"{"messages":[{"payload":"SP=Lab","attempt":1,"ack_id":"A_1"},{"payload":"SP=Lcd","ack_id":"B-2"}]}"#;
        let (mut held, mut found) = (Held::default(), Vec::new());
        let mut each = |payload: &[u8]| {
            found.push(payload.to_vec());
            Ok(())
        };
        messages(body, 6, Some(&mut held), &mut each).unwrap();
        assert_eq!(found, [b"SP=Lab", b"SP=Lcd"]);
        assert_eq!(held.each().collect::<Vec<_>>(), [b"A_1", b"B-2"]);
    }

    #[test]
    fn piggybacked_acks_are_counted() {
        let body = br#"{"messages":[{"payload":"\"ok\"","ack_id":"a"}],"results":["ok","ok"]}"#;
        assert_eq!(all_counted(body, 2), Ok(2));
        assert!(all_counted(body, 3).is_err());
        assert!(all_counted(br#"{"messages":[]}"#, 1).is_err());
    }

    #[test]
    fn only_complete_responses_are_parsed() {
        let stream = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nabcdHTTP";
        for end in 0..stream.len() - 4 {
            assert!(response(&stream[..end]).unwrap().is_none(), "{end}");
        }
        let (body, used) = response(stream).unwrap().unwrap();
        assert_eq!((body, used), (&b"abcd"[..], stream.len() - 4));
        assert!(response(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n").is_err());
    }

    #[test]
    fn the_next_cursor_is_read_from_a_page() {
        let mut from = Vec::new();
        next_cursor(
            br#"{"messages":[{"payload":"\"cursor\":\"no"}],"cursor":"Ab-_","up_to_date":true}"#,
            &mut from,
        )
        .unwrap();
        assert_eq!(from, b"cursor:Ab-_");
    }
}
