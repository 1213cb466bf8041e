"""Record the feature levels of a backup's data, which a restored directory keeps.

They are state records, because every version of ``sprawlctl`` copies those from the node,
whereas it drops the manifest fields that it does not know.
"""

from pathlib import Path
from typing import Final

from sprawl.backup.archive import LMDB_FORMAT, STATES_FILE, Manifest
from sprawl.backup.state_files import read_states
from sprawl.common.features import BASE_FEATURE_LEVEL, IMPLIED_LEVEL, SUPPORTED_FEATURE_LEVEL
from sprawl.errors import ObjectDamaged

LEVEL_STATE: Final = b"slot:FL"
"""The level in decimal. The restore of 0.5.0 decodes every ``slot:`` record, and fails on this one.

It therefore cannot restore newer data even from a backup that it created itself.
"""
CREATED_LEVEL_STATE: Final = b"slot:CL"
"""The level at which the cluster was created, in decimal."""


def level_states(level: int, created_level: int) -> dict[bytes, bytes]:
    """Return the records that label a backup with the levels of a leader's data directory."""
    return {LEVEL_STATE: b"%d" % level, CREATED_LEVEL_STATE: b"%d" % created_level}


def read_level(backup: Path, manifest: Manifest) -> int:
    """Return the level of a directory that is restored from a backup.

    Backups from before level 12 have no record. Raises ObjectDamaged if the level is not supported.
    """
    return max(_read_state(backup, manifest, LEVEL_STATE), BASE_FEATURE_LEVEL)


def read_created_level(backup: Path, manifest: Manifest) -> int:
    """Return the level at which a backup's cluster was created. Raises ObjectDamaged."""
    return _read_state(backup, manifest, CREATED_LEVEL_STATE)


def _read_state(backup: Path, manifest: Manifest, state: bytes) -> int:
    if manifest.format == LMDB_FORMAT:
        return IMPLIED_LEVEL
    try:
        states = read_states(backup / STATES_FILE)
        value = next((value for name, value in states if name == state), None)
    except OSError as error:
        raise ObjectDamaged(
            f"backup {backup} is corrupt: {STATES_FILE}: {error.strerror}"
        ) from error
    if value is None:
        return IMPLIED_LEVEL
    if not value.isdigit():
        raise ObjectDamaged(f"backup {backup} is corrupt: its feature level is {value[:16]!r}")
    if int(value) > SUPPORTED_FEATURE_LEVEL:
        raise ObjectDamaged(
            f"backup {backup} is too new for this sprawlctl, which supports feature level "
            f"{SUPPORTED_FEATURE_LEVEL}; use sprawlctl {manifest.origin.version} or later"
        )
    return int(value)
