"""Choose the windows and the compression of each build. No I/O, no clock.

A build's manifest and topics object can be as large as the messages of a small window, so small
windows are combined. A standalone node repeats its choice in a retry, because the retry must write
the same bytes to the same keys.

While the disk is filling and builds are limited by CPU, a build compresses only the values that
shrink well, if a merge will compress the others later. Neither choice applies to a window with an
open transaction or a short age limit.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from sprawl.cloud.plan.pipeline import LocalWindow
from sprawl.limits import DELETED_WINDOWS_MAX, MIB
from sprawl.system.clock import SECOND_NS

_COMBINED_BYTES_MAX: Final = 16 * MIB
# A window can be uploaded with an older one from this share of the upload age on.
_COMBINED_AGE_PERCENT_MIN: Final = 75
_DAY_NS: Final = 86_400 * SECOND_NS


class BuildSelector:
    """Selects builds for ``UploadPlanner``. ``age_ns`` is the age at which a window is due."""

    def __init__(self, age_ns: int) -> None:
        self._age_ns: Final = age_ns
        self._fixed_builds: Final[dict[LocalWindow, LocalWindow]] = {}

    def fix_build(self, window: LocalWindow, build: LocalWindow) -> None:
        """Always select ``build`` for ``window``."""
        self._fixed_builds[window] = build

    def forget(self, windows: Iterable[LocalWindow]) -> None:
        """Forget deleted windows."""
        for window in windows:
            self._fixed_builds.pop(window, None)

    def select(
        self, waiting: Sequence[LocalWindow], now_ns: int, *, is_cpu_bound: bool, is_replica: bool
    ) -> LocalWindow:
        """Return the build of the first of the ``waiting`` windows, which is due."""
        if (build := self._fixed_builds.get(waiting[0])) is not None:
            return build
        windows = self._find_combinable(waiting, now_ns)
        build = replace(
            windows[0],
            end_lsn=windows[-1].end_lsn,
            newest_ns=max(one.newest_ns for one in windows),
            is_combined=len(windows) > 1,
            compresses_lightly=is_cpu_bound,
        )
        for window in windows:
            # A replica's retry has new keys. Alone, a window that fails blocks no earlier one.
            self.fix_build(window, window if is_replica else build)
        return build

    def _find_combinable(self, waiting: Sequence[LocalWindow], now_ns: int) -> list[LocalWindow]:
        """Return the first window and its small successors of the same day that are almost due."""
        first, age_min_ns = waiting[0], self._age_ns * _COMBINED_AGE_PERCENT_MIN // 100
        windows = [first]
        # Retention has to delete all windows of an unfinished build at once.
        for previous, window in pairwise(waiting[:DELETED_WINDOWS_MAX]):
            if (
                not age_min_ns <= now_ns - window.newest_ns < self._age_ns
                or window in self._fixed_builds
                or window.first_lsn != previous.end_lsn
                or window.end_lsn - first.first_lsn > _COMBINED_BYTES_MAX
                or window.oldest_ns // _DAY_NS != first.oldest_ns // _DAY_NS
            ):
                break
            windows.append(window)
        return windows
