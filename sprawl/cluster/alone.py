"""Whether a node can be in no cluster but its own, told without opening the agreement.

In: a data directory. Out: yes, or not certainly. Invariants: the note is synced away before anybody
else is taken in, and written only when nobody else is; so a node that finds it may serve at once.
Source: docs/design/cluster.md.
"""

from pathlib import Path
from typing import Final

from sprawl.log.place import sync_folder

_FOLDER_NAME: Final = "raft"
_NOTE_NAME: Final = "alone"
ANSWER_NAME: Final = "introduced"
"""Who took this node in: how it finds its cluster again if it ends before it knows more."""


def is_alone(directory: Path) -> bool:
    """True when the node never had a cluster, or is the only member of its own."""
    folder = directory / _FOLDER_NAME
    return not folder.exists() or (folder / _NOTE_NAME).exists()


def has_joined(directory: Path) -> bool:
    """Whether the cluster of the node is one that another node founded."""
    return (directory / _FOLDER_NAME / ANSWER_NAME).exists()


def note_alone(directory: Path) -> None:
    """The node is the only member of its cluster. Raises OSError."""
    (directory / _FOLDER_NAME / _NOTE_NAME).touch()


def note_company(directory: Path) -> None:
    """Others may be members from now on; synced on return. Raises OSError."""
    note = directory / _FOLDER_NAME / _NOTE_NAME
    note.unlink(missing_ok=True)
    # Also when it was gone: several may ask at once, and each is taken in only behind this.
    sync_folder(note.parent)
