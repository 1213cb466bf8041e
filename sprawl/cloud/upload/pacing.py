"""Tell the worker which uploads to pace, and when to finish them at full speed."""

import asyncio
from contextlib import suppress
from typing import Final

from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.store.client import RemoteStore
from sprawl.errors import SprawlError
from sprawl.limits import CLOUD_PACED_BYTES_MIN
from sprawl.worker.host import URGENT


class UploadPacing:
    """Applies ``UploadPlanner.is_paced`` to the worker's ``Pacer``."""

    def __init__(self, planner: UploadPlanner, remote: RemoteStore) -> None:
        self._planner: Final = planner
        self._remote: Final = remote
        self._generation = 0
        self._expedited_generation = 0
        self._wakeup: Final = asyncio.Event()

    def generation_for(self, size_bytes: int) -> int:
        """Return the pacing generation of a new request, or 0 to run it at full speed."""
        if size_bytes < CLOUD_PACED_BYTES_MIN or not self._planner.is_paced:
            return 0
        self._generation = self._expedited_generation + 1
        return self._generation

    def update(self) -> None:
        """Expedite the requests in progress if uploads are no longer paced."""
        if self._generation > self._expedited_generation and not self._planner.is_paced:
            self._expedited_generation = self._generation
            self._wakeup.set()

    async def run(self) -> None:
        """Send the updates to the worker until cancelled."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            fields = {"generation": self._expedited_generation}
            # After a failure, only the requests that have already been sent remain paced.
            with suppress(SprawlError):
                await self._remote.call("segments.expedite", fields, urgency=URGENT)
