//! A WebSocket on its way through this node (RFC 6455, RFC 7692).
//!
//! In: the frames of its client and of the node that serves it. Out: the same ones, each whole before it passes, and once that node is
//! lost what the two sides have to know: a problem for each command without an answer, the credit that is left, and the begin of a
//! command in fragments. Invariants: nothing is given without credit but what overdraws it; no command is done twice. Design:
//! `docs/design/forwarding.md`.

use super::encode::{read_label, write_frame};
use super::lasting::{Place, HELD_BYTES_MAX};
use crate::credit::{Allowance, CREDIT_MAX};
use crate::http::response::{write_problem, Refusal};
use crate::json::strip_bom;
use crate::limits::WRITE_BUFFER_BYTES_MAX;
use crate::problem::{Code, Outcome, Problem};
use serde_json::{json, Value};

const LAST: u8 = 0x80;
const PACKED: u8 = 0x40;
const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const NORMAL_CLOSURE: u16 = 1000;
/// "Service restart" of the registry of RFC 6455.
const SERVICE_RESTART: u16 = 1012;
/// Bytes of the longest grant of credit that clients write.
const GRANT_BYTES_MAX: usize = 256;

/// The frames of one side.
#[derive(Debug, Default)]
struct Frames {
    held: Vec<u8>,
    /// Bytes that are missing of a large frame, which passes as it comes.
    left: usize,
    /// These go nowhere: the node that had the others is lost.
    is_void: bool,
}

/// One of them, as far as it is here.
#[derive(Clone, Copy)]
struct Frame<'a> {
    /// The last one of its message.
    is_last: bool,
    is_packed: bool,
    opcode: u8,
    mask: [u8; 4],
    payload: &'a [u8],
    /// Bytes in all.
    length: usize,
}

impl<'a> Frame<'a> {
    /// The one at the start of `bytes`; `None` before its length is there.
    fn at(bytes: &'a [u8]) -> Option<Self> {
        let (first, second) = (*bytes.first()?, *bytes.get(1)?);
        let (size, at) = match second & 0x7f {
            126 => (u64::from(u16::from_be_bytes(*bytes.get(2..)?.first_chunk()?)), 4),
            127 => (u64::from_be_bytes(*bytes.get(2..)?.first_chunk()?), 10),
            short => (u64::from(short), 2),
        };
        let is_masked = second & 0x80 != 0;
        let mask = if is_masked { *bytes.get(at..)?.first_chunk()? } else { [0; 4] };
        let at = if is_masked { at + 4 } else { at };
        let length = usize::try_from(size).unwrap_or(usize::MAX).saturating_add(at);
        Some(Self {
            is_last: first & LAST != 0,
            is_packed: first & PACKED != 0,
            opcode: first & 0x0f,
            mask,
            payload: &bytes[at..length.min(bytes.len())],
            length,
        })
    }

    fn unmasked(&self) -> Vec<u8> {
        self.payload.iter().zip(self.mask.iter().cycle()).map(|(byte, mask)| byte ^ mask).collect()
    }
}

impl Frames {
    /// Shows each to `passes` once it is whole or above `held_max`, and passes it on unless that says no.
    fn pass(
        &mut self,
        data: &[u8],
        held_max: usize,
        out: &mut Vec<u8>,
        mut passes: impl FnMut(Frame<'_>) -> bool,
    ) {
        let (begun, data) = data.split_at(self.left.min(data.len()));
        if !self.is_void {
            out.extend_from_slice(begun);
        }
        self.left -= begun.len();
        self.is_void &= self.left > 0;
        self.held.extend_from_slice(data);
        let mut end = 0;
        while let Some(frame) = Frame::at(&self.held[end..]) {
            let there = self.held.len() - end;
            if frame.length > there && there <= held_max {
                break;
            }
            let start = end;
            self.left = frame.length.saturating_sub(there);
            end += frame.length.min(there);
            if passes(frame) {
                out.extend_from_slice(&self.held[start..end]);
            } else {
                self.is_void = self.left > 0;
            }
        }
        self.held.drain(..end);
        if end > 0 {
            self.held.shrink_to(WRITE_BUFFER_BYTES_MAX);
        }
    }
}

/// A command of which the client has sent some fragments, and not the last one.
#[derive(Debug)]
enum Begun {
    /// Whoever goes on gets these again. `kind` is the first byte of its first frame.
    Kept { kind: u8, payload: Vec<u8> },
    /// It is too large for that, and counts as a command without an answer already.
    Large,
    /// The node that had its begin is lost: the rest goes nowhere.
    Void,
}

/// What is known of both sides.
#[derive(Debug, Default)]
pub(super) struct Socket {
    given: Frames,
    heard: Frames,
    allowance: Allowance,
    begun: Option<Begun>,
    /// The topic id and partition of the batch that comes next.
    label: Option<(u64, u16)>,
    /// Its client is another node, which needs the labels, too.
    is_relayed: bool,
    /// Commands of the client that the other node has not answered.
    unanswered: usize,
    /// The last ping of the client without an answer.
    ping: Option<Vec<u8>>,
    /// One side has said goodbye.
    is_over: bool,
    /// Something was not understood: nobody else can go on.
    is_unclear: bool,
    /// The next node does not know what the client allows.
    greets: bool,
}

impl Socket {
    /// One of which nothing has passed yet.
    pub fn new(is_relayed: bool) -> Self {
        Self { is_relayed, ..Self::default() }
    }

