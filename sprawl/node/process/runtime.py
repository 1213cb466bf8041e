"""Process-wide operations: file limits, interpreter tuning and in-place restart."""

import gc
import os
import resource
import sys
from typing import Final, NoReturn

from sprawl.limits import PUSH_SHARED_CONNECTIONS_MAX, PUSH_SUBSCRIPTIONS_MAX

RESTART: Final = -1
"""Returned instead of an exit status when the process should restart."""

# Descriptors reserved for listeners, the log, the data directory and worker pipes.
_OWN_FILES: Final = 256
_WEBHOOK_FILES: Final = PUSH_SUBSCRIPTIONS_MAX + PUSH_SHARED_CONNECTIONS_MAX
# Collect rarely: the event loop creates few cycles, and every collection pauses all requests.
_GC_THRESHOLDS: Final = (50_000, 20, 100)

# The GIL switch interval. The default of 5 ms adds noticeable publish latency.
_SWITCH_S: Final = 0.0002


def raise_file_limit(connections_max: int) -> str:
    """Raise the soft open-file limit as needed. Return a warning if it is still too low."""
    wanted = connections_max + _WEBHOOK_FILES + _OWN_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return ""
    reached = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (reached, hard))
    except (OSError, ValueError):
        # macOS enforces a maximum even when the hard limit is infinite.
        reached = soft
    if reached >= wanted:
        return ""
    return (
        f"this process may open {reached} files, connectionsMax {connections_max} and webhooks "
        f"need {wanted}; raise the limit with ulimit -n"
    )


def restart_process() -> NoReturn:
    """Re-execute the current command in place, so that a supervisor sees no exit."""
    sys.stdout.flush()
    sys.stderr.flush()
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 # it is this program


def shorten_gil_interval() -> None:
    """Make CPU-bound threads release the GIL to the event loop sooner."""
    sys.setswitchinterval(_SWITCH_S)


def block_test_libraries() -> None:
    """Make ``import hypothesis`` fail in this process.

    If it is installed, the Kafka schema library registers test strategies for its types. That
    blocks the event loop for a second at the first Kafka request, and wastes memory.
    """
    sys.modules.setdefault("hypothesis", None)  # type: ignore[arg-type]


def collect_rarely() -> None:
    """Raise the GC thresholds. Call before imports, which trigger many useless collections."""
    gc.set_threshold(*_GC_THRESHOLDS)


def freeze_imports() -> None:
    """Exclude imported objects from GC. Collecting first would cost about 7% of startup time."""
    gc.freeze()


def freeze_startup_objects() -> None:
    """Collect startup garbage and exclude the survivors from future collections."""
    gc.collect()
    gc.freeze()
