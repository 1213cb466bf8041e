//! Per-slot log replication: replica progress, high watermarks and acknowledgement.
//!
//! Appends, fsync results and peer messages drive this state machine. It produces peer messages,
//! visibility updates and the ticks that can be acknowledged, and uses no clock or I/O.
//!
//! Committed envelopes are fsynced on a majority and never truncated. A leader commits nothing
//! until a majority has an envelope of its own epoch. Follower positions are valid for one epoch.
//! See `docs/design/replication.md` and Ongaro 2014.

mod apply;
mod assignment;
mod follower;
mod freshness;
mod leader;
mod metadata;
mod peers;
mod removal;
mod snapshot;
mod subscription_records;
mod ticks;
mod wire;

pub use follower::MessageOutcome;
pub use leader::Want;
pub use metadata::is_metadata_key;
pub(super) use metadata::Metadata;
pub use peers::Pending;
pub use snapshot::{PartitionOffsets, SlotEnd};
pub use subscription_records::{key_in_slot, State, Written, LEASES, PART, PROGRESS};

use super::durable::VisibilityUpdate;
use super::ends::Ends;
use super::parse::parsed;
use super::Log;
use crate::envelope::{is_local, KIND_TRUNCATION};
use crate::limits::{SLOTS_COUNT, WINDOW_BYTES_MAX};
use crate::problem::{Code, Problem};
use apply::Undo;
use std::collections::{BTreeMap, VecDeque};
use ticks::Ticks;

/// Publishes are rejected when uncommitted bytes exceed the memory tier divided by this.
const AWAITED_SHARE: u64 = 8;
/// Absolute limit on uncommitted bytes, so that the log range they block still fits in one window.
const OPEN_BYTES_MAX: u64 = WINDOW_BYTES_MAX / 4;

/// The role assigned to this node for a set of slots. The caller chooses the peer numbers.
#[derive(Clone, Copy, Debug)]
pub enum Duty<'a> {
    /// Lead these followers. The flag says whether each counts toward the quorum.
    Lead(&'a [(u16, bool)]),
    /// Follow this peer.
    Follow(u16),
    /// The slots have no leader.
    Rest,
    /// This node does not store the slots.
    Unassigned,
}

/// A replica's log position in one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaPosition {
    /// The slot.
    pub slot: u16,
    /// The current epoch. Messages from lower epochs are ignored.
    pub epoch: u32,
    /// Epoch of its newest envelope, 0 when it has none.
    pub last: u32,
    /// The sequence after the newest envelope.
    pub end: u64,
    /// The sequence after the last fsynced envelope.
    pub synced: u64,
    /// Its high watermark.
    pub committed: u64,
}

/// An envelope in memory.
#[derive(Clone, Copy)]
struct Location {
    sequence: u64,
    lsn: u64,
    length: u32,
}

/// An uncommitted envelope, which may still be truncated.
struct Uncommitted {
    sequence: u64,
    /// The tick whose responses wait for it, or 0.
    tick: u64,
    /// Whether a majority of the replicas has it in memory.
    is_on_majority: bool,
    /// The visibility update to apply on commit.
    shows: Option<VisibilityUpdate>,
    undo: Undo,
    /// The topic for which it creates partitions, if any.
    creates_topic: Option<u64>,
}

#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
struct Follower {
    peer: u16,
    /// Whether the follower counts toward the quorum.
    counts: bool,
    /// Whether it has acknowledged in this epoch, over its current connection.
    has_acked: bool,
    /// Next sequence to send. `None` before the follower reports its position, and during a disk
    /// read.
    next: Option<u64>,
    /// The sequence after the last envelope that the follower has in memory.
    end: u64,
    synced: u64,
    is_send_queued: bool,
    /// The last high watermark sent to the follower.
    high_watermark: u64,
    is_watermark_queued: bool,
}

struct Following {
    leader: u16,
    /// The local log matches the leader's below this sequence.
    matched: u64,
    /// The leader's high watermark, which may be ahead of `matched`.
    leader_high_watermark: u64,
    /// Whether a run from this epoch has been accepted.
    is_started: bool,
    /// Whether this follower has reached the leader's log end, so that further envelopes are fresh.
    is_caught_up: bool,
    /// The sequence to request after detecting divergence.
    retry_from: Option<u64>,
    is_ack_queued: bool,
}

