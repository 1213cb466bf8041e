# ruff: noqa: T201 - commands print
"""The command line of ``sprawl-worker``."""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

from sprawl.client import bounds
from sprawl.client._logging import get_logger
from sprawl.errors import SprawlError
from sprawl.tasks.app import App
from sprawl.tasks.supervisor.channel import Settings
from sprawl.tasks.supervisor.health import serve_health
from sprawl.tasks.supervisor.loading import StartError, configure_logging, load_application
from sprawl.tasks.supervisor.pool import Pool
from sprawl.tasks.supervisor.process import Environment
from sprawl.tasks.supervisor.reloading import SourceFiles
from sprawl.util.units import parse_bytes, parse_integer, parse_seconds

_log: Final = get_logger("sprawl.tasks")

_PROGRAM: Final = "sprawl-worker"
_RELOAD_DRAIN_S: Final = 2.0


def _in_range[T: float](parse: Callable[[str], T], low: float, high: float) -> Callable[[str], T]:
    def convert(text: str) -> T:
        try:
            value = parse(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"{text!r} {error}") from None
        if not low <= value <= high:
            bound = f"at least {low}" if value < low else f"at most {high}"
            raise argparse.ArgumentTypeError(f"{text!r} must be {bound}")
        return value

    return convert


def _parse_address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]") or "127.0.0.1", _in_range(parse_integer, 1, 65_535)(port)


def _parse_arguments(arguments: Sequence[str] | None) -> Settings:
    parser = argparse.ArgumentParser(
        _PROGRAM, description="Run an application's tasks in supervised processes."
    )
    add, year_s = parser.add_argument, 365 * 86_400
    add("application", metavar="MODULE:APP", help="the sprawl.tasks.App, such as shop.tasks:app")
    add(
        "--queues",
        type=lambda text: text.split(","),
        metavar="A,B",
        help="the queues to serve, highest priority first (default: all that the tasks name)",
    )
    add(
        "--processes",
        type=_in_range(parse_integer, 1, 1024),
        default=1,
        metavar="N",
        help="the number of processes (default: 1)",
    )
    add(
        "--concurrency",
        type=_in_range(parse_integer, 1, bounds.PAGE_MESSAGES_MAX),
        default=8,
        metavar="N",
        help="the tasks that each process runs at once (default: 8)",
    )
    add(
        "--max-memory",
        type=_in_range(parse_bytes, 1, sys.maxsize),
        metavar="SIZE",
        help="replace a process whose resident memory has exceeded this, such as 400MiB",
    )
    add(
        "--max-tasks",
        type=_in_range(parse_integer, 1, sys.maxsize),
        metavar="N",
        help="replace a process that has run this many tasks",
    )
    add(
        "--drain-timeout",
        type=_in_range(parse_seconds, 0, year_s),
        default=bounds.WORKER_DRAIN_S,
        metavar="TIME",
        help="the time in which running tasks can finish after SIGTERM (default: 25s)",
    )
    add(
        "--replace-timeout",
        type=_in_range(parse_seconds, 1, year_s),
        default=600,
        metavar="TIME",
        help="the time in which the tasks of a replaced process can finish (default: 10m)",
    )
    add(
        "--blocked-timeout",
        type=_in_range(parse_seconds, 1, year_s),
        default=300,
        metavar="TIME",
        help="kill a process whose event loop is blocked for this long (default: 5m)",
    )
    add(
        "--health",
        type=_parse_address,
        metavar="[HOST:]PORT",
        help="serve /healthz and /ready there (default host: 127.0.0.1)",
    )
    add("--reload", action="store_true", help="restart when a source file changes, for development")
    add("--log-level", choices=["debug", "info", "warning", "error"], default="info")
    return Settings(**vars(parser.parse_args(arguments)))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    settings = _parse_arguments(arguments)
    if settings.reload:
        # Cached bytecode would hide a second edit within a second that keeps a file's size.
        sys.dont_write_bytecode = True
        os.environ["PYTHONDONTWRITEBYTECODE"] = "1"
    environment = Environment(os.getcwd(), dict(os.environ))  # noqa: PTH109
    app, cause, began_ns = None, None, time.time_ns()
    try:
        app = load_application(settings.application)
    except StartError as error:
        _print_error(error)
        if not settings.reload:
            return 1
        cause = error.__cause__ or error
    except KeyboardInterrupt:
        return 130
    configure_logging(settings.log_level)
    files = SourceFiles(settings.application, cause, began_ns) if settings.reload else None
    if (status := asyncio.run(_Command(settings, environment).run(app, files))) is not None:
        return status
    sys.stdout.flush()
    os.chdir(environment.directory)
    return os.execve(sys.executable, sys.orig_argv, environment.variables)  # noqa: S606


class _Command:
    """One run of the supervisor, until a signal, an error or a reload."""

    def __init__(self, settings: Settings, environment: Environment) -> None:
        self._settings = settings
        self._environment = environment
        self._pool: Pool | None = None
        self._is_signalled = False
        self._ending = asyncio.Event()

    async def run(self, app: App | None, files: SourceFiles | None) -> int | None:
        """Return the exit status, or None to start again."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal)
        watching = None if files is None else asyncio.create_task(self._watch(files))
        is_clean = app is not None and await self._supervise(app)
        if watching is None:
            return 0 if is_clean else 1
        if not self._ending.is_set():
            _log.info("Waiting for a change of the source files")
            await self._ending.wait()
        return 0 if self._is_signalled else None

    async def _supervise(self, app: App) -> bool:
        settings = self._settings
        try:
            names = [app.subscription_of(queue) for queue in settings.queues or app.queues]
            pool = self._pool = Pool(app, settings, self._environment)
            with ExitStack() as stack:
                if settings.health is not None:
                    server = await serve_health(*settings.health, lambda: pool.is_ready)
                    stack.callback(server.close)
                _log.info(
                    "Starting %d process(es) for %d task(s) on %s",
                    *(settings.processes, len(app.tasks), ", ".join(names)),
                )
                await pool.run()
        except (StartError, SprawlError) as error:
            _print_error(error)
            return False
        if pool.error is not None:
            _print_error(pool.error)
        return pool.error is None

    async def _watch(self, files: SourceFiles) -> None:
        _log.info("Reloading, because %s has changed", await files.wait_for_change())
        self._stop(min(self._settings.drain_timeout, _RELOAD_DRAIN_S))

    def _on_signal(self) -> None:
        timeout_s = 0 if self._is_signalled else self._settings.drain_timeout
        _log.info("Stopping; running tasks have %g s to finish", timeout_s)
        self._is_signalled = True
        self._stop(timeout_s)

    def _stop(self, timeout_s: float) -> None:
        self._ending.set()
        if self._pool is not None:
            self._pool.stop(timeout_s)


def _print_error(error: object) -> None:
    print(f"{_PROGRAM}: {error}", file=sys.stderr)
