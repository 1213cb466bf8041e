"""The modules that ``sprawlctl`` imports, which take most of a short command's time."""

import asyncio
import os
import subprocess
import sys

import pytest

from sprawl.cli.ctl.app import root
from tests.support.fakes.flaky_server import FlakyServer

# Runs sprawlctl, and prints the modules that it imported as the last line.
PROGRAM = """
import sys
before = set(sys.modules)
from sprawl.cli.ctl import main
status = main()
print(*set(sys.modules) - before)
sys.exit(status)
"""
COMMAND_PACKAGES = tuple(
    f"sprawl.cli.ctl.{name}"
    for name in ("admin", "legacy", "messages", "monitoring", "queues", "security")
)


def imports_of(*arguments):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *arguments], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return set(done.stdout.splitlines()[-1].split())


async def test_pub_imports_only_what_one_publish_needs():
    async with FlakyServer().serve() as node:
        modules = await asyncio.to_thread(imports_of, "-n", node.url, "pub", "orders", "hello")
    packages = {name for name in modules if name in COMMAND_PACKAGES}
    assert packages == {"sprawl.cli.ctl.messages"}
    unused = {"rich", "uvloop", "multiprocessing", "csv", "sprawl.security", "sprawl.settings"}
    unused |= {f"sprawl.client.{name}" for name in ("client", "producer", "reader", "worker")}
    assert not modules & unused
    assert len(modules) <= 290


def test_help_imports_no_library_that_only_some_commands_use():
    assert not {"rich", "uvloop"} & imports_of("--help")


@pytest.mark.parametrize("name", root.commands)
def test_command_is_registered_under_its_own_name(name):
    assert root.commands[name].name == name


def test_powershell_completes_commands_that_are_not_imported_yet():
    variables = {
        "_SPRAWLCTL_COMPLETE": "powershell_complete",
        "COMP_WORDS": "sprawlctl\ntopic\ncr",
        "COMP_CWORD": "cr",
    }
    done = subprocess.run(
        [sys.executable, "-m", "sprawl.cli.ctl"],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.startswith("create\t")


async def test_pub_sends_the_trace_context_of_an_instrumented_process():
    instrument = (
        "from opentelemetry import trace\n"
        "from opentelemetry.sdk.trace import TracerProvider\n"
        "trace.set_tracer_provider(TracerProvider())\n"
    )
    async with FlakyServer().serve() as node:
        arguments = ("-n", node.url, "pub", "orders", "hello")
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", instrument + PROGRAM, *arguments, stdout=subprocess.DEVNULL
        )
        assert await process.wait() == 0
    assert any("traceparent" in name for name in node.asked[-1].headers)