enum Role {
    Leaderless,
    Following(Following),
    Leading(Vec<Follower>),
}

/// Replication state of one slot.
struct Stream {
    epoch: u32,
    role: Role,
    /// Whether this node is a replica or a learner of the slot.
    is_stored: bool,
    /// Whether a snapshot is replacing the slot.
    is_installing: bool,
    /// The high watermark: the first sequence that is not committed, as far as this node knows.
    committed: u64,
    /// End of the prefix written before the slot was replicated. It counts as committed, but
    /// followers learn that only after fsync.
    unreplicated_end: u64,
    synced: u64,
    /// The log end when this node became leader or last caught up with its leader.
    initial_end: u64,
    /// Whether a crash may have lost acknowledged but unsynced envelopes that no leader has resent.
    may_have_lost_acked: bool,
    /// Whether the initial catch-up after assignment or startup is unfinished.
    is_behind: bool,
    /// Ascending by sequence and position.
    held: VecDeque<Location>,
    /// The uncommitted suffix of `held`.
    uncommitted: VecDeque<Uncommitted>,
}

impl Stream {
    /// Returns the high watermark to send to followers. It excludes unsynced data that only this
    /// node has, which a power failure could lose.
    fn advertised_high_watermark(&self) -> u64 {
        if self.synced < self.unreplicated_end {
            self.committed.min(self.synced)
        } else {
            self.committed
        }
    }

    /// Returns whether this node leads the slot or has reached the last reported high watermark.
    fn is_in_sync(&self) -> bool {
        match &self.role {
            Role::Leading(_) => true,
            Role::Following(following) => {
                following.is_started && following.matched >= following.leader_high_watermark
            }
            Role::Leaderless => false,
        }
    }

    /// Returns the locations of the uncommitted envelopes.
    fn uncommitted_locations(&self) -> impl Iterator<Item = &Location> {
        self.held.range(self.held.len() - self.uncommitted.len()..)
    }

    /// Returns the LSN of the first uncommitted envelope.
    fn first_uncommitted_lsn(&self) -> Option<u64> {
        self.uncommitted_locations().next().map(|held| held.lsn)
    }

    /// Returns the sequence up to which a majority has fsynced, or `None` if this node is not the
    /// leader.
    fn majority(&self) -> Option<u64> {
        self.majority_of(self.synced, |follower| follower.synced)
    }

    /// Returns the position that a majority has reached, given `own` for the leader and `end` for
    /// each follower.
    fn majority_of(&self, own: u64, end: impl Fn(&Follower) -> u64) -> Option<u64> {
        let Role::Leading(followers) = &self.role else { return None };
        let ends = || followers.iter().filter(|follower| follower.counts).map(&end).chain([own]);
        let half = ends().count() / 2;
        ends().filter(|candidate| ends().filter(|end| end >= candidate).count() > half).max()
    }

    /// Returns the uncommitted bytes, or 0 if the slot has no leader.
    fn awaited_bytes(&self) -> u64 {
        if matches!(self.role, Role::Leaderless) {
            0
        } else {
            self.uncommitted_locations().map(|held| u64::from(held.length)).sum()
        }
    }
}

#[derive(Default)]
struct Peer {
    /// Slots with envelopes to send to the peer.
    send_queue: VecDeque<u16>,
    /// Slots with a new high watermark to send to the peer.
    watermark_queue: VecDeque<u16>,
    wants: Vec<Want>,
    /// Slots with an ack to send to the peer.
    ack_queue: Vec<u16>,
    /// LSN up to which acks have been queued before fsync, for `quorum` publishes.
    early_ack_lsn: u64,
    /// Size of the last message that [`Log::feed`] built.
    last_message_bytes: usize,
}

struct Unsynced {
    end_lsn: u64,
    slot: u16,
    next: u64,
}

