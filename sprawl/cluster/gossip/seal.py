"""Datagrams as bytes that only members of the cluster can write or read.

In: datagrams, a key ring; bytes from anybody. Out: bytes; datagrams, or why there is none. Invariants: no key
ever seals two datagrams with one number; of one boot of a sender each number is taken once; nothing is kept of a
sender that no key has proven. Source: docs/design/gossip.md, "Bytes"; RFC 5116, RFC 6479.
"""

import struct
from collections.abc import Callable
from enum import IntEnum, StrEnum
from typing import Final, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sprawl.clock import SECOND_NS
from sprawl.cluster.gossip.member import NodeId
from sprawl.cluster.gossip.messages import SEAL_BYTES, Ask, Datagram, decoded, encoded
from sprawl.limits import (
    GOSSIP_DATAGRAM_BYTES_MAX,
    GOSSIP_REPLAY_WINDOW,
    MEMBERS_COUNT_MAX,
)
from sprawl.security import KeyRing

PURPOSE: Final = b"gossip"
"""What the key ring derives the keys for."""

VERSION: Final = 1
_MAGIC: Final = b"SG"
_SEALED, _REFUSAL = 0, 1
# Magic, version, kind, boot counter, its start, number; then the length of the sender's id, or a reason.
_HEAD: Final = struct.Struct(">2sBBQQQB")
_LENGTH: Final = struct.Struct(">H")
_TAG_BYTES: Final = 16
assert _HEAD.size + _LENGTH.size + _TAG_BYTES == SEAL_BYTES, "what a body has room for"
# After so long a silence a sender may come back with an older boot: its data directory was lost, and
# its clock, too.
_SILENCE_NS: Final = 60 * SECOND_NS


class Boot(NamedTuple):
    """One life of a node: the boot counter of its data directory, and the wall clock at its start."""

    counter: int
    started_ns: int


class Drop(StrEnum):
    """Why a datagram was dropped; the names of its counters."""

    OVERSIZED = "oversized"
    MALFORMED = "malformed"
    VERSION = "version"
    STALE = "stale_boot"
    REPLAYED = "replayed"
    FORGED = "forged"


class Reason(IntEnum):
    """Why a node refuses another, as a refusal says it."""

    NO_SECRET = 1
    OTHER_SECRET = 2
    OTHER_CLUSTER = 3
    SAME_ID = 4


class Sealer:
    """Seals what ``sender`` says during one boot."""

    def __init__(self, keys: KeyRing, sender: str, boot: Boot) -> None:
        self.boot: Final = boot
        self._sender: Final = sender.encode()
        self._number = 0
        self.set_keys(keys)

    def set_keys(self, keys: KeyRing) -> None:
        """Seals with the first of ``keys`` from now on."""
        self._cipher = _ciphers(keys, self._sender, self.boot)[0]

    def seal(self, datagram: Datagram) -> bytes:
        """The bytes of one datagram; those of the same one are others each time."""
        body = encoded(datagram)
        self._number += 1
        head = _HEAD.pack(_MAGIC, VERSION, _SEALED, *self.boot, self._number, len(self._sender))
        head += self._sender
        plain = _LENGTH.pack(len(body)) + body
        if isinstance(datagram.message, Ask):
            plain = plain.ljust(GOSSIP_DATAGRAM_BYTES_MAX - len(head) - _TAG_BYTES, b"\0")
        sealed = head + self._cipher.encrypt(_nonce(self._number), plain, head)
        assert len(sealed) <= GOSSIP_DATAGRAM_BYTES_MAX, "updates were taken by their size"
        return sealed

    def refused(self, data: bytes) -> Reason | None:
        """Why one of the last datagrams was refused; None when ``data`` says nothing of the kind."""
        if len(data) != _HEAD.size:
            return None
        magic, version, kind, counter, started_ns, number, reason = _HEAD.unpack(data)
        is_known = self._number - GOSSIP_REPLAY_WINDOW < number <= self._number
        is_ours = (magic, version, kind) == (_MAGIC, VERSION, _REFUSAL)
        if not is_ours or Boot(counter, started_ns) != self.boot or not is_known:
            return None
        return Reason(reason) if reason in Reason.__members__.values() else None


def refusal(data: bytes, reason: Reason) -> bytes:
    """What is answered to a sealed datagram that is refused: shorter than any."""
    _, _, _, counter, started_ns, number, _ = _HEAD.unpack_from(data)
    return _HEAD.pack(_MAGIC, VERSION, _REFUSAL, counter, started_ns, number, reason)


def fault_of(data: bytes) -> Drop | None:
    """Why this cannot be a sealed datagram, whoever sent it; a look at the head."""
    if len(data) > GOSSIP_DATAGRAM_BYTES_MAX:
        return Drop.OVERSIZED
    if len(data) <= _HEAD.size or not data.startswith(_MAGIC):
        return Drop.MALFORMED
    _, version, kind, _, _, _, length = _HEAD.unpack_from(data)
    if version != VERSION:
        return Drop.VERSION
    if kind != _SEALED or len(data) < _HEAD.size + length + _LENGTH.size + _TAG_BYTES:
        return Drop.MALFORMED
    return None


