"""The native link behind the interface of its reference model."""

from sprawl import _native
from sprawl.cluster.links.handshake import Keys
from sprawl.limits import LINK_KEY_RECORDS_MAX
from sprawl.rpc.channels import CHANNELS_END
from tests.models.link_frames import Frame, Kind


class NativeLink:
    """Buffers incomplete records for ``sprawl._native.Link``, as a connection does."""

    def __init__(
        self,
        keys: Keys,
        channel_max: int = CHANNELS_END - 1,
        key_records_max: int = LINK_KEY_RECORDS_MAX,
    ) -> None:
        self.native = link = _native.Link(keys.sealing, keys.opening, channel_max, key_records_max)
        self.credit, self.send, self.request = link.credit, link.send, link.request
        self.ping, self.take_activity = link.ping, link.take_activity
        self._buffer = bytearray()

    @property
    def unsent_bytes(self) -> int:
        return self.native.unsent_bytes

    def reply(self, request_id: int, body: bytes, kind: Kind = Kind.REPLY) -> None:
        self.native.respond(request_id, body, is_error=kind is Kind.FAILURE)

    def receive(self, data: bytes) -> list[Frame]:
        self._buffer += data
        consumed, _, frames = self.native.receive(self._buffer, 0, len(self._buffer))
        del self._buffer[:consumed]
        return [Frame(*frame) for frame in frames]

    def take(self, *, allow_bulk: bool = True) -> bytes:
        """Return all urgent records, and with ``allow_bulk`` the next bulk record."""
        return self.native.take(int(allow_bulk))
