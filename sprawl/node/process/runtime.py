"""Process-wide operations: interpreter tuning and in-place restart."""

import gc
import os
import sys
from typing import Final, NoReturn

RESTART: Final = -1
"""Returned instead of an exit status when the process should restart."""

# Collect rarely: the event loop creates few cycles, and every collection pauses all requests.
# A steady node has a young collection only every few minutes, so the older generations must follow
# soon. CPython still waits with a full collection until the survivors have grown by a quarter.
_GC_THRESHOLDS: Final = (50_000, 2, 2)

# The GIL switch interval. The default of 5 ms adds noticeable publish latency.
_SWITCH_S: Final = 0.0002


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
