//! Detects Kafka producers that put a key in another partition than HTTP publishes do.
//!
//! A Kafka producer chooses partitions itself, so the node can only report this. Each connection has
//! one batch sampled per second.

use super::records::records;
use crate::edge::Edge;
use crate::partitioner::Partitioner;
use std::collections::HashSet;

/// Nanoseconds between two samples of a connection.
pub(super) const SAMPLE_INTERVAL_NS: i64 = 1_000_000_000;
const SAMPLED_RECORDS_MAX: usize = 16;
/// Kafka's default `metadata.max.age.ms`.
const METADATA_AGE_NS_MAX: i64 = 300_000_000_000;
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
}

/// The mismatches that a node has found.
#[derive(Default)]
pub struct PartitionerMismatches {
    /// Sampled batches with a mismatch.
    pub count: u64,
    /// The first mismatch of each topic and partitioner, until the driver takes it.
    pub pending: Vec<PartitionerMismatch>,
    reported: HashSet<(u64, u8)>,
}

/// Checks the first records of a batch that was stored in `partition`.
#[cold]
pub(super) fn sample(edge: &mut Edge, topic: u32, partition: u32, bytes: &[u8]) {
    let topic = edge.log.topics().get(topic);
    let Some(config) = topic.config.as_deref().filter(|config| config.partitions > 1) else { return };
    if edge.stats.publish_requests + edge.stats.forwarded_publishes == 0 {
        return; // only Kafka clients write here
    }
    // A producer learns of added partitions only with its next metadata refresh.
    let earlier = config.earlier_layouts.as_deref().map_or(&[][..], |earlier| &earlier.layouts);
    let is_stale = |key: &[u8]| {
        let mut layouts = earlier.iter().filter(|layout| layout.partitioner == config.partitioner);
        edge.log.now_ns() - edge.log.layout_changed_ns(topic.id) < METADATA_AGE_NS_MAX
            && layouts.any(|layout| u32::from(layout.partition(Some(key), b"")) == partition)
    };
    let keys = records(bytes, &mut edge.inflated).take(SAMPLED_RECORDS_MAX).filter_map(|record| record.key);
    let mut chosen =
        keys.filter(|key| !is_stale(key)).map(|key| config.partitioner.partition(key, config.partitions));
    let Some(expected) = chosen.find(|expected| *expected != partition) else { return };
    let (found, partitioner) = (&mut edge.partitioner_mismatches, config.partitioner);
    found.count += 1;
    if found.reported.len() == REPORTED_MAX {
        found.reported.clear();
    }
    if found.pending.len() < PENDING_MAX && found.reported.insert((topic.id, partitioner as u8)) {
        found.pending.push(PartitionerMismatch {
            topic: topic.name_str().into(),
            partitioner,
            partition,
            expected,
        });
    }
}
