"""Build the command tree and convert errors to one-line messages and exit statuses."""

import sys
from collections.abc import Sequence
from typing import Final

import click

from sprawl.cli.ctl import exits
from sprawl.cli.ctl.ai import ai
from sprawl.cli.ctl.arguments import normalize_arguments
from sprawl.cli.ctl.backup import backup
from sprawl.cli.ctl.bench import bench
from sprawl.cli.ctl.cluster import cluster, slots
from sprawl.cli.ctl.completion import completion
from sprawl.cli.ctl.diagnose import diagnose
from sprawl.cli.ctl.dlq import dlq
from sprawl.cli.ctl.message import message
from sprawl.cli.ctl.node import doctor, health, node
from sprawl.cli.ctl.output import print_stderr
from sprawl.cli.ctl.pub import pub
from sprawl.cli.ctl.publish import publish
from sprawl.cli.ctl.pull import pull
from sprawl.cli.ctl.run import CommandExit
from sprawl.cli.ctl.selftest import selftest
from sprawl.cli.ctl.sub import sub
from sprawl.cli.ctl.subscribe import subscribe
from sprawl.cli.ctl.subscription import subscription
from sprawl.cli.ctl.tier import tier
from sprawl.cli.ctl.top import top
from sprawl.cli.ctl.topic import topic
from sprawl.errors import SprawlError

LATER: Final = ("context",)
"""Reserved command names that are not implemented."""


class _Root(click.Group):
    """The root command group, which reports reserved commands as unavailable."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args and args[0] in LATER:
            raise click.UsageError(f'command "{args[0]}" is not in this version', ctx)
        return super().resolve_command(ctx, args)


@click.group(
    cls=_Root,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Options may appear before or after the command.",
)
@click.version_option(
    package_name="sprawl-node", prog_name="sprawlctl", message="%(prog)s %(version)s"
)
def root() -> None:
    """Publish and consume messages, and manage Sprawl clusters."""


@root.command("help")
@click.argument("path", nargs=-1)
@click.pass_context
def help_(ctx: click.Context, path: tuple[str, ...]) -> None:
    """Show help for a command."""
    assert ctx.parent is not None
    context, command = ctx.parent, ctx.parent.command
    for word in path:
        found = command.get_command(context, word) if isinstance(command, click.Group) else None
        if found is None:
            raise click.UsageError(f'unknown command "{" ".join(path)}"')
        context, command = click.Context(found, info_name=word, parent=context), found
    click.echo(command.get_help(context))


for _command in (
    publish, subscribe, selftest, diagnose, completion,
    pub, sub, pull, topic, subscription, message, dlq, tier, backup, cluster, slots, top, node, health, doctor, bench, ai,
):  # fmt: skip
    root.add_command(_command)


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``sprawlctl`` and return its exit status. ``argv`` excludes the program name."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    try:
        status = root.main(
            normalize_arguments(root, arguments), prog_name="sprawlctl", standalone_mode=False
        )
        sys.stdout.flush()
    except CommandExit as error:
        status = error.status
    except click.exceptions.Abort:
        return exits.INTERRUPTED
    except click.ClickException as error:
        error.show()
        return error.exit_code
    except SprawlError as error:
        print_stderr(f"sprawlctl: {error.detail}")
        return exits.status_of(error)
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    return status if isinstance(status, int) else exits.OK
