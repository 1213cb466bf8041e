"""A node that kills itself after appending an upload's manifest records, before applying them."""

import os
import signal
import sys
from typing import Any
from unittest import mock

from sprawl.cli.node import main
from sprawl.cloud.commit.manifest_log import ManifestLog


async def _die(*_: Any) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


# Unlike an assignment, this fails if the method is renamed.
mock.patch.object(ManifestLog, "_apply_to_catalogue", _die).start()

if __name__ == "__main__":
    sys.exit(main())
