"""Options that commands share, and the kinds of values they take.

In: text from the command line. Out: values, or a usage error that names what is taken.
"""

import os
import re
import sys
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

import click

from sprawl.client.address import parse_all
from sprawl.errors import SprawlError
from sprawl.text import clean_value
from sprawl.units import parse_bytes, parse_seconds

_Command = TypeVar("_Command", bound=Callable[..., Any])

DEFAULT_NODE: Final = "http://localhost:8080"


def _parse(
    parser: Callable[[str], float],
    value: object,
    param: click.Parameter | None,
    ctx: click.Context | None,
) -> float:
    try:
        number = parser(clean_value(str(value)))
    except ValueError as error:
        raise click.BadParameter(f"{value!r} {error}", ctx, param) from None
    if number < 0:
        raise click.BadParameter(f"{value!r} must not be negative", ctx, param)
    return number


class Duration(click.ParamType[float]):
    """A duration such as ``100ms``, ``1m30s`` or ``7d``. A bare number is in seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Return the duration in seconds."""
        return float(_parse(parse_seconds, value, param, ctx))


class WholeSeconds(Duration):
    """A duration for a field with a resolution of one second."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the duration in seconds. Never round, because 0 often means "unlimited"."""
        seconds = super().convert(value, param, ctx)
        if not seconds.is_integer():
            self.fail(f"{value!r} is not a whole number of seconds", param, ctx)
        return int(seconds)


class Size(click.IntRange):
    """A size such as ``4096``, ``100MB`` or ``1GiB``, within optional bounds."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Return the size in bytes."""
        return super().convert(int(_parse(parse_bytes, value, param, ctx)), param, ctx)


class Choice(click.Choice[str]):
    """One of a fixed set of words, in any letter case."""

    def __init__(self, choices: Sequence[str]) -> None:
        super().__init__(choices, case_sensitive=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the canonical spelling."""
        return super().convert(clean_value(value), param, ctx)


class Range(click.ParamType[str]):
    """The start position of a read. ``@TIME`` and a bare date are short for ``time:TIME``."""

    name = "range"
    _ABSOLUTE = re.compile(r"earliest|latest|offset:\d+|time:.+|cursor:[A-Za-z0-9_-]+")

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the value of the ``from`` parameter. The node validates times and cursors."""
        text = clean_value(value)
        if re.fullmatch(r"-(\d+[smhd])+", text):
            return text
        # Require a unit: "-10" could be meant as the last ten messages.
        if text.startswith("-") and text[-1].isalpha():
            seconds = _parse(parse_seconds, text[1:], param, ctx)
            return f"-{seconds:.9f}".rstrip("0").rstrip(".") + "s"
        if re.match(r"@|\d{4}-\d\d-\d\d", text):
            text = f"time:{text.removeprefix('@')}"
        keyword, colon, rest = text.partition(":")
        text = keyword.lower() + colon + rest
        if not self._ABSOLUTE.fullmatch(text):
            self.fail(
                f"{value!r} is not a start position; use earliest, latest, offset:N, -10m, "
                "2026-01-01, 2026-01-01T00:00:00Z or cursor:C",
                param,
                ctx,
            )
        return text


class Nodes(click.ParamType[tuple[str, ...]]):
    """Urls of nodes, a comma list."""

    name = "urls"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, ...]:
        """The urls in order, each with its scheme."""
        if isinstance(value, tuple):
            return value
        try:
            return tuple(address.url for address in parse_all(value))
        except SprawlError as error:
            self.fail(error.detail, param, ctx)


class SettingOption(click.Option):
    """An option that reads a node setting's environment variables the same way the node does."""

    def resolve_envvar_value(self, ctx: click.Context) -> str | None:
        """Return the value of the first variable that is set."""
        # Imported late: most commands do not need the table, which takes 20 ms to load.
        from sprawl.settings import TABLE

        names = [self.envvar] if isinstance(self.envvar, str) else self.envvar or ()
        for name in names:
            setting = next(row for row in TABLE.values() if name in row.variables)
            text = os.environ.get(name, "")
            if setting.clean(text):
                try:
                    return str(setting.parse(text, name))
                except SprawlError as error:
                    raise click.UsageError(error.detail, ctx) from None
        return None


def _merged(
    _context: click.Context, _parameter: click.Parameter, values: tuple[tuple[str, ...], ...]
) -> tuple[str, ...]:
    return tuple(dict.fromkeys(url for urls in values for url in urls)) or (DEFAULT_NODE,)


def nodes_option(command: _Command) -> _Command:
    """``-n, --nodes``: passes ``nodes``, a tuple of urls."""
    return click.option(
        "-n",
        "--nodes",
        type=Nodes(),
        multiple=True,
        callback=_merged,
        help=f"Urls of nodes: a comma list, or repeated.  [default: {DEFAULT_NODE}]",
    )(command)


def output_option(command: _Command) -> _Command:
    """``-o, --output``: passes ``output``."""
    return click.option(
        "-o",
        "--output",
        type=Choice(["table", "json", "ndjson", "raw"]),
        default="table",
        show_default=True,
        help="How results are written.",
    )(command)


def topic_option(default: str) -> Callable[[_Command], _Command]:
    """``-t, --topic``: passes ``topic``."""
    return click.option(
        "-t", "--topic", default=default, show_default=True, help="Name of the topic."
    )


def yes_options(command: _Command) -> _Command:
    """``--yes`` and ``--dry-run`` of a destructive command."""
    command = click.option("--yes", is_flag=True, help="Do not ask.")(command)
    return click.option("--dry-run", is_flag=True, help="Say what would be done, do nothing.")(
        command
    )


def agreed(question: str) -> bool:
    """Asks whether to go on; a usage error where nobody can answer."""
    if not sys.stdin.isatty():
        raise click.UsageError("nobody can be asked here; say --yes (or --dry-run)")
    return click.confirm(question, err=True)
