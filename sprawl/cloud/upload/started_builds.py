"""Let a standalone node repeat its interrupted builds with the same windows and compression."""

from typing import Final

from msgspec import msgpack

from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.pipeline import LocalWindow
from sprawl.log.checkpoint.build_records import BuildRecord, load_build_records
from sprawl.log.index.windows import Window


class StartedBuilds:
    """Stores each ``BuildRecord`` before the build's first object is uploaded."""

    def __init__(self, log: LocalLog) -> None:
        self._log: Final = log
        self._records: Final = {one.key: one for one in load_build_records(log.store.state)}
        self._startup_lsn: Final = log.windows.all[-1].end_lsn if log.windows.all else 0

    def may_be_interrupted(self, window: Window) -> bool:
        """Return whether a previous process may have begun an upload that this one must repeat."""
        return not self._log.disk.is_replica and window.first_lsn < self._startup_lsn

    def find(self, window: Window) -> BuildRecord | None:
        """Return the record that a previous process stored for a window's build."""
        records = self._records.values() if self.may_be_interrupted(window) else ()
        return next((one for one in records if one.includes(window)), None)

    async def mark_started(self, build: LocalWindow) -> None:
        """Record a build, unless it has the default options."""
        if build.is_combined or build.compresses_lightly:
            await self._store(build, is_committed=False)

    async def mark_committed(self, build: LocalWindow) -> None:
        """Record that the windows of a build may now be dropped one by one."""
        if build.is_combined:
            await self._store(build, is_committed=True)

    async def _store(self, build: LocalWindow, *, is_committed: bool) -> None:
        record = BuildRecord(
            first_lsn=build.first_lsn,
            end_lsn=build.end_lsn,
            newest_ns=build.newest_ns,
            is_combined=build.is_combined,
            compresses_lightly=build.compresses_lightly,
            is_committed=is_committed,
        )
        start_lsn = min([build.first_lsn, *(one.first_lsn for one in self._log.windows.all[:1])])
        obsolete = [key for key, one in self._records.items() if one.end_lsn <= start_lsn]
        await self._log.disk.put_states({record.key: msgpack.encode(record)}, obsolete)
        self._records[record.key] = record
        for key in obsolete:
            self._records.pop(key, None)
