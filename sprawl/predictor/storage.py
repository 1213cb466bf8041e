"""Store samples and models in the data directory. These functions block; call them in a thread."""

from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl import portable
from sprawl.predictor.resources import RESOURCES

SAMPLES: Final = "samples"
"""Name of the samples file. Models are stored next to it as ``<resource>.onnx``."""
SLOTS: Final = "slots"
"""Name of the per-slot load history file."""


def write_atomically(path: Path, data: bytes) -> None:
    """Replace a file atomically by fsync and rename, creating its directory if needed.

    Raises OSError if the write fails, leaving the old file intact.
    """
    temporary = path.with_suffix(".new")
    path.parent.mkdir(exist_ok=True)
    try:
        with temporary.open("wb") as file:
            file.write(data)
            file.flush()
            portable.fsync(file.fileno())
        temporary.replace(path)
    except OSError:
        # Remove the partial file, because the disk may be full.
        with suppress(OSError):
            temporary.unlink()
        raise


def read_if_exists(path: Path) -> bytes | None:
    """Return the file's contents, or None if it does not exist."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def saved_models(folder: Path) -> frozenset[str]:
    """Return the resources that have a model file in ``folder``."""
    return frozenset(name for name in RESOURCES if (folder / f"{name}.onnx").exists())
