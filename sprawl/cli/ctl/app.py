"""Build the command tree and convert errors to one-line messages and exit statuses."""

import io
import sys
from collections.abc import Sequence

import click

from sprawl.cli.ctl.admin.backup import backup
from sprawl.cli.ctl.admin.cluster import cluster, slots
from sprawl.cli.ctl.admin.mirror import mirror
from sprawl.cli.ctl.admin.node import node
from sprawl.cli.ctl.admin.tier import tier
from sprawl.cli.ctl.arguments import normalize_arguments
from sprawl.cli.ctl.command_lookup import RootGroup, resolve
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.cli.ctl.common.runner import CommandExit
from sprawl.cli.ctl.completion import completion
from sprawl.cli.ctl.context import context
from sprawl.cli.ctl.legacy.diagnose import diagnose
from sprawl.cli.ctl.legacy.publish import publish
from sprawl.cli.ctl.legacy.selftest import selftest
from sprawl.cli.ctl.legacy.subscribe import subscribe
from sprawl.cli.ctl.messages.message import message
from sprawl.cli.ctl.messages.pub import pub
from sprawl.cli.ctl.messages.pull import pull
from sprawl.cli.ctl.messages.request import request
from sprawl.cli.ctl.messages.sub import sub
from sprawl.cli.ctl.monitoring.ai import ai
from sprawl.cli.ctl.monitoring.bench import bench
from sprawl.cli.ctl.monitoring.capacity import capacity
from sprawl.cli.ctl.monitoring.doctor import doctor, health
from sprawl.cli.ctl.monitoring.top import top
from sprawl.cli.ctl.queues.dlq import dlq
from sprawl.cli.ctl.queues.group import group
from sprawl.cli.ctl.queues.schedule import schedule
from sprawl.cli.ctl.queues.subscription import subscription
from sprawl.cli.ctl.queues.topic import topic
from sprawl.cli.ctl.queues.transaction import transaction
from sprawl.cli.ctl.security.key import key
from sprawl.cli.ctl.security.secure import secure
from sprawl.cli.ctl.security.token import token
from sprawl.cli.ctl.security.token_usage import whoami
from sprawl.errors import SprawlError


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Options may appear before or after the command.",
)
@click.version_option(
    package_name="sprawl-node", prog_name="sprawlctl", message="%(prog)s %(version)s"
)
def root() -> None:
    """Publish and consume messages, and manage Sprawl clusters."""


@click.command("help")
@click.argument("path", nargs=-1)
def help_(path: tuple[str, ...]) -> None:
    """Show help for a command."""
    click.echo(resolve(root, path).get_help())


root.add_section("Messages", pub, sub, pull, request, message)
root.add_section("Topics and queues", topic, subscription, schedule, group, dlq, transaction)
root.add_section("Cluster and storage", cluster, node, slots, tier, backup, mirror)
root.add_section("Monitoring", health, top, doctor, capacity, ai, bench)
root.add_section("Security", secure, token, whoami, key)
root.add_section("Legacy API", publish, subscribe, selftest, diagnose)
root.add_section("Setup and help", context, completion, help_)


def main(argv: Sequence[str] | None = None) -> int:
    """Run ``sprawlctl`` and return its exit status. ``argv`` excludes the program name."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    if isinstance(sys.stdout, io.TextIOWrapper):
        # The terminal's encoding may lack a character of a name.
        sys.stdout.reconfigure(errors="backslashreplace")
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
        for note in getattr(error, "__notes__", ()):
            print_stderr(note)
        return exits.status_of(error)
    except UnicodeEncodeError as error:
        # Python represents the invalid bytes of an argument as surrogates.
        print_stderr(
            f"sprawlctl: {error.object[:256]} is not valid UTF-8; "
            "only --key, and the payload and header values of pub, may be binary"
        )
        return exits.USAGE
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    return status if isinstance(status, int) else exits.OK
