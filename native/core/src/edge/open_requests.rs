//! What a connection's requests in progress read or write, so that a change of rights ends only the
//! ones that it forbids.

use super::request::route::{FastRoute, IMPORT, is_media_type, reads_messages};
use crate::http::{Framing, Head, Known};

/// Different reads that one connection may pipeline.
const LISTED_MAX: usize = 16;

/// A read or a streaming publish.
#[derive(Debug)]
pub struct OpenRequest {
    /// A topic or pattern, or the URL path of any other read.
    pub target: String,
    /// Whether the response has messages.
    pub reads: bool,
    /// Whether the client can publish.
    pub writes: bool,
}

/// The last request, and any that had no response when it arrived.
#[derive(Debug, Default)]
pub struct OpenRequests {
    /// The requests that can last indefinitely.
    pub listed: Vec<OpenRequest>,
    /// Whether there is any other request.
    pub has_others: bool,
}

impl OpenRequests {
    /// Records an admitted request. Returns false if it must wait for the earlier ones.
    #[inline]
    pub(super) fn add(&mut self, head: &Head<'_>, route: Option<&FastRoute<'_>>, is_pipelined: bool) -> bool {
        let request = match route {
            Some(FastRoute::Fetch(topic)) => Some((&**topic, true, head.upgrade_websocket)),
            Some(FastRoute::Publish(topic))
                if head.framing == Framing::Chunked
                    && !is_media_type(head.get(Known::ContentType), IMPORT) =>
            {
                Some((&**topic, false, true))
            }
            None if reads_messages(head) => Some((head.path, true, false)),
            _ => None,
        };
        let is_same = |it: &OpenRequest| request == Some((&it.target, it.reads, it.writes));
        if !is_pipelined {
            self.listed.retain(is_same);
            self.has_others = false;
        }
        match request {
            None => self.has_others = true,
            Some(_) if self.listed.iter().any(is_same) => {}
            Some(_) if self.listed.len() >= LISTED_MAX => return false,
            Some((target, reads, writes)) => {
                self.listed.push(OpenRequest { target: target.into(), reads, writes });
            }
        }
        true
    }
}
