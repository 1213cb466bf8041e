//! Detects Kafka producers that put a key in another partition than HTTP publishes do, or that use an earlier
//! partition count for too long.
//!
//! A Kafka producer chooses partitions itself, so the node can only report this. Each connection has
//! one batch sampled per second.

use super::records::records;
use super::stale_metadata;
use crate::edge::Edge;
use crate::partitioner::Partitioner;
use std::collections::HashSet;

/// Nanoseconds between two samples of a connection.
pub(super) const SAMPLE_INTERVAL_NS: i64 = 1_000_000_000;
const SAMPLED_RECORDS_MAX: usize = 16;
/// The topics that are reported at once, and that are remembered as reported.
const PENDING_MAX: usize = 64;
const REPORTED_MAX: usize = 65_536;

/// A key that a Kafka producer has put in the wrong partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartitionerMismatch {
    /// The topic's name.
    pub topic: String,
    /// The topic's partitioner.
    pub partitioner: Partitioner,
    /// The partition that the producer chose.
    pub partition: u32,
    /// The partition that the topic's partitioner chooses.
    pub expected: u32,
    /// The topic's earlier partition count, if that explains the producer's choice.
    pub earlier_count: Option<u32>,
}

/// The mismatches that a node has found.
#[derive(Default)]
pub struct PartitionerMismatches {
    /// Sampled batches with a mismatch.
    pub count: u64,
    /// The first mismatch of each topic and partitioner, until the driver takes it.
    pub pending: Vec<PartitionerMismatch>,
    reported: HashSet<(u64, u8, Option<u32>)>,
}

impl PartitionerMismatches {
    /// Counts a mismatch, and queues it if it is the first of its kind in this layout of the topic.
    fn add(&mut self, topic_id: u64, partitions: u32, mismatch: PartitionerMismatch) {
        self.count += 1;
        if self.reported.len() == REPORTED_MAX {
            self.reported.clear();
        }
        let kind = (topic_id, mismatch.partitioner as u8, mismatch.earlier_count.map(|_| partitions));
        if self.pending.len() < PENDING_MAX && self.reported.insert(kind) {
            self.pending.push(mismatch);
        }
    }
}

/// Checks the first records of a batch that was stored in `partition`.
#[cold]
pub(super) fn sample(edge: &mut Edge, topic: u32, partition: u32, bytes: &[u8]) {
    let (topic, now_ns) = (edge.log.topics().get(topic), edge.log.now_ns());
    let Some(config) = topic.config.as_deref().filter(|config| config.partitions > 1) else { return };
    let has_http_publishes = edge.stats.publish_requests + edge.stats.forwarded_publishes > 0;
    let checks_count = stale_metadata::reports_earlier_count(config, now_ns);
    if !has_http_publishes && !checks_count {
        return;
    }
    let sampled = records(bytes, &mut edge.inflated).take(SAMPLED_RECORDS_MAX);
    let keys: Vec<_> = sampled.filter_map(|record| record.key).collect();
    let earlier_count =
        checks_count.then(|| stale_metadata::earlier_count(config, partition, &keys)).flatten();
    if !has_http_publishes && earlier_count.is_none() {
        return;
    }
    // A producer learns of added partitions only with its next metadata refresh.
    let earlier = config.earlier_layouts.as_deref().map_or(&[][..], |earlier| &earlier.layouts);
    let is_stale = |key: &[u8]| {
        let mut layouts = earlier.iter().filter(|layout| layout.partitioner == config.partitioner);
        stale_metadata::allows_earlier_count(config, now_ns)
            && layouts.any(|layout| u32::from(layout.partition(Some(key), b"")) == partition)
    };
    let partitioner = config.partitioner;
    let mut chosen =
        keys.iter().filter(|key| !is_stale(key)).map(|key| partitioner.partition(key, config.partitions));
    let Some(expected) = chosen.find(|expected| *expected != partition) else { return };
    let mismatch = PartitionerMismatch {
        topic: topic.name_str().into(),
        partitioner,
        partition,
        expected,
        earlier_count,
    };
    edge.partitioner_mismatches.add(topic.id, config.partitions, mismatch);
}
