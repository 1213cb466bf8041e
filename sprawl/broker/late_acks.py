"""Accept the late ack of a last attempt, by withdrawing the dead letter of its message.

The dead letter may be stored as soon as the lease expires. The owner therefore finds it by its
idempotency key, and marks it as purged in the redrive ledger. The original may be gone by then.

The ack stays stale if the search takes too long, or if the ledger is full. So does that of a
message which has already passed through two dead-letter topics, because other copies share the key
of its letter.
"""

import asyncio
from contextlib import suppress
from typing import Final

from msgspec import Struct

from sprawl._native import AckRequest
from sprawl.broker.dead_letters.redrive_manager import RedriveManager
from sprawl.broker.search.cluster_search import MessageSearch
from sprawl.broker.subscriptions.acks import Applied
from sprawl.broker.subscriptions.admin import flush_dead_letters
from sprawl.delivery.push.endpoint import Spawn
from sprawl.delivery.subscriptions.consumer import leader_lost
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import SprawlError

# No further search starts after this time, because clients repeat a request after three seconds.
_SEARCH_S_MAX: Final = 2
# See `native/delivery/src/delivery/subscription/acknowledge.rs`.
_LETTER_WITHDRAWN: Final = "withdrawn"


class LateAcks(Struct, frozen=True):
    """Completes the late acks that the progress of a partition has rejected."""

    delivery: Subscriptions
    search: MessageSearch
    redrives: RedriveManager
    spawn: Spawn

    def complete(self, name: str, request: AckRequest, applied: Applied) -> Applied:
        """Extend an applied command, so that a last attempt is ``ok`` once its letter is withdrawn."""
        live, (results, written) = self.delivery.table.get(name), applied
        if not (live.config.max_attempts and live.config.consumers_settle):
            return applied
        keys = live.native.dead_letter_keys(request, live.config.max_attempts)
        if all(results[index] == "ok" for index, _ in keys):
            return applied
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def finish() -> None:
            error: SprawlError | None = leader_lost()
            try:
                if written is not None:
                    await asyncio.shield(written)
                # The other acks have taken effect, so a failure here only leaves these stale.
                with suppress(SprawlError):
                    stale = {key: index for index, key in keys if results[index] == "stale"}
                    withdrawn = await self._withdraw(live, stale)
                    if withdrawn:
                        await self._record_outcomes(
                            live, request.select(withdrawn, _LETTER_WITHDRAWN)
                        )
                    for index in withdrawn:
                        results[index] = "ok"
                error = None
            except SprawlError as failure:
                error = failure
            finally:
                if error is None:
                    done.set_result(None)
                else:
                    done.set_exception(error)
                    # Mark the exception as retrieved in case there is no waiter.
                    done.exception()

        self.spawn("broker.late-acks", finish())
        return results, done

    async def _record_outcomes(self, live: LiveSubscription, request: AckRequest) -> None:
        """Have the partitions' leaders queue the outcomes of acks that they have rejected."""
        try:
            _, written = self.delivery.acks.apply_nowait(live.name, request)
            if written is not None:
                await asyncio.shield(written)
        except SprawlError:
            # With a history, an ack is confirmed only if it will have a record.
            if live.config.history:
                raise

    async def _withdraw(self, live: LiveSubscription, index_by_key: dict[str, int]) -> list[int]:
        """Withdraw the dead letters with these keys, and return the indexes of those that were."""
        if not index_by_key:
            return []
        # An unreachable leader must not affect the letters that are stored already.
        with suppress(SprawlError):
            await flush_dead_letters(self.delivery, live.name)
        loop, topics = asyncio.get_running_loop(), live.dead_letter_topics
        deadline_s = loop.time() + _SEARCH_S_MAX
        index_by_letter: dict[str, int] = {}
        for key, index in index_by_key.items():
            letter = await self.search.find_newest(key, lambda topic: topic in topics)
            headers = {} if letter is None else dict(letter.stored["headers"])
            if letter is not None and headers.get("dead-letter-cause") == "max_attempts":
                index_by_letter[letter.message_id] = index
            if loop.time() >= deadline_s:
                break
        if not index_by_letter:
            return []
        # An edit during the waits replaces the subscription, which has one runner at a time.
        current = self.delivery.table.get(live.name)
        if current.number != live.number:
            return []
        withdrawn = await self.redrives.runner(current).withdraw(index_by_letter)
        return [index_by_letter[letter_id] for letter_id in withdrawn]