    /// Passes on what the other node gives.
    pub fn give(&mut self, data: &[u8], place: &mut Place, out: &mut Vec<u8>) {
        let mut given = std::mem::take(&mut self.given);
        given.pass(data, HELD_BYTES_MAX, out, |frame| {
            let is_message = match frame.opcode {
                // Messages are shared by those who read them, and so never packed.
                TEXT if !frame.is_packed && place.follow_object(frame.payload) => true,
                TEXT if !frame.payload.starts_with(b"{\"gap\"")
                    && !frame.payload.starts_with(b"{\"cursor\"") =>
                {
                    self.unanswered = self.unanswered.saturating_sub(1);
                    false
                }
                BINARY => {
                    self.is_unclear |= !place.follow_batch(frame.payload, self.label.take());
                    true
                }
                CLOSE => {
                    self.is_over = true;
                    false
                }
                PONG => {
                    if let Some(label) = read_label(frame.payload) {
                        self.label = Some(label);
                        return self.is_relayed;
                    }
                    self.ping = None;
                    false
                }
                _ => false,
            };
            if is_message {
                place.count(1);
                self.allowance.spend(1, frame.length as u64);
            }
            true
        });
        self.given = given;
    }

    /// Passes on what the client says.
    pub fn hear(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let mut heard = std::mem::take(&mut self.heard);
        // A command that is cut gets a problem, so a client cannot have this node keep much.
        heard.pass(data, WRITE_BUFFER_BYTES_MAX, out, |frame| {
            match frame.opcode {
                TEXT | BINARY if frame.is_last && frame.length > GRANT_BYTES_MAX => self.unanswered += 1,
                TEXT | BINARY | CONTINUATION => return self.hear_fragment(&frame),
                CLOSE => self.is_over = true,
                PING => self.ping = Some(frame.unmasked()),
                _ => {}
            }
            true
        });
        self.heard = heard;
    }

    /// Takes a part of a command, which may be all of it; whether the other node is to get it.
    fn hear_fragment(&mut self, frame: &Frame<'_>) -> bool {
        if frame.opcode != CONTINUATION {
            let kind = frame.opcode | if frame.is_packed { PACKED } else { 0 };
            self.begun = Some(Begun::Kept { kind, payload: Vec::new() });
        }
        let passes = !matches!(self.begun, Some(Begun::Void));
        if let Some(Begun::Kept { payload, .. }) = &mut self.begun {
            if frame.length.saturating_add(payload.len()) <= WRITE_BUFFER_BYTES_MAX {
                payload.append(&mut frame.unmasked());
            } else {
                self.unanswered += 1;
                self.begun = Some(Begun::Large);
            }
        }
        if let Some(Begun::Kept { kind, payload }) = self.begun.take_if(|_| frame.is_last) {
            match grant_of(kind, payload) {
                Some((messages, bytes)) => self.allowance.grant(messages, bytes),
                None => self.unanswered += 1,
            }
        }
        passes
    }

