"""Measure disk usage, and tell the engine at which log position to reject publishes."""

import logging
import sys
from typing import Final

from sprawl.limits import (
    CATALOGUE_DISK_PERCENT,
    DISK_AHEAD_PERCENT,
    DISK_CLEAN_PERCENT,
    DISK_DROP_PERCENT,
    DISK_HISTORY_PERCENT,
    DISK_REJECT_PERCENT,
    DISK_RESERVE_PERCENT,
    DISK_WARN_PERCENT,
    HISTORY_DISK_PERCENT,
    HISTORY_DISK_PERCENT_MIN,
)
from sprawl.log.open_log import OpenLog

_log: Final = logging.getLogger("sprawl.log")


class DiskLimit:
    """The usage of one log relative to ``configured_bytes``, or to its file system if that is 0.

    Between measurements, usage is estimated from the growth of the log.
    """

    def __init__(self, log: OpenLog, configured_bytes: int) -> None:
        self.is_out_of_space = False
        """Whether all publishes are rejected because the file system is nearly full.

        Reaching a configured limit does not count, since other nodes have the same limit.
        """
        self.percent = 0.0
        """The usage that was left after the last attempt to free space."""
        # The size of the cloud catalogue beyond its share of the limit, at the last measurement.
        self._catalogue_excess_bytes = 0
        self.tier_name: Final = "memory" if log.store.is_volatile else "disk"
        self._log: Final = log
        self._engine: Final = log.engine
        self._configured_bytes: Final = configured_bytes
        self.is_configured: Final = configured_bytes > 0
        self._logged_state = "ok"
        self._has_warned_of_catalogue = False
        # The file system capacity available to the log at the last measurement.
        self._capacity_bytes = 1
        self._is_map_nearly_full = False
        # The used bytes and the end of the stored log at the last measurement.
        self.used_bytes, self._stored_lsn = self._measure_usage()
        self._set_rejection_lsns(*self._rejection_lsns())

    @property
    def bytes_max(self) -> int:
        """The configured size limit or, without one, the available file system capacity."""
        return self._configured_bytes or self._capacity_bytes

    @property
    def state(self) -> str:
        """Disk usage relative to the size limit: ``ok``, ``warning`` or ``refusing``."""
        head_lsn = self._engine.head_lsn()
        if head_lsn >= self._reject_lsn:
            return "refusing"
        return "warning" if head_lsn >= self._lsn_at_usage_percent(DISK_WARN_PERCENT) else "ok"

    @property
    def headroom_bytes(self) -> int:
        """How much the log can grow before publishes are rejected."""
        return max(0, self._reject_lsn - self._engine.head_lsn())

    def describe_large_catalogue(self) -> str:
        """Return a warning if the cloud catalogue exceeds its share of the limit, or else ""."""
        if not (excess_bytes := self._catalogue_excess_bytes):
            return ""
        return (
            f"the bucket's index exceeds {CATALOGUE_DISK_PERCENT}% of -diskMaxSize by "
            f"{excess_bytes} bytes, which leave that much less space for messages"
        )

    def are_windows_frozen(self, end_lsn: int = sys.maxsize) -> bool:
        """Return True if the windows up to ``end_lsn`` must not change.

        That is so while they are pinned and space is sufficient, or while a backup holds one of them.
        """
        pins = self._log.pins
        if (held_lsn := pins.held_lsn()) is not None and held_lsn < end_lsn:
            return True
        return pins.is_pinned() and self.state == "ok"

    def shortfall_bytes(self, forecast_bytes: float) -> int:
        """Return by how much ``forecast_bytes`` more data would exceed the warning threshold.

        The result is negative if it fits. The forecast is capped at a fraction of the size limit.
        """
        forecast = min(int(forecast_bytes), self._configured_bytes * DISK_AHEAD_PERCENT // 100)
        return self._engine.head_lsn() + forecast - self._lsn_at_usage_percent(DISK_WARN_PERCENT)

    async def measure_percent(self) -> float:
        """Measure usage as a percentage of the size limit, including data not yet written."""
        self.used_bytes, self._stored_lsn = await self._log.pool.run(self._measure_usage)
        unwritten_bytes = max(0, self._engine.head_lsn() - self._stored_lsn)
        return 100 * (self.used_bytes + unwritten_bytes) / self.bytes_max

    async def grow_map_if_needed(self) -> None:
        """Enlarge LMDB's memory map if it was nearly full at the last measurement."""
        environment = self._log.store.environment
        if self._is_map_nearly_full:
            self._is_map_nearly_full = False
            await self._log.committer.execute(environment.grow_map)

    def apply(self, percent: float, *, can_discard: bool, awaits_seal: bool = False) -> None:
        """Accept or reject publishes, given the usage that is left after freeing space.

        ``can_discard`` means that windows could be dropped, so ``discard=old`` topics may continue.
        They also may with ``awaits_seal``, which means that no window could be tried yet.
        """
        reject_lsn, reject_all_lsn = self._rejection_lsns()
        self.percent, is_rejecting = percent, percent >= DISK_REJECT_PERCENT
        self.is_out_of_space = is_rejecting and not can_discard and not self._configured_bytes
        if is_rejecting:
            self._set_rejection_lsns(0, reject_all_lsn if can_discard or awaits_seal else 0)
            self._log_usage("refusing", percent)
        else:
            self._set_rejection_lsns(reject_lsn, reject_all_lsn)
            self._log_usage("warning" if percent >= DISK_WARN_PERCENT else "ok", percent)

    def _rejection_lsns(self) -> tuple[int, int]:
        """Return the positions at which ``discard=new`` topics and all topics reject publishes."""
        reject_lsn = self._lsn_at_usage_percent(DISK_REJECT_PERCENT)
        if self._log.frees_space_by_upload:
            return reject_lsn, reject_lsn
        return reject_lsn, self._lsn_at_usage_percent(DISK_DROP_PERCENT)

    def _set_rejection_lsns(self, reject_lsn: int, reject_all_lsn: int) -> None:
        self._reject_lsn = reject_lsn
        reserve_lsn = self._lsn_at_usage_percent(DISK_RESERVE_PERCENT)
        self._engine.storage.set_disk_limit_lsns(reject_lsn, reject_all_lsn, reserve_lsn)
        self._limit_outcomes()
        head_lsn = self._engine.head_lsn()
        checks = (
            *map(self._lsn_at_usage_percent, (DISK_WARN_PERCENT, DISK_CLEAN_PERCENT)),
            reject_lsn,
        )
        self.next_check_lsn = min((lsn for lsn in checks if lsn > head_lsn), default=sys.maxsize)
        """The position at which usage crosses its next threshold."""

    def _limit_outcomes(self) -> None:
        """Keep history records, and the outcomes that wait, from using the last space for publishes."""
        least_bytes = self.bytes_max * HISTORY_DISK_PERCENT_MIN // 100
        # A disk with `discard=old` topics stays nearly full, so each round admits some records.
        history_lsn = max(
            self._lsn_at_usage_percent(DISK_HISTORY_PERCENT),
            self._engine.head_lsn() + least_bytes // 2,
        )
        waiting_lsn = self._lsn_at_usage_percent(DISK_DROP_PERCENT)
        if self._log.store.is_volatile:
            # Being full is normal for a memory-only log.
            history_lsn = waiting_lsn = sys.maxsize
        waiting_bytes = least_bytes, self.bytes_max * HISTORY_DISK_PERCENT // 100
        self._engine.storage.set_outcome_limits(history_lsn, waiting_lsn, waiting_bytes)

    def _lsn_at_usage_percent(self, percent: int) -> int:
        """Return the log position at which usage reaches ``percent`` of the size limit."""
        return max(0, self._stored_lsn + self.bytes_max * percent // 100 - self.used_bytes)

    def _measure_usage(self) -> tuple[int, int]:
        # Read the end first, so that a concurrent write is counted twice rather than missed.
        end_lsn, store = self._log.stored_lsn(), self._log.store
        self._capacity_bytes = max(1, store.capacity_bytes())
        self._is_map_nearly_full = store.environment.is_map_nearly_full()
        self._catalogue_excess_bytes = self._measure_catalogue_excess()
        used_bytes = store.used_bytes()
        unwritten_bytes = max(0, self._engine.head_lsn() - end_lsn)
        store.limit_reclaimable_bytes(self.bytes_max - used_bytes - unwritten_bytes)
        return used_bytes, end_lsn

    def _measure_catalogue_excess(self) -> int:
        """Return the size of the cloud catalogue beyond its share of a configured limit."""
        if (catalogue := self._log.catalogue) is None or not self.is_configured:
            return 0
        share_bytes = self._configured_bytes * CATALOGUE_DISK_PERCENT // 100
        excess_bytes = max(0, catalogue.totals.local_bytes - share_bytes)
        if excess_bytes and not self._has_warned_of_catalogue:
            self._has_warned_of_catalogue = True
            _log.warning(
                "the index of the cloud tier needs more than %d %% of the disk limit of %d bytes, "
                "and uploads cannot free it: raise -diskMaxSize",
                CATALOGUE_DISK_PERCENT,
                self._configured_bytes,
            )
        return excess_bytes

    def _log_usage(self, state: str, percent: float) -> None:
        if state == self._logged_state:
            return
        previous, self._logged_state = self._logged_state, state
        if state == "refusing":
            _log.error(
                "the %s tier is at %.0f %% of %d bytes: publishes are rejected with 507, "
                "reads continue",
                self.tier_name,
                percent,
                self.bytes_max,
            )
        elif previous == "refusing":
            _log.warning("the %s tier has space again: accepting publishes", self.tier_name)
        elif state == "warning" and not self._log.store.is_volatile:
            _log.warning("the disk tier is at %.0f %% of %d bytes", percent, self.bytes_max)
