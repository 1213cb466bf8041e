//! Encodes a Metadata response. The driver finds the topics and checks the caller's rights.

use super::cluster_metadata::{Broker, PartitionMetadata, Placement, TopicMetadata};
use super::error::ErrorCode;
use super::wire::{Encode, Format, topic_uuid};

const FIRST_FLEXIBLE: i16 = 9;
/// The authorized operations in the response to a request that did not ask for them.
const OPERATIONS_OMITTED: i32 = i32::MIN;
/// A tag that the protocol does not define, so that clients skip its field.
const PADDING_TAG: u8 = 127;

/// A response to which topics are being added.
pub struct MetadataResponse {
    format: Format,
    topics: Vec<u8>,
    topics_count: usize,
    partition: PartitionMetadata,
}

impl MetadataResponse {
    /// Starts a response in a version from 0 to 13.
    #[must_use]
    pub fn new(version: i16) -> Self {
        let format = Format { version, is_flexible: version >= FIRST_FLEXIBLE };
        Self { format, topics: Vec::new(), topics_count: 0, partition: PartitionMetadata::default() }
    }

    /// Adds a topic with its partitions and the caller's authorized operations.
    pub fn add_topic(
        &mut self,
        placement: Placement<'_>,
        topic: &TopicMetadata<'_>,
        operations: Option<i32>,
    ) {
        self.begin_topic(
            0,
            Some(topic.name),
            topic_uuid(topic.id),
            topic.is_internal,
            topic.partitions_count,
        );
        for number in 0..topic.partitions_count {
            placement.describe(topic, number, &mut self.partition);
            self.put_partition(number);
        }
        self.end_topic(operations);
    }

    /// Adds a topic that cannot be described. The name may be `None` from version 12.
    pub fn add_error(&mut self, error_code: i16, name: Option<&str>, uuid: u128) {
        self.begin_topic(error_code, name, uuid, false, 0);
        self.end_topic(None);
    }

    /// Encodes the body of the response.
    #[must_use]
    pub fn encode(
        &self,
        brokers: &[Broker],
        cluster_id: &str,
        controller_id: i32,
        operations: Option<i32>,
    ) -> Vec<u8> {
        let format = self.format;
        let mut out = Vec::with_capacity(self.topics.len() + 128 * (1 + brokers.len()));
        if format.version >= 3 {
            out.put_i32(0); // throttle time
        }
        out.put_length(format, brokers.len());
        for broker in brokers {
            out.put_i32(broker.id);
            out.put_string(format, Some(&broker.host));
            out.put_i32(broker.port.into());
            if format.version >= 1 {
                out.put_string(format, broker.rack.as_deref());
            }
            out.end_struct(format);
        }
        if format.version >= 2 {
            out.put_string(format, Some(cluster_id));
        }
        if format.version >= 1 {
            out.put_i32(controller_id);
        }
        out.put_length(format, self.topics_count);
        out.extend_from_slice(&self.topics);
        if (8..=10).contains(&format.version) {
            out.put_i32(operations.unwrap_or(OPERATIONS_OMITTED));
        }
        if format.version >= 13 {
            out.put_i16(0); // error code
        }
        match padding_bytes(brokers) {
            size @ 1.. if format.is_flexible => {
                out.extend_from_slice(&[1, PADDING_TAG]);
                out.put_length(format, size - 1); // writes the varint `size`
                out.resize(out.len() + size, 0);
            }
            _ => out.end_struct(format),
        }
        out
    }

    fn begin_topic(
        &mut self,
        error_code: i16,
        name: Option<&str>,
        uuid: u128,
        is_internal: bool,
        partitions_count: u32,
    ) {
        let (format, out) = (self.format, &mut self.topics);
        out.put_i16(error_code);
        out.put_string(format, name);
        if format.version >= 10 {
            out.extend_from_slice(&uuid.to_be_bytes());
        }
        if format.version >= 1 {
            out.push(is_internal.into());
        }
        out.put_length(format, partitions_count as usize);
    }

    fn put_partition(&mut self, number: u32) {
        let (format, out, partition) = (self.format, &mut self.topics, &mut self.partition);
        // Clients of version 0 expect every replica to be among the brokers.
        if format.version == 0 && !partition.offline.is_empty() {
            partition.replicas.retain(|id| !partition.offline.contains(id));
            partition.in_sync.retain(|id| !partition.offline.contains(id));
            if partition.error_code == 0 {
                partition.error_code = ErrorCode::ReplicaNotAvailable as i16;
            }
        }
        out.put_i16(partition.error_code);
        out.put_i32(number as i32);
        out.put_i32(partition.leader);
        if format.version >= 7 {
            out.put_i32(partition.leader_epoch);
        }
        put_broker_ids(out, format, &partition.replicas);
        put_broker_ids(out, format, &partition.in_sync);
        if format.version >= 5 {
            put_broker_ids(out, format, &partition.offline);
        }
        out.end_struct(format);
    }

    fn end_topic(&mut self, operations: Option<i32>) {
        if self.format.version >= 8 {
            self.topics.put_i32(operations.unwrap_or(OPERATIONS_OMITTED));
        }
        self.topics.end_struct(self.format);
        self.topics_count += 1;
    }
}

fn put_broker_ids(out: &mut Vec<u8>, format: Format, ids: &[i32]) {
    out.put_length(format, ids.len());
    for id in ids {
        out.put_i32(*id);
    }
}

/// Returns the bytes to add so that librdkafka can parse a flexible response.
///
/// librdkafka parses into a buffer of four times the response's size. Topics and partitions fit at the
/// version that it chooses, but a broker with a short host name takes more than its share.
fn padding_bytes(brokers: &[Broker]) -> usize {
    let allocated = |text: &str| (text.len() + 1).next_multiple_of(8);
    // The fixed fields leave at least 40 bytes.
    let (mut needed, mut available) = (0, 40);
    for broker in brokers {
        let rack = broker.rack.as_deref();
        needed += 64 + allocated(&broker.host) + rack.map_or(0, allocated);
        available += 4 * (11 + broker.host.len() + rack.map_or(0, str::len));
    }
    usize::saturating_sub(needed, available).div_ceil(4)
}
