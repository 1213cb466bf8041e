//! Admits dead letters and redriven copies that their added headers take over a limit.

use super::Log;
use crate::batch::{self, headers_fit, is_broker_header, RecordRef, BROKER_HEADERS_BYTES_MAX};
use crate::problem::{Code, Problem};

impl Log {
    /// Allows a record that is within the header limits only without the broker's headers.
    ///
    /// # Errors
    /// `not_available` while a member of the cluster cannot read such a record.
    #[cold]
    pub(super) fn admit_extra_headers(&self) -> Result<(), Problem> {
        if self.has_members_without_extra_headers {
            let detail = "a dead letter above the header limits cannot be stored until every node of the cluster is upgraded";
            return Err(Problem::new(Code::NotAvailable, detail));
        }
        self.require_header_format();
        Ok(())
    }

    /// Raises the log format if a replicated record is above the header limits.
    #[inline]
    pub(super) fn note_extra_headers(&self, record: &RecordRef<'_>) {
        let add =
            |(count, bytes), (name, value): (&[u8], &[u8])| (count + 1, bytes + name.len() + value.len());
        let (count, bytes) = record.headers.fold((0, 0), add);
        if !headers_fit(count, bytes) {
            self.require_header_format();
        }
    }

    /// Returns the size by which a verified batch is admitted. A copy may exceed the memory tier's
    /// limit for one batch by the headers that the broker added.
    #[inline]
    pub(super) fn admitted_size(&self, bytes: &[u8], size: usize) -> usize {
        let size_max = self.setup.memory_bytes_max / 4;
        if size > size_max && size <= size_max + BROKER_HEADERS_BYTES_MAX && is_copy(bytes) {
            size_max
        } else {
            size
        }
    }
}

/// Returns `true` if a batch starts with a dead letter or a redriven copy.
#[cold]
fn is_copy(bytes: &[u8]) -> bool {
    let mut scratch = Vec::new();
    let first = batch::records(bytes, &mut scratch).ok().and_then(|mut records| records.next()?.ok());
    first.is_some_and(|record| record.headers.into_iter().any(|(name, _)| is_broker_header(name)))
}
