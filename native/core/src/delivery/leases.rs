//! When the leases of a partition end, for the next leader of their subscription.
//!
//! In: a written progress, and the ends of the leases that it names. Out: a record beside it, and these ends again. Invariants: no
//! end comes back earlier than it was, nor later than in the same second; one that came back comes back the same. Drawn in
//! `docs/design/subscription-slots.md`.

use super::leb;
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 1;
const SECOND_NS: u64 = 1_000_000_000;

/// The record for offsets in their order, each with the end of its lease; `None` when all end in the second of `last_ns`.
pub(super) fn encode(
    progress: &[u8],
    last_ns: i64,
    ends: impl Iterator<Item = (u64, i64)>,
) -> Option<Vec<u8>> {
    let mut steps = Vec::new();
    let (mut before, mut before_s) = (0, 0);
    for (offset, until_ns) in ends {
        let earlier_s = seconds(last_ns) - seconds(until_ns);
        if earlier_s != before_s {
            leb::write(&mut steps, offset - before);
            leb::write(&mut steps, earlier_s);
            (before, before_s) = (offset, earlier_s);
        }
    }
    (!steps.is_empty()).then(|| [&head(progress)[..], &steps].concat())
}

/// What such a record says.
pub(super) struct Ends {
    last_ns: i64,
    /// From which offset on leases end so many seconds before the last one.
    steps: Vec<(u64, u64)>,
}

impl Ends {
    /// Of a record that is of another progress or version, or damaged, nothing counts: all end at `last_ns`.
    pub(super) fn decode(progress: &[u8], last_ns: i64, record: &[u8]) -> Self {
        let steps = record.strip_prefix(&head(progress)).and_then(read_steps);
        Self { last_ns, steps: steps.unwrap_or_default() }
    }

    /// When the lease of a record in flight ends, ns since the Unix epoch.
    pub(super) fn of(&self, offset: u64) -> i64 {
        let before = self.steps.partition_point(|(first, _)| *first <= offset).checked_sub(1);
        let until_s = seconds(self.last_ns).saturating_sub(before.map_or(0, |at| self.steps[at].1));
        i64::try_from(until_s * SECOND_NS).map_or(self.last_ns, |until_ns| until_ns.min(self.last_ns))
    }
}

fn read_steps(mut rest: &[u8]) -> Option<Vec<(u64, u64)>> {
    let (mut steps, mut offset) = (Vec::new(), 0_u64);
    while !rest.is_empty() {
        offset = offset.checked_add(leb::read(&mut rest)?)?;
        steps.push((offset, leb::read(&mut rest)?));
    }
    Some(steps)
}

/// A leader of an earlier version writes progress alone, and leaves the record as it was: so this names its progress.
fn head(progress: &[u8]) -> [u8; 9] {
    let mut head = [VERSION; 9];
    head[1..].copy_from_slice(&xxh3_64(progress).to_le_bytes());
    head
}

/// Rounded up. Whole seconds since the epoch do not creep, however often a lease changes its leader.
fn seconds(ns: i64) -> u64 {
    u64::try_from(ns).unwrap_or(0).div_ceil(SECOND_NS)
}
