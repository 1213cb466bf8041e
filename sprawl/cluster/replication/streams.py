"""Sends log entries, acks, fetch requests and commit positions to peers, under flow control.

The native ``Dispatcher`` chooses the steady-state messages. This module adds those that depend on
timers or on the disk.
"""

from collections.abc import Collection, Iterable

from sprawl._native import Dispatcher, Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects, ReadRange
from sprawl.cluster.replication.messages import encode_snapshot_notice
from sprawl.limits import REPLICA_MESSAGE_BYTES
from sprawl.rpc.channels import Channel


class PeerStreams:
    """The outgoing replication traffic, including disk reads for followers that fell behind."""

    def __init__(
        self, context: Context, log: Replicas, dispatcher: Dispatcher, effects: Effects
    ) -> None:
        self._context = context
        self._log = log
        self._dispatcher = dispatcher
        self._effects = effects
        # Disk reads by follower and slot.
        self._queued_reads: dict[str, dict[int, ReadRange]] = {}
        self._active_reads: dict[str, set[int]] = {}
        # The first sequence that needs a snapshot, by follower and slot.
        self._first_sequence_needing_snapshot: dict[str, dict[int, int]] = {}
        self.has_deferred_commits = False
        """Whether the last flush held back commit positions that readers may be waiting for."""
        self.has_paused = False
        """Whether the last flush paused a throttled follower until ``resume_throttled``."""

    def flush(self, *, send_commits: bool) -> bool:
        """Send pending acks and entries to all peers. Return True if more can be sent at once.

        Under load, commit positions wait for another message to the same peer, unless
        ``send_commits`` is set.
        """
        has_more, self.has_deferred_commits, self.has_paused, reads = self._dispatcher.flush(
            send_commits, self.credit, self.send
        )
        self.queue_reads(reads)
        for node_id in tuple(self._queued_reads):
            self._start_reads(node_id)
        return has_more

    @property
    def has_queued_reads(self) -> bool:
        """Whether disk reads wait for a flush that has the credit to start them."""
        return any(self._queued_reads.values())

    def queue_reads(self, reads: Iterable[tuple[int, ReadRange]]) -> None:
        """Queue the disk reads that the dispatcher has returned, each with its peer."""
        for peer, wanted in reads:
            node_id = self._context.peer_names[peer]
            # A read in progress also serves a repeated request.
            if wanted[0] not in self._active_reads.get(node_id, ()):
                self._queued_reads.setdefault(node_id, {})[wanted[0]] = wanted

    def tick(self, *, retry: bool) -> None:
        """Make the next flush send all commit positions. With ``retry``, repeat fetch requests."""
        self._dispatcher.tick()
        if retry:
            self.request_all_entries()
        for node_id in [
            name
            for name in self._first_sequence_needing_snapshot
            if name in self._context.connected
        ]:
            self._send_snapshot_notice(node_id)

    def set_throttled(self, node_ids: Collection[str]) -> None:
        """Set the followers whose entries pause after each large message."""
        self._dispatcher.set_throttled([self._context.peer_number(name) for name in node_ids])

    def resume_throttled(self) -> None:
        """Let each paused follower receive entries again."""
        self._dispatcher.resume_throttled()

    def request_all_entries(self) -> None:
        """Call ``request_entries`` for each leader that is not streaming all its slots to us."""
        for peer in sorted(self._log.leaders_not_streaming()):
            self.request_entries(self._context.peer_names[peer])

    def request_entries(self, node_id: str) -> None:
        """Send a leader the local log ends of the slots that it is not streaming to us yet."""
        context = self._context
        peer = context.connected.get(node_id)
        if self._dispatcher.is_accepting and peer is not None:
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
            self._first_sequence_needing_snapshot.setdefault(node_id, {})[wanted[0]] = wanted[1]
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
        self._first_sequence_needing_snapshot.pop(node_id, None)

    def credit(self, peer: int, channel: int) -> int:
        """Return the credit of a peer whose link is not attached to the dispatcher."""
        return self._effects.credit(self._context.peer_names[peer], Channel(channel))

    def send(self, peer: int, channel: int, body: bytes) -> None:
        """Send a message to a peer whose link is not attached to the dispatcher."""
        self._effects.send(self._context.peer_names[peer], Channel(channel), body)

    def _send_snapshot_notice(self, node_id: str) -> None:
        if self._effects.credit(node_id, Channel.ACKS) <= 0:
            # The next tick retries.
            return
        led, firsts = (
            self._context.assignments.led,
            self._first_sequence_needing_snapshot.pop(node_id, {}),
        )
        if slots := [(slot, led[slot], first) for slot, first in firsts.items() if slot in led]:
            self._effects.send(node_id, Channel.ACKS, encode_snapshot_notice(slots))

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
