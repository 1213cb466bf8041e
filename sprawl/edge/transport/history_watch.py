"""Wait for the next history record of one job."""

import asyncio
import math
from typing import Final
from urllib.parse import urlencode

import orjson

from sprawl.client.http import Request
from sprawl.delivery.state.config import history_topic
from sprawl.edge.transport.loopback import NO_CLIENT, Connect, request_once
from sprawl.errors import Expired, NotFound


class HistoryWatch:
    """Follows the records whose ``header`` is ``job_id``, with long polls that the engine filters."""

    def __init__(self, connect: Connect, subscription: str, header: str, job_id: str) -> None:
        self._connect: Final = connect
        self._path: Final = f"/v1/topics/{history_topic(subscription)}/messages"
        self._filter: Final = {f"header.{header}": job_id}
        self._cursor: str | None = None

    async def wait(self, deadline_s: float) -> bool:
        """Return when the job may have a new record, or at a time of the event loop.

        The first call returns at once, and later ones cover every record since. Returns False if the
        topic cannot be followed, because it does not exist yet or has lost the position.
        """
        try:
            if self._cursor is None:
                await self._read("latest", 0)
                return True
            while (left_s := deadline_s - asyncio.get_running_loop().time()) > 0:
                if await self._read(f"cursor:{self._cursor}", math.ceil(left_s)):
                    break
        except NotFound, Expired:
            return False
        return True

    async def _read(self, start: str, wait_s: int) -> bool:
        query = urlencode({"from": start, "wait": wait_s, **self._filter})
        request = Request("GET", f"{self._path}?{query}")
        page = orjson.loads((await request_once(self._connect(NO_CLIENT), request)).body)
        self._cursor = page["cursor"]
        return bool(page["messages"])
