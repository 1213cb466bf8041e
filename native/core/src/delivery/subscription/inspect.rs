//! Looks up the delivery state of one message.

use super::{Place, Subscription};
use crate::delivery::progress::RecordState;
use xxhash_rust::xxh3::xxh3_64;

impl Subscription {
    /// Returns the state of a record with this key, or `None` if its partition is not served here.
    #[must_use]
    pub fn state_of(&self, place: Place, offset: u64, key: Option<&[u8]>) -> Option<RecordState> {
        let source = &self.sources[*self.by_place.get(&place)? as usize];
        Some(source.progress.state_of(&self.policy, offset, key.map_or(0, |key| xxh3_64(key).max(1))))
    }
}
