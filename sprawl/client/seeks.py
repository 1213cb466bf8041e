"""Tell a client's consumers that the same client has moved or deleted their subscription."""

from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary


class SeekCounter:
    """Changes whenever the leases of one subscription may have been revoked."""

    def __init__(self) -> None:
        self.value = 0


class Seeks:
    """The counters of the subscriptions that a client consumes, on any event loop."""

    def __init__(self) -> None:
        self._counters: WeakValueDictionary[str, SeekCounter] = WeakValueDictionary()

    def counter(self, subscription: str) -> SeekCounter:
        """Return the subscription's counter, which exists while it is referenced."""
        return self._counters.setdefault(subscription, SeekCounter())

    @contextmanager
    def revoking(self, subscription: str) -> Iterator[None]:
        """Wrap a request that revokes leases, which it may do at any time, even if it fails."""
        counter = self.counter(subscription)
        counter.value += 1
        try:
            yield
        finally:
            counter.value += 1
