"""Run the disk lookups of idempotency keys that publishes wait for."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final

from sprawl._native import KeySearch
from sprawl.log.open_log import OpenLog, log_task_failure


class KeyLookups:
    """Runs one search at a time, for all keys that were requested during the previous one."""

    def __init__(self, log: OpenLog) -> None:
        self.on_finished: Callable[[], None] = lambda: None
        """Called after each search, to retry the publishes that wait."""
        self._log: Final = log
        self._task: asyncio.Task[None] | None = None
        self._is_stopped = False

    def start(self) -> None:
        """Search for the requested keys, unless a search is in progress."""
        if self._is_stopped:
            return
        if (search := self._log.engine.dedup.begin_key_search(self._log.now_ns())) is not None:
            self._task = asyncio.create_task(self._run(search), name="log.look_up_keys")
            self._task.add_done_callback(log_task_failure)

    def cancel(self) -> None:
        """Abandon the search in progress at shutdown."""
        self._is_stopped = True
        if self._task is not None:
            self._task.cancel()

    async def _run(self, search: KeySearch) -> None:
        log, unread = self._log, search.sources()
        try:
            run = partial(log.key_sources.search, search, windows=log.windows)
            corrupt = await log.pool.run(partial(run, unread))
            unread = list(corrupt)
            if windows := list(filter(None, corrupt.values())):
                for window in windows:
                    await log.index_repair.rebuild(window)
                unread = list(await log.pool.run(partial(run, unread)))
        finally:
            for source in unread:
                search.fail(source)
            log.engine.dedup.finish_key_search(search, log.now_ns())
            self.on_finished()
        self.start()
