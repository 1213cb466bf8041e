"""Options and parameter types shared by the commands."""

import functools
import os
import re
import sys
from collections.abc import Callable, Sequence
from types import GenericAlias
from typing import TYPE_CHECKING, Any, Final, cast

import click
from click.core import ParameterSource

from sprawl.cli.ctl.common.escapes import escape_line
from sprawl.cli.ctl.common.target import (
    CONTEXT_VARIABLE,
    CREDENTIAL_FIELDS,
    DEFAULT_NODE,
    ConnectionOptions,
    Target,
    resolve_target,
)
from sprawl.cli.ctl.common.unreachable import report_unreachable
from sprawl.client.address import parse_all
from sprawl.client.credentials import Credentials, default_credentials
from sprawl.errors import SprawlError
from sprawl.util.text import clean_value
from sprawl.util.units import parse_bytes, parse_seconds

if TYPE_CHECKING:
    ParamType = click.ParamType
else:

    class ParamType(click.ParamType):
        """A ``click.ParamType`` that accepts a type argument, which click allows only from 8.4."""

        __class_getitem__ = classmethod(GenericAlias)


# The key of a command's ``Target`` in click's ``Context.meta``.
_TARGET_KEY: Final = "sprawl.target"
_CREDENTIAL_OPTIONS: Final = (
    ("--token", "SPRAWL_TOKEN", "TOKEN", "Bearer token; visible in ps, so prefer"),
    ("--token-file", "SPRAWL_TOKEN_FILE", "FILE", "File with the token, which is reread. Also"),
    ("--ca-file", "SPRAWL_CA_FILE", "FILE", "CA certificates for https. Also"),
    ("--cert-file", "SPRAWL_CERT_FILE", "FILE", "Client certificate. Also"),
    ("--key-file", "SPRAWL_KEY_FILE", "FILE", "Key of the client certificate. Also"),
    ("--proxy", "SPRAWL_PROXY", "URL", "HTTP proxy to connect through. Also"),
)


