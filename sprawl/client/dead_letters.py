"""List, redrive and purge the dead letters of a subscription."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Final, Literal, TypedDict, Unpack
from urllib.parse import urlencode

import msgspec

from sprawl.client.admin_requests import decode_result
from sprawl.client.caller import Caller
from sprawl.client.effects import Result
from sprawl.client.http import Request
from sprawl.client.message import Message, Wire, members_of
from sprawl.client.subscriptions import path_of
from sprawl.client.validation import encode_json
from sprawl.errors import Conflict

_POLL_S: Final = 0.25
_PAGE_MESSAGES: Final = 1_000


class JobOptions(TypedDict, total=False):
    """Options of a redrive or purge. A dead letter must meet all given conditions.

    Attributes:
        ids: Ids of dead letters, or any ids of their jobs, such as idempotency keys.
        topic: Topic of the original message.
        key: Message key.
        cause: Why the message was dead-lettered.
        headers: Header values, which may include ``dead-letter-reason`` or ``sprawl-task``.
        limit: Maximum number of dead letters.
        rate: Maximum dead letters per second.
    """

    ids: Sequence[str]
    topic: str
    key: str
    cause: Literal["terminated", "max_attempts"]
    headers: Mapping[str, str]
    limit: int
    rate: float


class DeadLetterJob(Result, frozen=True):
    """The progress of a redrive or purge, which runs on the server.

    Attributes:
        action: ``redrive`` or ``purge``.
        state: ``running``, ``done``, ``cancelled`` or ``failed``.
        messages: Dead letters redriven or purged so far.
        scanned: Offsets of the dead-letter topic examined so far, out of ``total``.
        error: Why the job failed, or the error that it is retrying.
    """

    id: str
    action: str
    state: str
    messages: int
    scanned: int
    total: int
    started: str
    finished: str | None = None
    error: str | None = None


class _Page(msgspec.Struct, frozen=True):
    topic: str
    messages: list[Wire]
    cursor: str | None
    up_to_date: bool


class DeadLetters:
    """The dead letters of one subscription, returned by ``Client.dead_letters``.

    Every method raises ``NotFound`` if the subscription does not exist.
    """

    def __init__(self, caller: Caller, subscription: str) -> None:
        self._caller = caller
        self._path = path_of(subscription)

    async def list(
        self, from_: str = "earliest", *, task: str | None = None
    ) -> AsyncIterator[Message]:
        """List the dead letters that were neither redriven nor purged.

        Args:
            from_: Start position, as in ``Client.read``.
            task: List only the dead letters of this task.

        Yields:
            Messages as they are stored in the dead-letter topic, without decryption.
        """
        filters = {} if task is None else {"task": task}
        while True:
            query = urlencode({"from": from_, "limit": _PAGE_MESSAGES, **filters})
            page = await self._call(Request("GET", f"{self._path}/dead-letters?{query}"), _Page)
            for wire in page.messages:
                yield Message(**members_of(wire, page.topic))
            if page.up_to_date:
                return
            from_ = f"cursor:{page.cursor}"

    async def redrive(self, *, wait: bool = True, **options: Unpack[JobOptions]) -> DeadLetterJob:
        """Deliver dead letters again, to this subscription only and with fresh attempts.

        Args:
            wait: Return when the job has ended, instead of when it has started.
            **options: See ``JobOptions``. The default is all dead letters.

        Returns:
            The job. Check its ``state``.

        Raises:
            Conflict: A job with other options is running.
        """
        return await self._start_job("redrive", options, wait=wait)

    async def purge(
        self, *, wait: bool = True, dry_run: bool = False, **options: Unpack[JobOptions]
    ) -> DeadLetterJob:
        """Discard dead letters permanently. The other arguments are as for ``redrive``.

        With ``dry_run``, no job starts: the result has an empty ``id``, and only its ``effects`` and
        the sum of their ``messages`` are meaningful.
        """
        if not dry_run:
            return await self._start_job("purge-dead-letters", options, wait=wait)
        request = self._job_request("purge-dead-letters?dry_run=true", options)
        preview = await self._call(request, Result)
        messages = sum(effect.messages or 0 for effect in preview.effects)
        fields = msgspec.structs.asdict(preview)
        return DeadLetterJob("", "purge", "done", messages, 0, 0, "", **fields)

    async def status(self) -> DeadLetterJob:
        """Return the latest redrive or purge. Raises ``NotFound`` if there was none."""
        return await self._call(Request("GET", f"{self._path}:redrive"), DeadLetterJob)

    async def cancel(self) -> DeadLetterJob:
        """Stop the latest job and return it. Dead letters that it has handled stay handled."""
        return await self._call(Request("DELETE", f"{self._path}:redrive"), DeadLetterJob)

    async def poll(self, job: DeadLetterJob) -> DeadLetterJob:
        """Wait briefly and return a job's new progress. Raises ``Conflict`` if it was replaced."""
        await asyncio.sleep(_POLL_S)
        if (latest := await self.status()).id != job.id:
            detail = f"job {job.id} has ended, and job {latest.id} has replaced its result"
            raise Conflict(detail, code="subscription_conflict")
        return latest

    async def _start_job(self, verb: str, options: JobOptions, *, wait: bool) -> DeadLetterJob:
        job = await self._call(self._job_request(verb, options), DeadLetterJob)
        while wait and job.state == "running":
            job = await self.poll(job)
        return job

    def _job_request(self, verb: str, options: JobOptions) -> Request:
        conditions = dict(options)
        limits = {name: conditions.pop(name) for name in ("limit", "rate") if name in conditions}
        body = encode_json({"id": secrets.token_hex(8), "filter": conditions, **limits})
        return Request(
            "POST", f"{self._path}:{verb}", (("Content-Type", "application/json"),), body
        )

    async def _call[T](self, request: Request, model: type[T]) -> T:
        return decode_result(await self._caller.call_alone(request), model, "dead-letter")
