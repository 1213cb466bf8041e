//! Purges the messages of a live or deleted topic.
//!
//! A purge stores an offset per partition in the topic's record. Once that record is committed,
//! every replica applies the offsets as a retention limit that overrides retention holds.

use super::time::seconds;
use super::Log;
use crate::problem::{Code, Problem};

impl Log {
    /// Removes the messages below `offsets`, which is indexed by partition number. The offsets must
    /// not exceed the committed ends at the partitions' leaders.
    ///
    /// # Errors
    /// `no_leader` or `topic_not_found`.
    pub fn purge_messages(&mut self, name: &[u8], offsets: &[u64]) -> Result<(), Problem> {
        self.check_topic_leader(name)?;
        let index = self.topic(name).ok_or_else(|| {
            let name = String::from_utf8_lossy(name);
            Problem::new(Code::TopicNotFound, format!("topic {name} does not exist"))
        })?;
        let mut config = self.topics.get(index).config();
        config.purged_below.resize(config.partitions as usize, 0);
        for (purged, offset) in config.purged_below.iter_mut().zip(offsets) {
            *purged = (*purged).max(*offset);
        }
        self.put_topic(name, &config, self.last_ns)?;
        self.retire(index, self.last_ns);
        self.wake_all(index);
        Ok(())
    }

    /// Removes all messages of the deleted topics with this name, or of the one with `topic_id`,
    /// and ends their grace period. Returns the index of the one that was created last.
    ///
    /// # Errors
    /// `no_leader` or `topic_not_found`.
    pub fn purge_deleted(&mut self, name: &[u8], topic_id: Option<u64>) -> Result<u32, Problem> {
        self.check_topic_leader(name)?;
        let found: Vec<u32> = self.deleted_topics(name, topic_id).collect();
        for &index in &found {
            if !self.topics.get(index).is_purged() {
                self.end_grace_period(index);
            }
        }
        found.into_iter().max_by_key(|index| self.topics.get(*index).created_ns).ok_or_else(|| {
            let name = String::from_utf8_lossy(name);
            let detail = format!("no deleted topic {name} was found; GET /v1/topics?deleted=true lists them");
            Problem::new(Code::TopicNotFound, detail)
        })
    }

    fn end_grace_period(&mut self, index: u32) {
        self.note_change(index);
        // Older versions also reject the undelete of such a topic, and forget it soon.
        let expired_ns = (self.last_ns - seconds(self.setup.delete_grace_s + 1)).max(1);
        let topic = self.topics.get_mut(index);
        topic.deleted_ns = topic.deleted_ns.min(expired_ns);
        let config = topic.config.get_or_insert_default();
        config.purged_below = vec![u64::MAX; config.partitions as usize];
        self.record_topic(index, self.last_ns);
        if !self.retained.contains(&index) {
            self.retained.push(index);
        }
        self.retire(index, self.last_ns);
    }

    /// Returns the end of the purged range that contains `offset`, or `None` if it is not purged.
    #[must_use]
    pub fn purged_until(&self, handle: u32, offset: u64) -> Option<u64> {
        let part = self.part(handle);
        let config = self.topics.get(part.topic).config.as_deref()?;
        let end = part.visible.min(*config.purged_below.get(usize::from(part.number))?);
        (offset < end && !self.has_uncommitted_config(part.topic)).then_some(end)
    }
}
