//! Slots that several nodes hold: who has how much of each, and what is committed.
//!
//! In: envelopes as the log appends them, word of what is synced, messages of peers. Out: messages for peers, what readers may see, and
//! the newest ticks that may be answered. Invariants: what is committed lies synced on a majority of the slot's replicas and is never cut;
//! an epoch commits nothing before an envelope of its own is there; positions of a follower count for one epoch. No clock, no
//! I/O. Source: `docs/design/replication.md`, Ongaro 2014.

mod apply;
mod follower;
mod leader;
mod subscription_records;
mod ticks;
mod wire;

pub use follower::Heard;
pub use leader::Want;
pub use subscription_records::{key_in_slot, State, Written, LEASES, PART, PROGRESS};

use super::durable::Shows;
use super::ends::Ends;
use super::parse::parsed;
use super::Log;
use crate::envelope::KIND_CUT;
use crate::limits::{SLOTS_COUNT, WINDOW_BYTES_MAX};
use crate::problem::{Code, Problem};
use apply::Undo;
use std::collections::{BTreeMap, VecDeque};
use ticks::Ticks;

/// Publishes are refused above this share of the memory tier that waits for other nodes.
const AWAITED_SHARE: u64 = 8;
/// However large memory is: a window has to end behind what is open, and a range of the log that waits for that fits in one.
const OPEN_BYTES_MAX: u64 = WINDOW_BYTES_MAX / 4;

/// What this node is for some slots. Peers are numbers that their user gives to other nodes.
#[derive(Clone, Copy, Debug)]
pub enum Duty<'a> {
    /// It orders their writes; each follower with whether it counts for a majority.
    Lead(&'a [(u16, bool)]),
    /// This peer does.
    Follow(u16),
    /// Nobody does.
    Rest,
}

/// How a replica stands in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stand {
    /// The slot.
    pub slot: u16,
    /// The epoch of its duty: it takes nothing of a lower one.
    pub epoch: u32,
    /// Epoch of its newest envelope, 0 when it has none.
    pub last: u32,
    /// The sequence behind that.
    pub end: u64,
    /// The sequence behind what is synced.
    pub synced: u64,
    /// Its high watermark.
    pub committed: u64,
}

/// An envelope in memory.
#[derive(Clone, Copy)]
struct Held {
    sequence: u64,
    lsn: u64,
    length: u32,
}

/// An envelope that may still be cut.
struct Open {
    sequence: u64,
    /// The tick whose answers wait for it; 0 when none do.
    tick: u64,
    /// Whether a majority of the replicas has it in memory.
    is_spread: bool,
    /// What readers see once it is committed.
    shows: Option<Shows>,
    undo: Undo,
    /// The topic of which it makes partitions.
    makes: Option<u64>,
}

struct Follower {
    peer: u16,
    /// Whether it is one of the slot's replicas.
    counts: bool,
    /// What it gets next; `None` until it has said where to begin, and while older envelopes are read from disk.
    next: Option<u64>,
    /// Behind what it has in memory.
    end: u64,
    synced: u64,
    /// Behind what it had of this log when it first said so in this epoch, and behind all that it has confirmed since, over whichever
    /// link: nothing behind that can have been answered by its word. `None` until it has spoken.
    reach: Option<u64>,
    has_news: bool,
    /// The high watermark it was told.
    told: u64,
    is_late: bool,
}

struct Following {
    leader: u16,
    /// Its log and the leader's are equal below this sequence.
    matched: u64,
    /// The high watermark that the leader told, which may be ahead of that.
    told: u64,
    /// Whether a run of this epoch was taken up.
    is_started: bool,
    /// Whether that was all that the leader had: what comes now was appended since.
    is_level: bool,
    /// Where to ask the leader to begin, when that is below the end.
    asked: Option<u64>,
    is_changed: bool,
}

enum Role {
    Resting,
    Following(Following),
    Leading(Vec<Follower>),
}

/// One slot with several replicas.
struct Stream {
    epoch: u32,
    role: Role,
    /// The high watermark: the first sequence that is not committed, as far as this node knows.
    committed: u64,
    /// Up to here it counts as committed since this node wrote it alone; others hear of that once it is synced.
    alone: u64,
    synced: u64,
    /// Where the slot ended when this node began to lead this epoch, or last got level with its leader.
    begun: u64,
    /// Whether this node may lack what it had said that it has: a start found only what was synced, and no leader has given it the rest.
    is_doubtful: bool,
    /// Whether no leader has given it all that there was, since it began to hold the slot or started.
    is_behind: bool,
    /// Ascending by sequence and position.
    held: VecDeque<Held>,
    /// The newest of `held` that are not committed.
    open: VecDeque<Open>,
}

