"""The ``sprawl`` command, which runs a node.

Exits with 0 after a graceful shutdown, 1 if a port or the data directory is unavailable or a
component fails, and 2 for an invalid setting. Invalid input never produces a traceback.
"""

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from types import FrameType
from typing import Final

from sprawl.errors import SettingsError, SprawlError

EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status. ``argv`` excludes the program name."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _exit_before_start)
    try:
        return _run(list(sys.argv[1:] if argv is None else argv), os.environ)
    except SettingsError as error:
        from sprawl.settings.show import USAGE

        _print_error(f"sprawl: {error.detail}")
        _print_error(USAGE)
        return EXIT_USAGE
    except SprawlError as error:
        _print_error(error.detail)
        return EXIT_FAILED
    except BrokenPipeError:
        # The reader of stdout closed the pipe.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0


def _run(argv: list[str], environment: Mapping[str, str]) -> int:
    from sprawl.settings import load, parse_flags
    from sprawl.settings.show import config_lines, full_help_lines, help_lines

    invocation = parse_flags(argv)
    if invocation.asks_help_all:
        return _print(full_help_lines())
    if invocation.asks_help:
        return _print(help_lines())
    if invocation.asks_version:
        from sprawl import __version__

        return _print([f"sprawl {__version__}"])
    loaded = load(invocation, environment)
    if invocation.asks_print_config:
        from sprawl.node.object_store import object_store_warnings

        for warning in (*loaded.warnings, *object_store_warnings(loaded.settings)):
            _print_error(f"sprawl: warning: {warning}")
        return _print(config_lines(loaded.settings))

    from sprawl.node.process.runtime import (
        RESTART,
        block_test_libraries,
        collect_rarely,
        restart_process,
    )

    block_test_libraries()
    collect_rarely()
    from sprawl.node.launch import launch, launch_group

    start = launch if loaded.settings.processes == 1 else launch_group
    try:
        status = start(loaded, lambda: load(invocation, environment))
    except SprawlError as error:
        if loaded.settings.log_format != "json":
            raise
        _log_json_error(error)
        return EXIT_USAGE if isinstance(error, SettingsError) else EXIT_FAILED
    if status == RESTART:
        restart_process()
    return status


def _print(lines: list[str]) -> int:
    # A settings file is UTF-8 in every locale.
    sys.stdout.buffer.write("\n".join([*lines, ""]).encode())
    sys.stdout.buffer.flush()
    return 0


def _print_error(line: str) -> None:
    """Print one line to stderr, escaping control characters."""
    from sprawl.node.logs import escaped

    sys.stderr.write(escaped(line, 4_096) + "\n")


def _log_json_error(error: SprawlError) -> None:
    """Log a fatal error as JSON. It may have occurred before logging was configured."""
    import logging

    from sprawl.node import logs
    from sprawl.system.clock import SystemClock

    logs.configure(log_format="json", level="error", clock=SystemClock())
    logging.getLogger("sprawl.node").error(error.detail, extra={"code": error.code})


def _exit_before_start(_number: int, _frame: FrameType | None) -> None:
    raise SystemExit(0)


if __name__ == "__main__":
    sys.exit(main())
