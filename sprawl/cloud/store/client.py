"""The node's asynchronous client for the object store, which runs in the worker process.

This module does not import minio. After a worker restart, the next call reopens the store without
creating a bucket. A call interrupted by a worker exit raises WorkerLost and is not retried here.
The worker enforces deadlines, and the caller times out shortly afterwards if it does not.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from sprawl.cloud.store.location import StoreLocation
from sprawl.cloud.store.objects import ObjectInfo, Upload
from sprawl.cloud.store.rules import BucketRule
from sprawl.errors import Closed, ObjectNotFound, StorageFull, StoreRefused, StoreUnreachable
from sprawl.limits import CLOUD_OBJECT_BYTES_PER_S, WORKER_START_TIMEOUT_S
from sprawl.util.decoding import prepared
from sprawl.worker.frames import Body
from sprawl.worker.host import BACKGROUND, URGENT, Worker
from sprawl.worker.work import Response

WORK_MODULE: Final = "sprawl.cloud.upload.worker"
"""The module from which the worker loads its handlers."""

_WRITE_REQUESTS: Final = frozenset(
    {"objects.put", "objects.conditional", "objects.delete", "objects.replace", "segments.put"}
)
_MODIFYING_REQUESTS: Final = _WRITE_REQUESTS | {"objects.copy", "objects.abort"}


class RemoteStore:
    """Forwards ``Store`` operations to the worker. ``timeout_s`` is the default per call."""

    def __init__(
        self,
        worker: Worker,
        place: StoreLocation,
        *,
        timeout_s: float,
        upload_bytes_per_s: int = 0,
    ) -> None:
        self.place: Final = place
        self.worker = worker
        self.is_read_only = False
        """Whether the methods that change objects raise StoreRefused."""
        self._timeout_s = timeout_s
        self._upload_bytes_per_s = upload_bytes_per_s
        self.failed_writes_count = 0

    async def load(self) -> None:
        """Start the worker and create its store client, without contacting the store."""
        await self._open("objects.load", {}, WORKER_START_TIMEOUT_S)

    async def prepare(self, *, may_create: bool = True) -> None:
        """Check access to the bucket. With ``may_create``, create it if it is missing."""
        await self._open("objects.open", {"may_create": may_create}, self._timeout_s)

    async def check_creatable(self) -> None:
        """Raise StoreRefused if the bucket is missing and cannot be created."""
        await self._open("objects.try", {}, self._timeout_s)

    async def _open(self, name: str, more: Mapping[str, object], timeout_s: float) -> None:
        members = {
            "place": {name: getattr(self.place, name) for name in StoreLocation.__slots__},
            "upload_bytes_per_s": self._upload_bytes_per_s,
            **more,
        }
        await self.worker.call(name, members, timeout_s=timeout_s, urgency=URGENT)

    async def put(self, key: str, data: Body, *, create_only: bool = False) -> ObjectInfo:
        """Store an object durably. With ``create_only``, raise ObjectExists if it exists."""
        response = await self._call("put", {"key": key, "create_only": create_only}, data)
        return msgspec.convert(response.members, prepared(ObjectInfo))

    async def replace(self, key: str, expected: bytes, data: bytes) -> None:
        """Overwrite a small object if it still has the ``expected`` content, or raise ObjectExists."""
        await self._call("replace", {"key": key, "expected": expected.hex()}, data)

    async def keeps_versions(self, key: str) -> bool:
        """Return whether deleted objects may remain as versions. ``key`` is a recent object."""
        response = await self._call("versions", {"key": key})
        return response.members["is_versioned"] is True

    async def read_rules(self, key: str) -> Sequence[BucketRule]:
        """Return the rules that the credentials may read. ``key`` is an existing object."""
        response = await self._call("rules", {"key": key})
        return msgspec.convert(response.members["rules"], prepared(list[BucketRule]))

    async def supports_conditional_put(self, key: str) -> bool:
        """Return whether ``create_only`` is atomic. May leave an empty object at ``key``."""
        response = await self._call("conditional", {"key": key})
        return response.members["is_supported"] is True

    async def get(
        self, key: str, *, start: int = 0, length: int | None = None, is_urgent: bool = True
    ) -> Body:
        """Read the bytes ``[start, start + length)``, clipped to the object's size."""
        members = {"key": key, "start": start, "length": length}
        response = await self._call("get", members, urgency=URGENT if is_urgent else BACKGROUND)
        return response.body

    async def copy(self, key: str, target: str, *, may_clone: bool = False) -> bool:
        """Copy an object and verify the copy. Return False if the source does not exist.

        With ``may_clone``, the store copies it if it can, and nothing is downloaded.
        """
        try:
            size_bytes = (await self.head(key)).size_bytes
        except ObjectNotFound:
            return False
        # Three transfers: download, upload and read back.
        timeout_s = self._timeout_s + 3 * size_bytes / CLOUD_OBJECT_BYTES_PER_S
        fields = {"key": key, "target": target, "may_clone": may_clone}
        await self.call("objects.copy", fields, timeout_s=timeout_s)
        return True

    async def head(self, key: str) -> ObjectInfo:
        """Return an object's metadata."""
        response = await self._call("head", {"key": key})
        return msgspec.convert(response.members, prepared(ObjectInfo))

    async def page(
        self, prefix: str, *, after: str = "", limit: int = 1_000
    ) -> Sequence[ObjectInfo]:
        """List up to ``limit`` objects under ``prefix`` with keys after ``after``, in key order."""
        response = await self._call("page", {"prefix": prefix, "after": after, "limit": limit})
        return msgspec.convert(response.members["objects"], prepared(list[ObjectInfo]))

    async def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        await self._call("delete", {"key": key})

    async def uploads(self, prefix: str) -> Sequence[Upload]:
        """List the unfinished uploads under ``prefix``."""
        response = await self._call("uploads", {"prefix": prefix})
        return msgspec.convert(response.members["uploads"], prepared(list[Upload]))

    async def abort(self, upload: Upload) -> None:
        """Abort an unfinished upload and free its space."""
        await self._call("abort", {"upload": msgspec.to_builtins(upload)})

    async def _call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        urgency: int = BACKGROUND,
    ) -> Response:
        return await self.call(f"objects.{name}", members, *body, urgency=urgency)

    async def call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        timeout_s: float | None = None,
        urgency: int = BACKGROUND,
    ) -> Response:
        """Call the worker process's handler ``name`` with the request fields in ``members``.

        Reopens the store if the worker has restarted. Raises like ``Worker.call``.
        """
        if self.is_read_only and name in _MODIFYING_REQUESTS:
            raise StoreRefused(f"a rehearsal cannot write to bucket {self.place.bucket}")
        wait_s = self._timeout_s if timeout_s is None else timeout_s

        async def call() -> Response:
            try:
                return await self.worker.call(
                    name, members, *body, timeout_s=wait_s, urgency=urgency
                )
            except StoreRefused, StoreUnreachable, StorageFull:
                self.failed_writes_count += name in _WRITE_REQUESTS
                raise

        try:
            return await call()
        except Closed:
            # This is the first call, or the worker restarted. A stopped worker rejects this too.
            await self.prepare(may_create=False)
            return await call()
