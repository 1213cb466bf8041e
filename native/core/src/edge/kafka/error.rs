//! The Kafka error codes that native code returns, and the rejection of a produced batch.

use crate::batch::BatchError;
use crate::problem::{Code, Problem};

/// A Kafka error code, under its name in the protocol specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
#[allow(missing_docs)]
pub enum ErrorCode {
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    ReplicaNotAvailable = 9,
    MessageTooLarge = 10,
    InvalidTopic = 17,
    NotEnoughReplicas = 19,
    NotEnoughReplicasAfterAppend = 20,
    InvalidRequiredAcks = 21,
    TopicAuthorizationFailed = 29,
    InvalidTimestamp = 32,
    UnsupportedVersion = 35,
    InvalidRequest = 42,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    InvalidProducerEpoch = 47,
    InvalidTxnState = 48,
    InvalidProducerIdMapping = 49,
    TransactionalIdAuthorizationFailed = 53,
    KafkaStorageError = 56,
    FetchSessionIdNotFound = 70,
    InvalidFetchSessionEpoch = 71,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    UnsupportedCompressionType = 76,
    InvalidRecord = 87,
    UnknownTopicId = 100,
    FetchSessionTopicIdError = 106,
    TransactionAbortable = 120,
}

impl ErrorCode {
    /// Converts the code of a failed transaction verification. Any other code is retriable.
    pub(super) fn of_verification(code: i16) -> Self {
        let definite = [
            Self::PolicyViolation,
            Self::InvalidProducerEpoch,
            Self::InvalidTxnState,
            Self::InvalidProducerIdMapping,
            Self::TransactionalIdAuthorizationFailed,
            Self::TransactionAbortable,
        ];
        definite.into_iter().find(|it| *it as i16 == code).unwrap_or(Self::NotEnoughReplicas)
    }

    pub(super) fn is_retriable(self) -> bool {
        matches!(
            self,
            Self::CorruptMessage
                | Self::UnknownTopicOrPartition
                | Self::NotLeaderOrFollower
                | Self::NotEnoughReplicas
                | Self::KafkaStorageError
        )
    }
}

impl From<Code> for ErrorCode {
    /// Maps the error of a publish, so that clients retry exactly those that are temporary.
    fn from(code: Code) -> Self {
        match code {
            Code::BadChecksum => Self::CorruptMessage,
            Code::TopicNotFound => Self::UnknownTopicOrPartition,
            Code::NoLeader | Code::Draining => Self::NotLeaderOrFollower,
            Code::TooLarge => Self::MessageTooLarge,
            Code::InvalidTopic => Self::InvalidTopic,
            Code::SequenceGap | Code::SequenceTooOld => Self::OutOfOrderSequenceNumber,
            Code::ProducerFenced => Self::InvalidProducerEpoch,
            Code::InvalidTransactionState => Self::InvalidTxnState,
            Code::StorageFull => Self::KafkaStorageError,
            Code::UnsupportedMediaType => Self::UnsupportedCompressionType,
            // Producers can move to a mirror before its promotion.
            _ if code.retryable() || code == Code::MirrorReadOnly => Self::NotEnoughReplicas,
            _ => Self::InvalidRecord,
        }
    }
}

/// Why a produced batch was not appended.
pub(super) struct Rejection {
    pub code: ErrorCode,
    pub message: Option<String>,
    /// The index of each invalid record, and the reason.
    pub records: Vec<(i32, String)>,
    /// Set for backpressure, which delays the request instead of failing it.
    pub retry_ms: Option<i64>,
}

impl Rejection {
    pub fn new(code: ErrorCode, message: String) -> Self {
        Self { message: Some(message), ..code.into() }
    }

    pub fn with_records(self, records: Vec<(i32, String)>) -> Self {
        Self { records, ..self }
    }
}

impl From<BatchError> for Rejection {
    fn from(error: BatchError) -> Self {
        let records = error.record.map(|index| (index, error.reason.clone()));
        Self::from(Problem::from(error)).with_records(records.into_iter().collect())
    }
}

impl From<ErrorCode> for Rejection {
    fn from(code: ErrorCode) -> Self {
        Self { code, message: None, records: Vec::new(), retry_ms: None }
    }
}

impl From<Problem> for Rejection {
    fn from(problem: Problem) -> Self {
        let retry_ms = match problem.code {
            Code::DiskBehind | Code::Busy => Some(5),
            Code::TooManyRequests => Some(100),
            _ => None,
        };
        Self { retry_ms, ..Self::new(problem.code.into(), problem.detail) }
    }
}
