"""Keep the cluster's schedules equal to those in the code of the running workers.

Old and new workers overlap in a deployment, and either kind can be the last one to start. No worker
can therefore tell that a schedule is obsolete from its own code alone. Instead, workers regularly
confirm the schedules that they have, in a header of the schedule. A schedule that stays unconfirmed
is deleted or replaced. Until then, a worker that lacks it returns its jobs to the queue.
"""

import asyncio
import hashlib
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from sprawl.client._logging import get_logger
from sprawl.client.client import Client
from sprawl.client.lease import LeasedMessage
from sprawl.client.schedules import ScheduleOptions
from sprawl.errors import NotAllowed, NotFound, SprawlError
from sprawl.tasks.recurrence import Recurrence
from sprawl.tasks.submission import task_headers
from sprawl.tasks.task import AnyTask

CONFIRMED_HEADER: Final = "sprawl-schedule-confirmed"
"""The Unix time of the last confirmation and a hash of the definition, separated by a space."""
CONFIRM_INTERVAL_S: Final = 60
UNCONFIRMED_S_MAX: Final = 300

_RAW_CONFIRMED_HEADER: Final = CONFIRMED_HEADER.encode()
_log: Final = get_logger("sprawl.tasks")


class _Definition(NamedTuple):
    topic: str
    headers: dict[str, str]
    recurrence: Recurrence

    @property
    def digest(self) -> str:
        fields = self.topic, *self.headers.items(), *self.recurrence
        return hashlib.sha256(repr(fields).encode()).hexdigest()[:16]

    def to_options(self, now_s: float) -> ScheduleOptions:
        headers = self.headers | {CONFIRMED_HEADER: f"{now_s:.0f} {self.digest}"}
        cron, timezone, every_s = self.recurrence
        if every_s:
            return {"json": {}, "headers": headers, "every_s": every_s}
        return {"json": {}, "headers": headers, "cron": cron, "timezone": timezone}


class ScheduleSync:
    """One worker's part in maintaining the schedules ``APP.TASK`` of an application."""

    def __init__(self, app_name: str, tasks: Mapping[str, AnyTask], client: Client) -> None:
        self._prefix = f"{app_name}."
        self._client = client
        self._definitions = {
            self._prefix + name: _Definition(
                task.app.subscription_of(task.queue),
                task_headers(name, task.priority),
                task.recurrence,
            )
            for name, task in tasks.items()
            if task.recurrence is not None
        }
        # The schedules that have not been in effect since this worker started. It overwrites them at once.
        self._unapplied = set(self._definitions)

    async def run(self) -> None:
        """Synchronize the schedules until this call is cancelled."""
        while True:
            await self.synchronize(time.time())
            await asyncio.sleep(CONFIRM_INTERVAL_S)

    async def synchronize(self, now_s: float) -> None:
        """Write this worker's schedules, and delete the unconfirmed ones. Failures are logged."""
        names = set(self._definitions)
        try:
            with suppress(NotAllowed):  # Such a worker cannot have written any.
                names |= {one.name async for one in self._client.schedules().list(self._prefix)}
        except SprawlError as error:
            _log.warning("Cannot list the schedules %s*: %s", self._prefix, error)
        for name in sorted(names):
            try:
                await self._synchronize_one(name, now_s)
            except SprawlError as error:
                _log.error("Cannot update the schedule %s: %s", name, error)

    async def cancel_if_removed(self, message: LeasedMessage) -> None:
        """Cancel a job that this worker cannot run, if its schedule has been deleted."""
        if (name := schedule_of(message)) is None:
            return
        with suppress(SprawlError):  # The job is delivered again.
            try:
                await self._client.schedules().get(name)
            except NotFound:
                await self._client.cancel(message.id, subscription=message.topic)

    async def _synchronize_one(self, name: str, now_s: float) -> None:
        schedules, wanted = self._client.schedules(), self._definitions.get(name)
        try:
            confirmation = (await schedules.get(name)).headers.get(CONFIRMED_HEADER, "")
        except NotFound:
            if wanted is None:
                return
            confirmation = "0"
        time_text, _, digest = confirmation.partition(" ")
        if not time_text.isdecimal():
            if name in self._unapplied:
                _log.warning("Keeping the schedule %s, which was not written by a worker", name)
        elif wanted is None:
            if now_s - int(time_text) >= UNCONFIRMED_S_MAX:
                _log.warning("Deleting the schedule %s, which no worker has in its code", name)
                with suppress(NotFound):
                    await schedules.delete(name)
        elif now_s - int(time_text) >= self._rewrite_age_s(name, digest) or (
            digest != wanted.digest and name in self._unapplied
        ):
            await schedules.put(name, topic=wanted.topic, **wanted.to_options(now_s))
        self._unapplied.discard(name)

    def _rewrite_age_s(self, name: str, digest: str) -> float:
        """Return the age of a confirmation at which this worker writes a schedule again."""
        return CONFIRM_INTERVAL_S if digest == self._definitions[name].digest else UNCONFIRMED_S_MAX


def schedule_of(message: LeasedMessage) -> str | None:
    """Return the name of the task schedule that has published a job, unless it was redriven."""
    for name, _ in message.raw_headers:
        if name == _RAW_CONFIRMED_HEADER and message.job_id == message.id:
            return message.headers.get("schedule-name")
    return None
