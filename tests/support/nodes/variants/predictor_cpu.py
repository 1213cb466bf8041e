"""Measure the CPU time that the predictor's periodic work takes on a node's event loop."""

import inspect
import time
import types
from collections.abc import Callable, Coroutine, Generator
from pathlib import Path
from typing import Any, Final

from sprawl.predictor.capacity.monitor import CapacityMonitor
from sprawl.predictor.predictor import Predictor
from sprawl.predictor.slots import SlotForecasts

# None of these calls another.
_ENTRY_POINTS: Final = (
    (Predictor, "observe"),
    (Predictor, "tick"),
    (CapacityMonitor, "run"),
    (SlotForecasts, "add"),
    (SlotForecasts, "run"),
)


class CpuTimer:
    """Sums the CPU time of functions, excluding the time for which coroutines are suspended."""

    def __init__(self) -> None:
        self.total_s = 0.0

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a timed version of a function or coroutine function."""

        async def timed_coroutine(*args: object) -> object:
            return await self._drive(function(*args))

        def timed(*args: object) -> object:
            start_s = time.thread_time()
            try:
                return function(*args)
            finally:
                self.total_s += time.thread_time() - start_s

        return timed_coroutine if inspect.iscoroutinefunction(function) else timed

    @types.coroutine
    def _drive(self, coroutine: Coroutine[Any, Any, object]) -> Generator[Any, Any, object]:
        send, throw = self.wrap(coroutine.send), self.wrap(coroutine.throw)
        try:
            awaited = send(None)
            while True:
                try:
                    yield awaited
                except BaseException as error:  # noqa: BLE001 # The coroutine handles it.
                    awaited = throw(error)
                else:
                    awaited = send(None)
        except StopIteration as result:
            return result.value

    def save(self, path: Path) -> None:
        """Write the total atomically."""
        temporary = path.with_suffix(".tmp")
        temporary.write_text(str(self.total_s))
        temporary.replace(path)


def time_predictor() -> CpuTimer:
    """Start timing the predictor in this process."""
    timer = CpuTimer()
    for owner, name in _ENTRY_POINTS:
        setattr(owner, name, timer.wrap(getattr(owner, name)))
    return timer
