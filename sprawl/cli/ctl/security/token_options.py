"""The options of ``sprawlctl token``, and their conversion to request bodies."""

import functools
import math
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any, BinaryIO, Final

import click
from click.core import ParameterSource

from sprawl.cli.ctl.common.options import (
    SettingOption,
    Size,
    nodes_option,
    option_set,
    take_connection_options,
)
from sprawl.client.urls import path_segment
from sprawl.limits import TTL_S_MAX
from sprawl.security.principal import Principal, Quotas
from sprawl.security.redaction import TOKEN
from sprawl.security.rules import QUOTA_MAX, hash_token, parse_time
from sprawl.security.users import TOKEN_HASH_PREFIX
from sprawl.system.clock import SECOND_NS, rfc3339
from sprawl.util.text import bare_time, clean_path, clean_secret, clean_value
from sprawl.util.units import parse_seconds

_PASSWORD_BYTES_MAX: Final = 4_096
_PATTERN_HELP: Final = {
    "publish": "Allow publishing to these topics.",
    "read": "Allow reading and subscribing to these topics.",
    "fetch": "Allow reading these topics, but no subscriptions or consumer groups.",
    "describe": "Allow seeing these topics and their statistics, but no messages.",
    "manage": "Allow creating, configuring, purging and deleting these topics.",
    "subscriptions": "Allow only these subscription and group names, such as 'billing-*'.",
}
_QUOTA_OPTIONS: Final = (
    ("--request-rate", "requests_per_s", "Limit requests/s on each node."),
    ("--publish-rate", "publish_bytes_per_s", "Limit published bytes/s on each node."),
    ("--read-rate", "read_bytes_per_s", "Limit read bytes/s on each node."),
    ("--connections", "connections", "Limit connections to each node."),
    (
        "--partitions",
        "partitions",
        "Limit the partitions of its managed, or else published, topics.",
    ),
    ("--stored-bytes", "stored_bytes", "Limit the size of its managed, or else published, topics."),
)


def _parse_patterns(
    _context: click.Context, _parameter: click.Parameter, values: tuple[str, ...]
) -> tuple[str, ...]:
    return tuple(item.strip() for value in values for item in clean_value(value).split(","))


def _parse_expiry(
    _context: click.Context, _parameter: click.Parameter, text: str | None
) -> int | None:
    if text is None:
        return None
    text, now_s = bare_time(clean_value(text)), time.time()
    if text.lower() == "never":
        return 0
    if re.fullmatch(r"20[2-9]\d", text):
        raise click.BadParameter(
            f"{text!r} is ambiguous; write {text}-01-01, or {text}s for seconds"
        )
    try:
        at_s = parse_time(text) if re.match(r"\d{4}-", text) else now_s + parse_seconds(text)
    except ValueError:
        raise click.BadParameter(
            f"{text!r} is not a duration such as 12h or 90d, or a date such as 2030-01-31"
        ) from None
    if not 0 < at_s - now_s <= TTL_S_MAX:
        raise click.BadParameter(f"{text!r} must be in the future, by at most 100 years")
    return math.ceil(at_s)


def _read_password(
    _context: click.Context, _parameter: click.Parameter, file: BinaryIO | None
) -> str | None:
    if file is None:
        return None
    if file.isatty():
        return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))
    with file:
        data = file.read(_PASSWORD_BYTES_MAX + 1)
    with suppress(UnicodeDecodeError):
        password = clean_secret(data.decode("utf-8-sig"))
        if password and not set(password) & {"\r", "\n"} and len(data) <= _PASSWORD_BYTES_MAX:
            return password
    raise click.BadParameter(f"expected one line of UTF-8 with 1 to {_PASSWORD_BYTES_MAX} bytes")


