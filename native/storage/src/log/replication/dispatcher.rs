//! Steady-state replication traffic: which received messages reach the log, and which messages are
//! sent for the available flow-control credit.
//!
//! A node connects this to its peer links, and the simulator to its network. Anything that needs
//! I/O or a change of roles is returned to the caller as an event.
//!
//! In the steady state, a commit runs no Python function on any node.

use super::replicas::{CatchUpRead, Replicas};
use super::wire::{self, Kind};
use crate::limits::{REPLICA_MESSAGE_BYTES, REPLICA_MESSAGES_COUNT};
use crate::link::{Body, Channel};
use crate::log::Log;
use crate::problem::{Code, Problem};
use std::collections::{BTreeMap, BTreeSet};

/// Flushes per tick that may write to a peer only to report commits. Readers on followers wait for
/// these reports, but each costs both nodes as much CPU time as several publishes.
const EAGER_FLUSHES_PER_TICK: u8 = 8;

/// Unsent log bytes up to which a flush may wait for the running fsync. Beyond that, copying costs
/// more than the message itself.
const DEFERRED_BYTES_MAX: u64 = 64 * 1024;

/// The facts about this node and the slot table that affect replication traffic.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaStatus {
    /// Whether the local log is replicated at all.
    pub is_active: bool,
    /// Whether this node may lead and follow. It may not until it has rejoined after a restart.
    pub is_participating: bool,
    /// Whether this node is one of exactly two replicas.
    pub is_pair: bool,
    /// Whether one node leads all slots.
    pub has_single_leader: bool,
}

/// The bytes that may be sent to a peer. While a value is positive, one message may exceed it.
#[derive(Clone, Copy, Debug, Default)]
pub struct PeerCredit {
    /// The credit of [`Channel::ACKS`].
    pub acks: i64,
    /// The credit of [`Channel::REPLICATION`].
    pub entries: i64,
}

/// A run of entries that a follower did not accept.
#[derive(Debug)]
pub struct RejectedAppend {
    /// The leader that sent it.
    pub peer: u16,
    /// The slot.
    pub slot: u16,
    /// The cause. `cursor_diverged` means that committed entries differ from the leader's.
    pub problem: Problem,
}

/// The results of received messages that the caller must act on before it handles other input.
#[derive(Debug, Default)]
pub struct ReceiveEvents {
    /// Leaders that must be sent a new fetch request.
    pub refetch_from: BTreeSet<u16>,
    /// Entries that were rejected. They will be fetched again.
    pub rejected: Vec<RejectedAppend>,
    /// Whether entries were discarded because memory was full.
    pub is_memory_full: bool,
}

/// The result of [`Dispatcher::flush`].
#[derive(Default)]
pub struct Outgoing {
    /// The messages to send, in order, each with its peer. They are within the credit.
    pub messages: Vec<(u16, Channel, Body)>,
    /// Entries that followers need from disk.
    pub reads: Vec<(u16, CatchUpRead)>,
    /// Whether another flush could send more entries at once.
    pub has_more: bool,
    /// Whether commit positions were held back that readers may be waiting for.
    pub has_deferred_commits: bool,
    /// Whether a throttled peer gets no more entries until [`Dispatcher::resume_throttled`].
    pub has_paused: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Throttle {
    #[default]
    Off,
    /// The next large message pauses the peer.
    On,
    Paused,
}

/// Passes received messages to a log, and builds the messages that it has for its peers.
pub struct Dispatcher {
    /// The caller updates this for every slot table.
    pub status: ReplicaStatus,
    connected: BTreeMap<u16, Throttle>,
    eager_flushes_left: u8,
    /// The flushes that have sent entries in this tick.
    appends_count: u8,
    /// Whether the last tick had more of them than there are eager flushes.
    is_under_load: bool,
    are_commits_due: bool,
    /// The end of the log at the last flush, or 0 if that left entries unsent.
    sent_lsn: u64,
    events: ReceiveEvents,
    /// The partitions to wake, or `None` if no message was handled since they were last taken.
    progress: Option<Vec<u32>>,
    acked: BTreeSet<u16>,
}

impl Default for Dispatcher {
    fn default() -> Self {
        Self {
            status: ReplicaStatus::default(),
            connected: BTreeMap::new(),
            eager_flushes_left: EAGER_FLUSHES_PER_TICK,
            appends_count: 0,
            is_under_load: false,
            are_commits_due: false,
            sent_lsn: 0,
            events: ReceiveEvents::default(),
            progress: None,
            acked: BTreeSet::new(),
        }
    }
}

impl Dispatcher {
    /// Returns whether a message is an append, an ack or a commit. The caller may pass these to
    /// [`Dispatcher::receive`] without looking at them.
    #[must_use]
    pub fn is_steady_state(message: &[u8]) -> bool {
        matches!(wire::kind_of(message), Some(Kind::Runs | Kind::Acks | Kind::Committed))
    }

