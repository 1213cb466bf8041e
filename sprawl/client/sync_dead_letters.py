"""The blocking form of ``sprawl.client.dead_letters``, which documents the arguments."""

from collections.abc import Iterator
from typing import Unpack

from sprawl.client.background import BackgroundLoop
from sprawl.client.dead_letters import DeadLetterJob, JobOptions
from sprawl.client.dead_letters import DeadLetters as AsyncDeadLetters
from sprawl.client.message import Message


class DeadLetters:
    """The dead letters of one subscription, returned by ``Client.dead_letters``."""

    def __init__(self, loop: BackgroundLoop, letters: AsyncDeadLetters) -> None:
        self._loop = loop
        self._letters = letters

    def list(self, from_: str = "earliest") -> Iterator[Message]:
        """List the dead letters that were neither redriven nor purged."""
        return self._loop.each(self._letters.list(from_))

    def redrive(self, *, wait: bool = True, **options: Unpack[JobOptions]) -> DeadLetterJob:
        """Deliver dead letters again, to this subscription only and with fresh attempts."""
        return self._loop.call(self._letters.redrive(wait=wait, **options))

    def purge(self, *, wait: bool = True, **options: Unpack[JobOptions]) -> DeadLetterJob:
        """Discard dead letters permanently."""
        return self._loop.call(self._letters.purge(wait=wait, **options))

    def status(self) -> DeadLetterJob:
        """Return the latest redrive or purge."""
        return self._loop.call(self._letters.status())

    def cancel(self) -> DeadLetterJob:
        """Stop the latest job and return it."""
        return self._loop.call(self._letters.cancel())

    def poll(self, job: DeadLetterJob) -> DeadLetterJob:
        """Wait briefly and return a job's new progress."""
        return self._loop.call(self._letters.poll(job))