impl Stream {
    /// The high watermark for others: a power cut may take what only this node had, and had not synced.
    fn told_committed(&self) -> u64 {
        if self.synced < self.alone {
            self.committed.min(self.synced)
        } else {
            self.committed
        }
    }

    /// Whether this node has all of it that is committed, as far as it was told.
    fn is_in_sync(&self) -> bool {
        match &self.role {
            Role::Leading(_) => true,
            Role::Following(following) => following.is_started && following.matched >= following.told,
            Role::Resting => false,
        }
    }

    /// Where its open envelopes are.
    fn open_held(&self) -> impl Iterator<Item = &Held> {
        self.held.range(self.held.len() - self.open.len()..)
    }

    /// Where its first open envelope begins.
    fn open_lsn(&self) -> Option<u64> {
        self.open_held().next().map(|held| held.lsn)
    }

    /// Behind what a majority of the replicas has synced; `None` where this node does not lead.
    fn majority(&self) -> Option<u64> {
        self.majority_of(self.synced, |follower| follower.synced)
    }

    /// The same of what each of them has by `end`, and this node up to `own`.
    fn majority_of(&self, own: u64, end: impl Fn(&Follower) -> u64) -> Option<u64> {
        let Role::Leading(followers) = &self.role else { return None };
        let counted = followers.iter().filter(|follower| follower.counts).map(end);
        let mut ends: Vec<u64> = std::iter::once(own).chain(counted).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        Some(ends[ends.len() / 2])
    }

    /// Bytes that other nodes will have, or say that they have.
    fn awaited_bytes(&self) -> u64 {
        if matches!(self.role, Role::Resting) {
            0
        } else {
            self.open_held().map(|held| u64::from(held.length)).sum()
        }
    }
}

#[derive(Default)]
struct Peer {
    /// Slots that this node leads and has something of for the peer.
    news: VecDeque<u16>,
    /// Slots of which it has not heard the high watermark.
    late: VecDeque<u16>,
    wants: Vec<Want>,
    /// Slots that it leads and of which this node has taken or synced something.
    took: Vec<u16>,
    /// Up to here it hears of what this node has in memory, since somebody waits for that.
    hurried_lsn: u64,
}

struct Unsynced {
    end_lsn: u64,
    slot: u16,
    next: u64,
}

/// All slots with several replicas.
pub(super) struct Replicas {
    streams: Box<[Option<Box<Stream>>]>,
    peers: BTreeMap<u16, Peer>,
    unsynced: VecDeque<Unsynced>,
    /// Bytes of open envelopes in slots that have a leader.
    awaited_bytes: u64,
    /// What answers wait for until it is committed.
    uncommitted: Ticks,
    /// What answers at `quorum` wait for until a majority has it in memory.
    unspread: Ticks,
    /// The newest tick with such an answer.
    quorum_tick: u64,
    /// Ticks that wait for envelopes that were cut, each with whether a majority had it: nobody may get these answers.
    void_ticks: Vec<(u64, bool)>,
    /// Cuts that are in no window: where what they void begins, and where they end, ascending.
    cuts: VecDeque<(u64, u64)>,
    /// Topics whose partitions are made by open records: a partition in another slot takes nothing yet.
    unmade: Vec<u64>,
    /// Envelopes of internal topics that are committed, until somebody has looked for records of subscriptions in them.
    unread: Vec<Held>,
    /// These records, until somebody took them.
    told: Vec<State>,
    /// Slots of which a record of a part was among them.
    parted: std::collections::BTreeSet<u16>,
    /// How many nodes hold each slot that this one leads.
    copies: u8,
}

impl Replicas {
    fn new() -> Self {
        let streams = std::iter::repeat_with(|| None).take(SLOTS_COUNT).collect();
        Self {
            streams,
            peers: BTreeMap::new(),
            unsynced: VecDeque::new(),
            awaited_bytes: 0,
            uncommitted: Ticks::default(),
            unspread: Ticks::default(),
            quorum_tick: 0,
            void_ticks: Vec::new(),
            cuts: VecDeque::new(),
            unmade: Vec::new(),
            unread: Vec::new(),
            told: Vec::new(),
            parted: std::collections::BTreeSet::new(),
            copies: 1,
        }
    }

