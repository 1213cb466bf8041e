//! A topic's TTL history, which gives each record the TTL that applied when it was appended.
//!
//! A record uses its own TTL, or else the topic's TTL at append time, and never expires early.
//!
//! A full history rejects a further change, because merging two entries would revive or delete
//! messages.

use super::Topics;
use crate::batch;
use crate::envelope::Envelope;
use crate::limits::TTL_HISTORY_MAX;
use crate::log::clock::{LogClock, seconds};
use crate::problem::{Code, Problem};

/// Returns a record's expiry time, ns since the Unix epoch, or 0 for never. An own TTL of 0 counts
/// as unset.
#[inline]
#[must_use]
pub fn expiry_ns(own_ttl_s: Option<u32>, topic_ttl_s: u64, append_ns: i64) -> i64 {
    match own_ttl_s.filter(|ttl| *ttl > 0).map_or(topic_ttl_s, u64::from) {
        0 => 0,
        ttl_s => append_ns.saturating_add(seconds(ttl_s)),
    }
}

/// Returns the default TTL in seconds for a batch's records, or 0 for none. Calls `of_topic` if the
/// envelope does not determine it.
pub fn given_ttl_s(envelope: &Envelope, batch: &[u8], of_topic: impl FnOnce() -> u64) -> u64 {
    if envelope.expiry_ns == 0 {
        return 0;
    }
    envelope.given_ttl_s(batch::least_ttl_s(batch)).unwrap_or_else(of_topic)
}

/// Returns a topic's TTL history: `recorded`, or the current TTL alone if no history is recorded.
pub(crate) fn effective_ttl_history(recorded: &[(i64, u64)], ttl_s: u64) -> Vec<(i64, u64)> {
    if recorded.is_empty() && ttl_s > 0 {
        return vec![(i64::MIN, ttl_s)];
    }
    recorded.to_vec()
}

impl Topics {
    /// Returns the topic's TTL in seconds that applied at `append_ns`, or 0 for none.
    #[must_use]
    pub fn ttl_s(&self, topic: u32, append_ns: i64) -> u64 {
        let changes = self.ttl_histories.get(&topic);
        let found = changes.and_then(|c| c.iter().rev().find(|(since_ns, _)| *since_ns <= append_ns));
        found.map_or_else(|| self.get(topic).config.as_deref().map_or(0, |c| c.ttl_s), |(_, ttl_s)| *ttl_s)
    }

    /// Returns a topic's TTL history as ascending (effective from, seconds) pairs. Empty if it has
    /// no TTL.
    #[must_use]
    pub fn ttl_history(&self, topic: u32) -> Vec<(i64, u64)> {
        let ttl_s = self.get(topic).config.as_deref().map_or(0, |c| c.ttl_s);
        effective_ttl_history(&self.recorded_ttl_history(topic), ttl_s)
    }

    /// Returns the TTL history to store in the topic record. Empty if all retained records use the
    /// current TTL.
    pub(super) fn recorded_ttl_history(&self, topic: u32) -> Vec<(i64, u64)> {
        self.ttl_histories.get(&topic).cloned().unwrap_or_default()
    }

    /// Returns the length of the longest TTL history of a live topic, and that topic's index.
    #[must_use]
    pub fn longest_ttl_history(&self) -> Option<(usize, u32)> {
        let live = self.ttl_histories.iter().filter(|(topic, _)| self.get(**topic).deleted_ns == 0);
        live.map(|(topic, changes)| (changes.len(), *topic)).max()
    }

    /// Loads the TTL history from a topic's newest record.
    pub(crate) fn restore_ttl_history(
        &mut self,
        topic: u32,
        ttl_history: &[(i64, u64)],
        clock: &mut LogClock,
    ) {
        if let Some((since_ns, _)) = ttl_history.last() {
            // New appends must sort after the change, even if the clock moved backward.
            clock.advance(*since_ns);
            self.ttl_histories.insert(topic, ttl_history.to_vec());
        } else {
            self.ttl_histories.remove(&topic);
        }
    }

    /// Trims unused entries from a topic's TTL history and checks that one more fits. `oldest_ns`
    /// is a lower bound on the append times of its retained messages.
    ///
    /// # Errors
    /// `topic_conflict` if the history is full. Dropping an entry would revive expired messages or
    /// expire others early.
    pub(crate) fn admit_ttl(&mut self, topic: u32, oldest_ns: Option<i64>) -> Result<(), Problem> {
        let oldest_ns = oldest_ns.unwrap_or(i64::MAX);
        let Some(changes) = self.ttl_histories.get_mut(&topic) else { return Ok(()) };
        let first = changes.iter().rposition(|(since_ns, _)| *since_ns <= oldest_ns);
        changes.drain(..first.unwrap_or_default());
        if changes.len() < TTL_HISTORY_MAX {
            return Ok(());
        }
        let detail = format!(
            "topic retains messages from {} TTL settings and the limit is ttl_history_max {TTL_HISTORY_MAX}: give messages a \
             ttl_s of their own, or use a new topic",
            changes.len()
        );
        Err(Problem::new(Code::TopicConflict, detail).at("/ttl_s"))
    }

    /// Records a TTL change for future appends. [`Topics::admit_ttl`] must have succeeded.
    pub(crate) fn change_ttl(
        &mut self,
        topic: u32,
        old_ttl_s: u64,
        new_ttl_s: u64,
        has_messages: bool,
        clock: &mut LogClock,
    ) {
        // Advance by 1 ns so that append times show which side of the change a record is on.
        let since_ns = clock.advance(clock.now_ns() + 1);
        if !has_messages {
            self.ttl_histories.remove(&topic);
            return;
        }
        let changes = self.ttl_histories.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, old_ttl_s)]));
        changes.push((since_ns, new_ttl_s));
    }

    /// Records that a topic gains partitions now, as an entry in its TTL history that repeats the
    /// current TTL.
    ///
    /// The history is persisted and replicated with the topic, and versions that do not know such
    /// entries read them correctly.
    pub(crate) fn record_growth(&mut self, topic: u32, ttl_s: u64, now_ns: i64, clock: &mut LogClock) {
        clock.advance(clock.now_ns().max(now_ns) + 1);
        let changes = self.ttl_histories.entry(topic).or_insert_with(|| Vec::from([(i64::MIN, ttl_s)]));
        // Subscriptions need only the first and the latest growth.
        if let Some(second) = (1..changes.len()).filter(|at| changes[at - 1].1 == changes[*at].1).nth(1) {
            changes.remove(second);
        }
        if changes.len() < TTL_HISTORY_MAX {
            changes.push((clock.now_ns(), ttl_s));
        }
    }

    /// Returns the append times at which a topic first and last gained partitions, in ascending
    /// order.
    pub fn growth_times(&self, topic: u32) -> impl DoubleEndedIterator<Item = i64> + '_ {
        let changes = self.ttl_histories.get(&topic).map_or(&[][..], Vec::as_slice);
        changes.array_windows().filter(|[one, next]| one.1 == next.1).map(|[_, next]| next.0)
    }
}
