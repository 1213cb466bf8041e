"""What the node asks of its own process: descriptors, a quiet garbage collector, another start.

In: bounds. Out: a warning, or nothing. Invariant: called once, by the root.
"""

import gc
import os
import resource
import sys
from typing import Final, NoReturn

START_AGAIN: Final = -1
"""What a node ends with, instead of a status, when the same command is to begin once more."""

# Descriptors beside those of clients: listeners, log, directory, worker pipes.
_OWN_FILES: Final = 256
# Allocations before the youngest generation is looked at: the loop makes few cycles, and each
# collection is a pause of everybody's.
_GC_THRESHOLDS: Final = (50_000, 20, 100)

# Seconds after which a thread has to let the loop go on; 5 ms by default, which publishes notice.
_SWITCH_S: Final = 0.0002


def raise_file_limit(connections_max: int) -> str:
    """Raises the soft limit of open files as far as needed; says so when that is not enough."""
    wanted = connections_max + _OWN_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return ""
    reached = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (reached, hard))
    except (OSError, ValueError):
        # macOS has a bound of its own below an infinite hard limit.
        reached = soft
    if reached >= wanted:
        return ""
    return (
        f"this process may open {reached} files, connectionsMax {connections_max} needs {wanted}; "
        "raise the limit with ulimit -n"
    )


def begin_again() -> NoReturn:
    """Begins the command of this process once more, in its place: whoever watches over it sees no end."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 # it is this program


def share_interpreter() -> None:
    """Has threads that compute give the interpreter back to the loop soon after it asks for it."""
    sys.setswitchinterval(_SWITCH_S)


def collect_rarely() -> None:
    """Makes collections rare; before the imports, which would have a hundred of them and leave next to nothing."""
    gc.set_threshold(*_GC_THRESHOLDS)


def keep_imports() -> None:
    """Puts what was imported out of the collector's sight without a look at it, which takes a fifteenth of a start."""
    gc.freeze()


def quiet_collector() -> None:
    """Puts what the start made out of the collector's sight, less its garbage."""
    gc.collect()
    gc.freeze()
