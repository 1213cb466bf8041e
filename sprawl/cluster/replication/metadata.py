"""Sends the metadata broadcast, which tells nodes about the topics and subscriptions of all slots.

The native log builds and applies the messages. This module chooses the slots and the timing.

A record is authoritative in its own slot, so no single slot can block the creation of topics. While
that slot's leader is unreachable, partition leaders accept publishes under the last configuration
that they know, even if the topic has been deleted since. Retention, compaction and the removal of
deleted topics wait.

Every node holds all metadata in memory, and receives every change.
"""

from collections.abc import Callable
from typing import Final

from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.cluster.replication.streams import PeerStreams
from sprawl.cluster.slot_index import EMPTY_INDEX
from sprawl.common.model import Slots, slot_numbers, slots_of
from sprawl.limits import REPLICA_MESSAGE_BYTES, REPLICA_MESSAGES_COUNT
from sprawl.rpc.channels import Channel

_HEADERS: Final = tuple(bytes([1, kind]) for kind in range(12, 16))
# A leader keeps a request until it can respond, so retries are only a safety net.
_RETRY_TICKS: Final = 20


def is_metadata_message(message: bytes) -> bool:
    """Return whether a replication message belongs to the metadata broadcast."""
    return message.startswith(_HEADERS)


class MetadataBroadcast:
    """Subscribes to the slots without a complete local replica, and serves subscribers."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        effects: Effects,
        streams: PeerStreams,
        now_ns: Callable[[], int],
    ) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        self._streams = streams
        self._now_ns = now_ns
        self._index = EMPTY_INDEX
        # The slots to subscribe to, by leader, as bitmaps and as lists.
        self._wanted_bitmaps: dict[str, Slots] = {}
        self._wanted_slots_by_leader: dict[str, list[int]] = {}
        # Whether a request lacked credit, or may have covered only some of its slots.
        self._may_have_unsent = False

    def roles_changed(self) -> None:
        """Subscribe to the current leaders. A node that stores every slot needs no broadcast."""
        context = self._context
        index, wanted = context.assignments.index, {}
        if context.installing or len(context.assignments.stored) < len(index.entries):
            complete = index.by_replica.get(context.me, 0) & ~slots_of(context.installing)
            wanted = {name: slots & ~complete for name, slots in index.by_leader.items() if name}
        before, self._wanted_bitmaps = self._wanted_bitmaps, wanted
        lists = self._wanted_slots_by_leader
        self._wanted_slots_by_leader = {
            name: lists[name] if slots == before.get(name) else slot_numbers(slots)
            for name, slots in wanted.items()
        }
        earlier, self._index = self._index, index
        changed = {index.entries[slot].leader for slot in index.changed_since(earlier)}
        for node_id in context.connected:
            if index is earlier or node_id in changed or wanted.get(node_id) != before.get(node_id):
                self.subscribe(node_id)

    def subscribe(self, node_id: str, *, retry: bool = False) -> None:
        """Request the metadata of a connected peer's slots, unless it was requested before."""
        if not (slots := self._wanted_slots_by_leader.get(node_id)):
            return
        peer = self._context.connected[node_id]
        if not self._may_request(node_id):
            self._may_have_unsent = True
        elif request := self._log.build_metadata_request(peer, slots, retry):
            self._effects.send(node_id, Channel.ACKS, request)
            self._may_have_unsent = True

    def receive(self, node_id: str, body: bytes) -> None:
        """Handle a peer's message. Raise InvalidRequest if it is malformed."""
        peer = self._context.peer_number(node_id)
        if response := self._log.handle_metadata(peer, body, self._now_ns()):
            self._effects.send(node_id, Channel.ACKS, response)
        if self._context.is_active:
            self._effects.notify_progress([])

    def flush(self) -> bool:
        """Send updates, and refetch batches whose topic has arrived. Return True if more is due."""
        recipients, leaders = self._log.poll_metadata()
        if not (recipients or leaders):
            return False
        has_more = False
        for node_id, peer in self._context.connected.items():
            if peer in recipients:
                has_more |= self._send_updates(node_id, peer)
            if peer in leaders:
                self._streams.request_entries(node_id)
        return has_more

    def tick(self) -> None:
        """Renew subscriptions that have ended, and request topics whose records are overdue."""
        retry = self._context.ticks % _RETRY_TICKS == 0
        if not (self._log.take_metadata_requests_due() or self._may_have_unsent or retry):
            return
        self._may_have_unsent = False
        for node_id, peer in self._context.connected.items():
            self.subscribe(node_id, retry=retry)
            if self._may_request(node_id) and (request := self._log.build_topic_request(peer)):
                self._effects.send(node_id, Channel.ACKS, request)

    def _may_request(self, node_id: str) -> bool:
        return self._context.is_participating and self._effects.credit(node_id, Channel.ACKS) > 0

    def _send_updates(self, node_id: str, peer: int) -> bool:
        for _ in range(REPLICA_MESSAGES_COUNT):
            if self._effects.credit(node_id, Channel.REPLICATION) <= 0:
                return False
            if (updates := self._log.feed_metadata(peer, REPLICA_MESSAGE_BYTES)) is None:
                return False
            self._effects.send(node_id, Channel.REPLICATION, updates)
        return True
