"""Worker-process handlers for the ``objects.*`` requests of ``client.py``.

One store is open at a time. Until it is opened, including after a restart, requests raise Closed.
Credentials arrive over the socket, so they appear in no command line or file.
"""

import random
import secrets
import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from sprawl.cloud.store.folder import FolderStore
from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import Deadline, ObjectInfo, Store, Upload
from sprawl.errors import Closed, ObjectDamaged, StoreRefused
from sprawl.system.clock import Clock, SystemClock
from sprawl.util.decoding import prepared
from sprawl.worker.work import Call, Handler, Response

# The fraction of the caller's timeout that the store may use.
_STORE_TIMEOUT_FRACTION: Final = 0.9


def open_store(place: StoreLocation, upload_bytes_per_s: int = 0) -> Store:
    """Create a store client without contacting the store. Imports minio only for S3."""
    if place.folder:
        return FolderStore(place)
    from sprawl.cloud.store.s3 import S3Store

    rng = random.Random(secrets.randbits(64))  # noqa: S311 # jitter
    return S3Store(place, clock=SystemClock(), rng=rng, upload_bytes_per_s=upload_bytes_per_s)


class ObjectHandlers:
    """Handles object requests against the most recently opened store."""

    def __init__(self) -> None:
        self._clock = SystemClock()
        self._lock = threading.Lock()
        self._store_settings: tuple[StoreLocation, int] | None = None
        self._store: Store | None = None

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "objects.load": self.load,
            "objects.open": self.open,
            "objects.try": self.check_creatable,
            "objects.put": self.put,
            "objects.replace": self.replace,
            "objects.conditional": self.supports_conditional_put,
            "objects.versions": self.keeps_versions,
            "objects.rules": self.read_rules,
            "objects.get": self.get,
            "objects.copy": self.copy,
            "objects.head": self.head,
            "objects.page": self.page,
            "objects.delete": self.delete,
            "objects.uploads": self.uploads,
            "objects.abort": self.abort,
        }

    def load(self, call: Call) -> Response:
        """Create the store client, unless its settings are unchanged. Sends no request."""
        place = msgspec.convert(call.members["place"], prepared(StoreLocation))
        upload_bytes_per_s = msgspec.convert(call.members["upload_bytes_per_s"], int)
        with self._lock:
            if self._store_settings != (place, upload_bytes_per_s):
                # Another thread may still use the previous store. It closes with its last
                # reference.
                self._store = open_store(place, upload_bytes_per_s)
                self._store_settings = (place, upload_bytes_per_s)
        return Response()

    def open(self, call: Call) -> Response:
        """Create the store client and check the bucket, creating it if ``may_create`` is set."""
        self.load(call)
        self.store.prepare(self._deadline(call), may_create=call.members["may_create"] is True)
        return Response()

    def check_creatable(self, call: Call) -> Response:
        """Create the store client and check that the bucket exists or can be created."""
        self.load(call)
        self.store.check_creatable(self._deadline(call))
        return Response()

    @property
    def store(self) -> Store:
        """The open store. Raises Closed if there is none, for example after a restart."""
        store = self._store
        if store is None:
            raise Closed("no object store is open in the worker")
        return store

    def put(self, call: Call) -> Response:
        """Store the request body under ``key``, honouring ``create_only``."""
        create_only = call.members["create_only"] is True
        deadline = self._deadline(call)
        return _object_info_response(
            self.store.put(_key(call), call.body, deadline, create_only=create_only)
        )

    def replace(self, call: Call) -> Response:
        """Store the request body under ``key`` if that object has the content ``expected``."""
        expected = bytes.fromhex(msgspec.convert(call.members["expected"], str))
        self.store.replace(_key(call), expected, bytes(call.body), self._deadline(call))
        return Response()

    def keeps_versions(self, call: Call) -> Response:
        """Check whether the bucket of the object ``key`` is versioned."""
        return Response(
            {"is_versioned": self.store.keeps_versions(_key(call), self._deadline(call))}
        )

    def read_rules(self, call: Call) -> Response:
        """Respond with the rules of the bucket of the object ``key``."""
        rules = self.store.read_rules(_key(call), self._deadline(call))
        return Response({"rules": msgspec.to_builtins(rules)})

    def supports_conditional_put(self, call: Call) -> Response:
        """Test conditional puts on the object ``key``."""
        is_supported = self.store.supports_conditional_put(_key(call), self._deadline(call))
        return Response({"is_supported": is_supported})

    def get(self, call: Call) -> Response:
        """Respond with ``length`` bytes of ``key``, beginning at ``start``."""
        start = msgspec.convert(call.members["start"], int)
        length = msgspec.convert(call.members["length"], int | None)
        data = self.store.get(_key(call), self._deadline(call), start=start, length=length)
        return Response(body=data)

    def copy(self, call: Call) -> Response:
        """Copy ``key`` to ``target`` and read the copy back, unless ``may_clone`` avoids that."""
        target, deadline = msgspec.convert(call.members["target"], str), self._deadline(call)
        if call.members.get("may_clone"):
            # Not every server implements CopyObject.
            with suppress(StoreRefused):
                self.store.clone(_key(call), target, deadline)
                return Response()
        data = self.store.get(_key(call), deadline)
        self.store.put(target, data, deadline)
        if self.store.get(target, deadline) != data:
            raise ObjectDamaged(f"{target} differs from what was uploaded")
        return Response()

    def head(self, call: Call) -> Response:
        """Respond with the metadata of ``key``."""
        return _object_info_response(self.store.head(_key(call), self._deadline(call)))

    def page(self, call: Call) -> Response:
        """List up to ``limit`` objects under ``prefix`` with keys after ``after``."""
        found = self.store.page(
            msgspec.convert(call.members["prefix"], str),
            self._deadline(call),
            after=msgspec.convert(call.members["after"], str),
            limit=msgspec.convert(call.members["limit"], int),
        )
        return Response({"objects": [msgspec.to_builtins(info) for info in found]})

    def delete(self, call: Call) -> Response:
        """Delete the object ``key``."""
        self.store.delete(_key(call), self._deadline(call))
        return Response()

    def uploads(self, call: Call) -> Response:
        """List the unfinished uploads under ``prefix``."""
        prefix = msgspec.convert(call.members["prefix"], str)
        found = self.store.uploads(prefix, self._deadline(call))
        return Response({"uploads": [msgspec.to_builtins(upload) for upload in found]})

    def abort(self, call: Call) -> Response:
        """Abort the unfinished ``upload``."""
        upload = msgspec.convert(call.members["upload"], prepared(Upload))
        self.store.abort(upload, self._deadline(call))
        return Response()

    def _deadline(self, call: Call) -> Deadline:
        return deadline_of(call, self._clock)


def deadline_of(call: Call, clock: Clock) -> Deadline:
    """Return the store's deadline for a request, leaving time to send back a specific error."""
    return Deadline(clock, _STORE_TIMEOUT_FRACTION * call.left_s)


def _key(call: Call) -> str:
    return msgspec.convert(call.members["key"], str)


def _object_info_response(info: ObjectInfo) -> Response:
    return Response(msgspec.to_builtins(info))