    fn stream(&mut self, slot: u16) -> Option<&mut Stream> {
        self.streams[usize::from(slot)].as_deref_mut()
    }

    /// The newest tick of which nothing waits for other nodes.
    pub fn committed_tick(&self) -> u64 {
        self.uncommitted.done()
    }

    /// The newest tick of which a majority has everything in memory, as far as somebody waits for that.
    pub fn spread_tick(&self) -> u64 {
        let cut = self.void_ticks.iter().map(|(tick, _)| tick - 1).min().unwrap_or(u64::MAX);
        self.unspread.done().min(self.quorum_tick).min(cut)
    }

    /// Whether somebody waits for that now.
    fn hurries(&self) -> bool {
        self.unspread.done() < self.quorum_tick
    }

    /// Somebody waits until a majority has a tick in memory.
    pub fn await_spread(&mut self, tick: u64) {
        self.quorum_tick = tick;
    }

    fn wait_for(&mut self, tick: u64) {
        self.uncommitted.add(tick);
        self.unspread.add(tick);
    }

    /// An envelope is committed, or void; whether a majority had it before.
    fn settle(&mut self, tick: u64, was_spread: bool) {
        self.uncommitted.remove(tick);
        if !was_spread {
            self.unspread.remove(tick);
        }
    }

    /// Where the first open envelope of all slots begins.
    fn open_lsn(&self) -> Option<u64> {
        self.streams.iter().flatten().filter_map(|stream| stream.open_lsn()).min()
    }

    /// Windows may be sealed up to here: what lies below is committed, or void behind a cut that lies below, too.
    pub fn settled_lsn(&self, synced_lsn: u64) -> u64 {
        let open_lsn = self.open_lsn().map_or(synced_lsn, |lsn| lsn.min(synced_lsn));
        // The newest cut first: a window that has to end before what it voids may leave an older cut outside, too.
        self.cuts
            .iter()
            .rev()
            .fold(open_lsn, |lsn, &(start, end)| if end > lsn { lsn.min(start) } else { lsn })
    }

    /// A window ends here: it has the cuts before. Memory begins at `memory_lsn`, so nothing below is held any more.
    pub fn sealed(&mut self, end_lsn: u64, memory_lsn: u64) {
        while self.cuts.front().is_some_and(|(_, end)| *end <= end_lsn) {
            self.cuts.pop_front();
        }
        for stream in self.streams.iter_mut().flatten() {
            let gone = stream.held.partition_point(|held| held.lsn < memory_lsn);
            if gone > 0 {
                stream.held.drain(..gone);
                stream.held.shrink_to(2 * stream.held.len());
            }
        }
    }

