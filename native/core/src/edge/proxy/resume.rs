//! Resumes a proxied event stream or WebSocket on another node when the upstream node fails.
//!
//! The client sees one response head, each message of a topic once, and no partial event or frame.
//!
//! A `follow=true` stream cannot be resumed, because bare batches do not name their partition.

use super::retry::resume_request;
use super::sse::EventProxy;
use super::stream_position::StreamPosition;
use super::websocket::WebSocketProxy;
use crate::cursor;
use crate::edge::request::route::{FastRoute, is_pull, route};
use crate::http::head;
use crate::http::response_parser::{ParseStatus, ResponseParser, header_value, read_head};
use crate::limits::LEADER_PAUSE_NS;
use crate::read::query_params::Fetch;
use crate::read::reader::is_pattern;

/// A resumed stream must run this long before another failure restarts the resume timeout.
const STABLE_NS: i64 = 5_000_000_000;

/// A proxied event stream or WebSocket that can move between upstream nodes.
#[derive(Debug)]
pub struct ResumableStream {
    /// The client's original request.
    request: Box<[u8]>,
    pub position: StreamPosition,
    protocol: Protocol,
    stage: Stage,
    closes: bool,
    /// When the current outage began. A brief recovery does not reset it.
    lost_ns: Option<i64>,
    /// When the last resume request was sent.
    requested_ns: i64,
}

#[derive(Debug)]
enum Protocol {
    Events(EventProxy),
    WebSocket(Box<WebSocketProxy>),
}

#[derive(Debug)]
enum Stage {
    Streaming,
    /// The upstream failed and no resume request is outstanding.
    Lost,
    /// A resume request is outstanding. Its response head or error is not passed to the client.
    Resuming {
        parser: ResponseParser,
        status: u16,
    },
}

impl ResumableStream {
    /// Starts tracking a response from its head. Returns `None` if it is not a resumable stream.
    /// `is_relayed` means that the client is another node.
    pub fn begin(request: &[u8], response: &[u8], closes: bool, is_relayed: bool) -> Option<Self> {
        let (request_head, received) = (head::parse(request).ok()??, read_head(response)?);
        let protocol = match received.status {
            101 => Protocol::WebSocket(Box::new(WebSocketProxy::new(is_relayed))),
            200 if received.is_chunked => {
                Protocol::Events(EventProxy::of(&header_value(response, "content-type")?, is_relayed)?)
            }
            _ => return None,
        };
        let mut position = StreamPosition::default();
        if let Some(FastRoute::Fetch(topic)) = route(&request_head) {
            position.is_topic = true;
            position.entries = cursor::decode(&header_value(response, "sprawl-cursor")?).ok()?;
            position.is_single = position.entries.len() == 1 && !is_pattern(&topic);
            position.left = Fetch::parse(request_head.query, None, 0).ok()?.limit;
        } else if !is_pull(&request_head) {
            return None;
        }
        Some(Self {
            request: request.into(),
            position,
            protocol,
            stage: Stage::Streaming,
            closes,
            lost_ns: None,
            requested_ns: i64::MIN,
        })
    }

    /// Passes upstream bytes to the client. The result is as for [`ResponseParser::pass`].
    pub fn pass(&mut self, data: &[u8], out: &mut Vec<u8>) -> Option<(usize, ParseStatus)> {
        let whole = if self.closes { ParseStatus::Last } else { ParseStatus::Complete };
        let (parser, status) = match (&mut self.stage, &mut self.protocol) {
            (Stage::Streaming, Protocol::Events(events)) => {
                let progress = events.pass(data, &mut self.position, out)?;
                return Some((progress.consumed, if progress.done { whole } else { ParseStatus::More }));
            }
            (Stage::Streaming, Protocol::WebSocket(socket)) => {
                socket.pass_from_upstream(data, &mut self.position, out);
                return Some((data.len(), ParseStatus::More));
            }
            (Stage::Lost, _) => return Some((data.len(), ParseStatus::More)),
            (Stage::Resuming { parser, status }, _) => (parser, status),
        };
        let mut received = Vec::new();
        let (used, passed) = parser.pass(data, false, &mut received)?;
        if *status == 0 && !received.is_empty() {
            *status = read_head(&received)?.status;
            if matches!(*status, 101 | 200) {
                self.stage = Stage::Streaming;
                match &mut self.protocol {
                    Protocol::Events(events) => events.resume(),
                    Protocol::WebSocket(socket) => socket.resume(),
                }
                return Some((used, ParseStatus::More));
            }
        }
        if passed == ParseStatus::More {
            return Some((used, passed));
        }
        if *status >= 500 {
            // A server error may be temporary, so retry.
            self.stage = Stage::Lost;
            return Some((used, ParseStatus::More));
        }
        // A permanent error, such as a deleted topic. The client sees it when it reconnects.
        Some((used, if self.end(out) { whole } else { ParseStatus::Last }))
    }

