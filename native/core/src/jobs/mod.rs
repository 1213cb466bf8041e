//! Finds the records of a job by any of its ids: its message, dead letters, redriven copies and history.
//!
//! `search` reads the positions that the indexes name, and `record` interprets what is stored there.
//! `failures` counts the failures of tasks in the same indexes.
//! `sprawl/broker/search/` does the I/O.
//!
//! These are ordinary records of topics, so they need no replication, backup, erasure or disk budget of their
//! own, and a subscription without a history stores nothing for a job.

mod failures;
mod record;
mod search;

pub use failures::{FailureCounter, Tally, TaskFailures};
pub use record::{JobRecord, RecordKind, visit_ended_jobs};
pub use search::JobSearch;
