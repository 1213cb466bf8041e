"""A node with a stale disk that kills itself after the resync step named by ``CRASH_AFTER_STEP``."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from sprawl.cli.node import main
from sprawl.cluster.membership.raft_group import RaftGroup
from sprawl.node.data import directory

STEPS: Final[dict[str, tuple[object, str]]] = {
    "scheduled": (directory.Directory, "schedule_resync"),
    "half archived": (Path, "rename"),
    "archived": (directory, "_archive_data"),
    "start recorded": (directory.Directory, "record_start"),
    "join response saved": (RaftGroup, "save_join_response"),
    "finished": (directory.Directory, "finish_resync"),
}


def _fatal(step: Callable[..., object]) -> Callable[..., None]:
    def last(*arguments: Any, **named: Any) -> None:
        step(*arguments, **named)
        os.kill(os.getpid(), signal.SIGKILL)

    return last


if __name__ == "__main__":
    owner, name = STEPS[os.environ["CRASH_AFTER_STEP"]]
    setattr(owner, name, _fatal(getattr(owner, name)))
    raise SystemExit(main())
