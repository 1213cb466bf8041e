"""``sprawlctl token``: manage the users of a cluster, or the tokens of an auth file."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from functools import partial
from itertools import batched
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.options import (
    WholeSeconds,
    confirm,
    nodes_option,
    output_option,
    yes_options,
)
from sprawl.cli.ctl.common.previews import (
    drop_preview_fields,
    is_interactive,
    preview,
    print_preview,
    print_warnings,
    unknown_effects,
)
from sprawl.cli.ctl.common.runner import run_with
from sprawl.cli.ctl.security.token_options import (
    expires_option,
    explicit_file_or_nodes_option,
    file_or_nodes_option,
    principal_of,
    request_fields,
    rights_options,
    secret_options,
    user_path,
)
from sprawl.cli.ctl.security.token_usage import format_usage, show
from sprawl.client import Client
from sprawl.errors import Conflict, NotFound
from sprawl.security.auth_file import (
    add_password,
    create_token,
    read_rules,
    revoke_token,
    rotate_token,
)
from sprawl.security.redaction import TOKEN
from sprawl.security.rules import Rule, generate_token, hash_token
from sprawl.security.users import CERTIFICATE_PREFIX
from sprawl.system.clock import SECOND_NS, rfc3339
from sprawl.util.text import clean_path, clean_value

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
        _print_dry_run(nodes, name, "PATCH", user_path(name), body, output)
        return
    user = _call(
        nodes, "PATCH", user_path(name), body, None if yes else f"Change {_label(name)} anyway?"
    )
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
@explicit_file_or_nodes_option
def rotate(
    name: str,
    path: Path | None,
    overlap: int,
    expires: int | None,
    scram: bool,
    password: str | None,
    yes: bool,
    dry_run: bool,
    nodes: tuple[str, ...],
) -> None:
    """Replace a user's token or password, and print the new token. Its rights do not change.

    Use --file for a user of the auth file, such as the first admin.
    """
    if path is not None:
        name = _name_in_file(path, name)
        if dry_run:
            effects = unknown_effects("--file does not contact a node")
            print_preview({"user": name}, effects, "table")
        else:
            _rotate_in_file(path, name, overlap, expires, password, scram=scram)
        return
    body = request_fields({"expires": expires}) | _secret_fields(name, password, scram=scram)
    body["overlap_s"], route = overlap, f"{user_path(name)}:rotate"
    if dry_run:
        _print_dry_run(nodes, name, "POST", route, body, "table")
        return
    user = _call(nodes, "POST", route, body, None if yes else f"Rotate {_label(name)} anyway?")
    out.line(user.get("token") or f"changed the password of {user['name']}")
    if end := user["previous_secret_expires"]:
        out.print_stderr(f"The old secret is valid until {end}.")
    if expires is None and user["status"] != "active":
        out.print_stderr(
            f"warning: the user's expiry is still {user['expires']}; see token edit --expires"
        )


def _rotate_in_file(
    path: Path, name: str, overlap_s: int, expires: int | None, password: str | None, *, scram: bool
) -> None:
    with _warn_if_readers_lose_access(path):
        new_token, end_s = rotate_token(
            path,
            name,
            overlap_end_s=int(time.time()) + overlap_s if overlap_s else None,
            expires_at_s=expires,
            password=password,
            with_scram=scram,
        )
    out.line(new_token or f"changed the password of {name}")
    if end_s is not None:
        out.print_stderr(f"The old token is valid until {rfc3339(end_s * SECOND_NS)}.")
    out.print_stderr(f"Copy {path} to every node that has its own copy.")


@token.command()
@click.argument("name", type=clean_value)
@yes_options
@output_option
@file_or_nodes_option
def revoke(
    name: str, path: Path | None, nodes: tuple[str, ...], yes: bool, dry_run: bool, output: str
) -> None:
    """Delete a user with its ACLs and quotas, and close its connections.

    NAME may also be the user's token, which is not sent. The command names the schedules and
    subscriptions that stop, and asks first on a terminal.
    """
    if path is not None:
        _revoke_in_file(path, _name_in_file(path, name), output, yes=yes, is_dry_run=dry_run)
    elif dry_run:
        _print_dry_run(nodes, name, "DELETE", user_path(name), None, output)
    else:
        question = None if yes else f"Revoke {_label(name)} anyway?"
        response = {"user": _label(name)} | _call(
            nodes, "DELETE", user_path(name), question=question
        )
        if output == "table":
            out.line(_describe_revocation(response))
        else:
            out.record(response, output)


def _describe_revocation(response: dict[str, Any]) -> str:
    subject = "the previous token of " * (response.get("revoked") == "previous_token")
    where = "the reachable nodes" if response["unconfirmed_nodes"] else "all nodes"
    if response.get("different_auth_file_nodes"):
        where = "the nodes whose auth file does not have it"
    return f"revoked {subject}{response['user']} on {where}"


def _name_in_file(path: Path, name: str) -> str:
    """Return the name of a token in a file, given either. Raises NotFound."""
    sha256 = hash_token(name)
    for rule in read_rules(path):
        if rule.kind == "token" and (rule.name == name or rule.sha256 == sha256):
            return rule.name
    named = "with this value" if TOKEN.fullmatch(name) else f"named {name!r}"
    raise NotFound(f"{path} has no token {named}")


def _revoke_in_file(path: Path, name: str, output: str, *, yes: bool, is_dry_run: bool) -> None:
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
    for rules in batched(lines, _RULES_PER_REQUEST, strict=False):
        body = {"rules": "\n".join(rules)}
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
        effects = await preview(client, method, path, body)
        print_preview({"user": _label(name)}, effects, output)

    run_with(nodes, work)


def _call(
    nodes: tuple[str, ...], method: str, path: str, body: object = None, question: str | None = None
) -> dict[str, Any]:
    """Send one request, and warn about the nodes that may not have its change yet.

    On a terminal, it asks ``question`` first if the change has effects.
    """
    response: dict[str, Any] = {}

    async def work(client: Client) -> None:
        find_effects = partial(preview, client, method, path, body)
        change = await confirm_effects(question or "", find_effects, yes=question is None)
        # The public API has no PATCH, and discards the response to a DELETE.
        request = partial(client._caller.call_json, method, path, body, dict[str, Any])  # noqa: SLF001
        response.update(await change.apply(request))

    run_with(nodes, work)
    if unconfirmed := response.get("unconfirmed_nodes"):
        out.print_stderr(
            f"warning: no confirmation from {', '.join(unconfirmed)}. A stopped node gets the change "
            "when it starts. An isolated one may use the old state for -userCacheTtl (default 60s)."
        )
    if differing := response.get("different_auth_file_nodes"):
        out.print_stderr(
            f"warning: the auth file differs on {', '.join(differing)}. A line for the user in that "
            "file still applies there; remove it, or give every node the same file."
        )
    return response


def _label(name: str) -> str:
    return "the user with this token" if TOKEN.fullmatch(name) else name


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
    del fields["shared_acls_digest"], fields["policy"]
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
