"""Object operations relative to one cluster's prefix."""

from collections.abc import Collection
from itertools import chain
from typing import Final

from msgspec.structs import replace

from sprawl._native import SegmentManifest
from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.layout import DATA_PREFIX, MANIFESTS_PREFIX, TOPICS_PREFIX, manifest_key
from sprawl.cloud.store.objects import ObjectInfo
from sprawl.errors import ObjectArchived, ObjectDamaged, ObjectNotFound
from sprawl.limits import OBJECTS_PAGE_MAX
from sprawl.util.concurrency import map_concurrently

Days = Collection[str] | None
"""UTC days as ``YYYY-MM-DD``. None stands for all days."""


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

    async def get_or_empty(self, key: str) -> bytes | None:
        """Like ``get``, but return b"" for an archived object, so that it counts as corrupt."""
        try:
            return await self.get(key)
        except ObjectArchived:
            return b""

    async def has(self, key: str) -> bool:
        """Return whether an object exists. Unlike a listing, the result is not stale."""
        try:
            await self.remote.head(self.path + key)
        except ObjectNotFound:
            return False
        return True

    async def manifest(self, segment_key: str) -> SegmentManifest:
        """Download the manifest of a segment. Raises ObjectNotFound or LogDamaged."""
        key = self.path + manifest_key(segment_key)
        return SegmentManifest(bytes(await self.remote.get(key, is_urgent=False)))

    async def put(self, key: str, data: bytes, *, create_only: bool = False) -> None:
        """Store an object. With ``create_only``, raise ObjectExists instead of overwriting."""
        await self.remote.put(self.path + key, data, create_only=create_only)

    async def put_verified(self, key: str, data: bytes) -> None:
        """Store an object and read it back. Raises ObjectDamaged if it differs."""
        await self.put(key, data)
        if await self.get(key) != data:
            raise ObjectDamaged(f"{key} differs from what was uploaded")

    async def delete(self, key: str) -> None:
        """Delete an object if it exists."""
        await self.remote.delete(self.path + key)

    async def page(
        self, under: str, *, after: str = "", limit: int = OBJECTS_PAGE_MAX
    ) -> list[ObjectInfo]:
        """List the first objects whose relative keys start with ``under`` and follow ``after``."""
        path = self.path
        return [
            replace(info, key=info.key[len(path) :])
            for info in await self.remote.page(
                path + under, after=after and path + after, limit=limit
            )
        ]

    async def objects(self, under: str = "", *, after: str = "") -> tuple[ObjectInfo, ...]:
        """Like ``page``, but list all such objects, in key order."""
        objects: list[ObjectInfo] = []
        while True:
            page = await self.page(under, after=objects[-1].key if objects else after)
            objects += page
            if len(page) < OBJECTS_PAGE_MAX:
                return tuple(objects)

    async def build_objects(self, days: Days) -> list[ObjectInfo]:
        """List the manifests, topics objects and segments of ``days``, in key order."""
        folders = [""] if days is None else [f"day={day}/" for day in sorted(days)]
        prefixes = (
            top + one for top in (MANIFESTS_PREFIX, TOPICS_PREFIX, DATA_PREFIX) for one in folders
        )
        return list(chain(*await map_concurrently(self.objects, prefixes)))
