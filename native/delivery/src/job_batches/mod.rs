//! Job batches: sets of jobs whose outcomes are counted, and a final job that follows them. They are
//! unrelated to the record batches of `batch`. See `docs/design/outcomes.md#job-batches`.
//!
//! One submission is a *tree*: a job batch and those that are nested in it. Its slot stores all of it.
//!
//! | Module | Job |
//! |---|---|
//! | `tree` | The state machine of one tree. Start here |
//! | `table` | The trees of the slots that a node serves |
//! | `outline`, `submission` | Split a submission into its members, and validate them |
//! | `publication` | The jobs that one transaction publishes |
//! | `report` | Carries the members' outcomes to their tree's slot |
//! | `watch` | Finds members by their offsets |
//! | `format`, `status` | The stored records, and the description of a job batch |

mod format;
mod outline;
mod publication;
pub mod report;
mod status;
mod submission;
mod table;
#[cfg(test)]
mod tests;
mod tree;
mod watch;

pub use format::RecordKey;
pub use publication::{Destination, Publication, TopicLayout, transaction_id_in_slot};
pub use submission::Submission;
pub use table::{Cancellation, Event, Existing, JobBatchTable};
pub use tree::MemberState;
pub use watch::{Source, Watched};

use crate::ids;

/// Separates the id of a tree from the name of a nested job batch.
pub const NESTED_SEPARATOR: char = '~';

/// Returns the slot that stores a job batch, which may be a nested one.
pub fn slot_of_id(id: &str) -> u16 {
    ids::slot_of(split_id(id).0.as_bytes(), 0)
}

/// Splits an id into that of its tree and the name of a nested job batch.
fn split_id(id: &str) -> (&str, Option<&str>) {
    id.split_once(NESTED_SEPARATOR).map_or((id, None), |(root, name)| (root, Some(name)))
}
