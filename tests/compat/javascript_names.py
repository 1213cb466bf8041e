"""List the JavaScript client's exports with the compiler that ``scripts/javascript.sh`` installs."""

import subprocess
from pathlib import Path


def javascript_names(root, *, implied):
    """Return one line per fact about the source tree ``root``."""
    command = ["node", Path(__file__).with_suffix(".mjs"), root / "clients/js"]
    return subprocess.check_output(command + ["--implied"] * implied, text=True).splitlines()
