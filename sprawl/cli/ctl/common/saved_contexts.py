"""Store named connection settings in the user's configuration directory.

A context may hold a token, so its file is readable only by its owner and errors never quote it.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Final

import click
import msgspec

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.errors import NotFound
from sprawl.system.atomic_files import write_atomically
from sprawl.util.decoding import prepared

_NAME_REGEX: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


class SavedContext(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, kw_only=True
):
    """The URLs and credentials of one cluster. An empty string means that a field is not set."""

    nodes: Annotated[tuple[str, ...], msgspec.Meta(min_length=1)]
    description: str = ""
    token: str = ""
    token_file: str = ""
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    proxy: str = ""

    def __repr__(self) -> str:
        return f"SavedContext(nodes={self.nodes!r})"


def context_path(name: str) -> Path:
    """Return the file of a context. Raise UsageError if ``name`` is invalid."""
    if not _NAME_REGEX.fullmatch(name):
        raise click.UsageError(
            f'invalid context name {name[:80]!r}; use up to 64 letters, digits, "_", "-" and ".", '
            "starting with a letter or digit"
        )
    return _config_directory() / "contexts" / f"{name}.json"


def context_names() -> list[str]:
    """Return the names of the saved contexts in order."""
    paths = (_config_directory() / "contexts").glob("*.json")
    return sorted(path.stem for path in paths if _NAME_REGEX.fullmatch(path.stem))


def require_context(name: str) -> Path:
    """Return the file of a context. Raise NotFound if there is none."""
    path = context_path(name)
    if not os.path.lexists(path):
        names = ", ".join(context_names())
        advice = f"the saved contexts are {names}" if names else "use `sprawlctl context save`"
        raise NotFound(f'context "{name}" does not exist; {advice}')
    return path


def load_context(name: str) -> SavedContext:
    """Read a context. Raise NotFound if it does not exist, and ClickException if it is invalid."""
    path = require_context(name)
    with _file_errors("read", path):
        text, mode = path.read_text("utf-8-sig"), path.stat().st_mode
    try:
        context = msgspec.json.decode(text, type=prepared(SavedContext))
    except msgspec.DecodeError as error:
        detail = f"{path} is not a valid context: {error}; correct or delete it"
        raise click.ClickException(escape_line(detail)) from None
    if context.token and mode & 0o077:
        print_stderr(f"warning: other users can access the token in {path}; run chmod 600 on it")
    return context


def save_context(name: str, context: SavedContext) -> None:
    """Create or replace a context."""
    _write_private(context_path(name), msgspec.json.format(msgspec.json.encode(context)))


def delete_context(name: str) -> None:
    """Delete a context, and unselect it if it is selected."""
    path = require_context(name)
    if selected_name() == name:
        select_context(None)
    with _file_errors("delete", path):
        path.unlink()


def selected_name() -> str | None:
    """Return the name of the selected context, if any."""
    path = _selection_path()
    # A service account may have a home directory that it cannot read. It has no contexts.
    if not os.path.lexists(path):
        return None
    with _file_errors("read", path):
        return path.read_text("utf-8-sig").strip() or None


def select_context(name: str | None) -> None:
    """Select a context, or none."""
    path = _selection_path()
    if name is not None:
        _write_private(path, name.encode())
        return
    with _file_errors("delete", path):
        path.unlink(missing_ok=True)


def _config_directory() -> Path:
    # The XDG specification says to ignore a relative path.
    base = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    if not base.is_absolute():
        # Unlike Path.home, this does not fail for a container user without a home directory.
        base = Path(os.path.expanduser("~/.config"))  # noqa: PTH111
    return base / "sprawl"


def _selection_path() -> Path:
    return _config_directory() / "selected-context"


def _write_private(path: Path, data: bytes) -> None:
    """Replace a file atomically. It has mode 0600 before any data is written."""
    with _file_errors("write", path):
        for directory in (_config_directory(), path.parent):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(path, data + b"\n", mode=0o600, is_shared=True)


@contextmanager
def _file_errors(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        detail = f"cannot {action} {path}: {error.strerror}"
        raise click.ClickException(escape_line(detail)) from None
    except UnicodeDecodeError:
        detail = f"{path} is not valid UTF-8; save it as UTF-8"
        raise click.ClickException(escape_line(detail)) from None
