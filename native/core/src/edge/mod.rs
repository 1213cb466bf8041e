//! The HTTP server as a state machine without I/O. The driver (`sprawl/_hot`) passes in the bytes
//! of a connection and gets back response bytes and the next [`Step`].
//!
//! Publishes and topic reads are served here (the fast path). Any other request is handed to the
//! driver complete and size-limited. Responses stay in request order because a connection parses
//! nothing while the driver is producing a response.
//!
//! A request passes through these modules. Each depends only on those listed after it.
//!
//! 1. `upstream_events`, `receive`: entry points for the driver
//! 2. `dispatch`, `ndjson`, `guard`: request framing, limits and access checks
//! 3. `forward`, `routing`, `publish_routing`, `subscription_routing`, `read_barrier`: which node
//!    serves it, and when
//! 4. `publish`, `read`, `lookup`: local handlers
//! 5. `state`, `connection`, `session`, `proxy`: shared, per-connection and per-upstream state
//! 6. `fetch`, `reader`, `encode`: reading and encoding messages
//!
//! See `docs/design/http.md`.

pub mod admission;
mod connection;
pub mod cors;
mod dispatch;
pub mod divergence;
pub mod encode;
pub mod encode_cache;
mod exchange;
pub mod fetch;
mod forward;
mod guard;
pub mod kafka;
pub mod latency;
pub mod lookup;
mod ndjson;
pub mod page;
pub mod position;
mod proxy;
mod publish;
mod publish_options;
mod publish_routing;
mod read;
mod read_barrier;
pub mod reader;
mod receive;
mod request;
mod route;
mod routing;
mod session;
mod state;
mod stats;
mod subscription_routing;
pub mod time;
mod upstream_events;
mod warnings;

pub use connection::{Connection, PendingRead, RequestPhase, Step};
pub use exchange::Exchange;
pub use proxy::split::{Split, SubRequest};
pub use publish_options::{level, PublishOptions};
pub use read::Progress;
pub use request::Request;
pub use session::{Credential, Denied, Verdict};
pub use state::Edge;
pub use stats::Stats;
pub use warnings::Warnings;
