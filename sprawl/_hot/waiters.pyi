"""The requests of one node that wait for a reply or for the end of a job."""

import asyncio
from collections.abc import Hashable
from typing import Any

from typing_extensions import disjoint_base

@disjoint_base
class Waiters:
    """Futures by key. A reply's key is its topic and id, and a job's key is one of its ids."""

    @property
    def by_key(self) -> dict[Hashable, dict[asyncio.Future[Any], None]]: ...
    @property
    def histories(self) -> dict[str, asyncio.Task[None]]:
        """The task that follows each subscription's history. Its acks are not deferred meanwhile."""

    def add(self, key: Hashable, waiter: asyncio.Future[Any]) -> None: ...
    def remove(self, key: Hashable, waiter: asyncio.Future[Any]) -> None:
        """Remove a waiter, whether or not it is done."""

    def waiting_for(self, key: Hashable) -> list[asyncio.Future[Any]]:
        """Return the waiters of a key that are not done, oldest first."""
