"""The options and the messages that ``backup restore`` and ``tier restore`` share."""

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from sprawl.cli.ctl.common.options import SettingOption, confirm
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.cli.ctl.common.previews import is_interactive

if TYPE_CHECKING:
    from sprawl.node.data.restore import RestoreMode


class RestoreTarget(NamedTuple):
    """The node that a restore creates, and whether it replaces the original cluster."""

    path: str
    bind_port: int
    node_id: str
    rehearse: bool
    take_over: bool
    pause_webhooks: bool

    @property
    def mode(self) -> RestoreMode:
        """The restrictions of the restored node."""
        from sprawl.node.data.restore import RestoreMode

        return RestoreMode(self.rehearse, self.pause_webhooks)

    @contextmanager
    def confirmed(self, effects: str) -> Iterator[None]:
        """Require a flag or an answer on a terminal, and print the ``effects`` of a takeover."""
        if self.rehearse and self.take_over:
            raise click.UsageError("--rehearse and --take-over exclude each other")
        notice = f"This is not a rehearsal (see --rehearse). {effects}"
        if not (self.rehearse or self.take_over):
            if not is_interactive():
                raise click.UsageError(
                    "without a terminal, pass --rehearse to test the restore, or --take-over to "
                    f"replace the original cluster. {effects}"
                )
            print_stderr(notice)
            if not confirm("Replace the original cluster?"):
                raise click.Abort
        yield
        if self.take_over:
            print_stderr(notice)

    def print_start_command(self) -> None:
        """Print the flags that a node needs to find the restored directory."""
        flags = shlex.join([f"-bindPort={self.bind_port}", f"-diskStoragePath={self.path}"])
        print_stderr(f"start the node with: sprawl {flags} (and your other settings)")
        if self.rehearse:
            print_stderr(
                "next to a running node, also pass another -httpPort and -healthPort; "
                "TLS and the auth file are not restored, so use that node's"
            )
            return
        print_stderr(
            "for a cluster, give every new node -seeds and -bootstrapExpect, and list no old node"
        )
        print_stderr(
            "TLS and the auth file are not restored: set them up with sprawlctl secure init"
        )


def restore_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options of a ``RestoreTarget``, which the command receives as ``target``."""

    @wraps(command)
    def with_target(**options: Any) -> None:
        options["path"] = options["path"] or f"./data/{options['bind_port']}"
        target = RestoreTarget(*map(options.pop, RestoreTarget._fields))
        command(target=target, **options)

    return _target_options(_mode_options(with_target))


def _target_options(command: Callable[..., None]) -> Callable[..., None]:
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


def _mode_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--rehearse``, ``--take-over`` and ``--pause-webhooks``."""
    rehearse = click.option(
        "--rehearse",
        is_flag=True,
        help="Restore a single node that calls no webhook and writes nothing to the bucket.",
    )
    take_over = click.option(
        "--take-over",
        is_flag=True,
        help="Replace the original cluster. Without a terminal, this or --rehearse is required.",
    )
    pause = click.option(
        "--pause-webhooks", is_flag=True, help="Restore the push subscriptions as paused."
    )
    return rehearse(take_over(pause(command)))
