"""A node with faster balancing timers, which loads history and reports CPU time on signals.

``BALANCING_SPEED`` divides the timers and the minute of slot forecasts, and must divide 60.
``BALANCING_DISABLED`` turns automatic balancing off.
"""

import asyncio
import math
import os
import signal
from pathlib import Path
from typing import Final

from sprawl import limits
from sprawl.cli.node import main
from sprawl.predictor.predictor import Predictor
from sprawl.predictor.storage import write_file
from tests.support.nodes.variants.predictor_cpu import time_predictor
from tests.support.nodes.variants.timers import set_constant, tolerate_stalls

_RELOAD_SIGNAL: Final = signal.SIGURG
_REPORT_SIGNAL: Final = signal.SIGWINCH
_REPORT_FILE: Final = "cpu-seconds"


def load_history(pid: int, data_dir: Path, files: dict[str, bytes]) -> None:
    """Give a running node these predictor files, as if it had recorded them."""
    for name, data in files.items():
        write_file(data_dir / "predict" / name, data)
    os.kill(pid, _RELOAD_SIGNAL)


def request_cpu_report(pid: int, data_dir: Path) -> Path:
    """Ask for the predictor's CPU time on the event loop. Return the file that will contain it."""
    path = data_dir / "predict" / _REPORT_FILE
    path.unlink(missing_ok=True)
    os.kill(pid, _REPORT_SIGNAL)
    return path


def _handle_signals() -> None:
    run, timer = Predictor.run, time_predictor()

    async def run_and_reload(self: Predictor) -> None:
        async with asyncio.TaskGroup() as tasks:
            loop = asyncio.get_running_loop()
            loop.add_signal_handler(_REPORT_SIGNAL, timer.save, self._folder / _REPORT_FILE)
            loop.add_signal_handler(_RELOAD_SIGNAL, lambda: tasks.create_task(self.restore()))
            await run(self)

    Predictor.run = run_and_reload  # type: ignore[method-assign]


if __name__ == "__main__":
    speed = int(os.environ["BALANCING_SPEED"])
    for timer in ("CHECK", "SUSTAINED", "STEP", "COOLDOWN", "FORCED"):
        set_constant(f"limits.BALANCE_{timer}_S", getattr(limits, f"BALANCE_{timer}_S") / speed)
    set_constant("predictor.slots.MINUTE", 60 // speed)
    if os.environ.get("BALANCING_DISABLED"):
        set_constant("limits.BALANCE_UTILIZATION_PERCENT_MIN", math.inf)
    tolerate_stalls()
    _handle_signals()
    raise SystemExit(main())
