"""``sprawlctl token``: manage the users of a cluster, or the tokens of an auth file."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import (
    WholeSeconds,
    confirm,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import (
    confirm_effects,
    drop_preview_fields,
    is_interactive,
    preview,
    print_preview,
    print_warnings,
    unknown_effects,
)
from sprawl.cli.ctl.common.responses import require_endpoint
from sprawl.cli.ctl.common.runner import run_with
from sprawl.cli.ctl.security.token_options import (
    expires_option,
    file_or_nodes_option,
    principal_of,
    request_fields,
    rights_options,
    secret_options,
)
from sprawl.cli.ctl.security.token_usage import format_usage, show
from sprawl.client import Client
from sprawl.client.urls import path_segment
from sprawl.clock import SECOND_NS, rfc3339
from sprawl.errors import Conflict, NotFound
from sprawl.security.auth_file import add_password, create_token, read_rules, revoke_token
from sprawl.security.rules import Rule, generate_token
from sprawl.security.users import CERTIFICATE_PREFIX
from sprawl.text import clean_path, clean_value

_PATH: Final = "/v1/users"
_RULES_PER_REQUEST: Final = 200


@click.group()
def token() -> None:
    """Manage users and their tokens or passwords."""


token.add_command(show)


@token.command()
@click.argument("name", type=clean_value)
@rights_options
@secret_options
@file_or_nodes_option
def create(
    name: str,
    path: Path | None,
    nodes: tuple[str, ...],
    scram: bool,
    password: str | None,
    **options: Any,
) -> None:
    """Create a user and print its token. Only the hash is stored, so it cannot be shown again.

    Quote patterns such as 'orders.>' and prefixes such as 'orders-*' to protect them from the shell.
    """
    fields = request_fields(options)
    principal = principal_of(name, fields)
    if path is None:
        body = {"name": name, **fields, **_secret_fields(name, password, scram=scram)}
        out.line(_call(nodes, "POST", _PATH, body).get("token") or f"created user {name}")
    else:
        with _warn_if_readers_lose_access(path):
            if password is None:
                out.line(create_token(path, principal, with_scram=scram))
            else:
                add_password(path, principal, password)
                out.line(f"created SCRAM user {name}")
    if not (principal.admin or principal.monitor or principal.topic_patterns):
        out.print_stderr(
            "warning: the token has no rights; see --publish, --read, --monitor and --admin"
        )


@token.command("list")
@output_option
@file_or_nodes_option
def list_(path: Path | None, nodes: tuple[str, ...], output: str) -> None:
    """List the cluster's users, or validate a file and list its rules."""
    if path is not None:
        out.rows([_row(rule, is_table=output == "table") for rule in read_rules(path)], output)
        return
    users: list[dict[str, Any]] = []
    page_token: str | None = ""
    while page_token is not None:
        page = _call(nodes, "GET", f"{_PATH}?page_token={quote(page_token)}")
        users += page["users"]
        page_token = page["next_page_token"]
    _print_users(users, output)


@token.command()
@click.argument("name", type=clean_value)
@rights_options
@click.option("--remove", is_flag=True, help="Remove the given rights instead of adding them.")
@click.option("--replace", is_flag=True, help="Replace each given list of patterns. '' empties it.")
@yes_options
@output_option
@nodes_option
def edit(
    name: str,
    remove: bool,
    replace: bool,
    nodes: tuple[str, ...],
    output: str,
    yes: bool,
    dry_run: bool,
    **options: Any,
) -> None:
    """Add rights to a user, or change its quotas or expiry. A quota of 0 removes it."""
    if not (fields := request_fields(options)):
        raise click.UsageError("nothing to change; give a right, a quota or --expires")
    if remove and (replace or fields.keys() & {"quotas", "expires"}):
        raise click.UsageError("--remove cannot be combined with --replace, a quota or --expires")
    if remove:
        fields |= dict.fromkeys(fields.keys() & {"admin", "monitor"}, False)
    if replace:
        fields |= {right: [] for right, patterns in fields.items() if patterns == ("",)}
    mode = "replace" if replace else "remove" if remove else "add"
    body = fields | {"mode": mode}
    if dry_run:
        _print_dry_run(nodes, name, "PATCH", _path(name), body, output)
        return
    user = _call(nodes, "PATCH", _path(name), body, None if yes else f"Change {name} anyway?")
    drop_preview_fields(user, output)
    _print_users([user], output)


@token.command()
@click.argument("name", type=clean_value)
@click.option(
    "--overlap",
    type=WholeSeconds(),
    default="1h",
    show_default=True,
    help="How long the old secret stays valid. 0 ends it now.",
)
@expires_option
@secret_options
@yes_options
@nodes_option
def rotate(
    name: str,
    overlap: int,
    expires: int | None,
    scram: bool,
    password: str | None,
    yes: bool,
    dry_run: bool,
    nodes: tuple[str, ...],
) -> None:
    """Replace a user's token or password, and print the new token. Its rights do not change."""
    body = request_fields({"expires": expires}) | _secret_fields(name, password, scram=scram)
    body["overlap_s"], path = overlap, f"{_path(name)}:rotate"
    if dry_run:
        _print_dry_run(nodes, name, "POST", path, body, "table")
        return
    user = _call(nodes, "POST", path, body, None if yes else f"Rotate {name} anyway?")
    out.line(user.get("token") or f"changed the password of {name}")
    if end := user["previous_secret_expires"]:
        out.print_stderr(f"The old secret is valid until {end}.")
    if expires is None and user["status"] != "active":
        out.print_stderr(
            f"warning: the user's expiry is still {user['expires']}; see token edit --expires"
        )


