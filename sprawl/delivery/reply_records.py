"""Store the replies to requests in the slot of their topic's partition 0, so that a crash loses none.

``sprawl.broker.replies`` decides how long each is kept. Callers must wait for the log to be durable
before they rely on a write.
"""

import struct
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from hashlib import blake2b
from typing import Final, NamedTuple

from msgspec import msgpack

from sprawl._native import slot_of
from sprawl.delivery.state.decoding import DECODE_ERRORS
from sprawl.delivery.state.records import Records
from sprawl.errors import SprawlError
from sprawl.limits import TOPIC_STATE_BYTES_MAX
from sprawl.log.checkpoint.kinds import kind_code
from sprawl.util.decoding import prepared

_KIND: Final = kind_code("REPLY")
_DIGEST_BYTES: Final = 13
_KEY_FORMAT: Final = struct.Struct(f">cH{_DIGEST_BYTES}sB")


class HeldReply(NamedTuple):
    """A reply. ``author`` names the worker's credential, and is None if authentication is off."""

    topic: str
    reply_id: str
    reply: bytes
    author: str | None


class ReplyRecords:
    """The stored replies of the slots that this node serves."""

    kinds: Final = ("REPLY",)

    def __init__(self, records: Records) -> None:
        self._records: Final = records
        # The keys of each reply's parts, by slot and then by the digest of its topic and id.
        self._keys: Final[dict[int, dict[bytes, list[bytes]]]] = {}
        self._on_load: Callable[[HeldReply], None] | None = None
        self._unloaded: Final[dict[int, Mapping[bytes, bytes]]] = {}

    def follow(self, on_load: Callable[[HeldReply], None]) -> None:
        """Pass the stored replies to ``on_load``, now and whenever a slot is acquired."""
        self._on_load = on_load
        while self._unloaded:
            self.load(*self._unloaded.popitem())

    def load(self, slot: int, found: Mapping[bytes, bytes]) -> None:
        """Load a slot's replies, or keep their records until ``follow`` is called."""
        if self._on_load is None:
            self._unloaded[slot] = found
            return
        by_reply: dict[bytes, list[bytes]] = {}
        for key in sorted(found):
            by_reply.setdefault(_KEY_FORMAT.unpack(key)[2], []).append(key)
        for digest, part_keys in by_reply.items():
            self._keys.setdefault(slot, {})[digest] = part_keys
            held = _decode([found[key] for key in part_keys])
            if held is not None and _locate(held.topic, held.reply_id) == (slot, digest):
                self._on_load(held)
            else:  # A crash has interrupted its write, which was therefore not acknowledged.
                self._delete(slot, digest)

    def unload(self, slots: Collection[int]) -> None:
        """Leave the replies of these slots to their new leaders."""
        for slot in slots:
            self._keys.pop(slot, None)

    def write(self, held: HeldReply) -> None:
        """Append a reply unless it is stored. Raises if its slot takes no writes."""
        slot, digest = _locate(held.topic, held.reply_id)
        stored = self._keys.setdefault(slot, {})
        if self._records.has_disk and digest not in stored:
            data, size = msgpack.encode(held), TOPIC_STATE_BYTES_MAX
            parts = [
                (_KEY_FORMAT.pack(_KIND, slot, digest, at // size), data[at : at + size])
                for at in range(0, len(data), size)
            ]
            self._records.write_all(slot, parts)
            stored[digest] = [key for key, _ in parts]

    def list_stored(self) -> set[bytes]:
        """Return an identifier for each stored reply."""
        return set().union(*self._keys.values())

    def delete(self, topic: str, reply_id: str) -> None:
        """Delete a reply, if it is stored in a slot that this node serves."""
        self._delete(*_locate(topic, reply_id))

    def _delete(self, slot: int, digest: bytes) -> None:
        if keys := self._keys.get(slot, {}).pop(digest, None):
            with suppress(SprawlError):  # The slot's next leader loads and deletes it.
                self._records.write_all(slot, [(key, None) for key in keys])


def _locate(topic: str, reply_id: str) -> tuple[int, bytes]:
    """Return a reply's slot, and the digest in its keys."""
    digest = blake2b(f"{topic}/{reply_id}".encode(), digest_size=_DIGEST_BYTES).digest()
    return slot_of(topic, 0), digest


def _decode(parts: list[bytes]) -> HeldReply | None:
    try:
        return msgpack.decode(b"".join(parts), type=prepared(HeldReply))
    except DECODE_ERRORS:
        return None
