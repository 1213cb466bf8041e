//! Converts log windows to Parquet segments for the cloud tier, and back. See
//! `docs/design/cloud.md`.
//!
//! This module does no I/O. The same input produces the same bytes and, within one leader epoch,
//! the same object keys. Records round-trip exactly, including offsets, header order, times, TTL,
//! content type, idempotency key and producer fields. Data is checked against the manifest before
//! it is decoded.
//!
//! `schema` has the columns, `writer_properties` sets their encodings, and `write` builds the
//! files.
//!
//! It uses the `parquet` crate. pyarrow would make the installation far larger, and would still
//! need the batches decoded and sorted first.

mod checksums;
mod column_chunks;
mod columns;
mod expiry_runs;
mod footer_statistics;
mod manifest;
mod manifest_parts;
mod manifest_trim;
mod page_compression;
mod read;
mod removal;
mod schema;
#[cfg(test)]
mod tests;
mod value_column;
mod write;
mod writer_properties;

pub use checksums::{DigestAlgorithm, FileDigest, crc32c};
pub use footer_statistics::RowGroupSpan;
pub use manifest::{Cover, Group, Located, Manifest, PartitionRange, Seek};
pub use manifest_parts::SlotParts;
pub use manifest_trim::PartitionEnds;
pub use read::{ColdPage, page};
pub use removal::{GroupUsage, Removal, Removals};
pub use write::merge::{Merge, MergeTarget};
pub use write::rewrite::{ObsoleteOffsets, rewrite};
pub use write::{Bounds, Segment, Segments, Topic, UploadContext, build, build_replicated};

use crate::problem::{Code, Problem};

/// Version of the file format and naming scheme. Readers accept the current and the previous
/// version.
pub const VERSION: u8 = 1;

/// A function that a build calls between chunks of work. It may sleep to pace the build.
pub type YieldPoint<'a> = &'a (dyn Fn() + Sync);

/// An error for an invalid segment, manifest or input window.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentError {
    /// Description of the failure, with the limit and the offending value.
    pub reason: String,
}

impl SegmentError {
    #[cold]
    fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

impl std::fmt::Display for SegmentError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for SegmentError {}

impl From<parquet::errors::ParquetError> for SegmentError {
    #[cold]
    fn from(error: parquet::errors::ParquetError) -> Self {
        Self::new(error.to_string())
    }
}

impl From<SegmentError> for Problem {
    fn from(error: SegmentError) -> Self {
        Problem::new(Code::LogDamaged, error.reason)
    }
}
