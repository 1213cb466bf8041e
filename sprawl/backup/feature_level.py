"""Record the feature levels of a backup's data and cluster, which a restored directory keeps.

Each is a state record, because every version of ``sprawlctl`` copies those from the node,
whereas it drops the manifest fields that it does not know.
"""

from pathlib import Path
from typing import Final

from sprawl.backup.archive import LMDB_FORMAT, STATES_FILE, Manifest
from sprawl.backup.state_files import read_states
from sprawl.errors import ObjectDamaged
from sprawl.features import (
    AUTOMATIC_LEVEL_MAX,
    SUPPORTED_FEATURE_LEVEL,
    FeatureSupport,
    common_level,
)

LEVEL_STATE: Final = b"slot:FL"
"""The level in decimal. The restore of 0.5.0 decodes every ``slot:`` record, and fails on this one.

It therefore cannot restore newer data even from a backup that it created itself.
"""
CREATED_LEVEL_STATE: Final = b"slot:CL"
"""The level at which the cluster was created, in decimal."""


def level_states(cluster: FeatureSupport, created_level: int) -> dict[bytes, bytes]:
    """Return the records of the cluster's levels, or none while 0.5.0 must be able to restore it."""
    if (level := common_level(cluster)) <= AUTOMATIC_LEVEL_MAX:
        return {}
    return {LEVEL_STATE: b"%d" % level, CREATED_LEVEL_STATE: b"%d" % created_level}


def read_level(backup: Path, manifest: Manifest, state: bytes = LEVEL_STATE) -> int:
    """Return a level of a backup. Raises ObjectDamaged if this version does not support it."""
    if manifest.format == LMDB_FORMAT:
        return AUTOMATIC_LEVEL_MAX
    try:
        value = next((v for name, v in read_states(backup / STATES_FILE) if name == state), None)
    except OSError as error:
        raise ObjectDamaged(
            f"backup {backup} is corrupt: {STATES_FILE}: {error.strerror}"
        ) from error
    if value is None:
        return AUTOMATIC_LEVEL_MAX
    if not value.isdigit():
        raise ObjectDamaged(f"backup {backup} is corrupt: its feature level is {value[:16]!r}")
    if int(value) > SUPPORTED_FEATURE_LEVEL:
        raise ObjectDamaged(
            f"backup {backup} is too new for this sprawlctl, which supports feature level "
            f"{SUPPORTED_FEATURE_LEVEL}; use sprawlctl {manifest.origin.version} or later"
        )
    return int(value)