    /// An envelope was appended.
    fn enter(&mut self, slot: u16, held: Held, open: Open) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let sequence = held.sequence;
        let end_lsn = held.lsn + u64::from(held.length);
        let tick = open.tick;
        self.unmade.extend(open.makes);
        if !matches!(stream.role, Role::Resting) {
            self.awaited_bytes += u64::from(held.length);
        }
        stream.held.push_back(held);
        stream.open.push_back(open);
        self.unsynced.push_back(Unsynced { end_lsn, slot, next: sequence + 1 });
        if let Role::Leading(followers) = &mut stream.role {
            for follower in followers.iter_mut().filter(|follower| follower.next.is_some()) {
                tell(&mut self.peers, slot, follower);
            }
        }
        if tick != 0 {
            self.wait_for(tick);
        }
    }

    /// Everything up to a position is synced: gives what readers may see since.
    pub fn synced(&mut self, end_lsn: u64, ends: &Ends, shown: &mut Vec<Shows>) {
        while self.unsynced.front().is_some_and(|unsynced| unsynced.end_lsn <= end_lsn) {
            let Some(Unsynced { slot, next, .. }) = self.unsynced.pop_front() else { break };
            let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { continue };
            let was_alone = stream.synced < stream.alone;
            stream.synced = stream.synced.max(next);
            if let Role::Leading(followers) = &mut stream.role {
                for follower in followers.iter_mut().filter(|follower| was_alone && !follower.is_late) {
                    follower.is_late = true;
                    self.peers.entry(follower.peer).or_default().late.push_back(slot);
                }
            }
            match &mut stream.role {
                Role::Following(following) => note_took(&mut self.peers, slot, following),
                Role::Leading(_) => self.advance(slot, ends, shown),
                Role::Resting => {}
            }
        }
    }

    /// Somebody waits for what a leader has sent. That comes after all that it sent before, so it hears of this, too, synced or not.
    fn hurry(&mut self, leader: u16) {
        let Some(newest) = self.unsynced.back() else { return };
        let state = self.peers.entry(leader).or_default();
        let known_lsn = std::mem::replace(&mut state.hurried_lsn, newest.end_lsn);
        for unsynced in self.unsynced.iter().rev().take_while(|unsynced| unsynced.end_lsn > known_lsn) {
            let Some(stream) = self.streams[usize::from(unsynced.slot)].as_deref_mut() else { continue };
            match &mut stream.role {
                Role::Following(following) if following.leader == leader => {
                    note_took(&mut self.peers, unsynced.slot, following);
                }
                _ => {}
            }
        }
    }

    /// Raises the high watermark of a slot that this node leads, as far as a majority has synced it.
    fn advance(&mut self, slot: u16, ends: &Ends, shown: &mut Vec<Shows>) {
        let Some(stream) = self.stream(slot) else { return };
        let Some(to) = stream.majority() else { return };
        if ends.first_of(slot, stream.epoch).is_some_and(|first| first < to) {
            self.commit(slot, to, shown);
        }
    }

    /// A follower has more of a slot in memory, which this node leads and which ends at `end`: a majority may have more, too.
    fn spread(&mut self, slot: u16, ends: &Ends) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let Some(to) = stream.majority_of(ends.next(slot), |follower| follower.end) else { return };
        if ends.first_of(slot, stream.epoch).is_none_or(|first| first >= to) {
            return;
        }
        let first = stream.open.partition_point(|open| open.is_spread);
        for open in stream.open.range_mut(first..).take_while(|open| open.sequence < to) {
            open.is_spread = true;
            self.unspread.remove(open.tick);
        }
    }

    /// A follower may have less of a slot in memory than it had, or is another: who publishes again what is open waits until a majority has it now.
    fn shrink(&mut self, slot: u16, ends: &Ends) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let Some(to) = stream.majority_of(ends.next(slot), |follower| follower.end) else { return };
        let first = stream.open.partition_point(|open| open.sequence < to);
        for open in stream.open.range_mut(first..).take_while(|open| open.is_spread) {
            open.is_spread = false;
            self.unspread.restore(open.tick);
        }
    }

    /// What a slot has below `to` is committed.
    fn commit(&mut self, slot: u16, to: u64, shown: &mut Vec<Shows>) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        if to <= stream.committed {
            return;
        }
        stream.committed = to;
        let mut ticks = Vec::new();
        while stream.open.front().is_some_and(|open| open.sequence < to) {
            let Some(&held) = stream.open_held().next() else { break };
            let Some(open) = stream.open.pop_front() else { break };
            self.awaited_bytes -= u64::from(held.length);
            if matches!(open.undo, Undo::States { .. }) {
                self.unread.push(held);
            }
            shown.extend(open.shows);
            ticks.push((open.tick, open.is_spread));
            made(&mut self.unmade, open.makes);
        }
        if let Role::Leading(followers) = &mut stream.role {
            for follower in followers.iter_mut().filter(|follower| !follower.is_late) {
                follower.is_late = true;
                self.peers.entry(follower.peer).or_default().late.push_back(slot);
            }
        }
        for (tick, was_spread) in ticks {
            self.settle(tick, was_spread);
        }
    }
}

/// A record that made partitions of a topic is committed, or void.
fn made(unmade: &mut Vec<u64>, topic_id: Option<u64>) {
    if let Some(at) = unmade.iter().position(|id| Some(*id) == topic_id) {
        unmade.swap_remove(at);
    }
}

/// There is something of a slot for a follower.
fn tell(peers: &mut BTreeMap<u16, Peer>, slot: u16, follower: &mut Follower) {
    if !follower.has_news {
        follower.has_news = true;
        peers.entry(follower.peer).or_default().news.push_back(slot);
    }
}

/// The leader of a slot is to hear what this node has of it.
fn note_took(peers: &mut BTreeMap<u16, Peer>, slot: u16, following: &mut Following) {
    if following.is_started && !following.is_changed {
        following.is_changed = true;
        peers.entry(following.leader).or_default().took.push(slot);
    }
}

