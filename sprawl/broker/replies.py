"""Pass the replies of workers to their requesters, and hold those with no waiting requester.

A reply is stored under the SHA-256 hash of a secret, and is returned only for that secret. The
leader of the topic's partition 0 holds it in memory, and keeps a record in the log until
shortly after it is received.

A reply whose requester is waiting needs no space, and is never rejected. ``ReplyExchange`` has the
waiting requesters, and keeps the received replies in the space that the others leave. A full store
then evicts the oldest replies of the owners that hold the most.

No record is written for a mere reader, while the disk tier rejects publishes, or while the replies
exceed ``REPLY_DISK_PERCENT`` of the disk limit. ``reply_forwarder`` therefore also sends unreceived
replies to the next leader.
"""

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from sprawl._hot.replies import ENTRY_BYTES, ReplyExchange, reply_key
from sprawl._native import slot_of
from sprawl.delivery.reply_records import HeldReply, ReplyRecords
from sprawl.errors import RateLimited
from sprawl.limits import REPLY_ABANDONED_S, REPLY_STORE_BYTES_MAX, REPLY_TTL_S
from sprawl.metrics.limit_usage import Usage
from sprawl.security.fair_share import Owner, owner_of

_Key = tuple[str, str]
"""A topic and a reply id."""

# The record of a received reply is kept until the response has certainly left this node.
_RESPONSE_S_MAX: Final = 2.0
# Deleting a record takes some microseconds, and the store can hold 100,000 replies.
_EXPIRED_AT_ONCE: Final = 500


class _Entry(NamedTuple):
    stored_at_s: float
    reply: bytes
    owner: Owner

    @property
    def size(self) -> int:
        return len(self.reply) + ENTRY_BYTES


@dataclass(eq=False, slots=True)
class _Backlog:
    """One owner's replies that were not received, oldest first."""

    owner: Owner
    keys: OrderedDict[_Key, None] = field(default_factory=OrderedDict)
    bytes_count: int = 0


class _Backlogs:
    """The backlogs of all owners. Finds the largest, within a factor of two, in constant time."""

    def __init__(self) -> None:
        self.bytes_count = 0
        self.by_owner: Final[dict[Owner, _Backlog]] = {}
        self.by_slot: Final[dict[int, OrderedDict[_Key, None]]] = {}
        self.is_not_empty: Final = asyncio.Event()
        # By the bit length of their size.
        self._by_size_class: Final[dict[int, OrderedDict[_Backlog, None]]] = {}

    def largest(self) -> _Backlog:
        return next(iter(self._by_size_class[max(self._by_size_class)]))

    def add(self, key: _Key, entry: _Entry) -> None:
        backlog = self.by_owner.get(entry.owner) or _Backlog(entry.owner)
        backlog.keys[key] = None
        self._resize(backlog, entry.size)
        self.by_slot.setdefault(slot_of(key[0], 0), OrderedDict())[key] = None
        self.is_not_empty.set()

    def remove(self, key: _Key, entry: _Entry) -> None:
        backlog = self.by_owner[entry.owner]
        del backlog.keys[key]
        self._resize(backlog, -entry.size)
        slot = slot_of(key[0], 0)
        del self.by_slot[slot][key]
        if not self.by_slot[slot]:
            del self.by_slot[slot]
        if not self.by_slot:
            self.is_not_empty.clear()

    def _resize(self, backlog: _Backlog, added_bytes: int) -> None:
        if old_class := backlog.bytes_count.bit_length():
            del self._by_size_class[old_class][backlog]
            if not self._by_size_class[old_class]:
                del self._by_size_class[old_class]
        backlog.bytes_count += added_bytes
        self.bytes_count += added_bytes
        if new_class := backlog.bytes_count.bit_length():
            self._by_size_class.setdefault(new_class, OrderedDict())[backlog] = None
            self.by_owner[backlog.owner] = backlog
        else:
            del self.by_owner[backlog.owner]