    /// The other node is gone: the client learns what it has to. `false` when nobody can go on. What is asked of a topic is to publish,
    /// of a subscription to settle.
    pub fn break_off(&mut self, is_topic: bool, out: &mut Vec<u8>) -> bool {
        self.given.held.clear();
        if self.is_unclear || self.is_over || self.given.left > 0 {
            self.say_goodbye(out);
            return false;
        }
        self.label = None;
        self.heard.is_void = self.heard.left > 0;
        if matches!(self.begun, Some(Begun::Large)) {
            self.begun = Some(Begun::Void);
        }
        if let Some(ping) = self.ping.take() {
            write_frame(out, PONG, |out| out.extend_from_slice(&ping));
        }
        let advice =
            if is_topic { "publish again with the same idempotency_key" } else { "send it again as it is" };
        let detail = format!(
            "the node that served this was lost before it answered; whether it did what was asked is not known, {advice}"
        );
        let problem = Problem::new(Code::LeaderLost, detail);
        for _ in 0..std::mem::take(&mut self.unanswered) {
            write_frame(out, TEXT, |out| {
                out.extend_from_slice(b"{\"problem\":");
                // A message has no head.
                let refusal = Refusal { outcome: Outcome::Unknown, ..Refusal::closing(&[b' '; 29]) };
                write_problem(out, &problem, &refusal);
                out.push(b'}');
            });
        }
        true
    }

    /// Has the client connect again.
    pub fn say_goodbye(&self, out: &mut Vec<u8>) {
        self.close(SERVICE_RESTART, "the node that served this was lost: connect again", out);
    }

    /// Tells the client that it has all that it asked for.
    pub fn say_complete(&self, out: &mut Vec<u8>) {
        self.close(NORMAL_CLOSURE, "nothing will follow", out);
    }

    /// Says nothing where that would be inside another frame or behind a goodbye.
    fn close(&self, code: u16, reason: &str, out: &mut Vec<u8>) {
        if self.given.left == 0 && !self.is_over {
            write_frame(out, CLOSE, |out| {
                out.extend_from_slice(&code.to_be_bytes());
                out.extend_from_slice(reason.as_bytes());
            });
        }
    }

    /// Another node serves it from now on.
    pub fn go_on(&mut self) {
        self.greets = true;
    }

    /// What the client still allows, and what it has begun to say, as frames for a node that does not know it.
    pub fn take_greeting(&mut self) -> Option<Vec<u8>> {
        if !std::mem::take(&mut self.greets) {
            return None;
        }
        let mut out = Vec::new();
        let (messages, bytes) = self.allowance.granted();
        let kinds = [("messages", messages), ("bytes", bytes)];
        let left: serde_json::Map<String, Value> =
            kinds.into_iter().filter_map(|(kind, left)| Some((kind.into(), left?.max(0).into()))).collect();
        if !left.is_empty() {
            write_masked(&mut out, LAST | TEXT, json!({ "credit": left }).to_string().as_bytes());
        }
        if let Some(Begun::Kept { kind, payload }) = &self.begun {
            write_masked(&mut out, *kind, payload);
        }
        Some(out)
    }
}

/// Appends a frame with this first byte, as a client writes it.
fn write_masked(out: &mut Vec<u8>, first: u8, payload: &[u8]) {
    let at = out.len();
    write_frame(out, 0, |out| out.extend_from_slice(payload));
    out[at] = first;
    // Whoever speaks to a server has to mask, if only with nothing: no proxy is between nodes.
    out[at + 1] |= 0x80;
    let mask_at = out.len() - payload.len();
    out.splice(mask_at..mask_at, [0; 4]);
}

/// Messages and bytes that a whole command grants; `None` for any other one.
fn grant_of(kind: u8, mut text: Vec<u8>) -> Option<(Option<u64>, Option<u64>)> {
    // Short fragments grow by being packed; what comes out of them is bounded below.
    if kind & !PACKED != TEXT || (kind == TEXT && text.len() > GRANT_BYTES_MAX) {
        return None;
    }
    if kind & PACKED != 0 {
        // The end that the sender leaves out (RFC 7692 §7.2.2).
        text.extend_from_slice(&[0, 0, 0xff, 0xff]);
        let mut unpacked = Vec::with_capacity(GRANT_BYTES_MAX);
        let mut inflater = flate2::Decompress::new(false);
        inflater.decompress_vec(&text, &mut unpacked, flate2::FlushDecompress::Sync).ok()?;
        text = unpacked;
    }
    let command: Value = serde_json::from_slice(strip_bom(&text)).ok()?;
    let command = command.as_object().filter(|command| command.len() == 1)?;
    let kinds = command.get("credit")?.as_object().filter(|kinds| !kinds.is_empty())?;
    let mut granted = (None, None);
    for (kind, amount) in kinds {
        let amount = amount.as_u64().filter(|amount| *amount <= CREDIT_MAX)?;
        match &**kind {
            "messages" => granted.0 = Some(amount),
            "bytes" => granted.1 = Some(amount),
            _ => return None,
        }
    }
    Some(granted)
}
