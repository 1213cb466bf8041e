"""The samples and models in the data directory.

In: a folder. Out: bytes and names. Invariants: a file is replaced by renaming, after it was synced;
what a crash left half written is overlooked. Blocks: for a thread.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from sprawl import portable
from sprawl.predictor.resources import RESOURCES

SAMPLES: Final = "samples"
"""The file of the samples; models are ``<resource>.onnx`` beside it."""
SLOTS: Final = "slots"
"""The file of what slots had to do."""


def put(path: Path, data: bytes) -> None:
    """Replaces a file, and makes its folder: after a crash there is the old one or the new one.

    OSError when the disk does not take it, and then the old one stays.
    """
    fresh = path.with_suffix(".new")
    path.parent.mkdir(exist_ok=True)
    try:
        with fresh.open("wb") as file:
            file.write(data)
            file.flush()
            portable.fsync(file.fileno())
        fresh.replace(path)
    except OSError:
        # A half of it would take room from a disk that has none.
        with suppress(OSError):
            fresh.unlink()
        raise


def kept(path: Path) -> bytes | None:
    """What the life before wrote; None without any."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def kept_models(folder: Path) -> frozenset[str]:
    """Resources that have a model there."""
    return frozenset(name for name in RESOURCES if (folder / f"{name}.onnx").exists())
