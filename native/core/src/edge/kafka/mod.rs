//! Kafka framing, Produce and Fetch as a state machine without I/O. Other requests are passed to
//! the driver (`sprawl/kafka`) complete and size-limited. See `docs/design/kafka.md`.

mod connection;
mod error;
mod fetch;
mod offsets;
mod partition;
mod produce;
mod records;
mod wire;

pub use connection::{Connection, Step};
pub use error::ErrorCode;
pub use fetch::Fetch;
pub use offsets::OffsetSearch;
