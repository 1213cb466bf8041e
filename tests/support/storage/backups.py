"""Back up a ``Storage`` in the test process, and open the backup."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from sprawl.backup.archive import FORMAT, Manifest, commit, staging_directory
from sprawl.backup.base import BaseBackup
from sprawl.backup.client import BackupClient
from sprawl.backup.download import SlotDownload
from sprawl.backup.log_archive import load_log
from sprawl.backup.protocol import BackupRequest, Origin, Step
from sprawl.backup.server import BackupServer
from sprawl.cloud.tools.progress import Progress
from sprawl.log.store.boot_records import boot_state
from sprawl.log.store.journal import JOURNAL_NAME, make_journal
from sprawl.log.store.log_store import LogStore
from tests.support.storage.local import Storage

Hook = Callable[[BackupRequest], Awaitable[None]]


async def no_hook(_request: BackupRequest) -> None:
    pass


class DirectClient(BackupClient):
    """Calls a server on another thread's event loop, and runs ``before`` ahead of each step."""

    def __init__(self, server: BackupServer, before: Hook) -> None:
        super().__init__("", "n")
        self._server, self._before, self._loop = server, before, asyncio.get_running_loop()

    def call(self, response_type: Any, step: Step, **fields: Any) -> Any:
        async def run() -> bytes:
            request = BackupRequest(step, "session", node=self.node_id, **fields)
            await self._before(request)
            return await self._server.advance(request)

        response = asyncio.run_coroutine_threadsafe(run(), self._loop).result()
        return msgspec.msgpack.decode(response, type=response_type)


async def restored(
    source: Storage,
    directory: Path,
    before: Hook = no_hook,
    skipped: list[str] | None = None,
    base: Path | None = None,
) -> Storage:
    """Back up ``source`` into ``directory``, and open the result. ``base`` is an earlier one."""
    clock = source.tier.clock
    client = DirectClient(BackupServer(source.engine, source.tier, None), before)
    report = pytest.fail if skipped is None else skipped.append

    def download() -> None:
        backup, progress = directory / "archive", Progress(len, clock)
        earlier = base and BaseBackup(base / "archive", progress)
        with (
            staging_directory(backup) as staging,
            LogStore(staging, disk_bytes_max=0, is_new=True, clock=clock, name="scratch") as store,
        ):
            slots = SlotDownload([client], staging, store, progress, report)
            files, end_lsn = slots.run(0, earlier)
            manifest = Manifest(FORMAT, Origin("", "", ""), "", False, end_lsn, files, [])
            commit(staging, manifest)
        with LogStore(directory, disk_bytes_max=0, is_new=True, clock=clock) as store:
            load_log(backup, manifest, store, progress)
            make_journal(store.path / JOURNAL_NAME, 1)
            store.state.put(boot_state(1, end_lsn))

    await asyncio.to_thread(download)
    twin = Storage(directory, 2, source.now_ns, cloud_age_s=source.cloud_age_s)
    twin.open()
    return twin
