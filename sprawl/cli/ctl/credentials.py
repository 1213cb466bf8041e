"""The token and TLS options of every command that connects to a node."""

import functools
from collections.abc import Callable
from typing import Any, Final

import click

from sprawl.client.credentials import default_credentials, resolve_credentials
from sprawl.errors import InvalidRequest

# In the order of the arguments of ``resolve_credentials``.
_OPTIONS: Final = (
    ("--token", "SPRAWL_TOKEN", "TOKEN", "Bearer token; visible in ps, so prefer"),
    ("--ca-file", "SPRAWL_CA_FILE", "FILE", "CA certificates for https. Also"),
    ("--cert-file", "SPRAWL_CERT_FILE", "FILE", "Client certificate. Also"),
    ("--key-file", "SPRAWL_KEY_FILE", "FILE", "Key of the client certificate. Also"),
)


def credential_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options, and apply them to every client that the command creates."""

    @functools.wraps(command)
    def run(*args: Any, **options: Any) -> Any:
        values = [options.pop(variable.lower()) for _, variable, _, _ in _OPTIONS]
        try:
            credentials = resolve_credentials(*values)
            # Some commands create one client per URL, and none of those sees the whole list.
            if len(options["nodes"]) > 1:
                credentials.reject_downgrade(options["nodes"])
        except InvalidRequest as error:
            raise click.UsageError(error.detail) from None
        with default_credentials(credentials):
            return command(*args, **options)

    for flag, variable, metavar, text in reversed(_OPTIONS):
        click.option(
            flag, variable.lower(), envvar=variable, metavar=metavar, help=f"{text} {variable}."
        )(run)
    return run
