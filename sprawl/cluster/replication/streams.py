"""Sends log entries, acks, fetch requests and commit positions to peers, under flow control."""

from typing import Final

from sprawl._native import Replicas
from sprawl.cluster.links import Channel
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects, ReadRange
from sprawl.cluster.replication.messages import encode_snapshot_notice
from sprawl.limits import REPLICA_MESSAGE_BYTES, REPLICA_MESSAGES_COUNT

# Flushes per tick that may write to a peer only to report commits. Readers on followers wait for
# these reports, but each costs both nodes as much CPU time as several publishes.
_EAGER_FLUSHES_PER_TICK: Final = 8


class PeerStreams:
    """The outgoing replication traffic, including disk reads for followers that fell behind."""

    def __init__(self, context: Context, log: Replicas, effects: Effects) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        # Disk reads by follower and slot.
        self._queued_reads: dict[str, dict[int, ReadRange]] = {}
        self._active_reads: dict[str, set[int]] = {}
        # The first sequence that needs a snapshot, by follower and slot.
        self._unshippable: dict[str, dict[int, int]] = {}
        self._eager_flushes_left = _EAGER_FLUSHES_PER_TICK
        self.has_deferred_commits = False
        """Whether the last flush held back commit positions that readers may be waiting for."""

    def flush(self, *, send_commits: bool) -> bool:
        """Send pending acks and entries to all peers. Return True if more can be sent at once.

        Under load, commit positions wait for another message to the same peer, unless
        ``send_commits`` is set.
        """
        self.has_deferred_commits = has_more = False
        pending = self._log.pending()
        if not pending and not self._queued_reads:
            return False
        context = self._context
        # The follower of a pair may soon have no other node to ask.
        send_commits = send_commits or context.assignments.is_pair
        commit_only = []
        for peer, has_acks, has_entries, has_commits in pending:
            if (node_id := context.peer_names[peer]) not in context.connected:
                continue
            if has_acks:
                self._send_acks(node_id, peer)
            if has_entries:
                has_more |= self._send_entries(node_id, peer)
            if has_commits and (send_commits or has_acks or has_entries):
                self._send_commits(node_id, peer)
            elif has_commits:
                commit_only.append((node_id, peer))
        if commit_only and not context.assignments.has_single_leader:
            self._send_or_defer_commits(commit_only)
        for node_id in tuple(self._queued_reads):
            self._start_reads(node_id)
        return has_more

    def tick(self, *, retry: bool) -> None:
        """Send new commit positions to all peers, and with ``retry`` repeat open fetch requests."""
        context = self._context
        self._eager_flushes_left = _EAGER_FLUSHES_PER_TICK
        if retry:
            self.request_all_entries()
        for node_id in [name for name in self._unshippable if name in context.connected]:
            self._send_snapshot_notice(node_id)
        for peer, _, _, has_commits in self._log.pending():
            if has_commits and context.peer_names[peer] in context.connected:
                self._send_commits(context.peer_names[peer], peer)

    def request_all_entries(self) -> None:
        """Call ``request_entries`` for each leader that is not streaming all its slots to us."""
        for peer in sorted(self._log.leaders_not_streaming()):
            self.request_entries(self._context.peer_names[peer])

    def request_entries(self, node_id: str) -> None:
        """Send a leader the local log ends of the slots that it is not streaming to us yet."""
        context = self._context
        peer = context.connected.get(node_id)
        if context.is_active and context.is_participating and peer is not None:
            request = self._log.build_position_report(peer)
            if request is not None and self._effects.credit(node_id, Channel.ACKS) > 0:
                self._effects.send(node_id, Channel.ACKS, request)

    def read_completed(
        self, node_id: str, wanted: ReadRange, found: tuple[bytes, int] | None
    ) -> None:
        """Send the result of a disk read to a follower.

        ``found`` holds the entries and the next sequence. None means that the entries are no
        longer available, so the follower needs a snapshot.
        """
        self._active_reads[node_id].discard(wanted[0])
        if found is None:
            self._unshippable.setdefault(node_id, {})[wanted[0]] = wanted[1]
            return
        body = self._log.feed_stored(self._context.peer_number(node_id), wanted, *found)
        if body is not None:
            # If the connection is down, the follower repeats its request after reconnecting.
            self._effects.send(node_id, Channel.REPLICATION, body)

    def read_failed(self, node_id: str, wanted: ReadRange) -> None:
        """Queue a disk read again after a transient failure.

        ``wanted`` is (slot, first sequence, end sequence).
        """
        self._active_reads[node_id].discard(wanted[0])
        self._queued_reads.setdefault(node_id, {}).setdefault(wanted[0], wanted)

    def cancel_reads(self, node_id: str) -> None:
        """Drop a follower's disk reads that have not started."""
        self._queued_reads.pop(node_id, None)
        self._unshippable.pop(node_id, None)

    def _send_snapshot_notice(self, node_id: str) -> None:
        if self._effects.credit(node_id, Channel.ACKS) <= 0:
            # The next tick retries.
            return
        led, firsts = self._context.assignments.led, self._unshippable.pop(node_id, {})
        if slots := [(slot, led[slot], first) for slot, first in firsts.items() if slot in led]:
            self._effects.send(node_id, Channel.ACKS, encode_snapshot_notice(slots))

    def _send_commits(self, node_id: str, peer: int) -> None:
        if self._effects.credit(node_id, Channel.ACKS) > 0 and (body := self._log.committed(peer)):
            self._effects.send(node_id, Channel.ACKS, body)

    def _send_or_defer_commits(self, peers: list[tuple[str, int]]) -> None:
        if not self._eager_flushes_left:
            self.has_deferred_commits = True
            return
        self._eager_flushes_left -= 1
        for node_id, peer in peers:
            self._send_commits(node_id, peer)

    def _send_acks(self, node_id: str, peer: int) -> None:
        if self._effects.credit(node_id, Channel.ACKS) > 0 and (ack := self._log.build_ack(peer)):
            self._effects.send(node_id, Channel.ACKS, ack)

    def _send_entries(self, node_id: str, peer: int) -> bool:
        """Send entries from memory and queue reads for the others. Return True if more is due."""
        effects, has_more = self._effects, False
        for _ in range(REPLICA_MESSAGES_COUNT):
            if effects.credit(node_id, Channel.REPLICATION) <= 0:
                break
            if (entries := self._log.feed(peer, REPLICA_MESSAGE_BYTES)) is None:
                break
            effects.send(node_id, Channel.REPLICATION, entries)
            if len(entries) < REPLICA_MESSAGE_BYTES:
                break
        else:
            has_more = True
        for wanted in self._log.take_wants(peer):
            # A read in progress also serves a repeated request.
            if wanted[0] not in self._active_reads.get(node_id, ()):
                self._queued_reads.setdefault(node_id, {})[wanted[0]] = wanted
        return has_more

    def _start_reads(self, node_id: str) -> None:
        """Start a follower's disk reads: one per slot, within its flow-control credit."""
        if not (queued := self._queued_reads[node_id]) or node_id not in self._context.connected:
            del self._queued_reads[node_id]
            return
        active = self._active_reads.setdefault(node_id, set())
        for slot in tuple(queued):
            reserved_bytes = len(active) * REPLICA_MESSAGE_BYTES
            if self._effects.credit(node_id, Channel.REPLICATION) <= reserved_bytes:
                break
            active.add(slot)
            self._effects.read(node_id, queued.pop(slot))
