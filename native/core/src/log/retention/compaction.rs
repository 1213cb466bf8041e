//! Selects the offsets that key compaction may process.

use super::Retention;
use crate::log::clock::seconds;
use crate::log::replication::Replication;
use crate::log::storage::Storage;

/// A partition of a topic that has, or once had, a compacting policy.
pub struct CompactedPartition {
    /// Topic id and partition number.
    pub id: (u64, u16),
    /// The slots of the partition and of its topic's record.
    pub slots: (u16, u16),
    /// Log start offset.
    pub low: u64,
    /// Records below this offset are committed, evicted and not held. 0 suspends compaction.
    pub end: u64,
    /// Offset after the cloud-only data, or 0.
    pub cold_end: u64,
    /// Later records are within the minimum compaction lag.
    pub cutoff_ns: i64,
    /// Tombstone retention that began by this time has ended.
    pub tombstone_cutoff_ns: i64,
    /// The longest time between two full passes, if the topic limits it.
    pub max_lag_s: Option<u64>,
}

impl Retention {
    /// Lists the partitions of all topics for which [`Topics::may_have_compacted`] holds, including deleted ones.
    #[must_use]
    pub fn compacted_partitions(
        &self,
        now_ns: i64,
        storage: &Storage,
        replication: &Replication,
    ) -> Vec<CompactedPartition> {
        let live = self.topics.iter().filter(|index| storage.topics.get(**index).deleted_ns == 0);
        let mut found = Vec::new();
        for &index in live
            .chain(storage.topics.deleted().iter())
            .filter(|index| storage.topics.may_have_compacted(**index))
        {
            let topic = storage.topics.get(index);
            let (config, handles) = (topic.config(), topic.parts.as_slice());
            let is_active = storage.topics.compacts(index)
                && topic.deleted_ns == 0
                && replication.knows_config(index, &storage.topics, &storage.partitions)
                && !replication.has_uncommitted_config(index, &storage.topics, &storage.partitions);
            for &handle in handles {
                let part = &storage.partitions[handle];
                found.push(CompactedPartition {
                    id: (topic.id, part.number),
                    slots: (part.slot, storage.partitions[handles[0]].slot),
                    low: part.low,
                    end: if is_active {
                        part.memory_start().min(self.held_from(
                            handle,
                            &storage.topics,
                            &storage.partitions,
                            replication,
                        ))
                    } else {
                        0
                    },
                    cold_end: part.cold_end(),
                    cutoff_ns: storage
                        .clock
                        .downtime
                        .kept_since(now_ns, seconds(config.min_compaction_lag_s)),
                    tombstone_cutoff_ns: storage
                        .clock
                        .downtime
                        .kept_since(now_ns, seconds(config.tombstone_retention_s)),
                    max_lag_s: config.kafka.as_ref().and_then(|kafka| kafka.max_compaction_lag_s),
                });
            }
        }
        found
    }
}
