"""Load the console's static files from the installed package."""

import hashlib
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

STATIC: Final = Path(__file__).with_name("static")
_MEDIA_TYPES: Final = {
    ".css": "text/css",
    ".html": "text/html",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
    ".txt": "text/plain",
}


class Asset(NamedTuple):
    """One static file."""

    body: bytes
    media_type: str
    etag: str


@cache
def load_assets() -> dict[str, Asset]:
    """Read all files by relative path, so that a request's path never reaches the file system."""
    assets = {}
    for path in STATIC.rglob("*"):
        if media_type := _MEDIA_TYPES.get(path.suffix):
            body = path.read_bytes()
            etag = f'"{hashlib.sha256(body).hexdigest()[:20]}"'
            assets[path.relative_to(STATIC).as_posix()] = Asset(body, media_type, etag)
    return assets