/// Replication state of all slots.
pub(super) struct Replicas {
    streams: Box<[Option<Box<Stream>>]>,
    peers: BTreeMap<u16, Peer>,
    /// The slots whose last duty was to lead.
    led: std::collections::BTreeSet<u16>,
    unsynced: VecDeque<Unsynced>,
    /// Uncommitted bytes in slots that have a leader.
    awaited_bytes: u64,
    /// The part of `awaited_bytes` that is in isolated slots.
    isolated_bytes: u64,
    /// Ticks waiting for envelopes to commit.
    uncommitted: Ticks,
    /// Ticks waiting for envelopes to reach the memory of a majority.
    awaiting_majority: Ticks,
    /// The newest tick with a `quorum` response.
    quorum_tick: u64,
    /// Ticks whose envelopes were truncated, each with whether a majority had received it. Their
    /// responses must not be sent.
    aborted_ticks: Vec<(u64, bool)>,
    /// Unsealed truncations in log order: (LSN of the first truncated envelope, end LSN of the
    /// marker).
    truncations: VecDeque<(u64, u64)>,
    /// Topics whose partition creation is uncommitted. Their partitions in other slots reject
    /// writes.
    pending_creations: Vec<u64>,
    /// Committed internal-topic envelopes not yet scanned for subscription records.
    unread: Vec<Location>,
    /// Committed subscription records waiting for [`Log::take_subscription_records`].
    subscription_records: Vec<State>,
    /// Slots for which a subscription shard record has been reported.
    reported_shard_slots: std::collections::BTreeSet<u16>,
    /// Slots that fetch and accept nothing until their drop is durable.
    dropping: std::collections::BTreeSet<u16>,
    /// Replication factor of the slots that this node leads.
    copies: u8,
}

impl Replicas {
    fn new() -> Self {
        let streams = std::iter::repeat_with(|| None).take(SLOTS_COUNT).collect();
        Self {
            streams,
            peers: BTreeMap::new(),
            led: std::collections::BTreeSet::new(),
            unsynced: VecDeque::new(),
            awaited_bytes: 0,
            isolated_bytes: 0,
            uncommitted: Ticks::default(),
            awaiting_majority: Ticks::default(),
            quorum_tick: 0,
            aborted_ticks: Vec::new(),
            truncations: VecDeque::new(),
            pending_creations: Vec::new(),
            unread: Vec::new(),
            subscription_records: Vec::new(),
            reported_shard_slots: std::collections::BTreeSet::new(),
            dropping: std::collections::BTreeSet::new(),
            copies: 1,
        }
    }

    fn stream(&mut self, slot: u16) -> Option<&mut Stream> {
        self.streams[usize::from(slot)].as_deref_mut()
    }

    /// Returns the newest tick up to which all envelopes are committed.
    pub fn committed_tick(&self) -> u64 {
        self.uncommitted.done()
    }

    /// Returns the newest tick that a majority has in memory, capped at the newest `quorum` tick.
    pub fn replicated_tick(&self) -> u64 {
        let cut = self.aborted_ticks.iter().map(|(tick, _)| tick - 1).min().unwrap_or(u64::MAX);
        self.awaiting_majority.done().min(self.quorum_tick).min(cut)
    }

    /// Returns whether a `quorum` response is waiting for follower acks.
    fn has_quorum_waiters(&self) -> bool {
        self.awaiting_majority.done() < self.quorum_tick
    }

    /// Records that a `quorum` response waits for `tick`.
    pub fn await_replication(&mut self, tick: u64) {
        self.quorum_tick = tick;
    }

    fn wait_for(&mut self, tick: u64) {
        self.uncommitted.add(tick);
        self.awaiting_majority.add(tick);
    }

    /// Releases a tick's wait for one aborted envelope. `was_spread` means that its
    /// in-memory wait was already released.
    fn settle(&mut self, tick: u64, was_spread: bool) {
        self.uncommitted.remove(tick);
        if !was_spread {
            self.awaiting_majority.remove(tick);
        }
    }

    /// Returns the lowest LSN of any uncommitted envelope.
    fn first_uncommitted_lsn(&self) -> Option<u64> {
        self.streams.iter().flatten().filter_map(|stream| stream.first_uncommitted_lsn()).min()
    }

    /// Returns the LSN up to which windows can be sealed. Every envelope below it is committed, or
    /// truncated by a marker that is also below it.
    pub fn settled_lsn(&self, synced_lsn: u64) -> u64 {
        let open_lsn = self.first_uncommitted_lsn().map_or(synced_lsn, |lsn| lsn.min(synced_lsn));
        // Newest first: moving the boundary before one truncation can exclude an older marker too.
        self.truncations
            .iter()
            .rev()
            .fold(open_lsn, |lsn, &(start, end)| if end > lsn { lsn.min(start) } else { lsn })
    }

