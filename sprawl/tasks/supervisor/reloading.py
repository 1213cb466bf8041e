"""Detect changes of the application's source files, for ``--reload``."""

import asyncio
import sys
import sysconfig
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Final

_POLL_S: Final = 0.3


class SourceFiles:
    """The imported files that are not installed libraries, and the files of the application's package.

    Args:
        application: The command's argument.
        error: The exception of a failed import, whose files are not among the imported ones.
        since_ns: When the import began.
    """

    def __init__(self, application: str, error: BaseException | None, since_ns: int) -> None:
        names = {
            vars(module).get("__file__")
            for module in list(sys.modules.values())
            if hasattr(module, "__dict__")
        }
        if error is not None:
            names |= {frame.filename for frame in traceback.extract_tb(error.__traceback__)}
            names.add(error.filename if isinstance(error, SyntaxError) else None)
        installed = tuple(sysconfig.get_path(kind) for kind in ("stdlib", "purelib", "platlib"))
        self._files = {Path(n) for n in names if isinstance(n, str) and not n.startswith(installed)}
        self._package = Path(application.partition(":")[0].partition(".")[0]).absolute()
        # A module whose import has failed may be missing a name from any neighbour.
        self._directories = {self._package.parent} if error is not None else set()
        self._files.add(self._package.with_suffix(".py"))
        self._times_ns = self._read_times()
        now_ns = time.time_ns()
        for path, changed_ns in self._times_ns.items():
            if since_ns < changed_ns <= now_ns:  # The import may have read the earlier version.
                self._times_ns[path] = 0

    async def wait_for_change(self) -> Path:
        """Return a file that was changed, added or removed."""
        while True:
            await asyncio.sleep(_POLL_S)
            times_ns = await asyncio.to_thread(self._read_times)
            if changed := times_ns.items() ^ self._times_ns.items():
                return min(changed)[0]

    def _read_times(self) -> dict[Path, int]:
        paths = {*self._files, *self._package.rglob("*.py")}
        paths.update(*(directory.glob("*.py") for directory in self._directories))
        times_ns = {}
        for path in paths:
            with suppress(OSError):
                times_ns[path] = path.stat().st_mtime_ns
        return times_ns
