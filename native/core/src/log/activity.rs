//! Which topics the newest messages are of, and how much was appended to each slot.
//!
//! In: a log position up to which somebody has looked; each batch as it is stored. Out: topics with their records since then, slots
//! with theirs since they were last taken. Invariants: topics cost nothing on the way of a message, and a bounded number of envelopes
//! is looked at: of more than these the first stand for all. Slots cost one addition a batch, and are counted on each replica: who
//! becomes leader knows already what there is to do.

use super::topics::{name_hash, Topic};
use super::{Log, Place};
use crate::envelope::{Envelope, KIND_BATCH};
use crate::ids;
use crate::limits::SLOTS_COUNT;
use std::cmp::Reverse;
use std::collections::HashMap;

/// What was appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work {
    /// Records.
    pub records: u64,
    /// Bytes of their batches.
    pub bytes: u64,
}

impl Work {
    /// One figure to compare by: so many bytes are as much to do as a record.
    fn amount(self, record_bytes: u64) -> u64 {
        self.records + self.bytes / record_bytes
    }
}

/// What was appended to each slot since it was last taken.
pub(super) struct SlotWork(Box<[Work]>);

impl Default for SlotWork {
    fn default() -> Self {
        Self(vec![Work::default(); SLOTS_COUNT].into_boxed_slice())
    }
}

impl SlotWork {
    pub fn add(&mut self, slot: u16, records: u64, bytes: usize) {
        let work = &mut self.0[usize::from(slot)];
        work.records += records;
        work.bytes += bytes as u64;
    }
}

/// What there was to do, as [`Log::take_work`] gives it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Taken {
    /// The busiest slots that this node leads, busiest first.
    pub led: Vec<(u16, Work)>,
    /// The same for those that it follows.
    pub followed: Vec<(u16, Work)>,
    /// All that it leads.
    pub led_total: Work,
}

impl Log {
    /// What was appended to each slot since the last call: up to `count_max` slots that this node leads, and as many others.
    ///
    /// `record_bytes` are as much to do as one record.
    pub fn take_work(&mut self, count_max: usize, record_bytes: u64) -> Taken {
        let mut taken = Taken::default();
        for (slot, work) in (0u16..).zip(&mut self.work.0) {
            let work = std::mem::take(work);
            if work == Work::default() {
                continue;
            }
            if self.slots.leader(slot) == self.here {
                taken.led_total.records += work.records;
                taken.led_total.bytes += work.bytes;
                taken.led.push((slot, work));
            } else {
                taken.followed.push((slot, work));
            }
        }
        for slots in [&mut taken.led, &mut taken.followed] {
            slots.sort_unstable_by_key(|&(slot, work)| (Reverse(work.amount(record_bytes)), slot));
            slots.truncate(count_max);
        }
        taken
    }

    /// Names of the topics that got most records from log position `since` on, with how many, and where to go on.
    ///
    /// The `watched` ones come first, however few they got, but for those that are gone or have another leader now; then `count_max` others.
    /// At most `looks_max` batches are looked at. What memory has let go of since is not known any more.
    #[must_use]
    pub fn busiest(
        &self,
        since: u64,
        looks_max: usize,
        count_max: usize,
        watched: &[String],
    ) -> (Vec<(String, u64)>, u64) {
        let end = self.ring.head_lsn();
        let first = since.clamp(self.ring.memory_tail(), end);
        let (mut found, mut seen, mut seen_bytes) = (HashMap::<u64, u64>::new(), 0, 0);
        'all: for slice in self.ring.range(first, end) {
            let mut rest = &slice[..];
            while let Ok(Some((envelope, length))) = Envelope::parse(rest) {
                if seen == looks_max {
                    break 'all;
                }
                if envelope.kind == KIND_BATCH {
                    *found.entry(envelope.topic_id).or_default() += u64::from(envelope.records_count);
                }
                (seen, seen_bytes) = (seen + 1, seen_bytes + length as u64);
                rest = &rest[length..];
            }
        }
        let all = |records: u64| match records {
            0 => 0,
            _ => u64::try_from(u128::from(records) * u128::from(end - first) / u128::from(seen_bytes))
                .unwrap_or(u64::MAX),
        };
        let mut named = Vec::with_capacity(watched.len() + count_max);
        for name in watched {
            let topic = self.topics.find(name.as_bytes(), name_hash(name.as_bytes()));
            if let Some(topic) = topic.map(|index| self.topics.get(index)).filter(|topic| self.is_here(topic))
            {
                named.push((name.clone(), all(found.remove(&topic.id).unwrap_or(0))));
            }
        }
        let mut others: Vec<(u64, u64)> = found.into_iter().collect();
        others.sort_unstable_by_key(|&(id, records)| (Reverse(records), id));
        let others = others.into_iter().filter_map(|(id, records)| {
            let topic = self.topics.get(self.topics.find_id(id)?);
            self.is_here(topic).then(|| (topic.name_str().to_owned(), all(records)))
        });
        named.extend(others.take(count_max));
        (named, end)
    }

    fn is_here(&self, topic: &Topic) -> bool {
        topic.deleted_ns == 0 && self.place(ids::slot_of(&topic.name, 0)) == Place::Here
    }
}