expires_option: Final = click.option(
    "--expires",
    callback=_parse_expiry,
    metavar="WHEN",
    help="A duration such as 90d, a date or time in UTC, or never.",
)
rights_options: Final = option_set(
    click.option("--admin/--no-admin", default=None, help="Allow every operation."),
    click.option(
        "--monitor/--no-monitor", default=None, help="Allow reading metrics and cluster state."
    ),
    *(
        click.option(
            f"--{name.removesuffix('s')}",
            name,
            multiple=True,
            callback=_parse_patterns,
            metavar="PATTERN",
            help=f"{text} Repeatable.",
        )
        for name, text in _PATTERN_HELP.items()
    ),
    expires_option,
    *(
        click.option(
            flag, name, type=(Size if "bytes" in name else click.IntRange)(0, QUOTA_MAX), help=text
        )
        for flag, name, text in _QUOTA_OPTIONS
    ),
)
secret_options: Final = option_set(
    click.option(
        "--scram", is_flag=True, help="Also accept the token as NAME's SASL/SCRAM password."
    ),
    click.option(
        "--password-file",
        "password",
        type=click.File("rb"),
        callback=_read_password,
        metavar="PATH",
        help="Use a password for SASL SCRAM and PLAIN instead of a token. - reads standard input.",
    ),
)


def file_or_nodes_option(
    command: Callable[..., None], envvar: str | None = "SPRAWL_AUTH_FILE"
) -> Callable[..., None]:
    """Add ``--file`` and the connection options. The command gets a ``path``, or None and ``nodes``."""
    with_nodes = nodes_option(command)

    @functools.wraps(with_nodes)
    def run(path: str | None, **options: Any) -> None:
        def is_flag(name: str) -> bool:
            return (
                click.get_current_context().get_parameter_source(name)
                is ParameterSource.COMMANDLINE
            )

        names_cluster = is_flag("nodes") or is_flag("context_name")
        if names_cluster and is_flag("path"):
            raise click.UsageError("--file cannot be combined with --nodes or --context")
        if path is None or names_cluster:
            with_nodes(path=None, **options)
            return
        # The connection's settings may be unusable until this command has created a token.
        take_connection_options(options)
        del options["context_name"]
        command(path=Path(clean_path(path)), nodes=(), **options)

    return click.option(
        "--file",
        "path",
        cls=SettingOption,
        envvar=envvar,
        show_envvar=envvar is not None,
        metavar="PATH",
        help="Use this auth file instead of the cluster.",
    )(run)


def explicit_file_or_nodes_option(command: Callable[..., None]) -> Callable[..., None]:
    """Like ``file_or_nodes_option``, but ignore ``SPRAWL_AUTH_FILE``."""
    return file_or_nodes_option(command, None)


def user_path(name: str) -> str:
    """Return the URL path of a user, given its name or its token."""
    # Proxies log the path, so it must not contain a token.
    if TOKEN.fullmatch(name):
        return f"/v1/users/{TOKEN_HASH_PREFIX}{hash_token(name)}"
    return f"/v1/users/{path_segment(name, 'user name')}"


def request_fields(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the rights, quotas and expiry that were given, as fields of ``/v1/users``."""
    fields = {name: value for name, value in options.items() if value not in (None, ())}
    if quotas := {name: fields.pop(name) for name in asdict(Quotas()) if name in fields}:
        fields["quotas"] = quotas
    if "expires" in fields:
        fields["expires"] = rfc3339(fields["expires"] * SECOND_NS) if fields["expires"] else None
    return fields


def principal_of(name: str, fields: Mapping[str, Any]) -> Principal:
    """Convert the fields of a request or response to a principal."""
    lists: dict[str, Any] = {right: tuple(fields.get(right, ())) for right in _PATTERN_HELP}
    return Principal(
        name,
        admin=fields.get("admin", False),
        monitor=fields.get("monitor", False),
        quotas=Quotas(**{one: fields.get("quotas", {}).get(one, 0) for one in asdict(Quotas())}),
        expires_at_s=parse_time(fields["expires"]) if fields.get("expires") else None,
        **lists,
    )
