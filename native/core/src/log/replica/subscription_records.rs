//! Records of `$sys.subscriptions` that are committed: every replica knows by them what there is, and the next leader of a slot how far
//! its subscriptions came.
//!
//! In: word of what is committed. Out: keys and values in their order. Invariant: nothing of them can be cut any more. Source:
//! `docs/design/subscription-slots.md`.

use super::super::parse::parsed;
use super::super::Log;
use super::{Held, Role, Stream};
use crate::batch;
use crate::envelope::{ENVELOPE_LEN, HOME_SLOT, KIND_SUBSCRIPTIONS};
use std::collections::BTreeMap;

/// Key and value; `None`: forgotten.
pub type State = (Vec<u8>, Option<Vec<u8>>);

/// First byte of a key that names its slot.
const IN_SLOT: u8 = b'/';
/// Behind the slot: the key is that of a subscription.
const CONFIG: u8 = b's';
/// Behind the slot: the key is that of how far a subscription came in a partition.
pub const PROGRESS: u8 = b'p';
/// Behind the slot: the same of one that is served in parts; its value begins with the revision of the subscription.
pub const PART: u8 = b'q';
/// Behind the slot: the key is that of when the leases of a subscription end in a partition.
pub const LEASES: u8 = b'l';

/// What the keys of the records of a slot begin with.
#[must_use]
pub fn key_in_slot(slot: u16) -> [u8; 3] {
    let [high, low] = slot.to_be_bytes();
    [IN_SLOT, high, low]
}

/// What a record is about.
fn kind_of(key: &[u8]) -> Option<u8> {
    match key {
        [IN_SLOT, _, _, kind, ..] | [kind, _, ..] => Some(*kind),
        // It begins an epoch.
        _ => None,
    }
}

/// Where records end that were written: behind a log position, and behind a sequence of their slot.
#[derive(Clone, Copy, Default)]
pub struct Written {
    lsn: u64,
    slot: u16,
    sequence: u64,
}

impl Log {
    /// Whether another node may lead its slots next.
    #[must_use]
    pub fn has_replicas(&self) -> bool {
        self.replicas.is_some()
    }

    /// Where the records of a slot end that were written until now.
    #[must_use]
    pub fn written(&self, slot: u16) -> Written {
        Written { lsn: self.ring.head_lsn(), slot, sequence: self.ends.next(slot) }
    }

    /// Whether no crash and no other leader knows less of that slot than was written until then.
    #[must_use]
    pub fn is_lasting(&self, written: Written) -> bool {
        let stream = self.replicas.as_ref().and_then(|r| r.streams[usize::from(written.slot)].as_deref());
        self.is_synced(written.lsn) && stream.is_none_or(|stream| stream.committed >= written.sequence)
    }

    /// Takes the records that became committed since the last call, in whichever slot. How far subscriptions came is among them only
    /// when somebody holds retention, or may, and once for each slot that has a part; when their leases end never is.
    pub fn take_told(&mut self) -> Vec<State> {
        self.read_committed();
        self.replicas.as_mut().map(|replicas| std::mem::take(&mut replicas.told)).unwrap_or_default()
    }

    /// Takes these records out of their envelopes.
    pub(in crate::log) fn read_committed(&mut self) {
        let Some(replicas) = self.replicas.as_mut().filter(|replicas| !replicas.unread.is_empty()) else {
            return;
        };
        let (unread, mut told) = (std::mem::take(&mut replicas.unread), std::mem::take(&mut replicas.told));
        let mut parted = std::mem::take(&mut replicas.parted);
        let mut may_hold = self.has_holders() || told.iter().any(|(key, _)| kind_of(key) == Some(CONFIG));
        for held in unread {
            self.read_states(held, |key, value| {
                may_hold |= kind_of(key) == Some(CONFIG);
                let is_told = match (kind_of(key), key) {
                    (None | Some(LEASES), _) => false,
                    (Some(PROGRESS), _) => may_hold,
                    (Some(PART), &[_, high, low, ..]) => {
                        parted.insert(u16::from_be_bytes([high, low])) || may_hold
                    }
                    _ => true,
                };
                if is_told {
                    told.push((key.to_vec(), value.map(<[u8]>::to_vec)));
                }
            });
        }
        let replicas = self.replicas.as_mut().expect("it was there");
        (replicas.told, replicas.parted) = (told, parted);
    }