def boot_of(data: bytes) -> Boot:
    """The boot in which a datagram was sealed that was opened."""
    _, _, _, counter, started_ns, _, _ = _HEAD.unpack_from(data)
    return Boot(counter, started_ns)


class _Sender(msgspec.Struct):
    """What was heard of one sender; bit *n* of ``seen``: the number ``newest - n`` was.

    ``highest`` has the highest counter and the latest start that it ever had, be it in two boots.
    """

    boot: Boot
    highest: Boot
    ciphers: list[AESGCM]
    heard_ns: int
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
        self.heard_ns = now_ns


class Opener:
    """Opens what members sealed, each datagram once.

    ``linked_boot`` gives the boot counter of the process to which there is a link: another one with
    its id, on a copy of its directory, does not shut it out.
    """

    def __init__(
        self, keys: KeyRing, linked_boot: Callable[[str], int | None] = lambda _: None
    ) -> None:
        self._keys = keys
        self._linked_boot: Final = linked_boot
        self._senders: dict[bytes, _Sender] = {}

    def set_keys(self, keys: KeyRing) -> None:
        """Opens what any of ``keys`` sealed from now on; what was seen stays seen."""
        self._keys = keys
        for name, sender in self._senders.items():
            sender.ciphers = _ciphers(keys, name, sender.boot)

    def open(self, data: bytes, now_ns: int) -> Datagram | Drop:
        """What it says, or why nothing was taken of it."""
        drop = fault_of(data)
        if drop is not None:
            return drop
        _, _, _, counter, started_ns, number, length = _HEAD.unpack_from(data)
        end = _HEAD.size + length
        name, boot = data[_HEAD.size : end], Boot(counter, started_ns)
        sender = self._senders.get(name)
        if sender is not None and sender.boot == boot:
            if sender.has_seen(number):
                return Drop.REPLAYED
        else:
            highest = _highest(boot, sender, now_ns)
            linked = self._linked_boot(name.decode("ascii", "replace"))
            # One start has one time: another one is that of a copy which was started as often.
            is_copy = linked == counter and sender is not None and sender.boot.counter == counter
            if highest is None or linked not in (None, counter) or is_copy:
                return Drop.STALE
            sender = _Sender(boot, highest, _ciphers(self._keys, name, boot), now_ns)
        plain = _opened(sender.ciphers, _nonce(number), data[end:], data[:end])
        if plain is None:
            return Drop.FORGED
        self._keep(name, sender)
        sender.see(number, now_ns)
        return _read(name, plain, len(data))

    def _keep(self, name: bytes, sender: _Sender) -> None:
        if name not in self._senders and len(self._senders) >= MEMBERS_COUNT_MAX:
            del self._senders[min(self._senders, key=lambda n: self._senders[n].heard_ns)]
        self._senders[name] = sender


def _highest(boot: Boot, sender: _Sender | None, now_ns: int) -> Boot | None:
    """The highest counter and start with this boot; None when it is an old one.

    One of both may be lower than before: a data directory was lost, or a clock is wrong.
    """
    if sender is None or now_ns - sender.heard_ns >= _SILENCE_NS:
        return boot
    old = sender.highest
    if boot.counter <= old.counter and boot.started_ns <= old.started_ns:
        return None
    return Boot(max(boot.counter, old.counter), max(boot.started_ns, old.started_ns))


def _ciphers(keys: KeyRing, sender: bytes, boot: Boot) -> list[AESGCM]:
    context = sender + struct.pack(">QQ", *boot)
    return [AESGCM(key) for key in keys.derive(PURPOSE, context)]


def _nonce(number: int) -> bytes:
    return number.to_bytes(12)


def _opened(ciphers: list[AESGCM], nonce: bytes, sealed: bytes, head: bytes) -> bytes | None:
    for cipher in ciphers:
        try:
            return cipher.decrypt(nonce, sealed, head)
        except InvalidTag:
            continue
    return None


def _read(name: bytes, plain: bytes, size: int) -> Datagram | Drop:
    """The datagram in what a key has opened."""
    body = plain[_LENGTH.size :][: _LENGTH.unpack_from(plain)[0]]
    try:
        sender = msgspec.convert(name.decode("ascii"), NodeId)
    except (UnicodeDecodeError, msgspec.ValidationError):
        return Drop.MALFORMED
    datagram = decoded(sender, body)
    # An answer may be as long as the longest datagram, and is never longer than its question.
    if datagram is None or (isinstance(datagram.message, Ask) and size < GOSSIP_DATAGRAM_BYTES_MAX):
        return Drop.MALFORMED
    return datagram
