"""The pulls that have a ``Pull-Id``, and the batches that they leased.

A batch is in the memory of the node that served the pull. If that is not the subscription's owner,
the owner has an entry that names the node. If either is lost, a repeated pull leases other messages,
and the first ones return when their leases end.
"""

import asyncio
import re
from collections import OrderedDict
from collections.abc import Awaitable
from typing import Final, NamedTuple, Protocol

from sprawl.delivery.subscriptions.consumer import PulledBatch
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import InvalidRequest
from sprawl.limits import MIB
from sprawl.security.principal import Principal

BATCHES_BYTES_MAX: Final = 32 * MIB
BATCH_KEPT_S: Final = 120
_PULL_ID_REGEX: Final = re.compile(rb"[!-~]{1,64}")
_ENTRY_OVERHEAD_BYTES: Final = 512
# Evicting in steps amortizes the search for the largest credential.
_EVICTION_STEPS: Final = 32


class PullKey(NamedTuple):
    """Identifies a pull. ``credential`` is empty if authentication is off."""

    credential: str
    subscription_id: int
    pull_id: bytes


def pull_key(
    pull_id: bytes | None, live: LiveSubscription, principal: Principal | None
) -> PullKey | None:
    """Return the key of a pull that has a ``Pull-Id`` header. Raises InvalidRequest."""
    if pull_id is None:
        return None
    if _PULL_ID_REGEX.fullmatch(pull_id) is None:
        raise InvalidRequest(
            f"Pull-Id is {pull_id[:80].decode('latin-1')!r}; use 1 to 64 printable ASCII "
            "characters without spaces",
            code="invalid_parameter",
        )
    return PullKey("" if principal is None else principal.name, live.number, pull_id)


class RunningPull(Protocol):
    """A pull that may still lease messages."""

    def hand_over(self) -> Awaitable[None]:
        """End the pull for its repeat. The result completes once it can lease nothing more."""


class LeasedBatch(NamedTuple):
    """A pull's messages. Their encoding depends on the subscription's ``topics`` at that time.

    With a ``node_id``, the batch is empty and that node has the messages, if any.
    """

    batch: PulledBatch
    topics: tuple[str, ...]
    consumer: int
    stored_s: float
    node_id: str | None = None

    @property
    def size(self) -> int:
        """The memory that the entry uses, in bytes."""
        return len(self.batch.data) + _ENTRY_OVERHEAD_BYTES


class _CredentialBatches:
    """The batches of one credential, oldest first.

    A worker that has pulled again has probably received its earlier batches, so those are evicted
    before any worker's latest batch.
    """

    def __init__(self) -> None:
        self.size = 0
        self._latest: Final[OrderedDict[PullKey, LeasedBatch]] = OrderedDict()
        self._earlier: Final[OrderedDict[PullKey, LeasedBatch]] = OrderedDict()
        # By subscription id and consumer id.
        self._latest_keys: Final[dict[tuple[int, int], PullKey]] = {}

    def get(self, key: PullKey) -> LeasedBatch | None:
        return self._latest.get(key) or self._earlier.get(key)

    def add(self, key: PullKey, entry: LeasedBatch) -> None:
        self._remove(key)
        worker = key.subscription_id, entry.consumer
        if (previous := self._latest_keys.get(worker)) is not None:
            self._earlier[previous] = self._latest.pop(previous)
        self._latest_keys[worker], self._latest[key] = key, entry
        self.size += entry.size

    def shrink_to(self, size: int) -> None:
        while self.size > max(size, 0):
            self._remove(next(iter(self._earlier or self._latest)))

    def expire(self, stored_before_s: float) -> None:
        for entries in (self._earlier, self._latest):
            while entries and next(iter(entries.values())).stored_s < stored_before_s:
                self._remove(next(iter(entries)))

    def _remove(self, key: PullKey) -> None:
        if (entry := self._latest.pop(key, None)) is not None:
            del self._latest_keys[key.subscription_id, entry.consumer]
        elif (entry := self._earlier.pop(key, None)) is None:
            return
        self.size -= entry.size


class PullIds:
    """Running pulls and leased batches by key. At the limit, the largest credential is evicted."""

    def __init__(self, bytes_max: int = BATCHES_BYTES_MAX) -> None:
        self.running: Final[dict[PullKey, RunningPull]] = {}
        self.size = 0
        """The memory that the batches use, in bytes."""
        self._bytes_max: Final = bytes_max
        self._by_credential: Final[dict[str, _CredentialBatches]] = {}
        self._is_expiry_scheduled = False

    def __contains__(self, key: PullKey) -> bool:
        return key in self.running or self.find(key) is not None

    def find(self, key: PullKey) -> LeasedBatch | None:
        """Return the batch that a pull leased. Its leases may have ended since."""
        batches = self._by_credential.get(key.credential)
        return None if batches is None else batches.get(key)

    def add(
        self,
        key: PullKey,
        batch: PulledBatch,
        topics: tuple[str, ...],
        consumer: int,
        node_id: str | None = None,
    ) -> None:
        """Keep the batch that a pull by ``consumer`` has leased from a subscription to ``topics``."""
        entry = LeasedBatch(batch, topics, consumer, asyncio.get_running_loop().time(), node_id)
        if entry.size > self._bytes_max:
            return
        if (batches := self._by_credential.get(key.credential)) is None:
            batches = self._by_credential[key.credential] = _CredentialBatches()
        self.size -= batches.size
        batches.add(key, entry)
        self.size += batches.size
        while self.size > self._bytes_max:
            largest = max(self._by_credential.values(), key=lambda one: one.size)
            self.size -= largest.size
            largest.shrink_to(largest.size - self._bytes_max // _EVICTION_STEPS)
            self.size += largest.size
        self._schedule_expiry()

    def _schedule_expiry(self) -> None:
        if self._by_credential and not self._is_expiry_scheduled:
            self._is_expiry_scheduled = True
            asyncio.get_running_loop().call_later(BATCH_KEPT_S / 4, self._expire)

    def _expire(self) -> None:
        stored_before_s = asyncio.get_running_loop().time() - BATCH_KEPT_S
        for credential, batches in tuple(self._by_credential.items()):
            self.size -= batches.size
            batches.expire(stored_before_s)
            self.size += batches.size
            if not batches.size:
                del self._by_credential[credential]
        self._is_expiry_scheduled = False
        self._schedule_expiry()