    /// Drops the truncations covered by a window ending at `end_lsn`, and the locations of
    /// envelopes evicted below `memory_lsn`.
    pub fn sealed(&mut self, end_lsn: u64, memory_lsn: u64) {
        while self.truncations.front().is_some_and(|(_, end)| *end <= end_lsn) {
            self.truncations.pop_front();
        }
        for stream in self.streams.iter_mut().flatten() {
            let gone = stream.held.partition_point(|held| held.lsn < memory_lsn);
            if gone > 0 {
                stream.held.drain(..gone);
                stream.held.shrink_to(2 * stream.held.len());
            }
        }
    }

    /// Tracks a newly appended envelope and queues it for the followers.
    fn track_envelope(&mut self, slot: u16, held: Location, open: Uncommitted) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let sequence = held.sequence;
        let end_lsn = held.lsn + u64::from(held.length);
        let tick = open.tick;
        self.pending_creations.extend(open.creates_topic);
        if !matches!(stream.role, Role::Leaderless) {
            self.awaited_bytes += u64::from(held.length);
        }
        stream.held.push_back(held);
        stream.uncommitted.push_back(open);
        self.unsynced.push_back(Unsynced { end_lsn, slot, next: sequence + 1 });
        if let Role::Leading(followers) = &mut stream.role {
            for follower in followers.iter_mut().filter(|follower| follower.next.is_some()) {
                queue_send(&mut self.peers, slot, follower);
            }
        }
        if tick != 0 {
            self.wait_for(tick);
        }
    }

    /// Handles a local fsync up to `end_lsn`, adding the resulting visibility updates to `shown`.
    pub fn synced(&mut self, end_lsn: u64, ends: &Ends, shown: &mut Vec<VisibilityUpdate>) {
        while self.unsynced.front().is_some_and(|unsynced| unsynced.end_lsn <= end_lsn) {
            let Some(Unsynced { slot, next, .. }) = self.unsynced.pop_front() else { break };
            let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { continue };
            let was_alone = stream.synced < stream.unreplicated_end;
            stream.synced = stream.synced.max(next);
            if let Role::Leading(followers) = &mut stream.role {
                for follower in
                    followers.iter_mut().filter(|follower| was_alone && !follower.is_watermark_queued)
                {
                    follower.is_watermark_queued = true;
                    self.peers.entry(follower.peer).or_default().watermark_queue.push_back(slot);
                }
            }
            match &mut stream.role {
                Role::Following(following) => queue_ack(&mut self.peers, slot, following),
                Role::Leading(_) => self.advance_high_watermark(slot, ends, shown),
                Role::Leaderless => {}
            }
        }
    }

    /// Queues acks for all unsynced envelopes from `leader`. A `quorum` response also depends on
    /// everything the leader sent earlier.
    fn ack_unsynced(&mut self, leader: u16) {
        let Some(newest) = self.unsynced.back() else { return };
        let state = self.peers.entry(leader).or_default();
        let known_lsn = std::mem::replace(&mut state.early_ack_lsn, newest.end_lsn);
        for unsynced in self.unsynced.iter().rev().take_while(|unsynced| unsynced.end_lsn > known_lsn) {
            let Some(stream) = self.streams[usize::from(unsynced.slot)].as_deref_mut() else { continue };
            match &mut stream.role {
                Role::Following(following) if following.leader == leader => {
                    queue_ack(&mut self.peers, unsynced.slot, following);
                }
                _ => {}
            }
        }
    }

    /// Advances a led slot's high watermark to the position that a majority has fsynced.
    fn advance_high_watermark(&mut self, slot: u16, ends: &Ends, shown: &mut Vec<VisibilityUpdate>) {
        let Some(stream) = self.stream(slot) else { return };
        let Some(to) = stream.majority() else { return };
        if ends.first_of(slot, stream.epoch).is_some_and(|first| first < to) {
            self.commit(slot, to, shown);
        }
    }

    /// Releases the `quorum` waits for envelopes that a majority now has in memory.
    fn release_quorum_waits(&mut self, slot: u16, ends: &Ends) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let Some(to) = stream.majority_of(ends.next(slot), |follower| follower.end) else { return };
        if ends.first_of(slot, stream.epoch).is_none_or(|first| first >= to) {
            return;
        }
        let first = stream.uncommitted.partition_point(|open| open.is_on_majority);
        for open in stream.uncommitted.range_mut(first..).take_while(|open| open.sequence < to) {
            open.is_on_majority = true;
            self.awaiting_majority.remove(open.tick);
        }
    }

    /// Reinstates `quorum` waits after a follower lost data or was replaced, so that a retried
    /// publish waits for a current majority.
    fn restore_quorum_waits(&mut self, slot: u16, ends: &Ends) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        let Some(to) = stream.majority_of(ends.next(slot), |follower| follower.end) else { return };
        let first = stream.uncommitted.partition_point(|open| open.sequence < to);
        for open in stream.uncommitted.range_mut(first..).take_while(|open| open.is_on_majority) {
            open.is_on_majority = false;
            self.awaiting_majority.restore(open.tick);
        }
    }

    /// Commits a slot's envelopes below sequence `to`.
    fn commit(&mut self, slot: u16, to: u64, shown: &mut Vec<VisibilityUpdate>) {
        let Some(stream) = self.streams[usize::from(slot)].as_deref_mut() else { return };
        if to <= stream.committed {
            return;
        }
        stream.committed = to;
        while stream.uncommitted.front().is_some_and(|open| open.sequence < to) {
            let Some(&held) = stream.uncommitted_locations().next() else { break };
            let Some(open) = stream.uncommitted.pop_front() else { break };
            if !matches!(stream.role, Role::Leaderless) {
                self.awaited_bytes -= u64::from(held.length);
            }
            if matches!(open.undo, Undo::States { .. }) {
                self.unread.push(held);
            }
            shown.extend(open.shows);
            self.uncommitted.remove(open.tick);
            if !open.is_on_majority {
                self.awaiting_majority.remove(open.tick);
            }
            finish_creation(&mut self.pending_creations, open.creates_topic);
        }
        if let Role::Leading(followers) = &mut stream.role {
            for follower in followers.iter_mut().filter(|follower| !follower.is_watermark_queued) {
                follower.is_watermark_queued = true;
                self.peers.entry(follower.peer).or_default().watermark_queue.push_back(slot);
            }
        }
    }
}