impl Log {
    /// Whether a slot has several replicas, or is about to.
    #[inline]
    pub(super) fn is_replicated(&self, slot: u16) -> bool {
        self.replicas.as_ref().is_some_and(|replicas| replicas.streams[usize::from(slot)].is_some())
    }

    /// Refuses to write to a slot that another node leads, or nobody: its next sequence is not this node's to give.
    ///
    /// # Errors
    /// `no_leader`.
    pub fn check_leads(&self, slot: u16) -> Result<(), Problem> {
        let stream =
            self.replicas.as_deref().and_then(|replicas| replicas.streams[usize::from(slot)].as_deref());
        match stream {
            Some(Stream { role: Role::Leading(_), .. }) | None => Ok(()),
            Some(_) => {
                Err(Problem::new(Code::NoLeader, "this node does not lead the slot any more, ask again"))
            }
        }
    }

    /// Whether the making of some topic's partitions is not committed.
    #[must_use]
    pub fn makes_topics(&self) -> bool {
        self.replicas.as_deref().is_some_and(|replicas| !replicas.unmade.is_empty())
    }

    /// Whether that is so of a topic with several: those in other slots than the first take nothing yet.
    #[must_use]
    pub fn is_being_made(&self, topic: u32) -> bool {
        let topic = self.topics.get(topic);
        topic.parts.as_slice().len() > 1
            && self.replicas.as_deref().is_some_and(|replicas| replicas.unmade.contains(&topic.id))
    }

    /// Refuses a record while too much waits for other nodes: what is open cannot leave memory, and every node needs room for that of
    /// the others. Refuses one for a partition, too, that the other replicas of its slot may never hear of: it lies in another slot
    /// than the record that makes it, and that is not committed.
    #[inline(never)]
    pub(super) fn admit_to_slot(&self, handle: u32, size: usize) -> Result<(), Problem> {
        let Some(replicas) = self.replicas.as_deref() else { return Ok(()) };
        self.check_leads(self.part(handle).slot)?;
        let bound = (self.setup.memory_bytes_max as u64 / AWAITED_SHARE).min(OPEN_BYTES_MAX);
        let awaited = replicas.awaited_bytes;
        if awaited > 0 && awaited + size as u64 > bound && self.is_replicated(self.part(handle).slot) {
            let detail = format!("{awaited} bytes wait for other nodes, their bound is {bound}");
            return Err(Problem::new(Code::DiskBehind, detail));
        }
        if replicas.unmade.is_empty() {
            return Ok(());
        }
        let part = self.part(handle);
        let topic = self.topics.get(part.topic);
        let home = self.part(topic.parts.as_slice()[0]).slot;
        if part.slot == home || !replicas.unmade.contains(&topic.id) {
            return Ok(());
        }
        let detail = format!("partition {} of topic {} is being made", part.number, topic.name_str());
        Err(Problem::new(Code::DiskBehind, detail))
    }

