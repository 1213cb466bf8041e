"""Encrypt and authenticate gossip datagrams (RFC 5116), and reject replays (RFC 6479).

Each boot of a sender has its own key, and never reuses a sequence number. A receiver accepts each
number once, and keeps no state for a sender until it has authenticated.
"""

import struct
from collections.abc import Callable
from enum import IntEnum, StrEnum
from typing import Final, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sprawl.cluster.gossip.member import NodeId
from sprawl.cluster.gossip.messages import SEAL_BYTES, Datagram, PageRequest, decoded, encoded
from sprawl.limits import (
    GOSSIP_DATAGRAM_BYTES_MAX,
    GOSSIP_REPLAY_WINDOW,
    MEMBERS_COUNT_MAX,
)
from sprawl.security import KeyRing
from sprawl.system.clock import SECOND_NS
from sprawl.util.decoding import prepared

PURPOSE: Final = b"gossip"
"""The key derivation label."""

VERSION: Final = 1
_MAGIC: Final = b"SG"
_SEALED, _REJECTION = 0, 1
# Magic, version, kind, boot counter, boot time, sequence number; then the length of the sender's id
# or a rejection reason.
_HEADER: Final = struct.Struct(">2sBBQQQB")
_LENGTH: Final = struct.Struct(">H")
_TAG_BYTES: Final = 16
assert _HEADER.size + _LENGTH.size + _TAG_BYTES == SEAL_BYTES, "SEAL_BYTES must match the layout"
# After this much silence a sender may return with an older boot: it may have lost both its data
# directory and its clock.
_SILENCE_NS: Final = 60 * SECOND_NS


class Boot(NamedTuple):
    """Identifies one run of a node by its boot counter and its wall-clock start time."""

    counter: int
    started_ns: int


class Drop(StrEnum):
    """Why a datagram was dropped. The values are counter names."""

    OVERSIZED = "oversized"
    MALFORMED = "malformed"
    VERSION = "version"
    STALE = "stale_boot"
    REPLAYED = "replayed"
    FORGED = "forged"


class Reason(IntEnum):
    """The reason code in a rejection datagram."""

    NO_SECRET = 1
    OTHER_SECRET = 2
    OTHER_CLUSTER = 3
    SAME_ID = 4


class Sealer:
    """Encrypts the datagrams that ``sender`` sends during one boot."""

    def __init__(self, keys: KeyRing, sender: str, boot: Boot) -> None:
        self.boot: Final = boot
        self._sender: Final = sender.encode()
        self._datagram_number = 0
        self.set_keys(keys)

    def set_keys(self, keys: KeyRing) -> None:
        """Encrypt later datagrams with the first of ``keys``."""
        self._cipher = _derive_ciphers(keys, self._sender, self.boot)[0]

    def seal(self, datagram: Datagram) -> bytes:
        """Encode and encrypt a datagram under the next sequence number."""
        body = encoded(datagram)
        self._datagram_number += 1
        header = _HEADER.pack(
            _MAGIC, VERSION, _SEALED, *self.boot, self._datagram_number, len(self._sender)
        )
        header += self._sender
        plain = _LENGTH.pack(len(body)) + body
        if isinstance(datagram.message, PageRequest):
            plain = plain.ljust(GOSSIP_DATAGRAM_BYTES_MAX - len(header) - _TAG_BYTES, b"\0")
        sealed = header + self._cipher.encrypt(_nonce(self._datagram_number), plain, header)
        assert len(sealed) <= GOSSIP_DATAGRAM_BYTES_MAX, "updates must be selected to fit"
        return sealed

    def decode_rejection(self, data: bytes) -> Reason | None:
        """Return the reason if ``data`` rejects one of our recent datagrams, or else None."""
        if len(data) != _HEADER.size:
            return None
        magic, version, kind, counter, started_ns, number, reason = _HEADER.unpack(data)
        is_known = self._datagram_number - GOSSIP_REPLAY_WINDOW < number <= self._datagram_number
        is_ours = (magic, version, kind) == (_MAGIC, VERSION, _REJECTION)
        if not is_ours or Boot(counter, started_ns) != self.boot or not is_known:
            return None
        return Reason(reason) if reason in Reason.__members__.values() else None


def encode_rejection(data: bytes, reason: Reason) -> bytes:
    """Build the rejection of a datagram.

    It is shorter than any datagram, to avoid amplification.
    """
    _, _, _, counter, started_ns, number, _ = _HEADER.unpack_from(data)
    return _HEADER.pack(_MAGIC, VERSION, _REJECTION, counter, started_ns, number, reason)


def check_header(data: bytes) -> Drop | None:
    """Check a datagram's size and plaintext header. Return the reason to drop it, or None."""
    if len(data) > GOSSIP_DATAGRAM_BYTES_MAX:
        return Drop.OVERSIZED
    if len(data) <= _HEADER.size or not data.startswith(_MAGIC):
        return Drop.MALFORMED
    _, version, kind, _, _, _, length = _HEADER.unpack_from(data)
    if version != VERSION:
        return Drop.VERSION
    if kind != _SEALED or len(data) < _HEADER.size + length + _LENGTH.size + _TAG_BYTES:
        return Drop.MALFORMED
    return None


def boot_of(data: bytes) -> Boot:
    """Return the sender's boot counter and start time from an authenticated datagram's header."""
    _, _, _, counter, started_ns, _, _ = _HEADER.unpack_from(data)
    return Boot(counter, started_ns)


