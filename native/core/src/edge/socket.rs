//! A WebSocket on its way through this node (RFC 6455, RFC 7692).
//!
//! In: the frames of its client and of the node that serves it. Out: the same ones, each whole before it passes, and once that node is
//! lost what the two sides have to know: a problem for each command without an answer, and the credit that is left. Invariants: nothing
//! is given without credit but what overdraws it; no command is sent twice. Design: `docs/design/forwarding.md`.

use super::encode::write_frame;
use super::lasting::{Place, HELD_BYTES_MAX};
use crate::credit::{Allowance, CREDIT_MAX};
use crate::http::response::{write_problem, Refusal};
use crate::limits::WRITE_BUFFER_BYTES_MAX;
use crate::problem::{Code, Outcome, Problem};
use serde_json::{json, Value};

const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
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
            is_last: first & 0x80 != 0,
            is_packed: first & 0x40 != 0,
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
    /// Passes on those that are whole or above `held_max`, each seen once.
    fn pass(&mut self, data: &[u8], held_max: usize, out: &mut Vec<u8>, mut see: impl FnMut(Frame<'_>)) {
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
            see(frame);
            self.left = frame.length.saturating_sub(there);
            end += frame.length.min(there);
        }
        out.extend_from_slice(&self.held[..end]);
        self.held.drain(..end);
        if end > 0 {
            self.held.shrink_to(WRITE_BUFFER_BYTES_MAX);
        }
    }
}

/// What is known of both sides.
#[derive(Debug, Default)]
pub(super) struct Socket {
    given: Frames,
    heard: Frames,
    allowance: Allowance,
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
    /// Passes on what the other node gives.
    pub fn give(&mut self, data: &[u8], place: &mut Place, out: &mut Vec<u8>) {
        let mut given = std::mem::take(&mut self.given);
        given.pass(data, HELD_BYTES_MAX, out, |frame| {
            let is_message = match frame.opcode {
                // Messages are shared by those who read them, and so never packed.
                TEXT if !frame.is_packed && place.follow_object(frame.payload) => true,
                TEXT if !frame.payload.starts_with(b"{\"gap\"") => {
                    self.unanswered = self.unanswered.saturating_sub(1);
                    false
                }
                BINARY => {
                    self.is_unclear |= !place.follow_batch(frame.payload);
                    true
                }
                CLOSE => {
                    self.is_over = true;
                    false
                }
                PONG => {
                    self.ping = None;
                    false
                }
                _ => false,
            };
            if is_message {
                place.count(1);
                self.allowance.spend(1, frame.length as u64);
            }
        });
        self.given = given;
    }

    /// Passes on what the client says.
    pub fn hear(&mut self, data: &[u8], out: &mut Vec<u8>) {
        let mut heard = std::mem::take(&mut self.heard);
        // A command that is cut gets a problem, so a client cannot have this node keep much.
        heard.pass(data, WRITE_BUFFER_BYTES_MAX, out, |frame| match frame.opcode {
            TEXT | BINARY => {
                if let Some((messages, bytes)) = grant_of(&frame) {
                    self.allowance.grant(messages, bytes);
                } else {
                    self.unanswered += 1;
                    // It may be credit.
                    self.is_unclear |= !frame.is_last;
                }
            }
            CLOSE => self.is_over = true,
            PING => self.ping = Some(frame.unmasked()),
            _ => {}
        });
        self.heard = heard;
    }

    /// The other node is gone: the client learns what it has to. `false` when nobody can go on. What is asked of a topic is to publish,
    /// of a subscription to settle.
    pub fn break_off(&mut self, is_topic: bool, out: &mut Vec<u8>) -> bool {
        self.given.held.clear();
        if self.is_unclear || self.is_over || self.given.left > 0 {
            self.say_goodbye(out);
            return false;
        }
        self.heard.is_void = self.heard.left > 0;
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

    /// Has the client connect again, unless that would be inside another frame or behind a goodbye.
    pub fn say_goodbye(&self, out: &mut Vec<u8>) {
        if self.given.left == 0 && !self.is_over {
            write_frame(out, CLOSE, |out| {
                out.extend_from_slice(&SERVICE_RESTART.to_be_bytes());
                out.extend_from_slice(b"the node that served this was lost: connect again");
            });
        }
    }

    /// Another node serves it from now on.
    pub fn go_on(&mut self) {
        self.greets = true;
    }

    /// What the client still allows, as a frame for a node that does not know it.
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
            let text = json!({ "credit": left }).to_string();
            // Whoever speaks to a server has to mask, if only with nothing: no proxy is between nodes.
            out.extend_from_slice(&[0x80 | TEXT, 0x80 | u8::try_from(text.len()).unwrap_or(125), 0, 0, 0, 0]);
            out.extend_from_slice(text.as_bytes());
        }
        Some(out)
    }
}

/// Messages and bytes that a frame grants; `None` for any other command.
fn grant_of(frame: &Frame<'_>) -> Option<(Option<u64>, Option<u64>)> {
    if frame.opcode != TEXT || !frame.is_last || frame.payload.len() > GRANT_BYTES_MAX {
        return None;
    }
    let mut text = frame.unmasked();
    if frame.is_packed {
        // The end that the sender leaves out (RFC 7692 §7.2.2).
        text.extend_from_slice(&[0, 0, 0xff, 0xff]);
        let mut unpacked = Vec::with_capacity(GRANT_BYTES_MAX);
        let mut inflater = flate2::Decompress::new(false);
        inflater.decompress_vec(&text, &mut unpacked, flate2::FlushDecompress::Sync).ok()?;
        text = unpacked;
    }
    let command: Value = serde_json::from_slice(&text).ok()?;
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
