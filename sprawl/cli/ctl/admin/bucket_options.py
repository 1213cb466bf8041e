"""Options that locate a bucket (``--from``, ``--cluster``, ``--s3-*``).

Flags override environment variables, and credentials are never printed. The definitions duplicate
the node's settings table, which takes 20 ms to import; a test keeps the two in sync.
"""

from collections.abc import Callable
from typing import Any, Final

import click

from sprawl.cli.ctl.common.options import ParamType, SettingOption

_PREFER_ENV_HELP: Final = "Prefer the environment variable: flags are visible in ps."
SETTINGS: Final = {
    "s3_endpoint": (("MINIO_ENDPOINT", "SPRAWL_S3_ENDPOINT"), "", "URL of the object store."),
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


def bucket_options[Command: Callable[..., Any]](command: Command) -> Command:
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


def source_options[Command: Callable[..., Any]](command: Command) -> Command:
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
