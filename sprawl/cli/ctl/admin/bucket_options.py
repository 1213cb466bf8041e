"""Options that locate a bucket (``--from``, ``--cluster``, ``--s3-*``) and a restore's target.

Flags override environment variables, and credentials are never printed. The definitions duplicate
the node's settings table, which takes 20 ms to import; a test keeps the two in sync.
"""

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, TypeVar

import click

from sprawl.cli.ctl.common.options import ParamType, SettingOption, confirm
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.cli.ctl.common.previews import is_interactive

_Command = TypeVar("_Command", bound=Callable[..., Any])

_PREFER_ENV_HELP: Final = "Prefer the environment variable: flags are visible in ps."
SETTINGS: Final = {
    "s3_endpoint": (("MINIO_ENDPOINT", "SPRAWL_S3_ENDPOINT"), "", "URL or host:port."),
    "s3_access_key": (("MINIO_ACCESS_KEY", "SPRAWL_S3_ACCESS_KEY"), "", _PREFER_ENV_HELP),
    "s3_secret_key": (("MINIO_SECRET_KEY", "SPRAWL_S3_SECRET_KEY"), "", _PREFER_ENV_HELP),
    "s3_session_token": (("SPRAWL_S3_SESSION_TOKEN",), "", _PREFER_ENV_HELP),
    "s3_credentials": (("SPRAWL_S3_CREDENTIALS",), "static", "static, web-identity or instance-role."),
    "s3_credentials_endpoint": (("SPRAWL_S3_CREDENTIALS_ENDPOINT",), "", "URL of STS or the metadata service."),
    "s3_proxy": (("SPRAWL_S3_PROXY",), "", "URL of an HTTP proxy."),
    "s3_bucket": (
        ("SPRAWL_STORAGE_CLOUD_BUCKET", "SPRAWL_S3_BUCKET"), "sprawl-messages", "Bucket name."
    ),
    "s3_region": (("MINIO_REGION", "SPRAWL_S3_REGION"), "us-east-1", "If unset, an AWS endpoint determines it."),
}  # fmt: skip
"""Maps each setting to its environment variables, default and help text."""

quiet_option: Final = click.option("--quiet", is_flag=True, help="Do not print progress.")


class _Location(ParamType[str]):
    """``s3://BUCKET[/CLUSTER_ID]`` or ``file:///PATH/BUCKET``."""

    name = "location"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Validate the location and return it unchanged."""
        scheme, sign, rest = str(value).partition("://")
        if not sign or scheme not in ("s3", "file") or not rest.strip("/"):
            text = (
                f'invalid location "{value}"; use s3://BUCKET[/CLUSTER_ID] or file:///PATH/BUCKET'
            )
            self.fail(text, param, ctx)
        return str(value)


def bucket_options(command: _Command) -> _Command:
    """Add the ``--s3-…`` options."""
    for name, (variables, default, text) in reversed(SETTINGS.items()):
        command = click.option(
            f"--{name.replace('_', '-')}",
            name,
            cls=SettingOption,
            envvar=list(variables),
            show_envvar=True,
            # An empty region lets parse_location tell "unset" from an explicit us-east-1.
            default="" if name == "s3_region" else default,
            help=text,
        )(command)
    return command


def source_options(command: _Command) -> _Command:
    """Add the options that make up an ``offline.Source``."""
    command = bucket_options(quiet_option(command))
    command = click.option(
        "--cluster", "cluster_id", default="", help="Cluster id, if the bucket holds several."
    )(command)
    return click.option(
        "--from",
        "from_",
        type=_Location(),
        default=None,
        help="s3://BUCKET[/CLUSTER_ID] or file:///PATH/BUCKET.  [default: --s3-bucket]",
    )(command)


def target_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--path``, ``--bindPort`` and ``--node-id``."""
    path = click.option(
        "--path",
        default="",
        cls=SettingOption,
        envvar=["SPRAWL_STORAGE_DISK_PATH", "SPRAWL_STORAGE_PATH"],
        help="Empty or absent data directory.  [default: ./data/<bindPort>]",
    )
    bind_port = click.option(
        "--bindPort", "--bind-port", "bind_port", type=click.IntRange(1, 65_535), default=7946,
        cls=SettingOption, envvar="SPRAWL_BIND_PORT", show_default=True, help="Cluster port of the node.",
    )  # fmt: skip
    node_id = click.option(
        "--node-id", default="", help="Identity of the node.  [default: a new one]"
    )
    return path(bind_port(node_id(command)))


def mode_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--rehearse``, ``--take-over`` and ``--pause-webhooks``."""
    rehearse = click.option(
        "--rehearse",
        is_flag=True,
        help="Restore a single node that calls no webhook and writes nothing to the bucket.",
    )
    take_over = click.option(
        "--take-over",
        is_flag=True,
        help="Replace the original cluster. Without this or --rehearse, a terminal is asked first.",
    )
    pause = click.option(
        "--pause-webhooks", is_flag=True, help="Restore the push subscriptions as paused."
    )
    return rehearse(take_over(pause(command)))


@contextmanager
def confirmed_takeover(effects: str, *, rehearse: bool, take_over: bool) -> Iterator[None]:
    """Ask on a terminal unless a flag states the intention. Otherwise print ``effects`` afterwards."""
    if rehearse and take_over:
        raise click.UsageError("--rehearse and --take-over exclude each other")
    notice = f"This is not a rehearsal (see --rehearse). {effects}"
    if asks := not (rehearse or take_over) and is_interactive():
        print_stderr(notice)
        if not confirm("Replace the original cluster?"):
            raise click.Abort
    yield
    if not (rehearse or asks):
        print_stderr(notice)


def print_start_command(path: str, bind_port: int, *, rehearse: bool) -> None:
    """Print the flags that a node needs to find a restored directory."""
    flags = shlex.join([f"-bindPort={bind_port}", f"-diskStoragePath={path}"])
    print_stderr(f"start the node with: sprawl {flags} (and your other settings)")
    if not rehearse:
        print_stderr(
            "for a cluster, give every new node -seeds and -bootstrapExpect, and list no old node"
        )
    print_stderr("TLS and the auth file are not restored: set them up with sprawlctl secure init")
