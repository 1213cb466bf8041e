//! Proxies an SSE or NDJSON stream. Only complete events are passed to the client.

use super::stream_position::{PARTIAL_BYTES_MAX, StreamPosition};
use crate::http::chunked::{Decoder, Progress};
use crate::http::response;
use crate::limits::WRITE_BUFFER_BYTES_MAX;
use memchr::memchr;
use memchr::memmem;

/// Reassembles the events of a chunked upstream response.
#[derive(Debug)]
pub struct EventProxy {
    is_sse: bool,
    /// Whether the client is another proxy, which also needs the labels.
    is_relayed: bool,
    decoder: Decoder,
    /// The incomplete last event.
    buffer: Vec<u8>,
}

impl EventProxy {
    /// Creates a proxy for SSE or NDJSON. Returns `None` for other content types.
    pub fn of(content_type: &str, is_relayed: bool) -> Option<Self> {
        let is_sse = content_type.starts_with("text/event-stream");
        let is_known = is_sse || content_type.starts_with("application/x-ndjson");
        let begun = || Self { is_sse, is_relayed, decoder: Decoder::new(), buffer: Vec::new() };
        is_known.then(begun)
    }

    /// Prepares for the response of a new upstream.
    pub fn resume(&mut self) {
        self.decoder = Decoder::new();
    }

    /// Discards the partial event after an upstream failure.
    pub fn interrupt(&mut self) {
        self.buffer = Vec::new();
    }

    /// Appends complete events to `out`. Returns `None` for invalid chunks or an oversized event.
    pub fn pass(
        &mut self,
        data: &[u8],
        position: &mut StreamPosition,
        out: &mut Vec<u8>,
    ) -> Option<Progress> {
        // The delimiter may span two reads, so rescan the last byte.
        let from = self.buffer.len().saturating_sub(1);
        let progress = self.decoder.decode(data, &mut self.buffer, usize::MAX).ok()?;
        let whole = memmem::rfind(&self.buffer[from..], self.delimiter())
            .map_or(0, |at| from + at + self.delimiter().len());
        self.flush(if progress.done { self.buffer.len() } else { whole }, position, out);
        if progress.done {
            response::end_chunks(out);
        }
        (self.buffer.len() <= PARTIAL_BYTES_MAX).then_some(progress)
    }

    const fn delimiter(&self) -> &'static [u8] {
        if self.is_sse { b"\n\n" } else { b"\n" }
    }

    fn flush(&mut self, length: usize, position: &mut StreamPosition, out: &mut Vec<u8>) {
        if length > 0 {
            self.pass_events(&self.buffer[..length], position, out);
            self.buffer.drain(..length);
            self.buffer.shrink_to(WRITE_BUFFER_BYTES_MAX);
        }
    }

    /// Advances the position past complete events, and appends them to `out` without the labels.
    fn pass_events(&self, events: &[u8], position: &mut StreamPosition, out: &mut Vec<u8>) {
        let mut write = |bytes: &[u8]| {
            if !bytes.is_empty() {
                response::chunk(out, bytes);
            }
        };
        let (mut unwritten, mut start) = (0, 0);
        while start < events.len() {
            let end = memmem::find(&events[start..], self.delimiter())
                .map_or(events.len(), |at| start + at + self.delimiter().len());
            if self.follow_one(&events[start..end], position) {
                position.count(1);
            } else if position.follow_label(&events[start..end]) && !self.is_relayed {
                write(&events[unwritten..start]);
                unwritten = end;
            }
            start = end;
        }
        write(&events[unwritten..]);
    }

    /// Advances the position past one event. Returns true if it is a message.
    fn follow_one(&self, event: &[u8], position: &mut StreamPosition) -> bool {
        if !self.is_sse {
            return position.follow_object(event);
        }
        let Some(named) = event.strip_prefix(b"id: ") else { return false };
        let (id, event) = named.split_at(memchr(b'\n', named).unwrap_or(named.len()));
        position.follow_id(id);
        event.starts_with(b"\nevent: message\n")
    }
}
