//! Admits data that needs log format 7: batches beyond the limits of HTTP publishes, and a topic's
//! Kafka settings.

use super::Log;
use crate::batch::{is_copy, Verified, BROKER_HEADERS_BYTES_MAX};
use crate::problem::{Code, Problem};

/// Returns the size of a batch's largest message, for the topic's size limit. A copy is exempt from
/// the limits on keys and headers, and any publisher can send one, so they count here instead.
#[inline]
pub(super) fn message_bytes(bytes: &[u8], verified: &Verified) -> usize {
    if verified.is_extended && is_copy(bytes) {
        // Allow for the broker's headers, and for the key and headers of an HTTP publish.
        verified.value_bytes_max.max(bytes.len().saturating_sub(2 * BROKER_HEADERS_BYTES_MAX))
    } else {
        verified.value_bytes_max
    }
}

impl Log {
    /// Raises the log format for the data that `what` describes.
    ///
    /// # Errors
    /// `not_available` while a member of the cluster cannot read it.
    #[cold]
    pub(super) fn admit_extended(&self, what: &str) -> Result<(), Problem> {
        if self.has_members_below_level_9 {
            let detail = format!("{what} cannot be stored until every node of the cluster is upgraded");
            return Err(Problem::new(Code::NotAvailable, detail));
        }
        self.require_header_format();
        Ok(())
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
