//! The SQS JSON API, as a translation to and from the HTTP API on the client's own connection.
//!
//! The server hands each SQS request to the driver. For the actions on messages, a [`Gateway`] then replaces
//! it with publishes, pulls or acks, and translates their responses. Routing, rights and quotas therefore
//! have no second implementation. See `docs/design/http.md#sqs-gateway`.
//!
//! | Module | Contents |
//! |---|---|
//! | `admission` | The checks of a request before the driver gets it |
//! | `gateway` | The translation on one connection; start here |
//! | `send`, `receive`, `settle` | The actions on messages |
//! | `attributes` | Message attributes as record headers, and their digest |
//! | `moves` | Dead letters as publishes, for a move task |
//! | `fields`, `error` | Shared fields of requests, and errors |

pub(super) mod admission;
mod attributes;
mod error;
mod fields;
mod gateway;
mod moves;
mod receive;
mod send;
mod settle;
#[cfg(test)]
mod tests;

pub use error::ErrorKind;
pub use gateway::{Gateway, Queue, Rejection, region};
pub use moves::{Move, plan_moves};

/// The account in every queue URL and ARN.
pub const ACCOUNT: &str = "000000000000";
/// Marks the requests that a gateway has written. A late ack with it withdraws no dead letter, and the
/// shortest lease of a pull with it ends at once.
pub const MARKER_HEADER: &str = "sqs-gateway";

/// An action on messages. The driver serves the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Send,
    Receive,
    Delete,
    ChangeVisibility,
}

impl Action {
    /// Parses `X-Amz-Target`. The flag is true for a batch.
    fn parse(target: &[u8]) -> Option<(Self, bool)> {
        let name = target.strip_prefix(b"AmazonSQS.")?;
        let (name, is_batch) = name.strip_suffix(b"Batch").map_or((name, false), |name| (name, true));
        let action = match name {
            b"SendMessage" => Self::Send,
            b"ReceiveMessage" if !is_batch => Self::Receive,
            b"DeleteMessage" => Self::Delete,
            b"ChangeMessageVisibility" => Self::ChangeVisibility,
            _ => return None,
        };
        Some((action, is_batch))
    }
}