/// Clears a pending partition creation after its record is committed or truncated.
fn finish_creation(unmade: &mut Vec<u64>, topic_id: Option<u64>) {
    if let Some(at) = unmade.iter().position(|id| Some(*id) == topic_id) {
        unmade.swap_remove(at);
    }
}

/// Queues a slot for sending to a follower.
fn queue_send(peers: &mut BTreeMap<u16, Peer>, slot: u16, follower: &mut Follower) {
    if !follower.is_send_queued {
        follower.is_send_queued = true;
        peers.entry(follower.peer).or_default().send_queue.push_back(slot);
    }
}

/// Queues an ack to the slot's leader.
fn queue_ack(peers: &mut BTreeMap<u16, Peer>, slot: u16, following: &mut Following) {
    if following.is_started && !following.is_ack_queued {
        following.is_ack_queued = true;
        peers.entry(following.leader).or_default().ack_queue.push(slot);
    }
}

impl Log {
    /// Whether a slot has several replicas, or is about to.
    #[inline]
    pub(super) fn is_replicated(&self, slot: u16) -> bool {
        self.replicas.as_ref().is_some_and(|replicas| replicas.streams[usize::from(slot)].is_some())
    }

    /// Checks that this node leads a replicated slot, since only the leader assigns sequences.
    ///
    /// # Errors
    /// `no_leader`.
    pub fn check_leads(&self, slot: u16) -> Result<(), Problem> {
        let stream =
            self.replicas.as_deref().and_then(|replicas| replicas.streams[usize::from(slot)].as_deref());
        match stream {
            Some(Stream { role: Role::Leading(_), .. }) | None => Ok(()),
            Some(_) => {
                Err(Problem::new(Code::NoLeader, "this node no longer leads the slot; retry the request"))
            }
        }
    }

    /// Returns whether any partition creation is uncommitted.
    #[must_use]
    pub fn creates_topics(&self) -> bool {
        self.replicas.as_deref().is_some_and(|replicas| !replicas.pending_creations.is_empty())
    }

    /// Returns whether a multi-partition topic's creation or growth is uncommitted. Until it
    /// commits, only the slot of partition 0 accepts writes.
    #[must_use]
    pub fn is_being_created(&self, topic: u32) -> bool {
        let topic = self.topics.get(topic);
        topic.parts.as_slice().len() > 1
            && self.replicas.as_deref().is_some_and(|replicas| replicas.pending_creations.contains(&topic.id))
    }