    /// Ends the stream cleanly. Returns true if the connection can be reused.
    fn end(&self, out: &mut Vec<u8>) -> bool {
        match &self.protocol {
            Protocol::Events(_) => crate::http::response::end_chunks(out),
            Protocol::WebSocket(socket) => socket.close_for_restart(out),
        }
        matches!(self.protocol, Protocol::Events(_))
    }

    /// Handles an upstream failure. Returns false if the stream is complete or cannot be resumed.
    pub fn interrupt(&mut self, now_ns: i64, out: &mut Vec<u8>) -> bool {
        // An upstream that fails right after resuming does not restart the timeout.
        let has_lasted =
            matches!(self.stage, Stage::Streaming) && now_ns.saturating_sub(self.requested_ns) >= STABLE_NS;
        if has_lasted || self.lost_ns.is_none() {
            self.lost_ns = Some(now_ns);
        }
        self.stage = Stage::Lost;
        self.position.labelled = None;
        let is_complete = self.position.left == Some(0);
        match &mut self.protocol {
            Protocol::Events(events) => {
                events.interrupt();
                if is_complete {
                    crate::http::response::end_chunks(out);
                }
                !is_complete
            }
            Protocol::WebSocket(socket) if is_complete => {
                socket.close_normally(out);
                false
            }
            Protocol::WebSocket(socket) => socket.interrupt(self.position.is_topic, out),
        }
    }

    /// Returns true for a subscription's SSE or NDJSON stream.
    pub const fn is_subscription_stream(&self) -> bool {
        !self.position.is_topic && matches!(self.protocol, Protocol::Events(_))
    }

    /// Returns true if a resume request must be sent.
    pub const fn is_lost(&self) -> bool {
        matches!(self.stage, Stage::Lost)
    }

    /// Builds the resume request for a stream opened at `requested_ns`. Returns `None`, closing any
    /// WebSocket, if the outage has lasted too long or the position does not fit in a cursor.
    pub fn next_request(&self, requested_ns: i64, now_ns: i64, out: &mut Vec<u8>) -> Option<Vec<u8>> {
        let is_late = self.lost_ns.is_some_and(|lost_ns| now_ns >= lost_ns + LEADER_PAUSE_NS);
        let rest = if is_late { None } else { self.request_from_place(requested_ns) };
        if let (None, Protocol::WebSocket(socket)) = (&rest, &self.protocol) {
            socket.close_for_restart(out);
        }
        rest
    }

    fn request_from_place(&self, requested_ns: i64) -> Option<Vec<u8>> {
        let StreamPosition { is_topic, entries, id, left, .. } = &self.position;
        if !is_topic {
            return Some(self.request.to_vec());
        }
        let request_head = head::parse(&self.request).ok()??;
        let cursor = if id.is_empty() { cursor::try_encode(entries).ok()? } else { id.clone() };
        let limit = left.map_or_else(String::new, |left| format!("limit={left}"));
        Some(resume_request(&request_head, requested_ns, &limit, &cursor))
    }

    /// Records that a resume request was sent.
    pub fn begin_resume(&mut self, now_ns: i64) {
        self.requested_ns = now_ns;
        self.stage = Stage::Resuming { parser: ResponseParser::default(), status: 0 };
    }

    /// Returns the frames that restore WebSocket state on a new upstream, once per handshake.
    pub fn take_replay(&mut self) -> Option<Vec<u8>> {
        match &mut self.protocol {
            Protocol::WebSocket(socket) => socket.take_replay(),
            Protocol::Events(_) => None,
        }
    }

    /// Tracks client input and appends the bytes for the upstream to `out`.
    pub fn pass_from_client(&mut self, input: &[u8], out: &mut Vec<u8>) {
        match &mut self.protocol {
            Protocol::WebSocket(socket) => socket.pass_from_client(input, out),
            Protocol::Events(_) => out.extend_from_slice(input),
        }
    }
}
