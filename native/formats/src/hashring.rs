//! Assigns the replicas of the 4096 slots to weighted members.
//!
//! This is consistent hashing with one virtual node (token) per unit of weight and bounded loads
//! (Mirrokni, Thorup, Zadimoghaddam 2016). Each slot walks clockwise to the first member that has
//! capacity and is not yet its replica. Integer arithmetic makes the result identical on every
//! node.
//!
//! A slot's replicas are distinct, and no member gets more than `ceil((1 + ε) × fair share)` of
//! them. Placement runs only on membership changes. The reference model is
//! `tests/models/hashring.py`.
//!
//! Adding one of n members moves about 1/n of the replicas. Rendezvous and jump hashing move as
//! few, but do not bound the load.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

use crate::limits::{MEMBERS_COUNT_MAX, NODE_ID_BYTES_MAX, REPLICAS_COUNT_MAX, SLOTS_COUNT};

/// The weight of an ordinary machine; twice as much capacity is twice as much weight.
pub const WEIGHT_ORDINARY: u32 = 128;
/// Maximum member weight, equal to 32 ordinary machines.
pub const WEIGHT_MAX: u32 = 4096;
/// Maximum ε: a member may exceed its fair share by ten times that share.
pub const EPSILON_PERMILLE_MAX: u32 = 10_000;

const SLOTS: u64 = SLOTS_COUNT as u64;

/// The failure domain of a member: arbitrary numbers for its zone and its host.
pub type Domain = (u16, u16);

/// Why a ring or a placement cannot be computed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashRingError(String);

impl fmt::Display for HashRingError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for HashRingError {}

/// Members on a circle of 64-bit points, one token per unit of weight.
pub struct HashRing {
    /// Sorted by point, then by member.
    tokens: Vec<(u64, u16)>,
    /// Member weights, sorted by member id.
    weights: Vec<u64>,
    /// Maps a member's rank by id to its index in the caller's list.
    given: Vec<u16>,
}

impl HashRing {
    /// Builds a ring from (id, weight) pairs in any order.
    ///
    /// # Errors
    /// The member count is not 1 to `MEMBERS_COUNT_MAX`, an id is empty, repeated or too long, or a
    /// weight is not 1 to [`WEIGHT_MAX`].
    pub fn new<I: AsRef<str>>(members: &[(I, u32)]) -> Result<Self, HashRingError> {
        if members.is_empty() || members.len() > MEMBERS_COUNT_MAX {
            return Err(HashRingError(format!(
                "{} members instead of 1 to {MEMBERS_COUNT_MAX}",
                members.len()
            )));
        }
        let mut sorted: Vec<(&str, u32, u16)> = Vec::with_capacity(members.len());
        for ((id, weight), index) in members.iter().zip(0u16..) {
            let id = id.as_ref();
            if id.is_empty() || id.len() > NODE_ID_BYTES_MAX {
                return Err(HashRingError(format!(
                    "a node id of {} bytes, not 1 to {NODE_ID_BYTES_MAX}",
                    id.len()
                )));
            }
            if !(1..=WEIGHT_MAX).contains(weight) {
                return Err(HashRingError(format!(
                    "member {id:?} has weight {weight}, not 1 to {WEIGHT_MAX}"
                )));
            }
            sorted.push((id, *weight, index));
        }
        sorted.sort_unstable();
        if let Some([(id, ..), _]) = sorted.array_windows().find(|[one, next]| one.0 == next.0) {
            return Err(HashRingError(format!("member {id:?} is named twice")));
        }
        let mut tokens = Vec::new();
        let mut name = Vec::new();
        for ((id, weight, _), member) in sorted.iter().zip(0u16..) {
            for token in 0..*weight {
                name.clear();
                name.extend_from_slice(id.as_bytes());
                name.push(0);
                name.extend_from_slice(&token.to_le_bytes());
                tokens.push((xxh3_64(&name), member));
            }
        }
        tokens.sort_unstable();
        let weights = sorted.iter().map(|&(_, weight, _)| u64::from(weight)).collect();
        Ok(Self { tokens, weights, given: sorted.iter().map(|&(_, _, index)| index).collect() })
    }