@token.command()
@click.argument("name", type=clean_value)
@yes_options
@output_option
@file_or_nodes_option
def revoke(
    name: str, path: Path | None, nodes: tuple[str, ...], yes: bool, dry_run: bool, output: str
) -> None:
    """Delete a user with its ACLs and quotas, and close its connections.

    It names the schedules and subscriptions that stop, and asks first on a terminal.
    """
    if path is not None:
        _revoke_in_file(path, name, output, yes=yes, is_dry_run=dry_run)
    elif dry_run:
        _print_dry_run(nodes, name, "DELETE", _path(name), None, output)
    else:
        question = None if yes else f"Revoke {name} anyway?"
        response = _call(nodes, "DELETE", _path(name), question=question)
        if output == "table":
            is_partial = response["unconfirmed_nodes"]
            out.line(f"revoked {name} on {'the reachable' if is_partial else 'all'} nodes")
        else:
            out.record({"user": name} | response, output)


def _revoke_in_file(path: Path, name: str, output: str, *, yes: bool, is_dry_run: bool) -> None:
    if is_dry_run and not any(rule.name == name for rule in read_rules(path)):
        raise NotFound(f"{path} has no token named {name!r}")
    effects = unknown_effects(
        f"--file does not contact a node. Any schedules of {name} stop; "
        "`sprawlctl doctor` reports them"
    )
    if is_dry_run:
        print_preview({"user": name}, effects, output)
        return
    asks = not yes and is_interactive()
    if asks:
        print_warnings(effects)
        if not confirm(f"Revoke {name} anyway?"):
            raise click.Abort
    with _warn_if_readers_lose_access(path):
        revoke_token(path, name)
    if not asks:
        print_warnings(effects)
    if output != "table":
        out.record({"user": name, "file": str(path), "status": "removed"}, output)
        return
    out.line(f"removed {name} from {path}")
    out.line("It still works on nodes with another copy of the file, or if it was imported.")


@token.command("import")
@click.argument("file", type=clean_path)
@output_option
@nodes_option
def import_(file: str, nodes: tuple[str, ...], output: str) -> None:
    """Copy the users of an auth file into the cluster. Their secrets stay the same."""
    lines = [rule.line() for rule in read_rules(Path(file))]
    results: list[dict[str, Any]] = []
    for first in range(0, len(lines), _RULES_PER_REQUEST):
        body = {"rules": "\n".join(lines[first : first + _RULES_PER_REQUEST])}
        results += _call(nodes, "POST", f"{_PATH}:import", body)["users"]
    out.rows(results, output, if_empty="the file has no rules")
    if any(one["result"] == "imported" for one in results):
        out.print_stderr("Now delete the imported lines from the auth file of every node.")
    if count := sum(one["result"] == "conflict" for one in results):
        raise Conflict(
            f"{count} of {len(results)} rules conflict with existing users", code="user_conflict"
        )


def _print_dry_run(
    nodes: tuple[str, ...], name: str, method: str, path: str, body: object, output: str
) -> None:
    async def work(client: Client) -> None:
        effects = await require_endpoint(preview(client, method, path, body), since="0.5.0")
        print_preview({"user": name}, effects, output)

    run_with(nodes, work)


def _call(
    nodes: tuple[str, ...], method: str, path: str, body: object = None, question: str | None = None
) -> dict[str, Any]:
    """Send one request, and warn about the nodes that may not have its change yet.

    On a terminal, it asks ``question`` first if the change has effects.
    """
    response: dict[str, Any] = {}

    async def work(client: Client) -> None:
        if question is not None:
            confirmation = confirm_effects(
                question, partial(preview, client, method, path, body), yes=False
            )
            await require_endpoint(confirmation, since="0.5.0")
        # The public API has no PATCH, and discards the response to a DELETE.
        request = client._caller.call_json(method, path, body, dict[str, Any])  # noqa: SLF001
        response.update(await require_endpoint(request, since="0.5.0"))

    run_with(nodes, work)
    if unconfirmed := response.get("unconfirmed_nodes"):
        out.print_stderr(
            f"warning: no confirmation from {', '.join(unconfirmed)}. A stopped node gets the change "
            "when it starts. An isolated one may use the old state for -userCacheTtl (default 60s)."
        )
    return response


def _path(name: str) -> str:
    return f"{_PATH}/{path_segment(name, 'user name')}"


def _secret_fields(name: str, password: str | None, *, scram: bool) -> dict[str, object]:
    if password is not None:
        return {"password": password}
    fields: dict[str, object] = {"scram": True} if scram else {}
    # Generating the token here makes the request idempotent.
    return fields if name.startswith(CERTIFICATE_PREFIX) else fields | {"token": generate_token()}


def _print_users(users: list[dict[str, Any]], output: str) -> None:
    def table_row(user: dict[str, Any]) -> dict[str, Any]:
        options = [*Rule("token", principal_of("", user)).options(), *map(str.lower, user["scram"])]
        if user["acls_count"]:
            options.append(f"acls={user['acls_count']}")
        row = {column: user[column] for column in ("name", "kind", "source", "status")}
        row["options"] = " ".join(options)
        return row | ({"usage": format_usage(user)} if has_usage else {})

    has_usage = any(user.get("usage") for user in users)
    out.rows(list(map(table_row, users)) if output == "table" else users, output)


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
    del fields["jwt_conditions"], fields["jwt_claims"], fields["acls"]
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
