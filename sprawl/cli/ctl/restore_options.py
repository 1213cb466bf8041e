"""Define the options that describe the data directory a restore creates."""

from collections.abc import Callable

import click

from sprawl.cli.ctl.options import SettingOption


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
