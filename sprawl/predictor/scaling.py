"""Thresholds and advice of one node: the file, the machine, and the advisor together.

In: settings, a file of thresholds, forecasts. Out: advice, thresholds. Invariants: a file that cannot be used
changes nothing and is told of; it is read again when it has changed.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import orjson
import psutil

from sprawl.errors import InvalidRequest, NotFound, SprawlError, Unavailable
from sprawl.limits import SETTINGS_FILE_BYTES_MAX
from sprawl.metrics.capacity import Capacity
from sprawl.predictor.advice import Advisor
from sprawl.predictor.thresholds import Thresholds, Value
from sprawl.text import decode_file

_log: Final = logging.getLogger("sprawl.predictor")
_MEGABYTE: Final = 1_000_000


class Scaling:
    """``file`` is None when none was named; it is looked at every ``reload_s`` seconds."""

    def __init__(
        self,
        given: Mapping[str, Value],
        source: str,
        *,
        file: Path | None,
        reload_s: float,
        now_ns: Callable[[], int],
    ) -> None:
        found = detected()
        self._has_network_speed = "max_network_mb" in found
        self.thresholds: Final = Thresholds({**found, **given}, source, now_ns())
        self.advisor: Final = Advisor(self.thresholds)
        self._file = file
        self._reload_s = reload_s
        self._now_ns = now_ns
        self._seen: tuple[int, int] | None = None

    async def reload(self) -> None:
        """Reads the file now. NotFound without one, InvalidRequest when it cannot be used."""
        if self._file is None:
            raise NotFound("there is no thresholds file: name one with SPRAWL_AI_CONFIG_FILE")
        try:
            self._seen, data = await asyncio.to_thread(_read, self._file)
        except FileNotFoundError as error:
            raise NotFound(f"the thresholds file {self._file} is not there") from error
        except OSError as error:
            raise Unavailable(f"{self._file} cannot be read: {error.strerror}") from error
        try:
            members = orjson.loads(decode_file(data))
        except (orjson.JSONDecodeError, UnicodeDecodeError) as error:
            raise InvalidRequest(f"{self._file}: {error}", code="bad_json") from error
        if not isinstance(members, dict):
            raise InvalidRequest(f"{self._file} holds no JSON object", code="bad_json")
        for name in self.thresholds.take_file(members, self._now_ns()):
            _log.warning("%s: unknown threshold %s has no effect", self._file, name[:64])

    async def follow(self) -> None:
        """Reads the file whenever it has changed, until it is cancelled."""
        if self._file is None:
            return
        told = ""
        while True:
            try:
                if await asyncio.to_thread(_state, self._file) != self._seen or self._seen is None:
                    await self.reload()
                    told = ""
            except SprawlError as error:
                if error.detail != told:
                    _log.warning("the thresholds stay as they are: %s", error.detail)
                told = error.detail
            await asyncio.sleep(self._reload_s)

    def calibrate(self, network: Sequence[float]) -> None:
        """Where the machine does not say how fast its network is: bytes/s of the last seconds.

        The highest rate is taken for ``network_fallback_ratio`` of what there is.
        """
        if self._has_network_speed:
            return
        highest = max((rate for rate in network if rate >= 0), default=0.0)
        ratio = max(self.thresholds.number("network_fallback_ratio"), 0.01)
        self.thresholds.detect("max_network_mb", max(highest / ratio / _MEGABYTE, 1.0))


def detected() -> dict[str, Value]:
    """What the machine says about itself; nothing about a network that does not tell its speed."""
    capacity = Capacity()
    found: dict[str, Value] = {
        "max_cpu_cores": math.ceil(capacity.cpu_cores()),
        "max_memory_gb": round(capacity.memory_bytes() / 2**30, 3),
    }
    speeds = [nic.speed for name, nic in psutil.net_if_stats().items() if nic.isup and name != "lo"]
    if megabits := max(speeds, default=0):
        found["max_network_mb"] = megabits / 8
    return found


def _state(path: Path) -> tuple[int, int] | None:
    """What changes when the file does; None when it is not there."""
    try:
        found = path.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_size


def _read(path: Path) -> tuple[tuple[int, int] | None, bytes]:
    with path.open("rb") as file:
        data = file.read(SETTINGS_FILE_BYTES_MAX + 1)
    if len(data) > SETTINGS_FILE_BYTES_MAX:
        raise InvalidRequest(f"{path} exceeds settings_file_bytes_max {SETTINGS_FILE_BYTES_MAX}")
    return _state(path), data
