//! Parsers and state machines for requests that another node serves. They do no I/O and do not
//! depend on the connection; `routing::forward` and `server::upstream_events` drive them.
//!
//! `routing` picks the node. The modules here split, retry and resume the requests.

pub mod replica_selection;
pub mod request;
pub mod resume;
pub mod retry;
pub mod split;
mod sse;
mod stream_position;
pub mod upstream;
mod websocket;
