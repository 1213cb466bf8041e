//! Which partitions of a subscription this node serves, where each has its progress with its own leader.
//!
//! In: the slots that the node serves, partitions of other slots, word of new records there. Out: where these lie, and in which slots
//! another node may have something to give. Invariant: a partition is a source of its subscription or lies elsewhere, never both.
//! Source: `docs/design/subscription-parts.md`.

use crate::disk::{has_slot, SlotBits};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Topic id and number of a partition.
pub type Place = (u64, u16);

/// A partition as the log has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    pub part: u32,
    pub topic: u32,
    pub slot: u16,
}

/// At first no slot is served.
#[derive(Default)]
pub(super) struct Scope {
    served: Option<Arc<SlotBits>>,
    elsewhere: BTreeMap<Place, Known>,
    /// Of those partitions; and of the ones among them of which nobody was told yet that they may have something.
    slots: BTreeSet<u16>,
    news: BTreeSet<u16>,
}

impl Scope {
    pub fn serves(&self, slot: u16) -> bool {
        self.served.as_deref().is_some_and(|served| has_slot(served, slot))
    }

    /// Serves these slots from now on; gives the partitions that lie elsewhere no more.
    pub fn serve(&mut self, slots: Arc<SlotBits>) -> Vec<(Place, Known)> {
        let is_new = self.slots.iter().any(|&slot| has_slot(&slots, slot));
        let mut come = Vec::new();
        if is_new {
            self.retain(|place, known| {
                let comes = has_slot(&slots, known.slot);
                come.extend(comes.then_some((place, known)));
                !comes
            });
        }
        self.served = Some(slots);
        come
    }

    /// Another node serves a partition.
    pub fn leave(&mut self, place: Place, known: Known) {
        if self.elsewhere.insert(place, known).is_none() {
            self.slots.insert(known.slot);
            self.news.insert(known.slot);
        }
    }

    pub fn retain(&mut self, mut stays: impl FnMut(Place, Known) -> bool) {
        self.elsewhere.retain(|place, known| stays(*place, *known));
        self.slots = self.elsewhere.values().map(|known| known.slot).collect();
        self.news.retain(|slot| self.slots.contains(slot));
    }

    pub fn get(&self, place: Place) -> Option<Known> {
        self.elsewhere.get(&place).copied()
    }

    pub fn len(&self) -> usize {
        self.elsewhere.len()
    }

    pub fn handles(&self) -> impl Iterator<Item = u32> + '_ {
        self.elsewhere.values().map(|known| known.part)
    }

    pub fn slots(&self) -> &BTreeSet<u16> {
        &self.slots
    }

    /// A partition shows more; nothing unless it lies elsewhere.
    pub fn tell(&mut self, place: Place) {
        self.news.extend(self.get(place).map(|known| known.slot));
    }

    /// Any of them may.
    pub fn tell_all(&mut self) {
        self.news.clone_from(&self.slots);
    }

    pub fn take_news(&mut self) -> BTreeSet<u16> {
        std::mem::take(&mut self.news)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SLOTS: u16 = 8;

    fn bits(served: u8) -> Arc<SlotBits> {
        let mut bits = [0; size_of::<SlotBits>()];
        bits[0] = served;
        Arc::new(bits)
    }

    proptest! {
        /// Two partitions in each slot, while the node gets slots and gives them away.
        #[test]
        fn a_partition_is_served_or_lies_elsewhere_and_whoever_leaves_is_news(turns in prop::collection::vec(any::<u8>(), 1..20)) {
            let known = |number: u16| Known { part: number.into(), topic: 0, slot: number % SLOTS };
            let mut scope = Scope::default();
            let mut here: BTreeSet<u16> = (0..2 * SLOTS).collect();
            for served in turns {
                let is_served = |number: &u16| served >> (number % SLOTS) & 1 == 1;
                let gone: Vec<u16> = here.iter().copied().filter(|number| !is_served(number)).collect();
                for &number in &gone {
                    here.remove(&number);
                    scope.leave((7, number), known(number));
                }
                for ((_, number), _) in scope.serve(bits(served)) {
                    prop_assert!(here.insert(number), "it came twice");
                }
                prop_assert_eq!(&here, &(0..2 * SLOTS).filter(is_served).collect());
                prop_assert_eq!(scope.len() + here.len(), usize::from(2 * SLOTS));
                prop_assert_eq!(scope.slots(), &(0..SLOTS).filter(|slot| !is_served(slot)).collect());
                prop_assert_eq!(scope.take_news(), gone.iter().map(|number| number % SLOTS).collect());
                (0..2 * SLOTS).for_each(|number| scope.tell((7, number)));
                prop_assert_eq!(&scope.take_news(), scope.slots());
            }
        }
    }
}