    /// Applies replication backpressure to a publish.
    ///
    /// Rejects it if too many bytes are uncommitted, since they cannot be evicted on any replica.
    /// Also rejects it if the partition's creation is uncommitted in another slot, since the other
    /// replicas might never learn of the partition.
    #[inline(never)]
    pub(super) fn admit_to_slot(&self, handle: u32, size: usize) -> Result<(), Problem> {
        let Some(replicas) = self.replicas.as_deref() else { return Ok(()) };
        self.check_leads(self.part(handle).slot)?;
        let bound = (self.setup.memory_bytes_max as u64 / AWAITED_SHARE).min(OPEN_BYTES_MAX);
        let awaited = replicas.awaited_bytes.saturating_sub(replicas.isolated_bytes);
        if awaited > 0 && awaited + size as u64 > bound && self.is_replicated(self.part(handle).slot) {
            let detail = format!("{awaited} bytes are waiting for replication; the limit is {bound}");
            return Err(Problem::new(Code::DiskBehind, detail));
        }
        if replicas.pending_creations.is_empty() {
            return Ok(());
        }
        let part = self.part(handle);
        let topic = self.topics.get(part.topic);
        let config_slot = self.part(topic.parts.as_slice()[0]).slot;
        if part.slot == config_slot || !replicas.pending_creations.contains(&topic.id) {
            return Ok(());
        }
        let detail = format!("partition {} of topic {} is being created", part.number, topic.name_str());
        Err(Problem::new(Code::DiskBehind, detail))
    }