    /// What this node does for slots from now on, each with its epoch in the slot table, which was set before.
    ///
    /// A slot that is named for the first time counts as committed as far as it goes: this node wrote it alone, or it lies in a window.
    /// A new leader begins its epoch where something is open.
    pub fn replicate(&mut self, slots: &[(u16, u32)], duty: &Duty<'_>, now_ns: i64) {
        let now_ns = self.advance(now_ns);
        self.seal(now_ns);
        self.track(slots);
        let tick = self.disk.as_ref().map_or(0, super::durable::Disk::tick);
        let mut begun = Vec::new();
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for &(slot, epoch) in slots {
            let Some(stream) = replicas.streams[usize::from(slot)].as_deref_mut() else { continue };
            let is_same = stream.epoch == epoch;
            replicas.awaited_bytes -= stream.awaited_bytes();
            stream.epoch = epoch;
            let mut waits = 0;
            match (duty, &mut stream.role) {
                (Duty::Lead(peers), Role::Leading(followers)) if is_same => {
                    followers.retain(|follower| peers.iter().any(|(peer, _)| *peer == follower.peer));
                    for &(peer, counts) in *peers {
                        let known = followers.iter_mut().find(|follower| follower.peer == peer);
                        if let Some(follower) = known {
                            follower.counts = counts;
                        } else {
                            // It may have been one before in this epoch.
                            let reach = Some(self.ends.next(slot));
                            followers.push(Follower { reach, ..Follower::new(peer, counts) });
                        }
                    }
                }
                (Duty::Follow(leader), Role::Following(following))
                    if is_same && following.leader == *leader => {}
                (Duty::Lead(peers), role) => {
                    (stream.begun, stream.is_doubtful) = (self.ends.next(slot), false);
                    stream.is_behind = false;
                    *role = Role::Leading(
                        peers.iter().map(|(peer, counts)| Follower::new(*peer, *counts)).collect(),
                    );
                    // Who publishes again what is open is told the first offset: not before that is committed.
                    for open in stream.open.iter_mut().filter(|open| open.tick == 0) {
                        (open.tick, open.is_spread, waits) = (tick, false, waits + 1);
                    }
                    if !stream.open.is_empty() {
                        begun.push(slot);
                    }
                }
                (Duty::Follow(leader), role) => {
                    let leader = *leader;
                    stream.begun = self.ends.next(slot);
                    *role = Role::Following(Following {
                        leader,
                        matched: 0,
                        told: 0,
                        is_started: false,
                        is_level: false,
                        asked: None,
                        is_changed: false,
                    });
                }
                (Duty::Rest, role) => *role = Role::Resting,
            }
            replicas.awaited_bytes += stream.awaited_bytes();
            (0..waits).for_each(|_| replicas.wait_for(tick));
            replicas.shrink(slot, &self.ends);
        }
        for slot in begun {
            self.begin_epoch(slot, now_ns);
        }
    }

    /// A message to a peer, or from it, may be lost: both sides say again where they are.
    pub fn lose_peer(&mut self, peer: u16) {
        let Some(replicas) = &mut self.replicas else { return };
        replicas.peers.remove(&peer);
        let mut led = Vec::new();
        for (slot, stream) in (0_u16..).zip(&mut replicas.streams) {
            let Some(stream) = stream.as_deref_mut() else { continue };
            match &mut stream.role {
                Role::Leading(followers) => {
                    led.push(slot);
                    for follower in followers.iter_mut().filter(|follower| follower.peer == peer) {
                        let Follower { counts, synced, reach, .. } = *follower;
                        *follower = Follower { synced, reach, ..Follower::new(peer, counts) };
                    }
                }
                Role::Following(following) if following.leader == peer => {
                    (following.is_started, following.is_changed, following.asked) = (false, false, None);
                }
                _ => {}
            }
        }
        for slot in led {
            replicas.shrink(slot, &self.ends);
        }
    }

    /// How this node stands in its replicated slots, by slot.
    #[must_use]
    pub fn stands(&self) -> Vec<Stand> {
        (0_u16..).take(SLOTS_COUNT).filter_map(|slot| self.stand(slot)).collect()
    }

    /// The same of one slot; `None` where this node does not hold it.
    #[must_use]
    pub fn stand(&self, slot: u16) -> Option<Stand> {
        let stream = self.replicas.as_deref()?.streams.get(usize::from(slot))?.as_deref()?;
        Some(Stand {
            slot,
            epoch: stream.epoch,
            last: self.ends.epoch(slot),
            end: self.ends.next(slot),
            synced: stream.synced,
            committed: stream.committed,
        })
    }

    /// Slots of which this node may lack what it had said that it has, since a start found only what was synced: for these its word
    /// is worth less than that of others. None while nothing is answered at `quorum`, unless the log is volatile.
    #[must_use]
    pub fn doubtful(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref().filter(|_| self.takes_quorum || self.is_volatile)
        else {
            return Vec::new();
        };
        let streams = (0_u16..).zip(&replicas.streams);
        let is_doubtful = |stream: &Stream| stream.is_doubtful;
        streams
            .filter(|(_, stream)| stream.as_deref().is_some_and(is_doubtful))
            .map(|(slot, _)| slot)
            .collect()
    }

    /// So many slots got a leader that may lack what was answered at `quorum`.
    pub fn count_doubts(&mut self, count: u64) {
        self.counters.doubtful_slots += count;
    }

