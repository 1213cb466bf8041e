"""Apply the restrictions that a restore has recorded in a data directory."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from sprawl.cluster.rehearsal import OBJECTS_NAME, is_rehearsal, rehearses_bucket
from sprawl.errors import StartError
from sprawl.settings import TABLE, Settings

RESTORED_USERS_NAME: Final = "restored-users"
"""Exists from a restore that had users until the first start with authentication."""
REHEARSAL_BUCKET: Final = "rehearsal"
_IGNORED: Final = tuple(row for row in TABLE.values() if row.rehearsal == "ignored")


def restrict_settings(settings: Settings) -> Settings:
    """Return settings that keep a rehearsal away from the cluster that it was restored from."""
    base = Path(settings.directory)
    directory = own if os.path.lexists(own := base / str(settings.bind_port)) else base
    if not is_rehearsal(directory):
        return settings
    defaults: dict[str, Any] = {row.name: row.default for row in _IGNORED}
    origins = {name: origin for name, origin in settings.origins.items() if name not in defaults}
    settings = replace(settings, **defaults, origins=origins, bootstrap_expect=1, processes=1)
    if rehearses_bucket(directory):
        return replace(settings, start_fenced=True)
    objects = directory / OBJECTS_NAME
    return replace(
        settings,
        cloud_enabled=settings.has_cloud or (objects / REHEARSAL_BUCKET).exists(),
        s3_endpoint=objects.resolve().as_uri(),
        s3_bucket=REHEARSAL_BUCKET,
        s3_proxy="",
        s3_credentials="static",
    )


def restriction_warnings(settings: Settings, directory: Path) -> list[str]:
    """Return a warning if the node will not do all of its usual work."""
    if is_rehearsal(directory):
        warning = (
            "this is a rehearsal: it accepts no peer, calls no webhook, writes to no bucket, and "
            f"ignores {', '.join(f'-{row.flag}' for row in _IGNORED)}"
        )
        return [warning]
    return ["webhooks are off until you restart without -startFenced"] * settings.start_fenced


def require_authentication(settings: Settings, directory: Path) -> None:
    """Raise StartError if restored data that had users would be served to any client."""
    if not (marker := directory / RESTORED_USERS_NAME).exists():
        return
    if not (settings.auth_file or settings.disable_authentication):
        raise StartError(
            f"the data in {directory} was restored from a cluster with users, and without "
            "-authFile any client could read it. Pass the original cluster's auth file. A new one "
            "from sprawlctl secure init stops the schedules of the original file's users until "
            "they are written again. To allow any client, start once with -disableAuthentication",
            location="SPRAWL_AUTH_FILE",
        )
    marker.unlink()