class ReplyStore:
    """The replies of one node. The first reply under an id wins."""

    def __init__(
        self, bytes_max: int = REPLY_STORE_BYTES_MAX, now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._bytes_max = bytes_max
        self._now_s = now_s
        # Those that no requester has received, oldest first.
        self._replies: Final[OrderedDict[_Key, _Entry]] = OrderedDict()
        self._unreceived = _Backlogs()
        self.has_unreceived: Final = self._unreceived.is_not_empty
        self.exchange: Final = ReplyExchange(self._replies, bytes_max, now_s)
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._records: ReplyRecords | None = None
        # When to delete the records of received replies, earliest first.
        self._record_deadlines: deque[tuple[float, _Key]] = deque()

    @property
    def unreceived_bytes(self) -> int:
        """The size of the replies that no requester has received."""
        return self._unreceived.bytes_count

    def attach(self, records: ReplyRecords) -> None:
        """Hold the replies that are loaded from the log, and delete the records of removed ones."""
        self._records = records
        records.follow(self._restore)

    def put(self, topic: str, reply_id: str, reply: bytes, author: str | None = None) -> None:
        """Pass a reply to its waiting requester, or store it.

        ``author`` names the worker's credential, and is None if authentication is off. Raises
        RateLimited if the reply must be stored and its owner has filled the store with recent ones.
        """
        key, entry = (topic, reply_id), _Entry(self._now_s(), reply, owner_of(author, topic))
        self._expire()
        if key in self._replies or self.exchange.offer(key, reply, author):
            return
        while self._unreceived.bytes_count + entry.size > self._bytes_max:
            self._remove(self._choose_eviction(entry))
        self._insert(key, entry)

    def is_unreceived(self, topic: str, reply_id: str) -> bool:
        """Return whether a reply is held, and no requester has received it."""
        return (topic, reply_id) in self._replies

    def persist(self, topic: str, reply_id: str) -> None:
        """Append the record of a held reply, unless it has one. Raises if its slot takes no writes."""
        if self._records is None:
            return
        if (key := (topic, reply_id)) in self._replies:
            self._records.write(self._held(key))
        elif (received := self.exchange.find_received(key)) is not None:
            self._records.write(HeldReply(*key, *received))
            self._delete_record_later(key)

    async def receive(self, topic: str, secret: str, wait_s: float) -> bytes | None:
        """Return the reply for ``secret``, or None if there is none within ``wait_s``."""
        key = reply_key(topic, secret)
        if (reply := self.take(key)) is not None or wait_s <= 0:
            return reply
        waiter: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.exchange.waiters.add(key, waiter)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await waiter
        finally:
            self.exchange.waiters.remove(key, waiter)
        return self.take(key) if waiter.cancelled() else waiter.result()

    def take(self, key: _Key) -> bytes | None:
        """Return the reply under a topic and id, if there is one, and mark it as received."""
        self._expire()
        if key not in self._replies:
            received = self.exchange.find_received(key)
            return None if received is None else received[0]
        held, entry = self._held(key), self._pop(key)
        self.exchange.keep(key, held.reply, held.author, entry.stored_at_s + REPLY_TTL_S)
        self._delete_record_later(key)
        return held.reply

    def unreceived_slots(self) -> list[int]:
        """Return the slots that have unreceived replies."""
        self._expire()
        return list(self._unreceived.by_slot)

    def newest_unreceived(self, slot: int) -> HeldReply | None:
        """Return the reply of a slot that its requester is most likely to ask for, if any."""
        if (keys := self._unreceived.by_slot.get(slot)) is None:
            return None
        return self._held(next(reversed(keys)))

    def discard(self, topic: str, reply_id: str) -> None:
        """Remove a reply, unless it has been received."""
        if (topic, reply_id) in self._replies:
            self._remove((topic, reply_id))

    def usage(self) -> Usage:
        """Return the bytes of the replies that were not received, and their largest owner."""
        self._expire()
        if not self._unreceived.bytes_count:
            return 0, ""
        largest = self._unreceived.largest()
        return self._unreceived.bytes_count, f"{largest.owner}, with {largest.bytes_count}"

    def _held(self, key: _Key) -> HeldReply:
        _, reply, owner = self._replies[key]
        return HeldReply(*key, reply, owner.name if owner.kind == "credential" else None)

    def _restore(self, held: HeldReply) -> None:
        """Hold a reply that a previous leader or run has accepted, even if the store is full."""
        if (key := (held.topic, held.reply_id)) in self._replies:
            return
        if self.exchange.offer(key, held.reply, held.author):
            self._delete_record_later(key)
        else:
            self._insert(key, _Entry(self._now_s(), held.reply, owner_of(held.author, held.topic)))

    def _delete_record_later(self, key: _Key) -> None:
        self._record_deadlines.append((self._now_s() + _RESPONSE_S_MAX, key))
        if self._expiry_timer is None:
            self._on_expiry_timer()

    def _insert(self, key: _Key, entry: _Entry) -> None:
        self._replies[key] = entry
        self._unreceived.add(key, entry)
        self.exchange.resize(self._bytes_max - self._unreceived.bytes_count)
        if self._expiry_timer is None:
            self._on_expiry_timer()

    def _choose_eviction(self, entry: _Entry) -> _Key:
        """Return the reply that ``entry`` replaces in a full store. Raises RateLimited if none."""
        largest, own = self._unreceived.largest(), self._unreceived.by_owner.get(entry.owner)
        own_bytes = 0 if own is None else own.bytes_count
        if largest.bytes_count.bit_length() > (own_bytes + entry.size).bit_length():
            return next(iter(largest.keys))
        for backlog in filter(None, (own, largest)):
            oldest = next(iter(backlog.keys))
            if entry.stored_at_s - self._replies[oldest].stored_at_s >= REPLY_ABANDONED_S:
                return oldest
        raise RateLimited(
            f"this node holds {self._unreceived.bytes_count} bytes of recent replies that no "
            f"requester is waiting for, {own_bytes} of them for {entry.owner}; retry, or receive "
            "them sooner",
            retry_after_s=1,
        )

    def _on_expiry_timer(self) -> None:
        """Remove expired replies and records, also when no request arrives."""
        delay_s = _RESPONSE_S_MAX if self._expire() else 0
        self._expiry_timer = None
        if self._replies or self._record_deadlines:
            loop = asyncio.get_running_loop()
            self._expiry_timer = loop.call_later(delay_s, self._on_expiry_timer)

    def _expire(self) -> bool:
        """Remove a bounded number of expired replies and records. Return False if more may be due."""
        now_s, deadlines = self._now_s(), self._record_deadlines
        for _ in range(_EXPIRED_AT_ONCE):
            if deadlines and deadlines[0][0] <= now_s:
                _, key = deadlines.popleft()
                if self._records is not None and key not in self._replies:
                    self._records.delete(*key)
                continue
            oldest = next(iter(self._replies), None)
            if oldest is None or self._replies[oldest].stored_at_s + REPLY_TTL_S > now_s:
                return True
            self._remove(oldest)
        return False

    def _remove(self, key: _Key) -> None:
        self._pop(key)
        if self._records is not None:
            self._records.delete(*key)

    def _pop(self, key: _Key) -> _Entry:
        entry = self._replies.pop(key)
        self._unreceived.remove(key, entry)
        self.exchange.resize(self._bytes_max - self._unreceived.bytes_count)
        return entry