class _Sender(msgspec.Struct):
    """One sender's replay window. Bit *n* of ``seen`` means that ``newest - n`` was received.

    ``highest`` has the sender's highest boot counter and latest start time, which may come from
    different boots.
    """

    boot: Boot
    highest: Boot
    ciphers: list[AESGCM]
    received_ns: int
    newest: int = 0
    seen: int = 0

    def has_seen(self, number: int) -> bool:
        behind = self.newest - number
        return behind >= 0 and (behind >= GOSSIP_REPLAY_WINDOW or bool(self.seen >> behind & 1))

    def see(self, number: int, now_ns: int) -> None:
        ahead = number - self.newest
        if ahead >= GOSSIP_REPLAY_WINDOW:
            self.seen = 1
        elif ahead > 0:
            self.seen = (self.seen << ahead | 1) & ((1 << GOSSIP_REPLAY_WINDOW) - 1)
        else:
            self.seen |= 1 << -ahead
        self.newest = max(self.newest, number)
        self.received_ns = now_ns


class Opener:
    """Decrypts datagrams from members, accepting each only once.

    ``linked_boot`` returns the boot counter of a connected peer. It keeps a process started from a
    copy of that peer's data directory from locking the original out.
    """

    def __init__(
        self, keys: KeyRing, linked_boot: Callable[[str], int | None] = lambda _: None
    ) -> None:
        self._keys = keys
        self._linked_boot: Final = linked_boot
        self._senders: dict[bytes, _Sender] = {}

    def set_keys(self, keys: KeyRing) -> None:
        """Accept datagrams encrypted with any of ``keys``. Replay windows are kept."""
        self._keys = keys
        for name, sender in self._senders.items():
            sender.ciphers = _derive_ciphers(keys, name, sender.boot)

    def open(self, data: bytes, now_ns: int) -> Datagram | Drop:
        """Return the decrypted datagram, or the reason to drop it."""
        drop = check_header(data)
        if drop is not None:
            return drop
        _, _, _, counter, started_ns, number, length = _HEADER.unpack_from(data)
        end = _HEADER.size + length
        name, boot = data[_HEADER.size : end], Boot(counter, started_ns)
        sender = self._senders.get(name)
        if sender is not None and sender.boot == boot:
            if sender.has_seen(number):
                return Drop.REPLAYED
        else:
            highest = _highest_boot(boot, sender, now_ns)
            linked = self._linked_boot(name.decode("ascii", "replace"))
            # The same boot counter with another start time must come from a copied directory.
            is_copy = linked == counter and sender is not None and sender.boot.counter == counter
            if highest is None or linked not in (None, counter) or is_copy:
                return Drop.STALE
            sender = _Sender(boot, highest, _derive_ciphers(self._keys, name, boot), now_ns)
        plain = _decrypt(sender.ciphers, _nonce(number), data[end:], data[:end])
        if plain is None:
            return Drop.FORGED
        self._remember_sender(name, sender)
        sender.see(number, now_ns)
        return _decode_plaintext(name, plain, len(data))

    def _remember_sender(self, name: bytes, sender: _Sender) -> None:
        if name not in self._senders and len(self._senders) >= MEMBERS_COUNT_MAX:
            del self._senders[min(self._senders, key=lambda n: self._senders[n].received_ns)]
        self._senders[name] = sender


def _highest_boot(boot: Boot, sender: _Sender | None, now_ns: int) -> Boot | None:
    """Return the sender's highest counter and start time including ``boot``; None if it is stale.

    Either value alone may decrease, after a lost data directory or with a wrong clock.
    """
    if sender is None or now_ns - sender.received_ns >= _SILENCE_NS:
        return boot
    old = sender.highest
    if boot.counter <= old.counter and boot.started_ns <= old.started_ns:
        return None
    return Boot(max(boot.counter, old.counter), max(boot.started_ns, old.started_ns))


def _derive_ciphers(keys: KeyRing, sender: bytes, boot: Boot) -> list[AESGCM]:
    context = sender + struct.pack(">QQ", *boot)
    return [AESGCM(key) for key in keys.derive(PURPOSE, context)]


def _nonce(number: int) -> bytes:
    return number.to_bytes(12)


def _decrypt(ciphers: list[AESGCM], nonce: bytes, sealed: bytes, header: bytes) -> bytes | None:
    for cipher in ciphers:
        try:
            return cipher.decrypt(nonce, sealed, header)
        except InvalidTag:
            continue
    return None


def _decode_plaintext(name: bytes, plain: bytes, size: int) -> Datagram | Drop:
    """Decode the decrypted body of a datagram from node ``name``, or return why it is dropped.

    ``size`` is the datagram's wire size. Requests for the member list must be padded to the
    maximum, to prevent amplification.
    """
    body = plain[_LENGTH.size :][: _LENGTH.unpack_from(plain)[0]]
    try:
        sender = msgspec.convert(name.decode("ascii"), prepared(NodeId))
    except UnicodeDecodeError, msgspec.ValidationError:
        return Drop.MALFORMED
    datagram = decoded(sender, body)
    # A page can fill a datagram, so its request must be padded to avoid amplification.
    if datagram is None or (
        isinstance(datagram.message, PageRequest) and size < GOSSIP_DATAGRAM_BYTES_MAX
    ):
        return Drop.MALFORMED
    return datagram
