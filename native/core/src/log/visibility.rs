//! An ordered feed of partitions that have newly visible records or were undeleted.
//!
//! Consumers keep their own position and do not register. The feed is bounded, so a consumer that
//! falls too far behind must rescan all its partitions.

use crate::limits::VISIBLE_PARTITIONS_MAX;
use std::collections::VecDeque;

/// The most recent visibility changes, with one entry per change.
#[derive(Default)]
pub struct VisibilityFeed {
    parts: VecDeque<u32>,
    end: u64,
}

impl VisibilityFeed {
    pub(super) fn push(&mut self, part: u32) {
        if self.parts.len() >= VISIBLE_PARTITIONS_MAX {
            self.parts.pop_front();
        }
        self.parts.push_back(part);
        self.end += 1;
    }

    /// Returns the position after the newest change.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Returns the partitions changed since `position`, or `None` if some changes were already
    /// dropped.
    #[must_use]
    pub fn since(&self, position: u64) -> Option<impl ExactSizeIterator<Item = u32> + '_> {
        let count = usize::try_from(self.end - position).ok().filter(|count| *count <= self.parts.len())?;
        Some(self.parts.range(self.parts.len() - count..).copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lagging_consumer_detects_dropped_changes() {
        let mut shown = VisibilityFeed::default();
        (0..VISIBLE_PARTITIONS_MAX as u32).for_each(|part| shown.push(part));
        assert_eq!(shown.since(0).map(|parts| parts.len()), Some(VISIBLE_PARTITIONS_MAX));
        shown.push(7);
        assert!(shown.since(0).is_none());
        let newest: Vec<u32> = shown.since(shown.end() - 2).unwrap().collect();
        assert_eq!(newest, [VISIBLE_PARTITIONS_MAX as u32 - 1, 7]);
        assert_eq!(shown.since(shown.end()).unwrap().len(), 0);
    }
}
