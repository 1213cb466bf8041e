//! What a replica has cut back: envelopes that lie in its log and are void.
//!
//! A cut voids what its slot has from a sequence on, as far as it lies before it. Source: `docs/design/replication.md`.
use super::stream::Stream;
use super::Damage;
use crate::envelope::KIND_CUT;
use std::collections::HashMap;

/// An envelope: its slot sequence, and where it begins and ends.
type Stored = (u64, (u64, u64));

/// The envelopes that a later cut voids, as ranges of positions, ascending. `parts` are whole envelopes from `first_lsn` on, but
/// for the ranges in `skip`.
pub(crate) fn voided(
    first_lsn: u64,
    parts: &[&[u8]],
    skip: &[(u64, u64)],
) -> Result<Vec<(u64, u64)>, Damage> {
    let (mut stream, mut scratch, mut at) = (Stream::new(parts), Vec::new(), first_lsn);
    let mut skip = skip.iter().peekable();
    // Of each slot what is not void: sequence and range, ascending.
    let mut slots: HashMap<u16, Vec<Stored>> = HashMap::new();
    let mut void = Vec::new();
    while stream.left() > 0 {
        if let Some((start, end)) = skip.next_if(|(start, _)| *start == at) {
            stream.advance(end - start);
            at = *end;
            continue;
        }
        let (envelope, length) = stream.envelope(at, &mut scratch)?;
        let end = at + length as u64;
        let known = slots.entry(envelope.slot).or_default();
        if envelope.kind == KIND_CUT {
            let first = known.partition_point(|(sequence, _)| *sequence < envelope.sequence);
            void.extend(known.drain(first..).map(|(_, range)| range));
        } else {
            known.push((envelope.sequence, (at, end)));
        }
        stream.advance(length as u64);
        at = end;
    }
    void.sort_unstable();
    Ok(void)
}
