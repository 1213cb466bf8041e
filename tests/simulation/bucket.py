"""The bucket: a directory whose objects have virtual modification times, and which can fail."""

import os
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.errors import ObjectArchived, StoreRefused, StoreUnreachable
from tests.simulation.scheduler import Scheduler


class RequestHeld(Exception):
    """Makes the worker run its request again later."""


class Buckets:
    """Opens the stores of all nodes. ``error_rate`` is the probability that a request fails."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler: Final = scheduler
        self.error_rate = 0.0
        self.truncation_rate = 0.0
        """The probability that an upload that its caller reads back stores only half of its bytes."""
        self.on_request: Callable[[str, str], None] = lambda _method, _key: None
        """Called with the method and the key of each request, as an event of its node."""
        self.is_held: Callable[[str, str], bool] = lambda _method, _key: False
        """Whether a request with that method and key is delayed, while other requests continue."""
        self.archived: Final[set[str]] = set()
        """The keys of the objects that cannot be read or copied until they are overwritten."""
        self.read_only_nodes: Final[set[str]] = set()

    def open_store(self, place: StoreLocation, _upload_bytes_per_s: int = 0) -> FolderStore:
        assert place.folder, f"{place.url} is not a directory"
        return _Store(self, place)

    def check_access(self, request: str, key: str) -> None:
        """Reject the writes of a read-only node, and the reads of an archived object."""
        node = self.scheduler.current
        if request in {"put", "clone", "delete"} and node and node.name in self.read_only_nodes:
            raise StoreRefused(f"the simulated object store does not allow {request} of {key}")
        if request in {"put", "delete"}:
            self.archived.discard(key)
        elif request in {"get", "has_content", "clone"} and key in self.archived:
            raise ObjectArchived(f"the simulated object {key} is archived")

    def maybe_fail(self) -> None:
        if self.error_rate and self.scheduler.random.random() < self.error_rate / 2:
            raise StoreUnreachable("the simulated object store responded with 503")


def _unreliable(request: Callable[..., Any]) -> Callable[..., Any]:
    """Let a request fail before it has any effect, or afterwards."""

    @wraps(request)
    def send(store: _Store, key: str, *arguments: Any, **options: Any) -> Any:
        if store.buckets.is_held(request.__name__, key):
            raise RequestHeld
        store.buckets.scheduler.trace(f"bucket {request.__name__}", key.encode())
        store.buckets.on_request(request.__name__, key)
        store.buckets.maybe_fail()
        store.buckets.check_access(request.__name__, key)
        result = request(store, key, *arguments, **options)
        store.buckets.maybe_fail()
        return result

    return send


class _Store(FolderStore):
    def __init__(self, buckets: Buckets, place: StoreLocation) -> None:
        super().__init__(place)
        self.buckets: Final = buckets
        self._folder: Final = Path(place.folder, place.bucket)

    @_unreliable
    def put(self, key: str, data: Any, deadline: Any, *, create_only: bool = False) -> ObjectInfo:
        super().put(key, data, deadline, create_only=create_only)
        self._touch(key)
        return _without_inode(super().head(key, deadline))

    def put_unverified(self, key: str, data: Any, deadline: Any, **_: Any) -> None:
        rate = self.buckets.truncation_rate
        is_truncated = rate and self.buckets.scheduler.random.random() < rate
        self.put(key, bytes(data)[: len(data) // 2] if is_truncated else data, deadline)

    @_unreliable
    def clone(self, key: str, target: str, deadline: Any) -> None:
        super().clone(key, target, deadline)
        self._touch(target)

    @_unreliable
    def head(self, key: str, deadline: Any) -> ObjectInfo:
        return _without_inode(super().head(key, deadline))

    @_unreliable
    def page(self, prefix: str, deadline: Any, **options: Any) -> list[ObjectInfo]:
        listed = map(_without_inode, super().page(prefix, deadline, **options))
        return [replace(info, is_archived=info.key in self.buckets.archived) for info in listed]

    get = _unreliable(FolderStore.get)
    has_content = _unreliable(FolderStore.has_content)
    delete = _unreliable(FolderStore.delete)

    def _touch(self, key: str) -> None:
        now_ns = self.buckets.scheduler.true_time_ns
        os.utime(self._folder / key, ns=(now_ns, now_ns))


def _without_inode(info: ObjectInfo) -> ObjectInfo:
    return replace(info, etag=info.etag.partition("-")[2])
