"""Build ``preload.c``, and restart the interpreter with it and without other sources of chance."""

import ctypes
import hashlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
_SOURCE: Final = Path(__file__).with_suffix(".c")
_ADDR_NO_RANDOMIZE: Final = 0x0040000


def ensure_preloaded() -> None:
    """Replace this process with one that has the library, unless it already has."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "simulated_monotonic_ns"):
        return
    if sys.platform != "linux":
        raise SystemExit("the whole-node simulation needs Linux, for LD_PRELOAD")
    # The engine's hash tables take their seeds from addresses. Their order rarely changes a run,
    # so a sandbox that rejects this call is tolerated.
    libc.personality(_ADDR_NO_RANDOMIZE)
    environment = {
        "LD_PRELOAD": str(_build()),
        "PYTHONHASHSEED": "0",
        "PYTHONPATH": str(ROOT),
        "PATH": os.defpath,
        "LANG": "C.UTF-8",
        "TZ": "UTC",
    }
    os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], environment)


def variable(name: str) -> ctypes.c_int64:
    """Return a variable of the library."""
    return ctypes.c_int64.in_dll(ctypes.CDLL(None), name)


def _build() -> Path:
    digest = hashlib.sha256(_SOURCE.read_bytes()).hexdigest()[:12]
    library = ROOT / "build" / "simulation" / f"preload-{digest}.so"
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        partial = library.with_suffix(f".{os.getpid()}")
        subprocess.run(
            ["cc", "-std=gnu23", "-O2", "-shared", "-fPIC", "-o", partial, _SOURCE], check=True
        )
        partial.replace(library)
    return library
