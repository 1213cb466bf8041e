//! The format of a progress page: a list of changes to parked records, cancellations, promotions and
//! backlogs. See `docs/design/formats.md`.

use super::key_queues::Backlog;
use super::parking::Parked;
use super::Attempts;
use crate::leb128;

const VERSION: u8 = 1;
const WAS_DELAYED: u64 = 1;
const IS_REFUNDED: u64 = 2;
const HAS_KEY: u64 = 4;

/// Names an entry of the paged state. The order is that of a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EntryId {
    Parked(u64),
    Cancelled(u64),
    Promoted(u64),
    Backlog(u64),
}

/// The current value of an entry. `None` and `false` remove it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    /// The offset, and the due time with the record.
    Parked(u64, Option<(i64, Parked)>),
    Cancelled(u64, bool),
    Promoted(u64, bool),
    /// The key, and its backlog.
    Backlog(u64, Option<Backlog>),
}

impl Change {
    pub fn id(&self) -> EntryId {
        match *self {
            Self::Parked(offset, _) => EntryId::Parked(offset),
            Self::Cancelled(offset, _) => EntryId::Cancelled(offset),
            Self::Promoted(offset, _) => EntryId::Promoted(offset),
            Self::Backlog(key, _) => EntryId::Backlog(key),
        }
    }
}

/// The values from which the next entry's differences count.
#[derive(Default)]
struct Previous {
    offset: i64,
    due_ns: i64,
    since_ns: i64,
}

/// Writes the signed difference from `previous`, and updates that.
pub(super) fn write_delta(out: &mut Vec<u8>, previous: &mut i64, value: i64) {
    let delta = value.wrapping_sub(std::mem::replace(previous, value));
    leb128::write(out, (delta << 1 ^ delta >> 63) as u64);
}

/// Reverses [`write_delta`].
pub(super) fn read_delta(rest: &mut &[u8], previous: &mut i64) -> Option<i64> {
    let code = leb128::read(rest)?;
    *previous = previous.wrapping_add((code >> 1) as i64 ^ -((code & 1) as i64));
    Some(*previous)
}

pub(super) fn read_u64(rest: &mut &[u8]) -> Option<u64> {
    let (bytes, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(u64::from_le_bytes(*bytes))
}

/// Encodes changes. They take the least space in the order of their ids.
pub(super) fn encode(changes: impl Iterator<Item = Change>, with_flags: bool) -> Vec<u8> {
    let (mut out, mut previous) = (vec![VERSION], Previous::default());
    for change in changes {
        match change {
            Change::Parked(offset, None) => write_tag(&mut out, 0, &mut previous, offset),
            Change::Cancelled(offset, is_present) => {
                write_tag(&mut out, 1 + u64::from(is_present), &mut previous, offset);
            }
            Change::Promoted(offset, is_present) => {
                write_tag(&mut out, 5 + u64::from(is_present), &mut previous, offset);
            }
            Change::Backlog(key, None) => {
                out.push(3);
                out.extend_from_slice(&key.to_le_bytes());
            }
            Change::Backlog(key, Some(Backlog { first, last, count })) => {
                write_tag(&mut out, 4, &mut previous, first);
                out.extend_from_slice(&key.to_le_bytes());
                leb128::write(&mut out, last - first);
                leb128::write(&mut out, count);
            }
            Change::Parked(offset, Some((due_ns, parked))) => {
                let Parked { key, since_ns, attempts, was_delayed } = parked;
                let flags =
                    [(was_delayed, WAS_DELAYED), (attempts.was_refunded(), IS_REFUNDED), (key != 0, HAS_KEY)];
                let flags: u64 = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).sum();
                write_tag(&mut out, 8 + (attempts.code(with_flags) << 3 | flags), &mut previous, offset);
                write_delta(&mut out, &mut previous.due_ns, due_ns);
                write_delta(&mut out, &mut previous.since_ns, since_ns);
                if key != 0 {
                    out.extend_from_slice(&key.to_le_bytes());
                }
            }
        }
    }
    out
}

fn write_tag(out: &mut Vec<u8>, tag: u64, previous: &mut Previous, offset: u64) {
    leb128::write(out, tag);
    write_delta(out, &mut previous.offset, offset as i64);
}

/// Passes each change of a page to `apply`. Returns `None` if it is corrupt or of an unknown version.
pub(super) fn decode(page: &[u8], mut apply: impl FnMut(Change)) -> Option<()> {
    let (mut bytes, mut previous) = (page.strip_prefix(&[VERSION])?, Previous::default());
    let rest = &mut bytes;
    while !rest.is_empty() {
        let tag = leb128::read(rest)?;
        if tag == 3 {
            apply(Change::Backlog(read_u64(rest)?, None));
            continue;
        }
        let offset = u64::try_from(read_delta(rest, &mut previous.offset)?).ok()?;
        apply(match tag {
            0 => Change::Parked(offset, None),
            1 | 2 => Change::Cancelled(offset, tag == 2),
            5 | 6 => Change::Promoted(offset, tag == 6),
            4 => {
                let (key, last) = (read_u64(rest)?, offset.checked_add(leb128::read(rest)?)?);
                // The count includes removed records below the range, until a rescan reports them as lost.
                let count = leb128::read(rest)?.min(last.saturating_add(1));
                Change::Backlog(key, Some(Backlog { first: offset, last, count }))
            }
            _ => {
                let code = tag.checked_sub(8)?;
                let attempts = Attempts::from_code(code >> 3)?.with_refunded(code & IS_REFUNDED != 0);
                let due_ns = read_delta(rest, &mut previous.due_ns)?;
                let parked = Parked {
                    since_ns: read_delta(rest, &mut previous.since_ns)?,
                    key: if code & HAS_KEY == 0 { 0 } else { read_u64(rest)? },
                    attempts,
                    was_delayed: code & WAS_DELAYED != 0,
                };
                Change::Parked(offset, Some((due_ns, parked)))
            }
        });
    }
    Some(())
}
