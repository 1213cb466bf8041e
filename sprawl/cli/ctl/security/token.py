"""``sprawlctl token``: create, list and revoke the tokens of an auth file."""

import math
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import BinaryIO, Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import SettingOption, Size, output_option
from sprawl.clock import SECOND_NS, rfc3339
from sprawl.limits import TTL_S_MAX
from sprawl.security.auth_file import add_password, create_token, read_rules, revoke_token
from sprawl.security.principal import Principal, Quotas
from sprawl.security.rules import QUOTA_MAX, Rule, parse_time
from sprawl.text import clean_path, clean_secret, clean_value, decode_file
from sprawl.units import parse_seconds

_PASSWORD_BYTES_MAX: Final = 4_096
_QUOTA_RANGE: Final = click.IntRange(0, QUOTA_MAX)
_file_option: Final = click.option(
    "--file",
    "path",
    cls=SettingOption,
    envvar="SPRAWL_AUTH_FILE",
    show_envvar=True,
    required=True,
    metavar="PATH",
    callback=lambda _context, _parameter, text: Path(clean_path(text or "")),
    help="The file that nodes load with -authFile.",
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
    text, now_s = clean_value(text), time.time()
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
        password = clean_secret(decode_file(data))
        if password and "\n" not in password and len(data) <= _PASSWORD_BYTES_MAX:
            return password
    raise click.BadParameter(f"expected one line of UTF-8 with 1 to {_PASSWORD_BYTES_MAX} bytes")


@click.group()
def token() -> None:
    """Manage the access tokens in an auth file."""


@token.command()
@click.argument("name")
@_file_option
@click.option("--admin", is_flag=True, help="Allow every operation.")
@click.option("--monitor", is_flag=True, help="Allow reading metrics and cluster state.")
@click.option(
    "--publish",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow publishing to these topics. Repeatable.",
)
@click.option(
    "--read",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow reading and subscribing to these topics. Repeatable.",
)
@click.option(
    "--fetch",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow reading these topics, but no subscriptions or consumer groups. Repeatable.",
)
@click.option(
    "--describe",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow seeing these topics and their statistics, but no messages. Repeatable.",
)
@click.option(
    "--manage",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow creating, configuring, purging and deleting these topics. Repeatable.",
)
@click.option(
    "--subscription",
    multiple=True,
    callback=_parse_patterns,
    metavar="PATTERN",
    help="Allow only these subscription and group names, such as 'billing-*'. Repeatable.",
)
@click.option(
    "--expires",
    callback=_parse_expiry,
    metavar="WHEN",
    help="A duration such as 90d, or a date or time in UTC.  [default: never]",
)
@click.option("--request-rate", type=_QUOTA_RANGE, default=0, help="Limit requests/s on each node.")
@click.option(
    "--publish-rate",
    type=Size(0, QUOTA_MAX),
    default=0,
    help="Limit published bytes/s on each node.",
)
@click.option("--connections", type=_QUOTA_RANGE, default=0, help="Limit connections to each node.")
@click.option("--scram", is_flag=True, help="Also accept the token as NAME's SASL/SCRAM password.")
@click.option(
    "--password-file",
    "password",
    type=click.File("rb"),
    callback=_read_password,
    metavar="PATH",
    help="Use an existing SASL/SCRAM password instead of a new token. - reads standard input.",
)
def create(
    name: str,
    path: Path,
    admin: bool,
    monitor: bool,
    publish: tuple[str, ...],
    read: tuple[str, ...],
    fetch: tuple[str, ...],
    describe: tuple[str, ...],
    manage: tuple[str, ...],
    subscription: tuple[str, ...],
    expires: int | None,
    request_rate: int,
    publish_rate: int,
    connections: int,
    scram: bool,
    password: str | None,
) -> None:
    """Create a token and print it. Only its hash is stored, so it cannot be shown again.

    Quote patterns such as 'orders.>' and prefixes such as 'orders-*' to protect them from the shell.
    """
    principal = Principal(
        name=clean_value(name),
        admin=admin,
        monitor=monitor,
        publish=publish,
        read=read,
        fetch=fetch,
        describe=describe,
        manage=manage,
        subscriptions=subscription,
        quotas=Quotas(request_rate, publish_rate, connections),
        expires_at_s=expires,
    )
    with _warn_if_readers_lose_access(path):
        if password is None:
            out.line(create_token(path, principal, with_scram=scram))
        else:
            add_password(path, principal, password)
            out.line(f"created SCRAM user {principal.name}")
    if not (admin or monitor or principal.topic_patterns):
        out.print_stderr(
            "warning: the token has no rights; see --publish, --read, --monitor and --admin"
        )


@token.command("list")
@_file_option
@output_option
def list_(path: Path, output: str) -> None:
    """Validate the file and list its tokens, certificate rules and JWT rules."""
    out.rows([_row(rule, is_table=output == "table") for rule in read_rules(path)], output)


@token.command()
@click.argument("name")
@_file_option
def revoke(name: str, path: Path) -> None:
    """Remove a token. Nodes reject it and close its streams within 5 seconds."""
    with _warn_if_readers_lose_access(path):
        revoke_token(path, clean_value(name))
    out.line(f"revoked token {name}")


@contextmanager
def _warn_if_readers_lose_access(path: Path) -> Iterator[None]:
    mode = 0
    with suppress(OSError):
        mode = path.stat().st_mode
    yield
    if mode & 0o044:
        out.print_stderr(
            f"warning: {path} now has mode 0600; nodes must run as its owner to see this change"
        )


def _row(rule: Rule, *, is_table: bool) -> out.Row:
    fields = asdict(rule.principal)
    del fields["jwt_conditions"], fields["jwt_claims"]
    expires_at_s = fields.pop("expires_at_s")
    row = {
        "name": rule.name,
        "kind": rule.kind,
        "status": "active" if expires_at_s is None or time.time() < expires_at_s else "expired",
    }
    mechanisms = [one.mechanism for one in rule.verifiers]
    if is_table:
        return row | {"options": " ".join([*rule.options(), *map(str.lower, mechanisms)])}
    expires = None if expires_at_s is None else rfc3339(expires_at_s * SECOND_NS)
    return row | fields | {"expires": expires, "scram": mechanisms}