    /// How many envelopes of the slots that this node leads a peer has not synced.
    #[must_use]
    pub fn behind(&self, peer: u16) -> u64 {
        let Some(replicas) = &self.replicas else { return 0 };
        let streams =
            (0_u16..).zip(&replicas.streams).filter_map(|(slot, stream)| Some((slot, stream.as_deref()?)));
        let missing = |(slot, stream): (u16, &Stream)| match &stream.role {
            Role::Leading(followers) => followers
                .iter()
                .find(|follower| follower.peer == peer)
                .map_or(0, |follower| self.ends.next(slot) - follower.synced),
            _ => 0,
        };
        streams.map(missing).sum()
    }

    /// Whether a peer has not synced all of some slots that this node leads.
    #[must_use]
    pub fn lacks(&self, peer: u16, slots: &[u16]) -> bool {
        let stream = |slot: u16| self.replicas.as_deref()?.streams[usize::from(slot)].as_deref();
        let has_all = |slot: u16| match stream(slot).map(|stream| &stream.role) {
            Some(Role::Leading(followers)) => followers
                .iter()
                .any(|follower| follower.peer == peer && follower.synced == self.ends.next(slot)),
            _ => false,
        };
        !slots.iter().all(|slot| has_all(*slot))
    }

    /// Slots that this node leads, and of which something is not committed that it found when it began.
    #[must_use]
    pub fn unsettled(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref() else { return Vec::new() };
        let is_unsettled = |stream: &Stream| {
            let is_open = stream.open.front().is_some_and(|open| open.sequence <= stream.begun);
            is_open && matches!(stream.role, Role::Leading(_))
        };
        let streams = (0_u16..).zip(&replicas.streams);
        streams
            .filter(|(_, stream)| stream.as_deref().is_some_and(is_unsettled))
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Below this position every replica has all of the slots that this node leads, and whoever else follows them; 0 where one lacks more
    /// than memory can tell.
    #[must_use]
    pub fn shared_lsn(&self) -> u64 {
        let head = self.ring.head_lsn();
        let Some(replicas) = &self.replicas else { return head };
        let lacks = |(slot, stream): (u16, &Stream)| {
            let Role::Leading(followers) = &stream.role else { return None };
            let synced = followers.iter().map(|follower| follower.synced);
            let synced = synced.min().filter(|synced| *synced < self.ends.next(slot))?;
            let at = stream.held.partition_point(|held| held.sequence < synced);
            let held = stream.held.get(at).filter(|held| at > 0 || held.sequence == synced);
            Some(held.map_or(0, |held| held.lsn))
        };
        let streams = (0_u16..).zip(&replicas.streams);
        streams.filter_map(|(slot, stream)| lacks((slot, stream.as_deref()?))).min().unwrap_or(head)
    }

    /// Slots that this node leads, and whose replicas may not change yet: no majority of the present ones has all that was there when its
    /// epoch began, and may have been answered by other replicas.
    #[must_use]
    pub fn unconfirmed(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref() else { return Vec::new() };
        let lacks = |stream: &Stream| stream.majority().is_some_and(|synced| synced < stream.begun);
        let streams = (0_u16..).zip(&replicas.streams);
        streams.filter(|(_, stream)| stream.as_deref().is_some_and(lacks)).map(|(slot, _)| slot).collect()
    }

    /// How many committed envelopes of slots that others lead are not here, as far as these have told; `None` while one of them has not
    /// begun to send.
    #[must_use]
    pub fn lacking(&self) -> Option<u64> {
        let Some(replicas) = self.replicas.as_deref() else { return Some(0) };
        replicas.streams.iter().flatten().try_fold(0, |sum, stream| match &stream.role {
            Role::Following(following) if following.is_started => {
                Some(sum + following.told.saturating_sub(following.matched))
            }
            Role::Following(_) => None,
            Role::Leading(_) | Role::Resting => Some(sum),
        })
    }

    /// Bytes that wait for other nodes, in slots that have a leader.
    #[must_use]
    pub fn awaited_bytes(&self) -> u64 {
        self.replicas.as_ref().map_or(0, |replicas| replicas.awaited_bytes)
    }

    /// How many nodes hold each slot that this one leads: what answers say.
    #[must_use]
    pub fn copies(&self) -> u8 {
        self.replicas.as_ref().map_or(1, |replicas| replicas.copies)
    }

    /// From now on so many nodes hold each slot that this one leads.
    pub fn set_copies(&mut self, copies: u8) {
        self.replicas.get_or_insert_with(|| Box::new(Replicas::new())).copies = copies;
    }

    /// The oldest tick of which something was cut. Whoever waits for an answer of it, or of a later one, which may have found what is
    /// now void, is to be turned away before [`Log::pass_void`]; until then nobody gets these answers.
    #[must_use]
    pub fn void_mark(&self) -> Option<u64> {
        self.replicas.as_ref()?.void_ticks.iter().map(|(tick, _)| *tick).min()
    }

    /// Gives up the answers that wait for envelopes of slots that this node led, and that nobody leads now: all later answers would wait
    /// with them for as long as that lasts. Their outcome is not known. See [`Log::void_mark`].
    pub fn give_up_answers(&mut self, slots: &[u16]) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for slot in slots {
            let Some(stream) = replicas.streams[usize::from(*slot)].as_deref_mut() else { continue };
            if matches!(stream.role, Role::Leading(_)) {
                continue;
            }
            for open in stream.open.iter_mut().filter(|open| open.tick != 0) {
                replicas.void_ticks.push((std::mem::take(&mut open.tick), open.is_spread));
            }
        }
    }

