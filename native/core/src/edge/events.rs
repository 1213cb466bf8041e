//! Events and lines on their way through this node: what passes ends with a whole one.
//!
//! In: chunks of another node's answer. Out: chunks for the client, and where they have come to. Invariant: no event passes in
//! parts. Design: `docs/design/forwarding.md`.

use super::lasting::{Place, HELD_BYTES_MAX};
use crate::http::chunked::{Decoder, Progress};
use crate::http::response;
use crate::limits::WRITE_BUFFER_BYTES_MAX;
use memchr::{memchr, memmem};

/// A stream of them.
#[derive(Debug)]
pub(super) struct Events {
    is_sse: bool,
    decoder: Decoder,
    /// One without its end.
    held: Vec<u8>,
}

impl Events {
    /// Those of a content type; `None` for another one.
    pub fn of(content_type: &str) -> Option<Self> {
        let is_sse = content_type.starts_with("text/event-stream");
        let is_known = is_sse || content_type.starts_with("application/x-ndjson");
        let begun = || Self { is_sse, decoder: Decoder::new(), held: Vec::new() };
        is_known.then(begun)
    }

    /// Another node gives them from now on.
    pub fn go_on(&mut self) {
        self.decoder = Decoder::new();
    }

    /// Nobody does.
    pub fn break_off(&mut self) {
        self.held = Vec::new();
    }

    /// Passes on those that are whole; `None` for what is none.
    pub fn pass(&mut self, data: &[u8], place: &mut Place, out: &mut Vec<u8>) -> Option<Progress> {
        // An end may be cut: look again from a byte before what is new.
        let from = self.held.len().saturating_sub(1);
        let progress = self.decoder.decode(data, &mut self.held, usize::MAX).ok()?;
        let whole =
            memmem::rfind(&self.held[from..], self.end()).map_or(0, |at| from + at + self.end().len());
        self.let_go(if progress.done { self.held.len() } else { whole }, place, out);
        if progress.done {
            response::end_chunks(out);
        }
        (self.held.len() <= HELD_BYTES_MAX).then_some(progress)
    }

    const fn end(&self) -> &'static [u8] {
        if self.is_sse {
            b"\n\n"
        } else {
            b"\n"
        }
    }

    fn let_go(&mut self, length: usize, place: &mut Place, out: &mut Vec<u8>) {
        if length > 0 {
            self.follow(&self.held[..length], place);
            response::chunk(out, &self.held[..length]);
            self.held.drain(..length);
            self.held.shrink_to(WRITE_BUFFER_BYTES_MAX);
        }
    }

    fn follow(&self, mut events: &[u8], place: &mut Place) {
        while !events.is_empty() {
            let length = memmem::find(events, self.end()).map_or(events.len(), |at| at + self.end().len());
            let (event, rest) = events.split_at(length);
            events = rest;
            if self.follow_one(event, place) {
                place.count(1);
            }
        }
    }

    /// Whether it is a message.
    fn follow_one(&self, event: &[u8], place: &mut Place) -> bool {
        if !self.is_sse {
            return place.follow_object(event);
        }
        let Some(named) = event.strip_prefix(b"id: ") else { return false };
        let (id, event) = named.split_at(memchr(b'\n', named).unwrap_or(named.len()));
        place.follow_id(id);
        event.starts_with(b"\nevent: message\n")
    }
}
