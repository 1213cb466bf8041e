//! Decides which replica serves a partition to a consumer that has a rack (KIP-392).
//!
//! Unlike in Kafka, a follower rejects a Fetch without a rack.

use super::error::ErrorCode;
use super::partition::{led_partition, require_leader};
use crate::edge::Edge;
use crate::read::reader_partition::{ReadPosition, position_at};

/// The log entries that a follower may lack for the leader to send consumers to it.
const SELECTION_LAG_MAX: u64 = 100;
/// The lag at which a follower sends its consumers back. It is higher, so that they do not alternate.
const SERVING_LAG_MAX: u64 = 1_000;

/// A node in the consumer's rack that the consumer can connect to.
#[derive(Clone, Copy)]
pub struct ReplicaCandidate {
    /// Its number in the replication state.
    pub peer: u16,
    /// Its Kafka broker id.
    pub broker_id: i32,
}

/// The role in which this node serves one partition of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaRole {
    Leader,
    Follower,
}

impl ReplicaRole {
    /// Returns this node's role and offset 0 of a partition, provided that it may serve the consumer.
    pub fn resolve(
        edge: &mut Edge,
        name: &str,
        number: i32,
        has_rack: bool,
    ) -> Result<(Self, ReadPosition), ErrorCode> {
        match led_partition(edge, name, number) {
            Err(code @ ErrorCode::NotLeaderOrFollower) if has_rack => {
                let position = find_partition(edge, name, number).ok_or(code)?;
                Self::Follower.check(edge, position).map(|()| (Self::Follower, position))
            }
            led => led.map(|position| (Self::Leader, position)),
        }
    }

    /// Checks that the partition still exists, and that this node can still serve it in this role.
    pub fn check(self, edge: &Edge, position: ReadPosition) -> Result<(), ErrorCode> {
        if self == Self::Leader {
            return require_leader(edge, position);
        }
        let is_in_sync = !edge.log.topics().is_deleted(position.topic, position.topic_id)
            && edge.no_quorum.is_none()
            && edge.log.is_local(position.handle)
            && commit_lag(edge, position).is_some_and(|lag| lag <= SERVING_LAG_MAX);
        is_in_sync.then_some(()).ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// Converts the error of a read. The leader may have records that a follower lacks or cannot
    /// read, so a follower must not make the consumer fail or reset its position.
    pub fn read_error(self, code: ErrorCode) -> ErrorCode {
        match self {
            Self::Leader => code,
            Self::Follower => ErrorCode::NotLeaderOrFollower,
        }
    }
}

fn find_partition(edge: &mut Edge, name: &str, number: i32) -> Option<ReadPosition> {
    let log = &mut edge.log;
    let topic = log.topic(name.as_bytes())?;
    let handle = *log.topics().get(topic).handles.as_slice().get(usize::try_from(number).ok()?)?;
    Some(position_at(log, topic, handle, 0))
}

/// Returns the committed log entries that this follower lacks, or `None` if it cannot know.
pub(super) fn commit_lag(edge: &Edge, position: ReadPosition) -> Option<u64> {
    edge.log.replication.commit_lag(edge.log.partition(position.handle).slot)
}

/// Returns the broker id of the most up-to-date candidate that is an in-sync follower of the partition.
pub(super) fn select_replica(
    edge: &Edge,
    position: ReadPosition,
    candidates: &[ReplicaCandidate],
) -> Option<i32> {
    if edge.log.topics().get(position.topic).requested_replicas().is_some() {
        // Metadata may omit the follower, and clients use only the replicas that it lists.
        return None;
    }
    let slot = edge.log.partition(position.handle).slot;
    let with_lag =
        |it: &ReplicaCandidate| Some((edge.log.replication.replica_lag(slot, it.peer)?, it.broker_id));
    let (lag, broker_id) = candidates.iter().filter_map(with_lag).min()?;
    (lag <= SELECTION_LAG_MAX).then_some(broker_id)
}
