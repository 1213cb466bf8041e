//! Purges the messages of a live topic.
//!
//! A purge stores an offset per partition in the topic's record. Once that record is committed,
//! every replica applies the offsets as a retention limit that overrides retention holds.

use super::retention::Excess;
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

    /// Returns the end of the purged range that contains `offset`, or `None` if it is not purged.
    #[must_use]
    pub fn purged_until(&self, handle: u32, offset: u64) -> Option<u64> {
        let part = self.part(handle);
        let config = self.topics.get(part.topic).config.as_deref()?;
        let end = part.visible.min(*config.purged_below.get(usize::from(part.number))?);
        (offset < end && !self.has_uncommitted_config(part.topic)).then_some(end)
    }

    /// Returns the purged records that a partition still stores.
    pub(super) fn purged_excess(&self, handle: u32) -> Option<Excess> {
        let part = self.part(handle);
        let end = self.purged_until(handle, part.low).filter(|_| self.knows_config(part.topic))?;
        Some(Excess { before_ns: i64::MAX, end, ..Excess::default() })
    }
}
