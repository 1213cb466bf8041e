//! Presents the slot table as the leaders and replicas of Kafka partitions.

use super::epochs::{Epochs, NO_EPOCH};
use super::error::ErrorCode;
use crate::ids::slot_of;
use crate::slot_table::SlotTable;

const NO_LEADER_ID: i32 = -1;

/// A broker that clients can connect to.
pub struct Broker {
    /// The broker id.
    pub id: i32,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: u16,
    /// The node's zone, if it has one.
    pub rack: Option<String>,
}

/// A member of the slot table.
#[derive(Clone, Copy)]
pub struct Member {
    /// The broker id.
    pub id: i32,
    /// Whether it is among the brokers of the response.
    pub is_online: bool,
}

/// An existing topic.
pub struct TopicMetadata<'a> {
    /// The topic's name.
    pub name: &'a str,
    /// The topic's id.
    pub id: u64,
    /// The creation time, from which leader epochs count.
    pub created_ns: i64,
    /// The number of partitions.
    pub partitions_count: u32,
    /// The most replicas to list, if the topic was created with a lower replication factor.
    pub replicas_max: Option<u8>,
    /// Whether to report -1 as the leader epoch.
    pub omits_epochs: bool,
    /// Whether it is reported as internal, so that consumers leave it out of their patterns.
    pub is_internal: bool,
}

/// The leader and replicas of a partition, as broker ids.
#[derive(Default)]
pub struct PartitionMetadata {
    /// The Kafka error code.
    pub error_code: i16,
    /// An online member of `in_sync`, or -1.
    pub leader: i32,
    /// The leader epoch.
    pub leader_epoch: i32,
    /// All assigned replicas.
    pub replicas: Vec<i32>,
    /// The in-sync replicas that are online. As in Kafka, the last one stays when it goes offline.
    pub in_sync: Vec<i32>,
    /// The replicas that are not online.
    pub offline: Vec<i32>,
}

impl PartitionMetadata {
    /// Keeps `count` replicas, preferring the leader and then those that are in sync.
    fn limit_replicas(&mut self, count: usize) {
        self.replicas.sort_by_key(|id| (*id != self.leader, !self.in_sync.contains(id)));
        self.replicas.truncate(count);
        self.in_sync.retain(|id| self.replicas.contains(id));
        self.offline.retain(|id| self.replicas.contains(id));
    }
}

/// A slot table and the state of its members.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    /// The slot table.
    pub table: &'a SlotTable,
    /// One entry for each member of the table, in its order.
    pub members: &'a [Member],
}

impl Placement<'_> {
    /// Describes a partition in `out`, whose allocations it reuses.
    pub fn describe(self, topic: &TopicMetadata<'_>, number: u32, out: &mut PartitionMetadata) {
        let slot = slot_of(topic.name.as_bytes(), number);
        let (leader, in_sync_bits) = (self.table.leader(slot), self.table.in_sync(slot));
        (out.error_code, out.leader) = (ErrorCode::LeaderNotAvailable as i16, NO_LEADER_ID);
        let epochs = Epochs::new(topic.created_ns, self.table.epoch(slot));
        out.leader_epoch = if topic.omits_epochs { NO_EPOCH } else { epochs.current() };
        out.replicas.clear();
        out.in_sync.clear();
        out.offline.clear();
        let mut last_in_sync = None;
        for (bit, &index) in self.table.replicas(slot).iter().enumerate() {
            let Member { id, is_online } = self.members[usize::from(index)];
            let is_leader = index == leader;
            let is_in_sync = is_leader || in_sync_bits & (1 << bit) != 0;
            out.replicas.push(id);
            if !is_online {
                out.offline.push(id);
            } else if is_in_sync {
                out.in_sync.push(id);
            }
            if is_leader && is_online {
                (out.error_code, out.leader) = (0, id);
            }
            if is_leader || (is_in_sync && last_in_sync.is_none()) {
                last_in_sync = Some(id);
            }
        }
        if out.in_sync.is_empty() {
            out.in_sync.extend(last_in_sync);
        }
        if let Some(count) = topic.replicas_max {
            out.limit_replicas(count.into());
        }
    }
}
