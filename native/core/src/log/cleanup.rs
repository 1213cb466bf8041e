//! A topic's cleanup settings, and the rules that they impose on publishes.

use super::topics::Config;
use super::Log;
use crate::batch::{self, Verified, HEADER_LEN};
use crate::limits::INFLATED_RATIO_MAX;
use crate::problem::{Code, Problem};

/// How a topic's old records are removed. The numbers are stored in its topic record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CleanupPolicy {
    /// By the retention limits.
    Delete = 0,
    /// By key compaction. The retention limits are ignored.
    Compact = 1,
    /// By both.
    CompactDelete = 2,
}

impl CleanupPolicy {
    /// Every policy, in the order of the numbers.
    pub const ALL: [Self; 3] = [Self::Delete, Self::Compact, Self::CompactDelete];

    /// Returns the name used in topic settings.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Delete => "delete",
            Self::Compact => "compact",
            Self::CompactDelete => "compact,delete",
        }
    }

    /// Returns whether the policy includes key compaction.
    #[must_use]
    pub fn compacts(self) -> bool {
        self != Self::Delete
    }
}

impl Log {
    /// Returns whether a topic's policy includes key compaction.
    #[inline]
    pub(super) fn compacts(&self, topic: u32) -> bool {
        self.topics.get(topic).config.as_deref().is_some_and(|config| config.cleanup_policy.compacts())
    }

    /// Checks that `config` may enable compaction on an existing topic. If a key's latest record
    /// expired before an older one, the older value would reappear.
    pub(super) fn admit_compaction(
        &mut self,
        topic: u32,
        config: &Config,
        now_ns: i64,
    ) -> Result<(), Problem> {
        self.seal(now_ns);
        self.expire(now_ns);
        let handles = self.topics.get(topic).parts.as_slice();
        if config.ttl_s == 0 && !self.lifetimes.has_pending(&handles.iter().copied().collect()) {
            return Ok(());
        }
        let detail = "cannot enable compaction while the topic or its messages have a TTL, because replaced \
                      and deleted values could reappear; set ttl_s to 0 and wait for those messages to \
                      expire, or use a new topic";
        Err(Problem::new(Code::TopicConflict, detail).at("/cleanup_policy"))
    }

    /// Rejects a batch that breaks the rules of a compacted topic, or that an older node cannot read.
    #[inline]
    pub(super) fn check_batch_records(
        &self,
        topic: u32,
        bytes: &[u8],
        verified: &Verified,
    ) -> Result<(), Problem> {
        if self.compacts(topic) {
            for record in batch::records(bytes, &mut Vec::new())? {
                let record = record?;
                check_compactable(record.key, record.ttl_s, Code::InvalidBatch)?;
            }
        }
        if verified.is_compressed && self.has_members_without_delays {
            let mut inflated = Vec::new();
            batch::records(bytes, &mut inflated)?;
            if inflated.len() > (verified.length - HEADER_LEN) * INFLATED_RATIO_MAX {
                let detail = format!(
                    "compression above {INFLATED_RATIO_MAX}:1 is not available until every node of the cluster is upgraded"
                );
                return Err(Problem::new(Code::TooLarge, detail));
            }
        }
        Ok(())
    }
}

/// Rejects a record that a compacted topic cannot store.
pub(super) fn check_compactable(key: Option<&[u8]>, ttl_s: Option<u32>, code: Code) -> Result<(), Problem> {
    if key.is_none() {
        return Err(Problem::new(code, "a message in a compacted topic needs a key"));
    }
    // If the newest record expired first, an older one would become the key's value again.
    if ttl_s.is_some_and(|ttl_s| ttl_s > 0) {
        return Err(Problem::new(
            code,
            "a message in a compacted topic cannot have its own TTL; set the topic's ttl_s",
        ));
    }
    Ok(())
}
