"""Carry broker operations to slot leaders. ``sprawl.broker.operations`` defines the bodies."""

from collections.abc import Awaitable, Callable
from typing import Final

from sprawl.cluster.links import Channel, Links


class OperationRpc:
    """Sends encoded operations to peers, and passes theirs to ``serve``."""

    def __init__(self, links: Links, serve: Callable[[bytes], Awaitable[bytes]]) -> None:
        self._links: Final = links
        links.on_request(Channel.OPERATIONS, lambda _, body: serve(body))

    def is_linked(self, node_id: str) -> bool:
        """Return True if there is a link to the peer."""
        return node_id in self._links.node_ids

    def call(self, node_id: str, body: bytes, timeout_s: float) -> Awaitable[bytes]:
        """Send a request to a peer and return its response. Fails as ``Links.call`` does."""
        return self._links.call(node_id, Channel.OPERATIONS, body, timeout_s)
