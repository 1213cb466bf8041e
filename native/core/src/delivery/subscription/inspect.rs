//! Looks up the delivery state of one message.

use super::{Place, Subscription};
use crate::delivery::progress::RecordState;
use xxhash_rust::xxh3::xxh3_64;

impl Subscription {
    /// Returns `true` if a record with this due time is pending. [`Subscription::state_of`] cannot
    /// tell that from a settled record.
    #[must_use]
    pub fn is_delayed(&self, place: Place, offset: u64, due_ns: i64) -> bool {
        self.by_place
            .get(&place)
            .is_some_and(|at| self.sources[*at as usize].progress.is_delayed(offset, due_ns))
    }

    /// Returns the state of a record with this key, or `None` if its partition is not served here.
    #[must_use]
    pub fn state_of(&self, place: Place, offset: u64, key: Option<&[u8]>) -> Option<RecordState> {
        let source = &self.sources[*self.by_place.get(&place)? as usize];
        Some(source.progress.state_of(&self.policy, offset, key.map_or(0, |key| xxh3_64(key).max(1))))
    }
}