    /// Returns whether this node handles messages about log entries. Otherwise they are dropped.
    #[must_use]
    pub fn is_accepting(&self) -> bool {
        self.status.is_active && self.status.is_participating
    }

    /// Starts sending to a peer.
    pub fn connect(&mut self, peer: u16) {
        self.connected.entry(peer).or_default();
    }

    /// Stops sending to a peer.
    pub fn disconnect(&mut self, peer: u16) {
        self.connected.remove(&peer);
    }

    /// Handles an append, a fetch request, an ack or a commit.
    ///
    /// # Errors
    /// `invalid_batch` if the message is malformed or of another type.
    pub fn receive(&mut self, log: &mut Log, peer: u16, message: &[u8], now_ns: i64) -> Result<(), Problem> {
        if !self.is_accepting() {
            return Ok(());
        }
        let result = log.handle_message(peer, message, now_ns)?;
        if wire::kind_of(message) == Some(Kind::Acks) {
            self.acked.insert(peer);
        }
        self.progress.get_or_insert_default().extend(result.woken);
        if result.needs_position_report {
            self.events.refetch_from.insert(peer);
        }
        self.events.is_memory_full |= result.is_full;
        // A batch that arrives before its topic record is resent, so it is not an error.
        let faults = result.faults.into_iter().filter(|(_, problem)| problem.code != Code::TopicNotFound);
        self.events.rejected.extend(faults.map(|(slot, problem)| RejectedAppend { peer, slot, problem }));
        Ok(())
    }

    /// Returns whether the caller must act now instead of at the end of the tick: on
    /// [`ReceiveEvents`], on responses whose entries were truncated, or on committed subscription
    /// records, which the peer's next request may depend on.
    pub fn has_events(&self, log: &mut Log) -> bool {
        // Most committed records are consumer progress, which the caller does not need.
        log.read_committed();
        let ReceiveEvents { refetch_from, rejected, is_memory_full } = &self.events;
        let needs_caller = log.replication.replicas.as_deref().is_some_and(|replicas| {
            !(replicas.aborted.ticks.is_empty() && replicas.subscription_records.is_empty())
        });
        needs_caller || *is_memory_full || !refetch_from.is_empty() || !rejected.is_empty()
    }

    /// Takes the events of the messages received since the last call.
    pub fn take_events(&mut self) -> ReceiveEvents {
        std::mem::take(&mut self.events)
    }

    /// Takes the watched partitions that have newly visible records. Returns `None` if no message
    /// was handled since the last call.
    pub fn take_progress(&mut self) -> Option<Vec<u32>> {
        let mut woken = self.progress.take()?;
        woken.sort_unstable();
        woken.dedup();
        Some(woken)
    }

    /// Takes the followers that have sent an ack since the last call.
    pub fn take_acked(&mut self) -> BTreeSet<u16> {
        std::mem::take(&mut self.acked)
    }

    /// Makes the next flush send all commit positions. Call this ten times per second.
    pub fn tick(&mut self) {
        (self.eager_flushes_left, self.are_commits_due) = (EAGER_FLUSHES_PER_TICK, true);
        self.is_under_load = std::mem::take(&mut self.appends_count) > EAGER_FLUSHES_PER_TICK;
    }

    /// Sets the peers whose entries pause after each large message.
    pub fn set_throttled(&mut self, peers: &[u16]) {
        for (peer, throttle) in &mut self.connected {
            if !peers.contains(peer) {
                *throttle = Throttle::Off;
            } else if *throttle == Throttle::Off {
                *throttle = Throttle::On;
            }
        }
    }

    /// Lets each paused peer receive entries again.
    pub fn resume_throttled(&mut self) {
        for throttle in self.connected.values_mut().filter(|throttle| **throttle == Throttle::Paused) {
            *throttle = Throttle::On;
        }
    }

    /// Returns the connected peers whose credit [`Dispatcher::flush`] needs.
    #[must_use]
    pub fn pending_peers(&self, log: &Log) -> Vec<u16> {
        let peers = log.replication.pending().map(|pending| pending.peer);
        peers.filter(|peer| self.connected.contains_key(peer)).collect()
    }

    /// Returns whether a flush for new entries or acks can wait until the running fsync has ended.
    ///
    /// Entries that missed this fsync cannot be committed before the next one, so sending them
    /// when that starts saves messages. The caller must limit the wait, because a disk can hang.
    #[must_use]
    pub fn can_defer_flush(&self, log: &Log) -> bool {
        let storage = &log.storage;
        self.is_accepting()
            && !self.must_send_commits(log)
            && storage.disk.syncing_end_lsn().is_some_and(|end_lsn| end_lsn <= self.sent_lsn)
            && storage.memory.ring().head_lsn().saturating_sub(self.sent_lsn) <= DEFERRED_BYTES_MAX
            && !log.replication.replicas.as_deref().is_some_and(Replicas::has_quorum_waiters)
            && !log.replication.pending().any(|pending| pending.acks)
    }

