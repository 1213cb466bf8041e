"""The marker file of a data directory that was restored for a rehearsal.

Such a node forms no cluster, calls no webhook and writes to no bucket. See docs/backup.md.
"""

import os
from pathlib import Path
from typing import Final

REHEARSAL_NAME: Final = "rehearsal"
OBJECTS_NAME: Final = "rehearsal-objects"
"""The directory that takes the place of the bucket in the rehearsal of a backup."""


def is_rehearsal(directory: Path) -> bool:
    """Return whether a data directory was restored with ``--rehearse``."""
    return os.path.lexists(directory / REHEARSAL_NAME)


def rehearses_bucket(directory: Path) -> bool:
    """Return whether a data directory is the rehearsal of a restore from the bucket."""
    return is_rehearsal(directory) and not os.path.lexists(directory / OBJECTS_NAME)
