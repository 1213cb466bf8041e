"""Tell the worker which uploads to pace, and when to finish them at full speed.

Only uploads that are due by age are paced. Pacing stops on request, while the disk is filling, and
once a window is overdue by ``CLOUD_PACED_S_MAX``, which bounds the backlog that it can add.
"""

import asyncio
from typing import Final

from sprawl import background
from sprawl.cloud.plan.planner import UploadPlanner
from sprawl.cloud.store.client import RemoteStore
from sprawl.limits import CLOUD_PACED_BYTES_MIN
from sprawl.worker.host import URGENT


class UploadPacing:
    """Applies ``UploadPlanner.paced_cpu_percent`` to the worker's ``Pacer``."""

    def __init__(self, planner: UploadPlanner, remote: RemoteStore) -> None:
        self._planner: Final = planner
        self._remote: Final = remote
        self._generation = 0
        self._expedited_generation = 0
        self._wakeup: Final = asyncio.Event()

    def request_fields(self, size_bytes: int) -> dict[str, int]:
        """Return the fields that pace a new request, or none to run it at full speed."""
        cpu_percent = self._planner.paced_cpu_percent
        if size_bytes < CLOUD_PACED_BYTES_MIN or cpu_percent is None:
            return {}
        self._generation = self._expedited_generation + 1
        return {"pacing_generation": self._generation, "cpu_percent": cpu_percent}

    def update(self) -> None:
        """Expedite the requests in progress if uploads are no longer paced."""
        if self._generation > self._expedited_generation and not self._planner.paced_cpu_percent:
            self._expedited_generation = self._generation
            self._wakeup.set()

    async def run(self) -> None:
        """Send the updates to the worker until cancelled."""
        await background.on_event("cloud.pacing", self._wakeup, self._expedite)

    async def _expedite(self) -> None:
        fields = {"generation": self._expedited_generation}
        await self._remote.call("segments.expedite", fields, urgency=URGENT)
