"""Build the command tree and convert errors to one-line messages and exit statuses."""

import io
import os
import sys
from collections.abc import Sequence

import click

import sprawl
from sprawl.cli.ctl.arguments import normalize_arguments
from sprawl.cli.ctl.command_lookup import RootGroup, resolve
from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.errors import SprawlError


def _print_version(context: click.Context, _option: click.Parameter, is_given: bool) -> None:
    # click's own option needs the name of one distribution, and two of them install this command.
    if is_given and not context.resilient_parsing:
        click.echo(f"sprawlctl {sprawl.__version__}")
        context.exit()


@click.group(
    cls=RootGroup,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog="Options may appear before or after the command.",
)
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_print_version,
    help="Show the version and exit.",
)
def root() -> None:
    """Publish and consume messages, and manage Sprawl clusters."""


root.add_section(
    "Messages",
    {
        "pub": "messages.pub:pub",
        "sub": "messages.sub:sub",
        "pull": "messages.pull:pull",
        "request": "messages.request:request",
        "message": "messages.message:message",
    },
)
root.add_section(
    "Topics and queues",
    {
        "topic": "queues.topic:topic",
        "subscription": "queues.subscription:subscription",
        "task": "queues.task:task",
        "batch": "queues.job_batch:batch",
        "schedule": "queues.schedule:schedule",
        "group": "queues.group:group",
        "dlq": "queues.dlq:dlq",
        "transaction": "queues.transaction:transaction",
    },
)
root.add_section(
    "Cluster and storage",
    {
        "cluster": "admin.cluster:cluster",
        "node": "admin.node:node",
        "slots": "admin.cluster:slots",
        "tier": "admin.tier:tier",
        "backup": "admin.backup:backup",
        "mirror": "admin.mirror:mirror",
    },
)
root.add_section(
    "Monitoring",
    {
        "health": "monitoring.doctor:health",
        "top": "monitoring.top:top",
        "doctor": "monitoring.doctor:doctor",
        "capacity": "monitoring.capacity:capacity",
        "ai": "monitoring.ai:ai",
        "bench": "monitoring.bench:bench",
    },
)
root.add_section(
    "Security",
    {
        "secure": "security.secure:secure",
        "token": "security.token:token",
        "whoami": "security.token_usage:whoami",
        "key": "security.key:key",
    },
)
root.add_section(
    "Legacy API",
    {
        "publish": "legacy.publish:publish",
        "subscribe": "legacy.subscribe:subscribe",
        "test": "legacy.selftest:selftest",
        "diagnose": "legacy.diagnose:diagnose",
    },
)
root.add_section(
    "Setup and help",
    {"context": "context:context", "completion": "completion:completion", "help": "help:help_"},
)


def main(argv: Sequence[str]) -> int:
    """Run ``sprawlctl`` and return its exit status. ``argv`` excludes the program name."""
    if "_SPRAWLCTL_COMPLETE" in os.environ:
        # Loading this command registers the completion for PowerShell.
        resolve(root, ["completion"])
    if isinstance(sys.stdout, io.TextIOWrapper):
        # The terminal's encoding may lack a character of a name.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        status = root.main(
            normalize_arguments(root, argv), prog_name="sprawlctl", standalone_mode=False
        )
        sys.stdout.flush()
    except exits.CommandExit as error:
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