    /// Assigns this node's role for the given (slot, epoch) pairs. Install the slot table first.
    ///
    /// The existing data of a newly tracked slot counts as committed, because it was written by
    /// this node alone or is sealed. A new leader appends a no-op if it has uncommitted envelopes.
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
            stream.is_stored = !matches!(duty, Duty::Unassigned);
            if matches!(duty, Duty::Lead(_)) {
                replicas.led.insert(slot);
            } else {
                replicas.led.remove(&slot);
            }
            let mut waits = 0;
            match (duty, &mut stream.role) {
                (Duty::Lead(peers), Role::Leading(followers)) if is_same => {
                    followers.retain(|follower| peers.iter().any(|(peer, _)| *peer == follower.peer));
                    for &(peer, counts) in *peers {
                        let known = followers.iter_mut().find(|follower| follower.peer == peer);
                        if let Some(follower) = known {
                            follower.counts = counts;
                        } else {
                            followers.push(Follower::new(peer, counts));
                        }
                    }
                }
                (Duty::Follow(leader), Role::Following(following))
                    if is_same && following.leader == *leader => {}
                (Duty::Lead(peers), role) => {
                    (stream.initial_end, stream.may_have_lost_acked) = (self.ends.next(slot), false);
                    stream.is_behind = false;
                    *role = Role::Leading(
                        peers.iter().map(|(peer, counts)| Follower::new(*peer, *counts)).collect(),
                    );
                    // A retried publish gets its original offset, so its response must wait for the
                    // commit.
                    for open in stream.uncommitted.iter_mut().filter(|open| open.tick == 0) {
                        (open.tick, open.is_on_majority, waits) = (tick, false, waits + 1);
                    }
                    if !stream.uncommitted.is_empty() {
                        begun.push(slot);
                    }
                }
                (Duty::Follow(leader), role) => {
                    let leader = *leader;
                    stream.initial_end = self.ends.next(slot);
                    *role = Role::Following(Following {
                        leader,
                        matched: 0,
                        leader_high_watermark: 0,
                        is_started: false,
                        is_caught_up: false,
                        retry_from: None,
                        is_ack_queued: false,
                    });
                }
                (Duty::Rest, role) => *role = Role::Leaderless,
                (Duty::Unassigned, role) => {
                    *role = Role::Leaderless;
                    (stream.may_have_lost_acked, stream.is_behind) = (false, true);
                }
            }
            replicas.awaited_bytes += stream.awaited_bytes();
            (0..waits).for_each(|_| replicas.wait_for(tick));
            replicas.restore_quorum_waits(slot, &self.ends);
        }
        for slot in begun {
            self.begin_epoch(slot, now_ns);
        }
        if matches!(duty, Duty::Lead(_)) {
            self.append_lost_metadata(slots, now_ns);
        }
        if matches!(duty, Duty::Unassigned) {
            self.discard_uncommitted(slots);
        }
    }

    /// Resets replication with a peer after messages may have been lost. Positions are then
    /// exchanged again.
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
                        let Follower { counts, synced, .. } = *follower;
                        *follower = Follower { synced, ..Follower::new(peer, counts) };
                    }
                }
                Role::Following(following) if following.leader == peer => {
                    (following.is_started, following.is_ack_queued, following.retry_from) =
                        (false, false, None);
                }
                _ => {}
            }
        }
        for slot in led {
            replicas.restore_quorum_waits(slot, &self.ends);
        }
    }

    /// Returns this node's log position in each replicated slot, in slot order.
    #[must_use]
    pub fn positions(&self) -> Vec<ReplicaPosition> {
        (0_u16..).take(SLOTS_COUNT).filter_map(|slot| self.position(slot)).collect()
    }

    /// Returns this node's log position in a slot, or `None` if the slot is not replicated here.
    #[must_use]
    pub fn position(&self, slot: u16) -> Option<ReplicaPosition> {
        let stream = self.replicas.as_deref()?.streams.get(usize::from(slot))?.as_deref()?;
        Some(ReplicaPosition {
            slot,
            epoch: stream.epoch,
            last: self.ends.epoch(slot),
            end: self.ends.next(slot),
            synced: stream.synced,
            committed: stream.committed,
        })
    }

    /// Returns the slots in which a crash may have lost envelopes that this node had acknowledged.
    /// Elections trust these replicas less. Empty unless `quorum` is enabled or the log is
    /// volatile.
    #[must_use]
    pub fn doubtful(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref().filter(|_| self.takes_quorum || self.is_volatile)
        else {
            return Vec::new();
        };
        let streams = (0_u16..).zip(&replicas.streams);
        let is_doubtful = |stream: &Stream| stream.may_have_lost_acked;
        streams
            .filter(|(_, stream)| stream.as_deref().is_some_and(is_doubtful))
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Counts slots that elected a leader which may lack records acknowledged at `quorum`.
    pub fn count_doubts(&mut self, count: u64) {
        self.counters.doubtful_slots += count;
    }

    /// Returns `true` unless this node leads all of `slots` and `peer` has fsynced them completely.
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

    /// Returns the led slots that still have uncommitted envelopes from before this epoch.
    #[must_use]
    pub fn unsettled(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref() else { return Vec::new() };
        let is_unsettled = |stream: &Stream| {
            let is_open = stream.uncommitted.front().is_some_and(|open| open.sequence <= stream.initial_end);
            is_open && matches!(stream.role, Role::Leading(_))
        };
        let streams = (0_u16..).zip(&replicas.streams);
        streams
            .filter(|(_, stream)| stream.as_deref().is_some_and(is_unsettled))
            .map(|(slot, _)| slot)
            .collect()
    }

    /// Returns the LSN below which every follower has fsynced all slots that this node leads, or 0
    /// if one lags beyond the memory tier.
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

    /// Returns the led slots whose replica set must not change yet. A majority must first fsync
    /// everything from before this epoch, which other replicas may have acknowledged.
    #[must_use]
    pub fn unconfirmed(&self) -> Vec<u16> {
        let Some(replicas) = self.replicas.as_deref() else { return Vec::new() };
        let lacks = |stream: &Stream| stream.majority().is_some_and(|synced| synced < stream.initial_end);
        let streams = (0_u16..).zip(&replicas.streams);
        streams.filter(|(_, stream)| stream.as_deref().is_some_and(lacks)).map(|(slot, _)| slot).collect()
    }

    /// Returns the number of committed envelopes that this node lacks as a follower, or `None` if a
    /// leader has not started streaming.
    #[must_use]
    pub fn lacking(&self) -> Option<u64> {
        let Some(replicas) = self.replicas.as_deref() else { return Some(0) };
        replicas.streams.iter().flatten().try_fold(0, |sum, stream| match &stream.role {
            Role::Following(following) if following.is_started => {
                Some(sum + following.leader_high_watermark.saturating_sub(following.matched))
            }
            Role::Following(_) => None,
            Role::Leading(_) | Role::Leaderless => Some(sum),
        })
    }

    /// Returns the uncommitted bytes in slots that have a leader.
    #[must_use]
    pub fn awaited_bytes(&self) -> u64 {
        self.replicas.as_ref().map_or(0, |replicas| replicas.awaited_bytes)
    }

    /// Returns the replication factor reported in receipts.
    #[must_use]
    pub fn copies(&self) -> u8 {
        self.replicas.as_ref().map_or(1, |replicas| replicas.copies)
    }

    /// Sets the replication factor of the slots that this node leads.
    pub fn set_copies(&mut self, copies: u8) {
        self.replicas.get_or_insert_with(|| Box::new(Replicas::new())).copies = copies;
    }

    /// Returns the oldest tick with a truncated or abandoned envelope.
    ///
    /// Responses from that tick onward are blocked, since they may depend on it. The caller must
    /// fail them and then call [`Log::clear_void_mark`].
    #[must_use]
    pub fn void_mark(&self) -> Option<u64> {
        self.replicas.as_ref()?.aborted_ticks.iter().map(|(tick, _)| *tick).min()
    }

    /// Abandons the responses waiting on slots that this node no longer leads, so that they do not
    /// block later responses. Their outcome is unknown. See [`Log::void_mark`].
    pub fn abandon_responses(&mut self, slots: &[u16]) {
        let Some(replicas) = self.replicas.as_deref_mut() else { return };
        for slot in slots {
            let Some(stream) = replicas.streams[usize::from(*slot)].as_deref_mut() else { continue };
            if !matches!(stream.role, Role::Leading(_)) {
                stream.abandon(&mut replicas.aborted_ticks);
            }
        }
    }

    /// Unblocks later responses once the caller has failed those from [`Log::void_mark`] onward.
    pub fn clear_void_mark(&mut self) {
        let Some(replicas) = &mut self.replicas else { return };
        for (tick, was_spread) in std::mem::take(&mut replicas.aborted_ticks) {
            replicas.settle(tick, was_spread);
        }
    }

    /// Makes batches visible, applies retention, and returns the watched partitions among them.
    pub(super) fn make_visible(&mut self, shown: &[VisibilityUpdate]) -> Vec<u32> {
        let mut woken = Vec::new();
        for &VisibilityUpdate { part: handle, length, end } in shown {
            let part = &mut self.parts[handle as usize];
            part.visible = part.visible.max(end);
            part.hidden_bytes = part.hidden_bytes.saturating_sub(u64::from(length));
            self.shown.push(handle);
            if part.watchers > 0 {
                woken.push(handle);
            }
        }
        self.apply_committed_starts();
        // Apply retention once per partition, at its newest batch.
        for one in shown {
            if self.part(one.part).visible == one.end {
                self.retire_after_visible(one.part);
            }
        }
        woken
    }

    /// Creates replication state for newly replicated slots, and locates their unsealed envelopes
    /// in the ring.
    fn track(&mut self, slots: &[(u16, u32)]) {
        let replicas = self.replicas.get_or_insert_with(|| Box::new(Replicas::new()));
        let mut is_fresh = false;
        for &(slot, epoch) in slots {
            let stream = &mut replicas.streams[usize::from(slot)];
            if stream.is_none() {
                is_fresh |= self.ends.next(slot) > 0;
                *stream = Some(Box::new(Stream {
                    epoch,
                    role: Role::Leaderless,
                    is_stored: true,
                    is_installing: false,
                    committed: self.ends.next(slot),
                    unreplicated_end: self.ends.next(slot),
                    synced: self.ends.next(slot),
                    initial_end: 0,
                    may_have_lost_acked: false,
                    is_behind: true,
                    held: VecDeque::new(),
                    uncommitted: VecDeque::new(),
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
                // Slots that were already tracked have their locations.
                let is_new = |stream: &&mut Stream| {
                    stream.uncommitted.is_empty()
                        && envelope.kind != KIND_TRUNCATION
                        && !is_local(envelope.kind)
                };
                if let Some(stream) = stream.filter(is_new) {
                    if stream.held.back().is_none_or(|held| held.sequence < envelope.sequence) {
                        let (sequence, length) = (envelope.sequence, length as u32);
                        stream.held.push_back(Location { sequence, lsn, length });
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
