"""A node that kills itself after appending an upload's manifest records, before applying them."""

import os
import signal
import sys
from typing import Any
from unittest import mock

from sprawl.cli.node import main
from sprawl.log.cloud.recorder import Recorder


async def _die(self: Recorder, recorded: Any, _ends: Any, epoch: int | None) -> None:
    await self._append(recorded, epoch)
    os.kill(os.getpid(), signal.SIGKILL)


# Unlike an assignment, this fails if the method is renamed.
mock.patch.object(Recorder, "_commit_batch", _die).start()

if __name__ == "__main__":
    sys.exit(main())
