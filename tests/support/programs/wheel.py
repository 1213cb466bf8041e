"""Write a wheel with the project's commands and given files, without compiling anything."""

import tomllib
import zipfile
from collections.abc import Mapping
from pathlib import Path

from sprawl import __version__
from tests.support.programs.shell import ROOT


def write_wheel(folder: Path, files: Mapping[str, bytes]) -> Path:
    """Return the path of a new ``sprawl-node`` wheel that declares no dependencies."""
    scripts = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]
    metadata = {
        "METADATA": ["Metadata-Version: 2.1", "Name: sprawl-node", f"Version: {__version__}"],
        "WHEEL": ["Wheel-Version: 1.0", "Root-Is-Purelib: true", "Tag: py3-none-any"],
        "entry_points.txt": ["[console_scripts]", *map(" = ".join, scripts.items())],
        "RECORD": [f"{name},," for name in files],
    }
    path = folder / f"sprawl_node-{__version__}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, data in files.items():
            wheel.writestr(name, data)
        for name, lines in metadata.items():
            wheel.writestr(f"sprawl_node-{__version__}.dist-info/{name}", "\n".join(lines) + "\n")
    return path