    /// Returns whether the caller has work around [`Dispatcher::flush`]: topic records to send
    /// ahead of the entries, batches to fetch again, or throttled peers to resume.
    pub fn needs_full_flush(&self, log: &mut Log) -> bool {
        self.connected.values().any(|throttle| *throttle != Throttle::Off) || log.has_pending_metadata()
    }

    /// The follower of a pair may soon have no other node to ask, and replicas must learn of a
    /// retention hold before the messages that follow it.
    fn must_send_commits(&self, log: &Log) -> bool {
        self.status.is_pair || log.retention.has_loaded_holders()
    }

    /// Builds the pending acks, entries and commit positions for the peers in `credits`.
    ///
    /// Under load, commit positions wait for another message to the same peer, unless
    /// `send_commits` is set.
    pub fn flush(&mut self, log: &mut Log, credits: &[(u16, PeerCredit)], send_commits: bool) -> Outgoing {
        let send_commits =
            std::mem::take(&mut self.are_commits_due) || send_commits || self.must_send_commits(log);
        self.sent_lsn = log.storage.memory.ring().head_lsn();
        let (mut out, mut commit_only) = (Outgoing::default(), Vec::new());
        for &(peer, mut credit) in credits {
            let Some(pending) = log.replication.pending().find(|pending| pending.peer == peer) else {
                continue;
            };
            if pending.acks {
                out.push_control(peer, &mut credit, || log.replication.build_ack(peer));
            }
            if pending.entries {
                self.push_entries(log, peer, credit, &mut out);
                if log.replication.pending().any(|left| left.peer == peer && left.entries) {
                    self.sent_lsn = 0;
                }
            }
            if pending.commits && (send_commits || pending.acks || pending.entries) {
                out.push_control(peer, &mut credit, || log.replication.committed(peer));
            } else if pending.commits {
                commit_only.push((peer, credit));
            }
        }
        if out.messages.iter().any(|(_, channel, _)| *channel == Channel::REPLICATION) {
            self.appends_count = self.appends_count.saturating_add(1);
        }
        if !self.status.has_single_leader {
            self.push_commits(log, commit_only, &mut out);
        }
        out
    }

    /// Adds the commit positions of peers that get no other message, or defers them.
    fn push_commits(&mut self, log: &mut Log, mut peers: Vec<(u16, PeerCredit)>, out: &mut Outgoing) {
        let count = peers.len();
        peers.retain(|(peer, _)| {
            self.eager_flushes_left > 0 && (!self.is_under_load || log.replication.has_waiting_readers(*peer))
        });
        out.has_deferred_commits = peers.len() < count;
        self.eager_flushes_left -= u8::from(!peers.is_empty());
        for (peer, mut credit) in peers {
            out.push_control(peer, &mut credit, || log.replication.committed(peer));
        }
    }

    /// Adds a follower's entries from memory, and the disk reads for the others.
    fn push_entries(&mut self, log: &mut Log, peer: u16, mut credit: PeerCredit, out: &mut Outgoing) {
        let Some(throttle) = self.connected.get_mut(&peer) else { return };
        let mut count = 0;
        while count < REPLICA_MESSAGES_COUNT && credit.entries > 0 && *throttle != Throttle::Paused {
            let Some(body) = log.replication.build_append(peer, REPLICA_MESSAGE_BYTES, &log.storage.memory)
            else {
                break;
            };
            let length = body.len();
            credit.entries -= body.credit_cost();
            out.messages.push((peer, Channel::REPLICATION, body));
            if *throttle == Throttle::On && 2 * length >= REPLICA_MESSAGE_BYTES {
                (*throttle, out.has_paused) = (Throttle::Paused, true);
            }
            if length < REPLICA_MESSAGE_BYTES {
                break;
            }
            count += 1;
        }
        out.has_more |= count == REPLICA_MESSAGES_COUNT;
        out.reads.extend(log.replication.take_disk_reads(peer).into_iter().map(|read| (peer, read)));
    }
}

impl Outgoing {
    /// Adds the message that `build` returns. Without credit it is not built, and stays pending.
    fn push_control(&mut self, peer: u16, credit: &mut PeerCredit, build: impl FnOnce() -> Option<Vec<u8>>) {
        if let Some(body) = (credit.acks > 0).then(build).flatten().map(Body::from) {
            credit.acks -= body.credit_cost();
            self.messages.push((peer, Channel::ACKS, body));
        }
    }
}
