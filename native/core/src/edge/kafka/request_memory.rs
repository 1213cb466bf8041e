//! Charges a connection's large requests to the node's memory budgets. A request that does not fit
//! waits, with the rest of its bytes in the socket.
//!
//! Separate budgets cover the missing input of a request, the requests that are being served, and Fetch
//! requests that wait for records. A request with an input permit can always be completed, so partial
//! requests cannot deadlock. Produce needs no other permit.

use super::step::Step;
use crate::edge::Edge;
use crate::edge::fair_budget::{Client, Permit};
use crate::edge::reservation::SMALL_BODY_BYTES;
use crate::limits::{ACTIVE_REQUEST_BYTES_MAX, BUFFERED_BYTES_MAX};

/// An estimate of the size of a decoded request and its response, relative to the encoded request.
const DECODED_SIZE_FACTOR: usize = 16;
/// Twice the request timeout of most clients. A connection that is not read cannot detect a disconnect.
const WAIT_NS_MAX: i64 = 60_000_000_000;
/// How long a request may hold an input permit. Other requests wait for longer than this.
const INPUT_PERMIT_NS_MAX: i64 = WAIT_NS_MAX / 2;
/// A request polls less often the further back it is in the queue.
const POLL_NS_MIN: i64 = 10_000_000;
const POLL_NS_PER_POSITION: i64 = 2_000_000;
const POLL_NS_MAX: i64 = 1_000_000_000;

/// Returns whether a large request needs a permit before more of it is read.
#[must_use]
pub fn is_memory_low(edge: &Edge) -> bool {
    edge.buffered() > BUFFERED_BYTES_MAX / 3
}

/// The permits of one connection.
#[derive(Default)]
pub(super) struct RequestMemory {
    input: Permit,
    active: Permit,
    fetch: Permit,
    /// The size of the large request that the driver is serving, or 0.
    active_bytes: usize,
    waiting_since_ns: Option<i64>,
    input_granted_ns: Option<i64>,
}

impl RequestMemory {
    /// Reserves the bytes that a request still needs, or returns how to wait for them.
    pub fn reserve_input(
        &mut self,
        edge: &mut Edge,
        client: Client,
        bytes: usize,
        now_ns: i64,
    ) -> Option<Step> {
        if let Err(position) = edge.kafka_requests.input.acquire(&mut self.input, client, bytes) {
            return Some(self.wait(edge, position, "buffered_bytes_max", now_ns));
        }
        let is_overdue = now_ns - *self.input_granted_ns.get_or_insert(now_ns) >= INPUT_PERMIT_NS_MAX;
        is_overdue.then(|| Step::Close("a large request arrives too slowly while memory is short".into()))
    }

    pub fn has_input_permit(&self) -> bool {
        self.input_granted_ns.is_some()
    }

    pub fn release_input(&mut self, edge: &mut Edge) {
        edge.kafka_requests.input.release(&mut self.input);
        (self.waiting_since_ns, self.input_granted_ns) = (None, None);
    }

    /// Reserves the memory to serve a request of `size` bytes, or returns how to wait for it.
    pub fn reserve_active(
        &mut self,
        edge: &mut Edge,
        client: Client,
        size: usize,
        now_ns: i64,
    ) -> Option<Step> {
        if size > SMALL_BODY_BYTES {
            // The limit on items bounds the overhead of decoding.
            let bytes = (size * DECODED_SIZE_FACTOR).min(ACTIVE_REQUEST_BYTES_MAX / 4).max(size);
            if let Err(position) = edge.kafka_requests.active.acquire(&mut self.active, client, bytes) {
                return Some(self.wait(edge, position, "active_request_bytes_max", now_ns));
            }
            self.active_bytes = size;
        }
        None
    }

    /// Reserves the memory of a Fetch while it waits for records. Returns false if it does not fit.
    pub fn try_reserve_fetch(&mut self, edge: &mut Edge, client: Client, size: usize) -> bool {
        if size <= SMALL_BODY_BYTES {
            return true;
        }
        self.active_bytes = size;
        edge.kafka_requests.fetches.try_acquire(&mut self.fetch, client, size)
    }

    /// Stops charging the request that the driver is serving, if it is small without `bytes`.
    pub fn discount_active(&mut self, edge: &mut Edge, bytes: usize) {
        if self.active_bytes.saturating_sub(bytes) <= SMALL_BODY_BYTES {
            self.release_active(edge);
        }
    }

    /// Frees the memory of a request that has been served. One that waits keeps its position.
    #[inline]
    pub fn release_active(&mut self, edge: &mut Edge) {
        if std::mem::take(&mut self.active_bytes) > 0 {
            edge.kafka_requests.active.release(&mut self.active);
            edge.kafka_requests.fetches.release(&mut self.fetch);
        }
    }

    pub fn release_all(&mut self, edge: &mut Edge) {
        self.release_input(edge);
        edge.kafka_requests.active.release(&mut self.active);
        edge.kafka_requests.fetches.release(&mut self.fetch);
    }

    fn wait(&mut self, edge: &Edge, position: usize, limit: &str, now_ns: i64) -> Step {
        if now_ns - *self.waiting_since_ns.get_or_insert(now_ns) >= WAIT_NS_MAX {
            return Step::Close(format!("a request timed out waiting for memory; {limit} is reached"));
        }
        // Each waiting connection has one read buffered, which can be large with TLS.
        if edge.buffered() > 2 * BUFFERED_BYTES_MAX {
            return Step::Close("the requests that wait for memory exceed buffered_bytes_max".into());
        }
        Step::Pause((POLL_NS_MIN + position as i64 * POLL_NS_PER_POSITION).min(POLL_NS_MAX))
    }
}
