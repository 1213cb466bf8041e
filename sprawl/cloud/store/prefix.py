"""Object operations relative to one cluster's prefix."""

from typing import Final

from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.errors import ObjectNotFound
from sprawl.limits import OBJECTS_PAGE_MAX


class Prefix:
    """Accesses the objects under one cluster's key prefix, by relative key.

    ``path`` changes when the replicas first agree on a bucket, and after ``tier fork``.
    """

    def __init__(self, remote: RemoteStore, path: str) -> None:
        self.remote: Final = remote
        self.path = path

    def __str__(self) -> str:
        return f"{self.path} in bucket {self.remote.place.bucket} at {self.remote.place.url}"

    async def get(self, key: str) -> bytes | None:
        """Return an object, or None if it does not exist."""
        try:
            return bytes(await self.remote.get(self.path + key))
        except ObjectNotFound:
            return None

    async def put(self, key: str, data: bytes, *, create_only: bool = False) -> None:
        """Store an object. With ``create_only``, raise ObjectExists instead of overwriting."""
        await self.remote.put(self.path + key, data, create_only=create_only)

    async def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        await self.remote.delete(self.path + key)

    async def objects(self, under: str = "") -> tuple[ObjectInfo, ...]:
        """List all objects whose relative keys start with ``under``, in key order."""
        path = self.path
        objects: list[ObjectInfo] = []
        while True:
            after = objects[-1].key if objects else ""
            page = await self.remote.page(path + under, after=after, limit=OBJECTS_PAGE_MAX)
            objects += page
            if len(page) < OBJECTS_PAGE_MAX:
                return tuple(
                    ObjectInfo(info.key[len(path) :], info.size_bytes, info.etag, info.modified_ns)
                    for info in objects
                )
