"""A node with a stale disk that kills itself after the resync step named by ``CRASH_AFTER_STEP``."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from sprawl.cli.node import main
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.node import directory

STEPS: Final[dict[str, tuple[object, str]]] = {
    "noted": (directory.Directory, "schedule_resync"),
    "half set aside": (Path, "rename"),
    "set aside": (directory, "_archive_data"),
    "signed anew": (directory.Directory, "record_start"),
    "introduced": (RaftGroup, "save_join_response"),
    "taken in": (directory.Directory, "finish_resync"),
}


def _fatal(step: Callable[..., object]) -> Callable[..., None]:
    def last(*arguments: Any, **named: Any) -> None:
        step(*arguments, **named)
        os.kill(os.getpid(), signal.SIGKILL)

    return last


if __name__ == "__main__":
    owner, name = STEPS[os.environ["STUMBLES"]]
    setattr(owner, name, _fatal(getattr(owner, name)))
    raise SystemExit(main())
