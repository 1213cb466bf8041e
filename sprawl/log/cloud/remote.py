"""The object store as the node's process sees it: every call is a request to the worker.

In and out: as ``objects.py``, but awaited. Invariants: minio is not imported here; a call that
finds a worker started anew opens the store there, makes no bucket, and goes on; one whose worker
ended is WorkerLost and not repeated here. The deadline of a call is kept in the worker; a little
after it the caller is freed in any case.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from sprawl.errors import Closed, ObjectNotFound
from sprawl.limits import CLOUD_OBJECT_BYTES_PER_S, WORKER_START_TIMEOUT_S
from sprawl.log.cloud.objects import ObjectInfo, Upload
from sprawl.log.cloud.place import StorePlace
from sprawl.worker.frames import Body
from sprawl.worker.host import BACKGROUND, URGENT, Worker
from sprawl.worker.work import Answer

WORK_MODULE: Final = "sprawl.log.cloud.segment_work"
"""What the worker imports for these calls."""


class RemoteStore:
    """An object store through the worker. ``timeout_s`` is each call's unless it names another."""

    def __init__(
        self,
        worker: Worker,
        place: StorePlace,
        *,
        timeout_s: float,
        upload_bytes_per_s: int = 0,
    ) -> None:
        self.place: Final = place
        self._worker = worker
        self._timeout_s = timeout_s
        self._upload_bytes_per_s = upload_bytes_per_s

    async def load(self) -> None:
        """Starts the worker and opens the store there; nothing is contacted."""
        await self._open("objects.load", {}, WORKER_START_TIMEOUT_S)

    async def prepare(self, *, may_make: bool = True) -> None:
        """Makes the bucket when it is missing and may be made; raises what ``objects.py`` names."""
        await self._open("objects.open", {"may_make": may_make}, self._timeout_s)

    async def try_out(self) -> None:
        """Raises StoreRefused when the bucket is missing and cannot be made; see ``objects.py``."""
        await self._open("objects.try", {}, self._timeout_s)

    async def _open(self, name: str, more: Mapping[str, object], timeout_s: float) -> None:
        members = {
            "place": {name: getattr(self.place, name) for name in StorePlace.__slots__},
            "upload_bytes_per_s": self._upload_bytes_per_s,
            **more,
        }
        await self._worker.call(name, members, timeout_s=timeout_s, urgency=URGENT)

    async def put(self, key: str, data: Body, *, create_only: bool = False) -> ObjectInfo:
        """Stores the whole object, durably when it returns."""
        answer = await self._call("put", {"key": key, "create_only": create_only}, data)
        return msgspec.convert(answer.members, ObjectInfo)

    async def get(
        self, key: str, *, start: int = 0, length: int | None = None, is_urgent: bool = True
    ) -> Body:
        """The bytes ``[start, start + length)``, or what of them there is."""
        members = {"key": key, "start": start, "length": length}
        answer = await self._call("get", members, urgency=URGENT if is_urgent else BACKGROUND)
        return answer.body

    async def copy(self, key: str, target: str) -> bool:
        """Copy an object and verify the copy. Return False if the source does not exist."""
        try:
            size_bytes = (await self.head(key)).size_bytes
        except ObjectNotFound:
            return False
        # Three transfers: download, upload and read back.
        timeout_s = self._timeout_s + 3 * size_bytes / CLOUD_OBJECT_BYTES_PER_S
        await self.call("objects.copy", {"key": key, "target": target}, timeout_s=timeout_s)
        return True

    async def head(self, key: str) -> ObjectInfo:
        """What is known of an object."""
        answer = await self._call("head", {"key": key})
        return msgspec.convert(answer.members, ObjectInfo)

    async def page(
        self, prefix: str, *, after: str = "", limit: int = 1_000
    ) -> Sequence[ObjectInfo]:
        """Objects below ``prefix`` and above ``after``, in the keys' order."""
        answer = await self._call("page", {"prefix": prefix, "after": after, "limit": limit})
        return msgspec.convert(answer.members["objects"], list[ObjectInfo])

    async def delete(self, key: str) -> None:
        """Removes an object; nothing happens when there is none."""
        await self._call("delete", {"key": key})

    async def uploads(self, prefix: str) -> Sequence[Upload]:
        """Unfinished uploads below ``prefix``."""
        answer = await self._call("uploads", {"prefix": prefix})
        return msgspec.convert(answer.members["uploads"], list[Upload])

    async def abort(self, upload: Upload) -> None:
        """Gives back the room of one."""
        await self._call("abort", {"upload": msgspec.to_builtins(upload)})

    async def _call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        urgency: int = BACKGROUND,
    ) -> Answer:
        return await self.call(f"objects.{name}", members, *body, urgency=urgency)

    async def call(
        self,
        name: str,
        members: Mapping[str, object],
        *body: Body,
        timeout_s: float | None = None,
        urgency: int = BACKGROUND,
    ) -> Answer:
        """A request that uses the store, by its whole name; ``Worker.call`` names what is raised."""
        wait_s = self._timeout_s if timeout_s is None else timeout_s

        async def call() -> Answer:
            return await self._worker.call(name, members, *body, timeout_s=wait_s, urgency=urgency)

        try:
            return await call()
        except Closed:
            # A worker that was started anew, or the first call; a stopped one refuses this, too.
            await self.prepare(may_make=False)
            return await call()
