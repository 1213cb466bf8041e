"""``sprawlctl context``: save and select the URLs and credentials of clusters."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common import saved_contexts
from sprawl.cli.ctl.common.options import (
    confirm,
    connection_options,
    output_option,
    take_connection_options,
    yes_options,
)
from sprawl.cli.ctl.common.saved_contexts import SavedContext
from sprawl.cli.ctl.common.target import (
    CONTEXT_VARIABLE,
    CREDENTIAL_FIELDS,
    ConnectionOptions,
    check_credentials,
    default_context_name,
    override_credentials,
)
from sprawl.client.address import parse_all
from sprawl.errors import InvalidRequest, NotFound
from sprawl.util.http_proxy import parse_proxy
from sprawl.util.text import clean_value


@click.group()
def context() -> None:
    """Save the URLs and credentials of clusters."""


@context.command("save")
@click.argument("name")
@click.option("--description", help="Text to show in the list of contexts.")
@click.option("--select", "selects", is_flag=True, help="Also make it the default.")
@connection_options
@output_option
def save(name: str, description: str | None, selects: bool, output: str, **options: Any) -> None:
    """Create context NAME, or update the given options.

    `--token -` reads the token from standard input, and an empty value removes a credential. A new
    context also takes values from the environment variables.
    """
    flags, environment = take_connection_options(options)
    # Variables that were set for another cluster must not change an existing context.
    is_new = not os.path.lexists(saved_contexts.context_path(name))
    if is_new:
        old = SavedContext(nodes=environment.nodes, **environment.credentials)
    else:
        old = saved_contexts.load_context(name)
    nodes = flags.nodes or old.nodes
    if not nodes:
        raise click.UsageError("a new context needs the URL of a node; add -n URL")
    # Unlike ``flags``, the parameters include the empty values.
    given = {field: click.get_current_context().params[field] for field in CREDENTIAL_FIELDS}
    fields = {field: "" if given[field] == "" else getattr(old, field) for field in given}
    fields = override_credentials(fields, flags.credentials)
    if fields["token"] == "-":  # noqa: S105 - standard input
        fields["token"] = _read_token()
    description = old.description if description is None else description
    new = _validated(nodes, description, fields)
    saved_contexts.save_context(name, new)
    if selects:
        saved_contexts.select_context(name)
    _report_variables(flags, environment, were_saved=is_new)
    out.record(_details(name, new), output)
    if selects:
        _warn_about_overrides()


@context.command("ls")
@output_option
def ls(output: str) -> None:
    """List the saved contexts."""
    rows = []
    for name in saved_contexts.context_names():
        try:
            details = _details(name, saved_contexts.load_context(name))
        except click.ClickException as error:
            out.print_stderr(f"warning: {error.message}")
            continue
        rows.append({key: details[key] for key in ("name", "selected", "nodes", "description")})
    out.rows(rows, output, if_empty="no contexts; create one with `sprawlctl context save`")
    if saved_contexts.selected_name():
        _warn_about_overrides()


@context.command("show")
@click.argument("name", required=False)
@output_option
def show(name: str | None, output: str) -> None:
    """Show context NAME or the default one, without its token."""
    name = name or default_context_name()
    if name is None:
        raise NotFound("no context is selected; name one, or run `sprawlctl context select NAME`")
    out.record(_details(name, saved_contexts.load_context(name)), output)


@context.command("select")
@click.argument("name")
@output_option
def select(name: str, output: str) -> None:
    """Make NAME the default for commands without --context, --nodes and SPRAWL_URL."""
    saved = saved_contexts.load_context(name)
    saved_contexts.select_context(name)
    out.record(_details(name, saved), output)
    _warn_about_overrides()


@context.command("unselect")
def unselect() -> None:
    """Stop using a context by default."""
    saved_contexts.select_context(None)


@context.command("delete")
@click.argument("name")
@yes_options
@output_option
def delete(name: str, yes: bool, dry_run: bool, output: str) -> None:
    """Delete a context. Its token remains valid."""
    saved_contexts.require_context(name)
    if not dry_run:
        if not yes and not confirm(f"Delete context {name}?"):
            raise click.Abort
        saved_contexts.delete_context(name)
    out.rows([{"context": name, "status": "would delete" if dry_run else "deleted"}], output)


def _read_token() -> str:
    if sys.stdin.isatty():
        return str(click.prompt("Token", hide_input=True, err=True))
    with suppress(UnicodeDecodeError):
        if token := sys.stdin.buffer.read().decode("utf-8-sig").strip():
            return token
    raise click.UsageError("--token - found no token on standard input; pass it as UTF-8 text")


def _validated(nodes: tuple[str, ...], description: str, fields: dict[str, str]) -> SavedContext:
    """Return a context that works from any directory. Raise UsageError if it could not be used."""
    if any("@" in urlsplit(url).netloc for url in nodes):
        raise click.UsageError("a node URL cannot contain a user name or password; use --token")
    credentials = check_credentials(fields, nodes)
    try:
        parse_all(nodes, credentials)  # Loads the TLS files.
    except InvalidRequest as error:
        raise click.UsageError(error.detail) from None
    ca_file, cert_file, key_file = (
        path and str(Path(path).absolute())
        for path in (credentials.ca_file, credentials.cert_file, credentials.key_file)
    )
    return SavedContext(
        nodes=nodes,
        description=description,
        token=credentials.token,
        token_file=str(credentials.token_source.origin) if credentials.token_source else "",
        ca_file=ca_file,
        cert_file=cert_file,
        key_file=key_file,
        proxy=credentials.proxy,
    )


def _details(name: str, saved: SavedContext) -> dict[str, object]:
    return {
        "name": name,
        "selected": name == saved_contexts.selected_name(),
        "nodes": saved.nodes,
        "description": saved.description or None,
        "has_token": bool(saved.token),
        "token_file": saved.token_file or None,
        "ca_file": saved.ca_file or None,
        "cert_file": saved.cert_file or None,
        "key_file": saved.key_file or None,
        # The string form has no password.
        "proxy": str(parse_proxy(saved.proxy)) if saved.proxy else None,
        "path": str(saved_contexts.context_path(name)),
    }


def _report_variables(
    flags: ConnectionOptions, environment: ConnectionOptions, *, were_saved: bool
) -> None:
    names = ["SPRAWL_URL"] if environment.nodes and not flags.nodes else []
    names += (f"SPRAWL_{field.upper()}" for field in environment.credentials)
    if names and were_saved:
        out.print_stderr(f"note: saved the values of {', '.join(names)}")
    elif names:
        out.print_stderr(f"note: ignored {', '.join(names)}; only flags change a saved context")


def _warn_about_overrides() -> None:
    credentials = (f"SPRAWL_{field.upper()}" for field in CREDENTIAL_FIELDS)
    names = [
        name
        for name in (CONTEXT_VARIABLE, "SPRAWL_URL", *credentials)
        if clean_value(os.environ.get(name, ""))
    ]
    if names:
        out.print_stderr(f"warning: unset {', '.join(names)} to use the selected context as saved")
