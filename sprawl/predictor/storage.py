"""Store samples and models in the data directory. These functions block; call them in a thread."""

from pathlib import Path
from typing import Final

from sprawl.predictor.resources import RESOURCES
from sprawl.system.atomic_files import write_atomically

SAMPLES: Final = "samples"
"""Name of the samples file. Models are stored next to it as ``<resource>.onnx``."""
SLOTS: Final = "slots"
"""Name of the per-slot load history file."""


def write_file(path: Path, data: bytes) -> None:
    """Replace a file atomically, creating its directory if needed. Raises OSError."""
    path.parent.mkdir(exist_ok=True)
    write_atomically(path, data)


def read_if_exists(path: Path) -> bytes | None:
    """Return the file's contents, or None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def saved_models(folder: Path) -> frozenset[str]:
    """Return the resources that have a model file in ``folder``."""
    return frozenset(name for name in RESOURCES if (folder / f"{name}.onnx").exists())
