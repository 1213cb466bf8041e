"""A node that kills itself after appending an upload's manifest records, before applying them."""

import os
import signal
import sys
from typing import Any

from sprawl.cli.node import main
from sprawl.log.cloud.recorder import Recorder


async def _die(self: Recorder, recorded: Any, _ends: Any, epoch: int | None) -> None:
    await self._append(recorded, epoch)
    os.kill(os.getpid(), signal.SIGKILL)


Recorder._settle = _die  # type: ignore[method-assign]

if __name__ == "__main__":
    sys.exit(main())