    /// Returns up to `replicas` member indexes per slot, preferred leader first.
    ///
    /// `epsilon_permille` is how far a member may exceed its fair share. It always limits replicas.
    /// It also limits leaders, unless very uneven weights would then prevent distinct replicas.
    ///
    /// # Errors
    /// `replicas` is not 1 to `REPLICAS_COUNT_MAX`, or ε exceeds [`EPSILON_PERMILLE_MAX`].
    pub fn placement(&self, replicas: usize, epsilon_permille: u32) -> Result<Vec<Vec<u16>>, HashRingError> {
        self.assign_slots(replicas, epsilon_permille, |work, slot, limit| {
            let held = &mut work.slots[usize::from(slot)];
            let found =
                self.walk(slot, |member| has_room(member, &work.load, limit) && !held.contains(&member));
            held.extend(found);
            found.unwrap_or_else(|| work.make_room(usize::from(slot), limit))
        })
    }

    /// Like [`HashRing::placement`], but puts a slot's replicas in as many zones as possible, and
    /// then on as many hosts. This takes priority over the load bound.
    ///
    /// # Errors
    /// As for [`HashRing::placement`], or `domains` does not have one entry per member.
    pub fn placement_across(
        &self,
        replicas: usize,
        domains: &[Domain],
        epsilon_permille: u32,
    ) -> Result<Vec<Vec<u16>>, HashRingError> {
        if domains.len() != self.given.len() {
            return Err(HashRingError(format!("{} domains for {} members", domains.len(), self.given.len())));
        }
        let domains: Vec<Domain> = self.given.iter().map(|index| domains[usize::from(*index)]).collect();
        self.assign_slots(replicas, epsilon_permille, |work, slot, limit| {
            let held = &work.slots[usize::from(slot)];
            let overlap = |member: u16| {
                let (zone, host) = domains[usize::from(member)];
                let others = || held.iter().map(|other| domains[usize::from(*other)]);
                let has_zone = others().any(|other| other.0 == zone);
                (held.contains(&member), has_zone, others().any(|other| other.1 == host))
            };
            let spare = |member: u16| has_room(member, &work.load, limit);
            let members = (0_u16..).take(domains.len());
            let best = members.min_by_key(|it| (overlap(*it), !spare(*it), work.load[usize::from(*it)]));
            let mut member = best.expect("a ring has members");
            if spare(member) {
                member = self.walk(slot, |it| spare(it) && overlap(it) == overlap(member)).unwrap_or(member);
            }
            work.slots[usize::from(slot)].push(member);
            member
        })
    }

    /// Calls `add` once per replica with the slot and the load limits. It must extend the slot and
    /// return the member whose load grew.
    fn assign_slots(
        &self,
        replicas: usize,
        epsilon_permille: u32,
        add: impl Fn(&mut Work, u16, &[u64]) -> u16,
    ) -> Result<Vec<Vec<u16>>, HashRingError> {
        if !(1..=REPLICAS_COUNT_MAX).contains(&replicas) {
            return Err(HashRingError(format!("{replicas} replicas, not 1 to {REPLICAS_COUNT_MAX}")));
        }
        if epsilon_permille > EPSILON_PERMILLE_MAX {
            return Err(HashRingError(format!("ε of {epsilon_permille} ‰ exceeds {EPSILON_PERMILLE_MAX}")));
        }
        let replicas = replicas.min(self.weights.len());
        let mut work = Work { slots: vec![Vec::new(); SLOTS_COUNT], load: vec![0; self.weights.len()] };
        let leaders = bounds(&self.weights, 1, epsilon_permille);
        let copies = bounds(&self.weights, replicas as u64, epsilon_permille);
        for rank in 0..replicas {
            let limit = if rank == 0 { &leaders } else { &copies };
            for slot in (0u16..).take(SLOTS_COUNT) {
                let member = add(&mut work, slot, limit);
                work.load[usize::from(member)] += 1;
            }
        }
        for held in &mut work.slots {
            for member in held {
                *member = self.given[usize::from(*member)];
            }
        }
        Ok(work.slots)
    }

    /// The first member clockwise from the slot's point that `accepts` allows.
    fn walk(&self, slot: u16, accepts: impl Fn(u16) -> bool) -> Option<u16> {
        let [low, high] = slot.to_le_bytes();
        let point = xxh3_64(&[b's', b'l', b'o', b't', low, high]);
        let start = self.tokens.partition_point(|&(token, _)| token < point);
        let (before, after) = self.tokens.split_at(start);
        let mut clockwise = after.iter().chain(before).map(|&(_, member)| member);
        clockwise.find(|&member| accepts(member))
    }
}

