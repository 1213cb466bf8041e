//! Which partitions show more than they did, in the order in which that happened.
//!
//! In: partitions that show new records, or are back. Out: those since a position that a reader kept. Invariant: a reader that
//! is too far behind is told so, and looks at all that it has; so what is kept here is bounded, and nobody registers.

use crate::limits::SHOWN_PARTITIONS_MAX;
use std::collections::VecDeque;

/// The newest changes. A partition is named as often as it changed.
#[derive(Default)]
pub struct Shown {
    parts: VecDeque<u32>,
    end: u64,
}

impl Shown {
    pub(super) fn push(&mut self, part: u32) {
        if self.parts.len() >= SHOWN_PARTITIONS_MAX {
            self.parts.pop_front();
        }
        self.parts.push_back(part);
        self.end += 1;
    }

    /// Position behind the newest change.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.end
    }

    /// The changes from a position on; `None` when some of them are not known any more.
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
    fn who_is_too_far_behind_is_told() {
        let mut shown = Shown::default();
        (0..SHOWN_PARTITIONS_MAX as u32).for_each(|part| shown.push(part));
        assert_eq!(shown.since(0).map(|parts| parts.len()), Some(SHOWN_PARTITIONS_MAX));
        shown.push(7);
        assert!(shown.since(0).is_none());
        let newest: Vec<u32> = shown.since(shown.end() - 2).unwrap().collect();
        assert_eq!(newest, [SHOWN_PARTITIONS_MAX as u32 - 1, 7]);
        assert_eq!(shown.since(shown.end()).unwrap().len(), 0);
    }
}
