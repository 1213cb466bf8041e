"""Worker-process handlers for the ``objects.*`` requests of ``remote.py``.

One store is open at a time. Until it is opened, including after a restart, requests raise Closed.
Credentials arrive over the socket, so they appear in no command line or file.
"""

import random
import secrets
import threading
from collections.abc import Mapping
from typing import Final

import msgspec

from sprawl.clock import Clock, SystemClock
from sprawl.errors import Closed, ObjectDamaged
from sprawl.log.cloud.folder import FolderStore
from sprawl.log.cloud.objects import Deadline, ObjectInfo, Store, Upload
from sprawl.log.cloud.place import StorePlace
from sprawl.worker.work import Answer, Call, Handler

# The fraction of the caller's timeout that the store may use.
_STORE_SHARE: Final = 0.9


def open_store(place: StorePlace, upload_bytes_per_s: int = 0) -> Store:
    """Create a store client without contacting the store. Imports minio only for S3."""
    if place.folder:
        return FolderStore(place)
    from sprawl.log.cloud.s3 import S3Store

    rng = random.Random(secrets.randbits(64))  # noqa: S311 # jitter
    return S3Store(place, clock=SystemClock(), rng=rng, upload_bytes_per_s=upload_bytes_per_s)


class ObjectWork:
    """Handles object requests against the most recently opened store."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._lock = threading.Lock()
        self._opened: tuple[StorePlace, int] | None = None
        self._store: Store | None = None

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "objects.load": self.load,
            "objects.open": self.open,
            "objects.try": self.check_creatable,
            "objects.put": self.put,
            "objects.get": self.get,
            "objects.copy": self.copy,
            "objects.head": self.head,
            "objects.page": self.page,
            "objects.delete": self.delete,
            "objects.uploads": self.uploads,
            "objects.abort": self.abort,
        }

    def load(self, call: Call) -> Answer:
        """Create the store client, unless its settings are unchanged. Sends no request."""
        place = msgspec.convert(call.members["place"], StorePlace)
        upload_bytes_per_s = msgspec.convert(call.members["upload_bytes_per_s"], int)
        with self._lock:
            if self._opened != (place, upload_bytes_per_s):
                # Another thread may still use the previous store. It closes with its last
                # reference.
                self._store = open_store(place, upload_bytes_per_s)
                self._opened = (place, upload_bytes_per_s)
        return Answer()

    def open(self, call: Call) -> Answer:
        """Create the store client and check the bucket, creating it if ``may_create`` is set."""
        self.load(call)
        self.store.prepare(self._deadline(call), may_create=call.members["may_create"] is True)
        return Answer()

    def check_creatable(self, call: Call) -> Answer:
        """Create the store client and check that the bucket exists or can be created."""
        self.load(call)
        self.store.check_creatable(self._deadline(call))
        return Answer()

    @property
    def store(self) -> Store:
        """The open store. Raises Closed if there is none, for example after a restart."""
        store = self._store
        if store is None:
            raise Closed("no object store is open in the worker")
        return store

    def put(self, call: Call) -> Answer:
        """Store the request body under ``key``, honouring ``create_only``."""
        create_only = call.members["create_only"] is True
        deadline = self._deadline(call)
        return _info(self.store.put(_key(call), call.body, deadline, create_only=create_only))

    def get(self, call: Call) -> Answer:
        """Respond with ``length`` bytes of ``key``, beginning at ``start``."""
        start = msgspec.convert(call.members["start"], int)
        length = msgspec.convert(call.members["length"], int | None)
        data = self.store.get(_key(call), self._deadline(call), start=start, length=length)
        return Answer(body=data)

    def copy(self, call: Call) -> Answer:
        """Copy ``key`` to ``target`` and read the copy back."""
        target, deadline = msgspec.convert(call.members["target"], str), self._deadline(call)
        data = self.store.get(_key(call), deadline)
        self.store.put(target, data, deadline)
        if self.store.get(target, deadline) != data:
            raise ObjectDamaged(f"{target} differs from what was uploaded")
        return Answer()

    def head(self, call: Call) -> Answer:
        """Respond with the metadata of ``key``."""
        return _info(self.store.head(_key(call), self._deadline(call)))

    def page(self, call: Call) -> Answer:
        """List up to ``limit`` objects under ``prefix`` with keys after ``after``."""
        found = self.store.page(
            msgspec.convert(call.members["prefix"], str),
            self._deadline(call),
            after=msgspec.convert(call.members["after"], str),
            limit=msgspec.convert(call.members["limit"], int),
        )
        return Answer({"objects": [msgspec.to_builtins(info) for info in found]})

    def delete(self, call: Call) -> Answer:
        """Delete the object ``key``."""
        self.store.delete(_key(call), self._deadline(call))
        return Answer()

    def uploads(self, call: Call) -> Answer:
        """List the unfinished uploads under ``prefix``."""
        prefix = msgspec.convert(call.members["prefix"], str)
        found = self.store.uploads(prefix, self._deadline(call))
        return Answer({"uploads": [msgspec.to_builtins(upload) for upload in found]})

    def abort(self, call: Call) -> Answer:
        """Abort the unfinished ``upload``."""
        upload = msgspec.convert(call.members["upload"], Upload)
        self.store.abort(upload, self._deadline(call))
        return Answer()

    def _deadline(self, call: Call) -> Deadline:
        return deadline_of(call, self._clock)


def deadline_of(call: Call, clock: Clock) -> Deadline:
    """Return the store's deadline for a request, leaving time to send back a specific error."""
    return Deadline(clock, _STORE_SHARE * call.left_s)


def _key(call: Call) -> str:
    return msgspec.convert(call.members["key"], str)


def _info(info: ObjectInfo) -> Answer:
    return Answer(msgspec.to_builtins(info))