#[cfg(test)]
mod tests {
    use super::{Taken, Work};
    use crate::ids::slot_of;
    use crate::log::tests::{log_of, put};
    use crate::slots::SlotTable;
    use std::sync::Arc;

    #[test]
    fn slots_with_most_to_do_are_named_first_and_start_again() {
        let mut log = log_of(256 * 1024);
        for (name, size) in [("a", 100), ("b", 9000), ("c", 100), ("c", 100), ("c", 100)] {
            put(&mut log, name, size, 0).unwrap();
        }
        log.end_tick(0);
        let taken = log.take_work(2, 1024);
        let named: Vec<(u16, u64)> = taken.led.iter().map(|(slot, work)| (*slot, work.records)).collect();
        assert_eq!(named, [(slot_of(b"b", 0), 1), (slot_of(b"c", 0), 3)]);
        assert_eq!((taken.led_total.records, taken.followed.len()), (5, 0));
        assert!((9400..10_400).contains(&taken.led_total.bytes), "{taken:?}");
        assert_eq!(log.take_work(2, 1024), Taken::default());

        put(&mut log, "a", 100, 0).unwrap();
        log.end_tick(0);
        log.set_slots(Arc::new(SlotTable::single("other", 2).unwrap()), "n");
        let taken = log.take_work(2, 1024);
        let [(slot, Work { records: 1, .. })] = taken.followed[..] else { panic!("{taken:?}") };
        assert_eq!((slot, taken.led_total), (slot_of(b"a", 0), Work::default()));
    }

    #[test]
    fn topics_with_most_new_records_are_named_first() {
        let mut log = log_of(256 * 1024);
        let (found, since) = log.busiest(0, 1000, 10, &[]);
        assert!(found.is_empty());
        for name in ["a", "b", "b", "c", "c", "c"] {
            put(&mut log, name, 100, 0).unwrap();
        }
        log.end_tick(0);
        let (found, since) = log.busiest(since, 1000, 2, &[]);
        assert_eq!(found, [("c".to_owned(), 3), ("b".to_owned(), 2)]);
        put(&mut log, "a", 100, 0).unwrap();
        log.end_tick(0);
        let watched = ["c", "d"].map(String::from);
        let named = |name: &str, records| (name.to_owned(), records);
        assert_eq!(log.busiest(since, 1000, 2, &watched).0, [named("c", 0), named("a", 1)]);
        assert!(log.delete_topic(b"c", 0));
        assert_eq!(log.busiest(since, 1000, 2, &watched).0, [named("a", 1)]);
    }

    #[test]
    fn of_too_many_batches_the_first_stand_for_all() {
        let mut log = log_of(4 * 1024 * 1024);
        for at in 0..4000 {
            put(&mut log, ["a", "a", "a", "b"][at % 4], 1, 0).unwrap();
            log.end_tick(0);
        }
        let (found, _) = log.busiest(0, 1000, 10, &[]);
        let [(_, most), (_, least)] = &found[..] else { panic!("{found:?}") };
        assert_eq!((most / least, (most + least).next_multiple_of(100)), (3, 4000), "{found:?}");
    }
}
