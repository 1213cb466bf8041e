"""Report an unreachable node at the first failure, with the source of its URL and how to change it.

The client still retries, because a script may have started the node a moment earlier.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from sprawl.cli.ctl.common.exits import CommandExit
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.cli.ctl.common.target import Target
from sprawl.errors import ConnectionFailed

_log: Final = logging.getLogger("sprawl.client.caller")


@contextmanager
def report_unreachable(target: Target) -> Iterator[None]:
    """Report the connection failures of all clients that run in the block."""
    handler = _FailureHandler(target)
    level = _log.level
    _log.setLevel(logging.DEBUG)
    _log.addHandler(handler)
    try:
        yield
    except ConnectionFailed as error:
        if error.code == "connection_failed" and not handler.has_printed_hint:
            error.add_note(_hint(target))
        raise
    except CommandExit:
        # The command has printed the failure itself, for example as a table row.
        if handler.has_given_up and not handler.has_printed_hint:
            print_stderr(_hint(target))
        raise
    finally:
        _log.removeHandler(handler)
        _log.setLevel(level)


class _FailureHandler(logging.Handler):
    """Receives the client's record for each time that it could connect to none of its nodes."""

    def __init__(self, target: Target) -> None:
        super().__init__()
        self._target = target
        self.has_printed_hint = False
        self.has_given_up = False

    def emit(self, record: logging.LogRecord) -> None:
        if not getattr(record, "will_retry", False):
            self.has_given_up = True
        elif not self.has_printed_hint:
            self.has_printed_hint = True
            print_stderr(f"sprawlctl: {record.getMessage()}; retrying")
            print_stderr(_hint(self._target))


def _hint(target: Target) -> str:
    urls = ", ".join(target.nodes)
    match target.origin:
        case "default":
            return (
                f"hint: {urls} is the default; start a node with `sprawl`, or name another with "
                "-n URL, SPRAWL_URL or `sprawlctl context`"
            )
        case "environment":
            return f"hint: SPRAWL_URL names {urls}; change it, or override it with -n URL"
        case "context":
            return (
                f'hint: context "{target.context_name}" names {urls}; change it with `sprawlctl '
                f"context save {target.context_name} -n URL`, or use another with --context NAME"
            )
        case "flag":
            return f"hint: -n names {urls}; check that a node is running with that -httpPort"
