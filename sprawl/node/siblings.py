"""Warn when a node starts empty next to the data directory of a stopped node.

The default data directory is named after ``-bindPort``, so changing that port looks like data loss.
"""

import os
from contextlib import suppress
from pathlib import Path

import psutil

from sprawl.model import start_of
from sprawl.node.directory import LOCK_NAME, NODE_NAME, Directory


def sibling_warnings(directory: Directory) -> list[str]:
    """Return one warning per unused sibling directory, on the first start in ``directory``."""
    own, identity = directory.path, directory.identity
    if start_of(identity.boot_counter) != 1 or own.name != str(identity.bind_port):
        return []
    return [
        f"starting empty in {own}, but {sibling} holds the data of a stopped node; "
        f"to use that data, restart with -bindPort={sibling.name}"
        for sibling in sorted(own.parent.glob("[0-9]*"))
        if sibling != own and sibling.name.isdecimal() and _is_unused(sibling)
    ]


def _is_unused(path: Path) -> bool:
    if not os.access(path / NODE_NAME, os.R_OK):
        return False
    # Check the recorded pid: probing the lock could make a concurrent start of that node fail.
    with suppress(OSError, ValueError, OverflowError):
        pid = int((path / LOCK_NAME).read_bytes())
        # In a container, every start gets the same pid.
        return pid == os.getpid() or not psutil.pid_exists(pid)
    return True
