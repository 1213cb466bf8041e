//! Key compaction: finds obsolete records and removes them from log entries.
//! `sprawl/log/compaction/` has the rules and runs the passes.

mod entry;
mod key_index;

pub(crate) use entry::compact_entry;
pub use entry::{erase_entry, remove_offsets};
pub use key_index::{KeyIndex, ScanSummary};
