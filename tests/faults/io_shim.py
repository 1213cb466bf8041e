"""Compile ``io_shim.c``, which injects faults into native file I/O through ``LD_PRELOAD``.

The commit loop is native code, so Python cannot patch it. To the node, a skipped system call is
the same as a missing one, and the product needs no switch for it.
"""

import subprocess
from pathlib import Path
from typing import Final, Literal, NamedTuple

_SOURCE: Final = Path(__file__).with_suffix(".c")

JOURNAL: Final = "*/log/journal"
LOG_FILES: Final = "*/log/files/*[0-9]"
UNFINISHED_FILES: Final = "*/log/files/*.spare"
FILES_FOLDER: Final = "*/log/files"
LMDB: Final = "*/log/data.mdb"


class IoFault(NamedTuple):
    """A fault, and the pattern of the paths that it applies to."""

    action: Literal[
        "skip-sync",
        "slow-sync",
        "ignore-sync-error",
        "skip-some-writes",
        "skip-end-marker",
    ]
    path: str

    def build_environment(self, folder: Path) -> dict[str, str]:
        """Compile the library into ``folder``, and return the variables that activate the fault."""
        library = folder / "io_shim.so"
        if not library.exists():
            subprocess.run(
                ["cc", "-std=gnu23", "-shared", "-fPIC", "-o", library, _SOURCE], check=True
            )
        return {"LD_PRELOAD": str(library), "IO_SHIM_FAULT": self.action, "IO_SHIM_PATH": self.path}
