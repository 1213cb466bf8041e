//! Passes the outcomes of delivery attempts to their destinations.
//!
//! An attempt's end and its outcome are one change of the partition's progress, which keeps the outcome
//! until its destination has stored it. Destinations ignore repeats, so a crash neither loses nor
//! duplicates one. Dead letters follow the same rule, with the dead records as their queue.
//!
//! `outcome` and `job` define what is kept, and `history` the records of a history topic.
//! `error_group` decides which errors of a task count as the same one. `purged` finds
//! the records of purged jobs, and the log's `outcome_budget` bounds the queues.
//! `progress/outcome_queues.rs` stores them, `subscription/outcome_router.rs` fills them, and
//! `sprawl/broker/outcomes/` does the I/O. See `docs/design/outcomes.md`.

mod error_group;
mod history;
mod job;
mod outcome;
mod pending;
mod purged;

pub(super) use crate::log::outcome_budget::{BOUNDED, Charge};
pub(super) use history::HistoryEncoder;
pub use history::history_batches;
pub(super) use job::JobSource;
pub use job::{Job, MEMBER_HEADER};
pub use outcome::{Outcome, OutcomeKind, Output, is_valid_output};
pub use pending::PendingOutcomes;
pub(super) use pending::StoredOutcome;
pub use purged::{HistorySearch, PurgedRecords, purged_below};

/// The receiver of a queue of outcomes. Its number is stored.
pub use crate::log::outcome_budget::Destination;
