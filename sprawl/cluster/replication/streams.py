"""Sends log entries, acks, fetch requests and commit positions to peers, under flow control."""

from sprawl._native import Replicas
from sprawl.cluster.links import Channel
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects, ReadRange
from sprawl.cluster.replication.messages import encode_snapshot_notice
from sprawl.limits import REPLICA_MESSAGE_BYTES, REPLICA_MESSAGES_COUNT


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

    def flush(self, *, send_commits: bool) -> bool:
        """Send pending acks and entries to all peers. Return True if more can be sent at once.

        ``send_commits`` forces commit positions to be sent now instead of on the next tick.
        """
        effects, log = self._effects, self._log
        assignments = self._context.assignments
        # Readers on followers wait for the commit position, and may soon have no other node to ask.
        send_commits = send_commits or not assignments.has_single_leader or assignments.is_pair
        has_more = False
        for node_id, peer in self._context.connected.items():
            if effects.credit(node_id, Channel.ACKS) > 0 and (ack := log.build_ack(peer)):
                effects.send(node_id, Channel.ACKS, ack)
            for _ in range(REPLICA_MESSAGES_COUNT):
                if effects.credit(node_id, Channel.REPLICATION) <= 0:
                    break
                entries = log.feed(peer, REPLICA_MESSAGE_BYTES)
                if entries is None:
                    break
                effects.send(node_id, Channel.REPLICATION, entries)
            else:
                has_more = True
            self._start_reads(node_id, peer)
            if send_commits:
                self._send_commits(node_id, peer)
        return has_more

    def tick(self, *, retry: bool) -> None:
        """Send new commit positions to all peers, and with ``retry`` repeat open fetch requests."""
        for node_id, peer in self._context.connected.items():
            if retry:
                self.request_entries(node_id)
            self._send_snapshot_notice(node_id)
            self._send_commits(node_id, peer)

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
        led, firsts = self._context.assignments.led, self._unshippable.pop(node_id, {})
        if slots := [(slot, led[slot], first) for slot, first in firsts.items() if slot in led]:
            self._effects.send(node_id, Channel.ACKS, encode_snapshot_notice(slots))

    def _send_commits(self, node_id: str, peer: int) -> None:
        if self._effects.credit(node_id, Channel.ACKS) > 0 and (body := self._log.committed(peer)):
            self._effects.send(node_id, Channel.ACKS, body)

    def _start_reads(self, node_id: str, peer: int) -> None:
        """Start a follower's disk reads: one per slot, within its flow-control credit.

        ``peer`` is the number by which the native log knows ``node_id``.
        """
        new = self._log.take_wants(peer)
        if not new and not self._queued_reads.get(node_id):
            return
        queued = self._queued_reads.setdefault(node_id, {})
        active = self._active_reads.setdefault(node_id, set())
        for wanted in new:
            # A read in progress also serves a repeated request.
            if wanted[0] not in active:
                queued[wanted[0]] = wanted
        for slot in tuple(queued):
            reserved_bytes = len(active) * REPLICA_MESSAGE_BYTES
            if self._effects.credit(node_id, Channel.REPLICATION) <= reserved_bytes:
                break
            active.add(slot)
            self._effects.read(node_id, queued.pop(slot))