    /// Nobody waits any more for answers from [`Log::void_mark`] on.
    pub fn pass_void(&mut self) {
        let Some(replicas) = &mut self.replicas else { return };
        for (tick, was_spread) in std::mem::take(&mut replicas.void_ticks) {
            replicas.settle(tick, was_spread);
        }
    }

    /// Readers may see these batches, and retention counts them; gives the partitions that somebody watches.
    pub(super) fn show(&mut self, shown: &[Shows]) -> Vec<u32> {
        let mut woken = Vec::new();
        for &Shows { part: handle, length, end } in shown {
            let part = &mut self.parts[handle as usize];
            part.visible = part.visible.max(end);
            part.hidden_bytes = part.hidden_bytes.saturating_sub(u64::from(length));
            self.shown.push(handle);
            if part.watchers > 0 {
                woken.push(handle);
            }
        }
        // Once for each partition: with its newest batch.
        for one in shown {
            if self.part(one.part).visible == one.end {
                self.retire_shown(one.part);
            }
        }
        woken
    }

    /// Begins to keep positions of slots that had one replica until now: what no window has of them is found in memory.
    fn track(&mut self, slots: &[(u16, u32)]) {
        let replicas = self.replicas.get_or_insert_with(|| Box::new(Replicas::new()));
        let mut is_fresh = false;
        for &(slot, epoch) in slots {
            let stream = &mut replicas.streams[usize::from(slot)];
            if stream.is_none() {
                is_fresh |= self.ends.next(slot) > 0;
                *stream = Some(Box::new(Stream {
                    epoch,
                    role: Role::Resting,
                    committed: self.ends.next(slot),
                    alone: self.ends.next(slot),
                    synced: self.ends.next(slot),
                    begun: 0,
                    is_doubtful: false,
                    is_behind: true,
                    held: VecDeque::new(),
                    open: VecDeque::new(),
                }));
            }
        }
        if !is_fresh {
            return;
        }
        let Some(disk) = &self.disk else { return };
        let first_lsn = disk.sealed_lsn().max(self.ring.memory_tail());
        let (mut lsn, synced_lsn) = (first_lsn, disk.synced_lsn());
        for slice in self.ring.range(first_lsn, self.ring.head_lsn()) {
            let mut bytes = &slice[..];
            while !bytes.is_empty() {
                let (envelope, length) = parsed(bytes);
                let stream = replicas.streams[usize::from(envelope.slot)].as_deref_mut();
                // Those that were known before have their positions.
                let is_new = |stream: &&mut Stream| stream.open.is_empty() && envelope.kind != KIND_CUT;
                if let Some(stream) = stream.filter(is_new) {
                    if stream.held.back().is_none_or(|held| held.sequence < envelope.sequence) {
                        let (sequence, length) = (envelope.sequence, length as u32);
                        stream.held.push_back(Held { sequence, lsn, length });
                        if lsn + u64::from(length) > synced_lsn {
                            stream.synced = stream.synced.min(sequence);
                            let (end_lsn, next) = (lsn + u64::from(length), sequence + 1);
                            replicas.unsynced.push_back(Unsynced { end_lsn, slot: envelope.slot, next });
                        }
                    }
                }
                lsn += length as u64;
                bytes = &bytes[length..];
            }
        }
        replicas.unsynced.make_contiguous().sort_by_key(|unsynced| unsynced.end_lsn);
    }
}