def _parse_option_value(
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


class Duration(ParamType[float]):
    """A duration such as ``100ms``, ``1m30s`` or ``7d``. A bare number is in seconds."""

    name = "duration"

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Return the duration in seconds."""
        return float(_parse_option_value(parse_seconds, value, param, ctx))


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
        return super().convert(int(_parse_option_value(parse_bytes, value, param, ctx)), param, ctx)


class Choice(click.Choice[str]):
    """One of a fixed set of words, in any letter case."""

    def __init__(self, choices: Sequence[str]) -> None:
        super().__init__(choices, case_sensitive=False)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Return the canonical spelling."""
        return super().convert(clean_value(value), param, ctx)


class Range(ParamType[str]):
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
            seconds = _parse_option_value(parse_seconds, text[1:], param, ctx)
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


class RangeCommand(click.Command):
    """A command whose ``Range`` argument can be a relative time, such as ``-1h``, without ``--``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Hide the minus sign of a negative argument from the option parser."""
        takes_value = {
            name
            for one in self.params
            if isinstance(one, click.Option) and not one.is_flag
            for name in one.opts
        }
        end = args.index("--") if "--" in args else len(args)
        # ``Range`` ignores the added space.
        hidden = [
            f" {word}" if re.match(r"-\.?\d", word) and previous not in takes_value else word
            for previous, word in zip(["", *args], args[:end], strict=False)
        ]
        return super().parse_args(ctx, [*hidden, *args[end:]])


class Nodes(ParamType[tuple[str, ...]]):
    """A comma-separated list of node URLs."""

    name = "urls"

    def split_envvar_value(self, rv: str) -> Sequence[str]:
        """Return the whole list as one value, or nothing if the variable is blank."""
        return [text] if (text := clean_value(rv)) else []

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[str, ...]:
        """Return the URLs in order, each with a scheme."""
        if isinstance(value, tuple):
            return value
        try:
            return tuple(address.url for address in parse_all(value, Credentials()))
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


def _merge_node_urls(
    _context: click.Context, _parameter: click.Parameter, values: tuple[tuple[str, ...], ...]
) -> tuple[str, ...]:
    return tuple(dict.fromkeys(url for urls in values for url in urls))


def connection_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add ``--nodes`` and the credential options. Read them with ``take_connection_options``."""
    for flag, variable, metavar, text in reversed(_CREDENTIAL_OPTIONS):
        click.option(flag, envvar=variable, metavar=metavar, help=f"{text} {variable}.")(command)
    return click.option(
        "-n",
        "--nodes",
        type=Nodes(),
        multiple=True,
        callback=_merge_node_urls,
        envvar="SPRAWL_URL",
        help=f"Node URLs, comma-separated or repeated. Also SPRAWL_URL.  [default: {DEFAULT_NODE}]",
    )(command)


def take_connection_options(options: dict[str, Any]) -> tuple[ConnectionOptions, ConnectionOptions]:
    """Remove the connection options. Return those from flags and those from the environment."""
    context = click.get_current_context()
    flags: dict[str, Any] = {}
    environment: dict[str, Any] = {}
    for name in ("nodes", *CREDENTIAL_FIELDS):
        if value := options.pop(name):
            is_variable = context.get_parameter_source(name) is ParameterSource.ENVIRONMENT
            (environment if is_variable else flags)[name] = value
    return (
        ConnectionOptions(flags.pop("nodes", ()), flags),
        ConnectionOptions(environment.pop("nodes", ()), environment),
    )


def nodes_option[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add the connection options and ``--context``.

    The command gets the URLs as ``nodes``, and the credentials apply to every client it creates.
    """

    @functools.wraps(command)
    def run(*args: Any, context_name: str | None, **options: Any) -> Any:
        flags, environment = take_connection_options(options)
        context = click.get_current_context()
        if context.invoked_subcommand is not None:
            # The subcommand has the options and resolves them itself.
            return command(*args, nodes=(), **options)
        target = context.meta[_TARGET_KEY] = resolve_target(context_name, flags, environment)
        with default_credentials(target.credentials), report_unreachable(target):
            return command(*args, nodes=target.nodes, **options)

    context_option = click.option(
        "--context",
        "context_name",
        metavar="NAME",
        help=f"Saved context with the URLs and credentials. Also {CONTEXT_VARIABLE}.",
    )
    return cast("CommandT", connection_options(context_option(run)))


def output_option[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add ``-o, --output``."""
    return click.option(
        "-o",
        "--output",
        type=Choice(["table", "json", "ndjson", "raw"]),
        default="table",
        show_default=True,
        help="Output format.",
    )(command)


def topic_option[CommandT: Callable[..., Any]](default: str) -> Callable[[CommandT], CommandT]:
    """Return a decorator that adds ``-t, --topic``."""
    return click.option(
        "-t", "--topic", default=default, show_default=True, help="Name of the topic."
    )


def option_set[CommandT: Callable[..., Any]](
    *options: Callable[[Any], Any],
) -> Callable[[CommandT], CommandT]:
    """Combine option decorators, so that several commands can share them."""

    def decorate(command: CommandT) -> CommandT:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def yes_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add ``--yes`` and ``--dry-run`` to a destructive command."""
    command = click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")(command)
    return click.option("--dry-run", is_flag=True, help="Preview without making changes.")(command)


def confirm(prompt: str) -> bool:
    """Prompt for confirmation. Raise UsageError if stdin is not a terminal."""
    if not sys.stdin.isatty():
        raise click.UsageError("cannot prompt without a terminal; use --yes or --dry-run")
    target: Target | None = click.get_current_context().meta.get(_TARGET_KEY)
    if target is not None and target.context_name:
        prompt = f"[context {target.context_name}] {prompt}"
    return click.confirm(escape_line(prompt), err=True)
