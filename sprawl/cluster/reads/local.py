"""Read offsets, pages and counts from this node's replicas, for itself or for a peer."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from sprawl._native import Page, RemoteReads
from sprawl.cluster.reads.messages import STALE, Describe, Offsets, Result, Target
from sprawl.common.native_types import ReadRequest
from sprawl.errors import Unavailable
from sprawl.limits import DISK_PAGE_BYTES

ReadPage = Callable[[ReadRequest], Awaitable[Page | None]]
"""Reads a page from the disk or cloud tier. Returns None if that fails."""


class LocalPartitions:
    """Serves the partitions that this node stores. Any other partition's result is None."""

    def __init__(self, native: RemoteReads, read_page: ReadPage | None) -> None:
        self._native: Final = native
        self._read_page: Final = read_page

    def offsets(self, target: Target) -> Offsets | None:
        """Return a partition's offsets if this node is its leader or an in-sync follower."""
        found = self._native.offsets(target.key, target.slot)
        return None if found is None else Offsets(*found)

    def describe(self, request: Describe) -> list[dict[str, object] | None]:
        """Return each partition's counts; an empty dict if its leader does not know it yet."""
        targets = request.targets
        keys = [target.key for target in targets]
        found = self._native.describe(keys)
        if request.with_ttls:
            pairs = zip(found, self._native.have_ttls(keys), strict=True)
            found = [info and {**info, "has_ttls": has_ttls} for info, has_ttls in pairs]
        if request.marks_stale:
            stored = {one.slot: one for one, info in zip(targets, found, strict=True) if info}
            stale = {slot for slot, target in stored.items() if self.offsets(target) is None}
            for target, info in zip(targets, found, strict=True):
                if info and target.slot in stale:
                    info[STALE] = True
        return [
            info or ({} if self.offsets(target) else None)
            for target, info in zip(targets, found, strict=True)
        ]

    def count_committed(self, targets: Sequence[Target]) -> list[int | None]:
        """Count each target's stable offsets from its ``offset`` on, without the hidden ones."""
        return [self._native.count_committed(target.key, target.offset) for target in targets]

    async def read(self, targets: Sequence[Target]) -> list[Result | None]:
        """Serve the targets in order, omitting further pages once the response is full."""
        results: list[Result | None] = []
        bytes_left = DISK_PAGE_BYTES
        for target in targets:
            try:
                at_time = await self._offset_at(target) if target.at_ns else 0
                wants_page = target.records and bytes_left > 0
                page = await self._read_native_page(target, bytes_left) if wants_page else None
            except Unavailable:
                results.append(None)
                continue
            bytes_left -= len(page[0]) if page else 0
            # This also discards the result if the slot left this node during a disk read.
            offsets = self.offsets(target)
            results.append(None if offsets is None else Result(offsets, at_time, page))
        return results

    async def _offset_at(self, target: Target) -> int:
        if target.at_ns < 0:
            request = ReadRequest(*target.key, offset=0, since_ns=target.at_ns, end=0, records=1)
            return (await self._load_page(request)).first_record
        # A cursor among skipped offsets has diverged at their start.
        if (start := self._native.skip_around(target.key, target.offset)) is not None:
            return start
        searched_end = None
        while isinstance(
            found := self._native.offset_at(target.key, target.at_ns, searched_end), tuple
        ):
            page = await self._load_page(found)
            # More records may have been evicted during the read.
            *_, searched_end, _ = found
            if page.first_record < searched_end:
                return page.first_record
        return found or 0

    async def _read_native_page(
        self, target: Target, bytes_max: int
    ) -> tuple[bytes, int, list[tuple[int, int]]] | None:
        match self._native.read(target.key, target.offset, target.records, bytes_max):
            case None:
                return None
            case ReadRequest() as want:
                page = self._native.committed(await self._load_page(want))
                return None if page is None else page.export()
            case exported:
                return exported

    async def _load_page(self, want: ReadRequest) -> Page:
        page = None if self._read_page is None else await self._read_page(want)
        if page is None:
            raise Unavailable("the disk tier cannot be read now")
        return page
