//! The Kafka error codes that native code returns.

use crate::problem::Code;

/// A Kafka error code, under its name in the protocol specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
#[allow(missing_docs)]
pub enum ErrorCode {
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    NotLeaderOrFollower = 6,
    MessageTooLarge = 10,
    InvalidTopic = 17,
    NotEnoughReplicas = 19,
    InvalidRequiredAcks = 21,
    TopicAuthorizationFailed = 29,
    InvalidTimestamp = 32,
    OutOfOrderSequenceNumber = 45,
    InvalidProducerEpoch = 47,
    KafkaStorageError = 56,
    FetchSessionIdNotFound = 70,
    InvalidFetchSessionEpoch = 71,
    FencedLeaderEpoch = 74,
    UnknownLeaderEpoch = 75,
    UnsupportedCompressionType = 76,
    InvalidRecord = 87,
    UnknownTopicId = 100,
    FetchSessionTopicIdError = 106,
}

impl ErrorCode {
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
            Code::StorageFull => Self::KafkaStorageError,
            Code::UnsupportedMediaType => Self::UnsupportedCompressionType,
            _ if code.retryable() => Self::NotEnoughReplicas,
            _ => Self::InvalidRecord,
        }
    }
}