/// Returns each member's replica limit, `ceil((1 + ε) × share)`. Shares follow the weights but are
/// capped at one replica per slot, and the excess is redistributed.
fn bounds(weights: &[u64], copies_per_slot: u64, epsilon_permille: u32) -> Vec<u64> {
    let mut heaviest_first: Vec<usize> = (0..weights.len()).collect();
    heaviest_first.sort_by_key(|&member| std::cmp::Reverse(weights[member]));
    let mut copies = SLOTS * copies_per_slot;
    let mut total: u64 = weights.iter().sum();
    let mut result = vec![SLOTS; weights.len()];
    for (position, &member) in heaviest_first.iter().enumerate() {
        if weights[member] * copies < SLOTS * total {
            for &member in &heaviest_first[position..] {
                let above = weights[member] * copies * (1000 + u64::from(epsilon_permille));
                result[member] = above.div_ceil(1000 * total).min(SLOTS);
            }
            break;
        }
        copies -= SLOTS;
        total -= weights[member];
    }
    result
}

fn has_room(member: u16, load: &[u64], limit: &[u64]) -> bool {
    load[usize::from(member)] < limit[usize::from(member)]
}

struct Work {
    slots: Vec<Vec<u16>>,
    load: Vec<u64>,
}

impl Work {
    /// Adds a replica to `slot` when every member with capacity already has it, and returns the
    /// member whose load grew.
    ///
    /// Uses the shortest augmenting path of swaps, which exists because the limits sum to at least
    /// the total. Leaders move only if there is no other path.
    fn make_room(&mut self, slot: usize, limit: &[u64]) -> u16 {
        let end = self.exchange(slot, limit, 1).or_else(|| self.exchange(slot, limit, 0));
        end.expect("bounds add up to at least all copies")
    }

    fn exchange(&mut self, slot: usize, limit: &[u64], first_rank: usize) -> Option<u16> {
        let members = 0..u16::try_from(self.load.len()).expect("at most MEMBERS_COUNT_MAX");
        let mut queue: Vec<u16> =
            members.clone().filter(|member| !self.slots[slot].contains(member)).collect();
        let mut is_seen: Vec<bool> = members.clone().map(|member| queue.contains(&member)).collect();
        // For each member, the (donor, slot) it takes over. `None` for members that take `slot`
        // itself.
        let mut origin: Vec<Option<(u16, usize)>> = vec![None; self.load.len()];
        let mut next = 0;
        while let Some(&member) = queue.get(next) {
            next += 1;
            for at in 0..self.slots.len() {
                if !self.slots[at].iter().skip(first_rank).any(|&holder| holder == member) {
                    continue;
                }
                for other in members.clone() {
                    if is_seen[usize::from(other)] || self.slots[at].contains(&other) {
                        continue;
                    }
                    origin[usize::from(other)] = Some((member, at));
                    if has_room(other, &self.load, limit) {
                        self.shift(slot, other, &origin);
                        return Some(other);
                    }
                    is_seen[usize::from(other)] = true;
                    queue.push(other);
                }
            }
        }
        None
    }

    /// Applies the chain of swaps that leads to `end`. The last donor takes `slot`.
    fn shift(&mut self, slot: usize, end: u16, origin: &[Option<(u16, usize)>]) {
        let mut taker = end;
        while let Some((giver, at)) = origin[usize::from(taker)] {
            let assign_slots = self.slots[at].iter_mut().find(|held| **held == giver);
            *assign_slots.expect("chains are shortest, so each slot changes once") = taker;
            taker = giver;
        }
        self.slots[slot].push(taker);
    }
}

#[cfg(test)]
mod tests {
    use super::Work;

    #[test]
    fn leader_moves_only_if_no_other_swap_works() {
        let mut work = Work { slots: vec![vec![1], vec![0]], load: vec![1, 1] };
        assert_eq!(work.exchange(0, &[1, 2], 1), None);
        assert_eq!(work.make_room(0, &[1, 2]), 1);
        assert_eq!(work.slots, [vec![1, 0], vec![1]]);

        let mut work = Work { slots: vec![vec![1], vec![0], vec![2, 0]], load: vec![2, 1, 1] };
        assert_eq!(work.make_room(0, &[2, 2, 1]), 1);
        assert_eq!(work.slots, [vec![1, 0], vec![0], vec![2, 1]]);
    }

    #[test]
    fn exchanges_may_form_a_chain() {
        // Only member 1 has capacity, and it has slots 0 and 1. So member 2 takes slot 0 and passes
        // slot 2 to it.
        let mut work = Work { slots: vec![vec![1], vec![1, 0], vec![3, 2]], load: vec![1, 2, 1, 1] };
        assert_eq!(work.make_room(0, &[1, 3, 1, 1]), 1);
        assert_eq!(work.slots, [vec![1, 2], vec![1, 0], vec![3, 1]]);
    }
}
