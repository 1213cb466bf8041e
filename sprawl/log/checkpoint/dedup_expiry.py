"""Delete deduplication checkpoints when they expire, and trim those that stay for long.

A checkpoint is kept for the longest deduplication window of any topic, and while an older job id is
needed. Without trimming, one such topic or job would keep the keys of all others on disk.
"""

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from itertools import batched
from typing import Final

from sprawl._native import Engine
from sprawl.errors import LogDamaged
from sprawl.limits import DEDUP_VALUES_PUT_MAX
from sprawl.log.checkpoint.records import DedupState, list_dedup_states
from sprawl.log.store.committer import Committer
from sprawl.log.store.index_store import Section
from sprawl.log.store.read_pool import RunInPool
from sprawl.log.store.state_store import StateStore
from sprawl.system.clock import SECOND_NS

_log: Final = logging.getLogger("sprawl.log")
# A checkpoint is trimmed at this age, just after the default window, and whenever its age doubles.
_FIRST_TRIM_AGE_NS: Final = 630 * SECOND_NS
# No further checkpoint is trimmed in a round that has read this many values.
_TRIMMED_VALUES_MAX: Final = 512
# The pause after a round that found no checkpoint.
_IDLE_NS: Final = 5 * SECOND_NS


class DedupExpiry:
    """Frees the disk space of expired idempotency keys and producer sequences."""

    def __init__(
        self, store: StateStore, engine: Engine, committer: Committer, run: RunInPool
    ) -> None:
        self._store: Final = store
        self._engine: Final = engine
        self._committer: Final = committer
        self._run_in_pool: Final = run
        self._next_trim_age_ns: dict[DedupState, int] = {}
        self._idle_until_ns = 0

    async def run(self, now_ns: int) -> None:
        """Run one round. Nothing else may rewrite checkpoints meanwhile."""
        if now_ns < self._idle_until_ns:
            return
        since_ns = self._engine.dedup.remembered_since(now_ns)
        checkpoints = await self._run_in_pool(partial(list_dedup_states, self._store))
        if not checkpoints:
            self._idle_until_ns = now_ns + _IDLE_NS
        expired = [one for one in checkpoints if one.newest_ns < since_ns]
        if expired:
            await self._committer.put_states({}, await self._names_of(expired))
        ages = self._next_trim_age_ns = {
            one: self._next_trim_age_ns.get(one, _FIRST_TRIM_AGE_NS)
            for one in checkpoints
            if one.section == Section.KEYS and one.newest_ns >= since_ns
        }
        values_count = 0
        for one, age_ns in ages.items():
            if values_count < _TRIMMED_VALUES_MAX and self._has_age(one, age_ns, now_ns):
                while self._has_age(one, ages[one], now_ns):
                    ages[one] *= 2
                names = await self._names_of([one])
                values_count += len(names)
                for batch in batched(names, DEDUP_VALUES_PUT_MAX, strict=False):
                    try:
                        await self._trim(batch, now_ns)
                    except LogDamaged as error:
                        # Keep the records, so that their keys are not taken for new ones.
                        _log.warning("cannot trim a deduplication checkpoint: %s", error.detail)

    async def _names_of(self, checkpoints: Sequence[DedupState]) -> list[bytes]:
        return await self._run_in_pool(
            lambda: [name for one in checkpoints for name in self._store.names(one.prefix)]
        )

    def _has_age(self, checkpoint: DedupState, age_ns: int, now_ns: int) -> bool:
        newest_ns = checkpoint.newest_ns
        return self._engine.clock.kept_until(newest_ns, newest_ns + age_ns) <= now_ns

    async def _trim(self, names: Sequence[bytes], now_ns: int) -> None:
        states, deletes = {}, []
        for name, value in await self._run_in_pool(partial(self._read, names)):
            if (kept := self._engine.dedup.without_expired_keys(value, now_ns)) is None:
                deletes.append(name)
            elif len(kept) < len(value):
                states[name] = kept
            await asyncio.sleep(0)
        if states or deletes:
            await self._committer.put_states(states, deletes)

    def _read(self, names: Sequence[bytes]) -> list[tuple[bytes, bytes]]:
        return [(name, value) for name in names if (value := self._store.get(name))]
