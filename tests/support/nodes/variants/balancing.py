"""A node with faster balancing timers, which reloads the predictor's history on a signal.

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
from sprawl.predictor.storage import write_atomically
from tests.support.nodes.variants.timers import set_constant, tolerate_stalls

_RELOAD_SIGNAL: Final = signal.SIGURG


def load_history(pid: int, data_dir: Path, files: dict[str, bytes]) -> None:
    """Give a running node these predictor files, as if it had recorded them."""
    for name, data in files.items():
        write_atomically(data_dir / "predict" / name, data)
    os.kill(pid, _RELOAD_SIGNAL)


def _reload_on_signal() -> None:
    run = Predictor.run

    async def run_and_reload(self: Predictor) -> None:
        async with asyncio.TaskGroup() as tasks:
            asyncio.get_running_loop().add_signal_handler(
                _RELOAD_SIGNAL, lambda: tasks.create_task(self.restore())
            )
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
    _reload_on_signal()
    raise SystemExit(main())
