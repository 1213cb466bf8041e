"""Confirms that the connected peers have processed the replication traffic sent so far.

A topic change waits for this before it responds. Otherwise the client's next publish could reach a
partition leader that still has the old settings, or a topic that was just deleted.

A barrier follows a change only if the change's slot is already streaming to the peer, which may not
be so after a restart or a failover. A peer that leads any slot therefore delays its response until
it has the metadata of the sender's slots.
"""

import struct
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from sprawl._native import Replicas
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.common.model import slot_numbers
from sprawl.rpc.channels import Channel

_REQUEST_HEADER: Final = b"\1\x1c\0\0"
_RESPONSE_HEADER: Final = b"\1\x1d\0\0"
_MESSAGE_LAYOUT: Final = struct.Struct("<4sQ")
# The change is already durable, so a stalled peer must not delay its response for long.
_TIMEOUT_TICKS: Final = 10


class _Waiter(NamedTuple):
    number: int
    deadline_ticks: int
    done: Callable[[], None]


class _Request(NamedTuple):
    number: int
    deadline_ticks: int


def is_barrier_message(message: bytes) -> bool:
    """Return whether a replication message is a barrier or its response."""
    return message.startswith((_REQUEST_HEADER, _RESPONSE_HEADER))


class Barrier:
    """Sends numbered markers behind log entries and metadata updates, and collects responses."""

    def __init__(self, context: Context, log: Replicas, effects: Effects) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        self._barrier_number = 0
        self._waiters = deque[_Waiter]()
        # The newest barrier number by peer.
        self._sent_number_by_peer: dict[str, int] = {}
        self._confirmed_number_by_peer: dict[str, int] = {}
        # The newest barrier of each peer to which this node has not responded yet.
        self._delayed_request_by_peer: dict[str, _Request] = {}

    @property
    def is_waiting(self) -> bool:
        """Whether a barrier is unconfirmed, so that flushes and commit positions are not deferred."""
        return bool(self._waiters or self._delayed_request_by_peer)

    def start(self, done: Callable[[], None], *, includes_followers: bool = False) -> None:
        """Call ``done`` once the other storage nodes have responded, or after a second.

        If one node leads every slot, this waits only with ``includes_followers``.
        """
        context = self._context
        if not context.is_active or (
            context.assignments.has_single_leader and not includes_followers
        ):
            done()
            return
        self._barrier_number += 1
        self._waiters.append(_Waiter(self._barrier_number, context.ticks + _TIMEOUT_TICKS, done))

    def flush(self, *, has_backlog: bool) -> None:
        """Send pending barriers unless they would overtake a backlog, and release waiters."""
        if self._delayed_request_by_peer:
            self._send_delayed_responses()
        if not self._waiters:
            return
        context, effects = self._context, self._effects
        peers = sorted(context.connected.keys() & context.assignments.storage_nodes - context.dead)
        for node_id in () if has_backlog else peers:
            is_due = self._sent_number_by_peer.get(node_id, 0) < self._barrier_number
            if is_due and effects.credit(node_id, Channel.REPLICATION) > 0:
                self._sent_number_by_peer[node_id] = self._barrier_number
                effects.send(
                    node_id,
                    Channel.REPLICATION,
                    _MESSAGE_LAYOUT.pack(_REQUEST_HEADER, self._barrier_number),
                )
        confirmed = min(
            (self._confirmed_number_by_peer.get(name, 0) for name in peers),
            default=self._barrier_number,
        )
        while self._waiters and (
            self._waiters[0].number <= confirmed or self._waiters[0].deadline_ticks <= context.ticks
        ):
            self._waiters.popleft().done()

    def receive(self, node_id: str, body: bytes) -> None:
        """Handle a barrier or a response. Raise ValueError if it is malformed."""
        if len(body) != _MESSAGE_LAYOUT.size:
            raise ValueError(f"invalid barrier: {len(body)} bytes, expected {_MESSAGE_LAYOUT.size}")
        header, number = _MESSAGE_LAYOUT.unpack(body)
        if header != _REQUEST_HEADER:
            self._confirmed_number_by_peer[node_id] = number
        elif self._may_respond(node_id):
            self._respond(node_id, number)
        else:
            deadline_ticks = self._context.ticks + _TIMEOUT_TICKS
            self._delayed_request_by_peer[node_id] = _Request(number, deadline_ticks)

    def _send_delayed_responses(self) -> None:
        for node_id, request in list(self._delayed_request_by_peer.items()):
            if node_id not in self._context.connected:
                del self._delayed_request_by_peer[node_id]
            elif request.deadline_ticks <= self._context.ticks or self._may_respond(node_id):
                self._respond(node_id, request.number)

    def _may_respond(self, node_id: str) -> bool:
        assignments = self._context.assignments
        # A node that leads nothing accepts no writes, so its catch-up need not delay topic changes.
        if not assignments.led or self._log.has_all_metadata():
            return True
        slots = slot_numbers(assignments.index.by_leader.get(node_id, 0))
        return all(map(self._log.has_metadata, slots))

    def _respond(self, node_id: str, number: int) -> None:
        self._delayed_request_by_peer.pop(node_id, None)
        self._effects.send(node_id, Channel.ACKS, _MESSAGE_LAYOUT.pack(_RESPONSE_HEADER, number))
