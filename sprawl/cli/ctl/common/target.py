"""Choose the nodes and credentials of a command from its flags, the environment and a context.

A saved token is sent to a URL outside its context only if both ``--context`` and ``--nodes`` are
given.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import click

from sprawl.cli.ctl.common.saved_contexts import load_context, selected_name
from sprawl.client.credentials import Credentials, resolve_credentials
from sprawl.errors import InvalidRequest, NotFound
from sprawl.util.text import clean_path, clean_value

DEFAULT_NODE: Final = "http://localhost:8080"
CONTEXT_VARIABLE: Final = "SPRAWL_CONTEXT"
CREDENTIAL_FIELDS: Final = ("token", "token_file", "ca_file", "cert_file", "key_file", "proxy")
_USER_INFO_REGEX: Final = re.compile(r"^([^/]*//)[^/]*@")


@dataclass(frozen=True, slots=True)
class Target:
    """The nodes that a command connects to. ``origin`` is the source of their URLs."""

    nodes: tuple[str, ...]
    credentials: Credentials
    origin: Literal["flag", "environment", "context", "default"]
    context_name: str | None = None


@dataclass(frozen=True, slots=True)
class ConnectionOptions:
    """The URLs and credentials that one source sets. ``credentials`` has no empty values."""

    nodes: tuple[str, ...]
    credentials: Mapping[str, str]


def default_context_name() -> str | None:
    """Return the context that applies without ``--context``, ``--nodes`` and ``SPRAWL_URL``."""
    return _context_variable() or selected_name()


def resolve_target(
    context_flag: str | None, flags: ConnectionOptions, environment: ConnectionOptions
) -> Target:
    """Apply the precedence rules. Raise UsageError if the options conflict or are invalid."""
    nodes = _without_user_info(flags.nodes)
    if context_flag is not None:
        # The variables may belong to another cluster.
        return _context_target(context_flag, nodes, flags.credentials)
    credentials = override_credentials(environment.credentials, flags.credentials)
    if nodes:
        return Target(nodes, check_credentials(credentials, nodes), "flag")
    if nodes := _without_user_info(environment.nodes):
        if conflicting := _context_variable():
            raise click.UsageError(
                f"SPRAWL_URL and {CONTEXT_VARIABLE} are both set; unset one, or use --context {conflicting}"
            )
        return Target(nodes, check_credentials(credentials, nodes), "environment")
    if name := default_context_name():
        try:
            return _context_target(name, (), credentials)
        except NotFound as error:
            fix = (
                "unset SPRAWL_CONTEXT"
                if _context_variable()
                else "run `sprawlctl context unselect`"
            )
            error.add_note(f"hint: to use no context, {fix}")
            raise
    return Target((DEFAULT_NODE,), check_credentials(credentials, (DEFAULT_NODE,)), "default")


def override_credentials(fields: Mapping[str, str], overrides: Mapping[str, str]) -> dict[str, str]:
    """Merge two sources of credentials. A token overrides a token file, and the reverse."""
    if "token" in overrides or "token_file" in overrides:
        return {**fields, "token": "", "token_file": "", **overrides}
    return {**fields, **overrides}


def check_credentials(fields: Mapping[str, str], nodes: tuple[str, ...]) -> Credentials:
    """Validate credentials for use with ``nodes``. Raise UsageError if they are invalid."""
    options: dict[str, Any] = {k: v for k, v in fields.items() if k != "token_file"}
    if token_file := clean_path(fields.get("token_file", "")):
        if clean_value(fields.get("token", "")):
            raise click.UsageError(
                "use either --token (SPRAWL_TOKEN) or --token-file (SPRAWL_TOKEN_FILE), not both"
            )
        options["token"] = Path(token_file)
    try:
        credentials = resolve_credentials(**options)
        # Some commands create one client per URL, and none of those sees the whole list.
        if len(nodes) > 1:
            credentials.reject_downgrade(nodes)
    except InvalidRequest as error:
        raise click.UsageError(error.detail) from None
    return credentials


def _context_target(name: str, nodes: tuple[str, ...], overrides: Mapping[str, str]) -> Target:
    saved = load_context(name)
    fields = {field: getattr(saved, field) for field in CREDENTIAL_FIELDS}
    if "cert_file" in overrides:
        fields["key_file"] = ""  # The saved key belongs to the saved certificate.
    credentials = check_credentials(override_credentials(fields, overrides), nodes or saved.nodes)
    return Target(nodes or saved.nodes, credentials, "flag" if nodes else "context", name)


def _without_user_info(urls: tuple[str, ...]) -> tuple[str, ...]:
    """Remove user names and passwords, which are never sent but would appear in the output."""
    return tuple(_USER_INFO_REGEX.sub(r"\1", url) for url in urls)


def _context_variable() -> str:
    return clean_value(os.environ.get(CONTEXT_VARIABLE, ""))