    /// Whether this node knows all that is committed in all slots: where it leads, once what it found is; where it follows, once it
    /// has had all that its leader had, and that is committed or cut.
    #[must_use]
    pub fn knows_committed(&self) -> bool {
        let Some(replicas) = self.replicas.as_deref() else { return false };
        let knows = |stream: &Stream| {
            let has_all = match &stream.role {
                Role::Leading(_) => true,
                Role::Following(following) => following.is_started && following.is_level,
                Role::Resting => false,
            };
            has_all && stream.open.front().is_none_or(|open| open.sequence >= stream.begun)
        };
        replicas.streams.iter().all(|stream| stream.as_deref().is_some_and(knows))
    }

    /// Of each key the last record that no window has and that is committed. `None` until this node holds all slots with others.
    #[must_use]
    pub fn unsealed_subscriptions(&self) -> Option<Vec<State>> {
        let (disk, replicas) = (self.disk.as_ref()?, self.replicas.as_deref()?);
        if replicas.streams.iter().any(Option::is_none) {
            return None;
        }
        let (mut lsn, mut apart, mut at_home) = (disk.sealed_lsn(), BTreeMap::new(), BTreeMap::new());
        for slice in self.ring.range(lsn, self.ring.head_lsn()) {
            let mut bytes = &slice[..];
            while !bytes.is_empty() {
                let (envelope, length) = parsed(bytes);
                if envelope.kind == KIND_SUBSCRIPTIONS {
                    let stream = replicas.streams[usize::from(envelope.slot)].as_deref();
                    // What was cut is not held, or elsewhere.
                    let held = stream.and_then(|stream| {
                        let at = stream.held.binary_search_by_key(&lsn, |held| held.lsn).ok()?;
                        Some(stream.held[at]).filter(|held| held.sequence < stream.committed)
                    });
                    let states = if envelope.slot == HOME_SLOT { &mut at_home } else { &mut apart };
                    if let Some(held) = held {
                        self.read_states(held, |key, value| {
                            if kind_of(key).is_some() {
                                states.insert(key.to_vec(), value.map(<[u8]>::to_vec));
                            }
                        });
                    }
                }
                lsn += length as u64;
                bytes = &bytes[length..];
            }
        }
        // As in a window.
        apart.append(&mut at_home);
        Some(apart.into_iter().collect())
    }

    /// The same of the keys that name one of some slots, and begin with one of `kinds` behind it.
    #[must_use]
    pub fn unsealed_in(&self, slots: &[u16], kinds: &[Vec<u8>]) -> Vec<State> {
        let (Some(disk), Some(replicas)) = (self.disk.as_ref(), self.replicas.as_deref()) else {
            return Vec::new();
        };
        let mut states = BTreeMap::new();
        for stream in slots.iter().filter_map(|&slot| replicas.streams.get(usize::from(slot))?.as_deref()) {
            let is_open = |held: &&Held| held.lsn >= disk.sealed_lsn() && held.sequence < stream.committed;
            for &held in stream.held.iter().filter(is_open) {
                self.read_states(held, |key, value| {
                    if matches!(key, [IN_SLOT, _, _, rest @ ..] if kinds.iter().any(|kind| rest.starts_with(kind))) {
                        states.insert(key.to_vec(), value.map(<[u8]>::to_vec));
                    }
                });
            }
        }
        states.into_iter().collect()
    }

    /// Gives the records of an envelope that memory has, when they are of subscriptions.
    fn read_states(&self, held: Held, mut take: impl FnMut(&[u8], Option<&[u8]>)) {
        let bytes = self.ring.range(held.lsn, held.lsn + u64::from(held.length)).swap_remove(0);
        if parsed(&bytes).0.kind != KIND_SUBSCRIPTIONS {
            return;
        }
        let mut scratch = Vec::new();
        let records =
            batch::records(&bytes[ENVELOPE_LEN..], &mut scratch).expect("stored batches were verified");
        for record in records {
            let record = record.expect("stored batches were verified");
            take(record.key.unwrap_or_default(), record.value);
        }
    }
}
