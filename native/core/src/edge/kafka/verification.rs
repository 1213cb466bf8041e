//! Pauses a Produce request until the coordinator has confirmed a transaction's new partitions,
//! and that the connection's credential may use the transaction.

use super::error::{ErrorCode, Rejection};
use crate::batch::Header;
use crate::log::{Log, VerificationGuard};
use std::collections::HashMap;

/// The check that the driver makes with a transaction coordinator. If it fails, the driver calls
/// [`super::Connection::reject_verification`] before it continues.
pub struct VerificationRequest {
    /// The transactional id in the Produce request.
    pub transactional_id: String,
    /// The producer id and epoch of the batches.
    pub producer: (i64, i16),
    /// The version of the Produce request.
    pub version: i16,
    /// The topic id, number and slot of each partition.
    pub partitions: Vec<(u64, u16, u16)>,
}

/// The latest check of the current Produce request.
pub(super) struct Verification {
    producer: (i64, i16),
    /// By partition handle. A guard is invalid for any other partition that reuses the handle.
    guards: HashMap<u32, VerificationGuard>,
    failure: Option<(ErrorCode, String)>,
}

/// Whether a transactional batch may be appended.
pub(super) enum Verdict {
    Append(Option<VerificationGuard>),
    Reject(Rejection),
    Verify,
}

impl Verification {
    pub fn new(producer: (i64, i16), guards: HashMap<u32, VerificationGuard>) -> Self {
        Self { producer, guards, failure: None }
    }

    pub fn fail(&mut self, code: ErrorCode, message: String) {
        self.failure = Some((code, message));
    }

    /// Decides about a batch that needs a check, given the `latest` one of its request.
    pub fn verdict(latest: Option<&Self>, log: &Log, handle: u32, header: &Header) -> Verdict {
        let Some(latest) = latest else { return Verdict::Verify };
        if latest.producer != (header.producer_id, header.producer_epoch) {
            let message = "the transactional batches of a request must have one producer id and epoch";
            return Verdict::Reject(Rejection::new(ErrorCode::InvalidRecord, message.into()));
        }
        match (latest.guards.get(&handle), &latest.failure) {
            (Some(_), Some((code, message))) => Verdict::Reject(Rejection::new(*code, message.clone())),
            (Some(&guard), None) if log.is_guard_valid(handle, header.producer_id, guard) => {
                Verdict::Append(Some(guard))
            }
            // A marker arrived during the check. It may belong to the previous transaction.
            _ => Verdict::Verify,
        }
    }
}
