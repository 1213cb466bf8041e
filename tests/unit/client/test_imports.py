"""The modules that a program loads to publish a message, which take most of its start."""

import asyncio
import importlib
import subprocess
import sys

import pytest

from tests.support.fakes.flaky_server import FlakyServer

# Every client needs asyncio and msgspec, so their modules are not counted.
PROGRAM = """
import asyncio, msgspec, sys
before = set(sys.modules)
{}
print(*set(sys.modules) - before)
"""
ASYNCIO_PUBLISH = """
from sprawl.client import Client
async def main():
    async with Client(sys.argv[1]) as client:
        await client.publish("orders", json={"n": 0}, key="alice")
asyncio.run(main())
"""
BLOCKING_PUBLISH = """
from sprawl.client.sync import Client
with Client(sys.argv[1]) as client:
    client.publish("orders", json={"n": 0}, key="alice")
"""
UNUSED = {"ctypes", "gzip", "hashlib", "multiprocessing", "secrets", "sprawl._native"} | {
    f"sprawl.client.{name}"
    for name in "job_status producer pure reader replies subscriptions topics worker".split()
}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("program", "count_max"),
    [(ASYNCIO_PUBLISH, 105), (BLOCKING_PUBLISH, 120)],
    ids=["asyncio", "blocking"],
)
async def test_a_publish_loads_only_what_it_needs(program, count_max):
    async with FlakyServer().serve() as node:
        command = [sys.executable, "-c", PROGRAM.format(program), node.url]
        modules = set(
            (await asyncio.to_thread(subprocess.check_output, command, text=True)).split()
        )
    assert node.asked
    assert not modules & UNUSED
    assert len(modules) <= count_max


@pytest.mark.parametrize("name", ["", ".backend", ".lazy", ".sync"])
def test_every_exported_name_is_listed_and_loads(name):
    module = importlib.import_module(f"sprawl.client{name}")
    assert set(module.__all__) <= set(dir(module))
    assert all(getattr(module, one) is not None for one in module.__all__)
    with pytest.raises(AttributeError, match="has no attribute 'Klient'"):
        _ = module.Klient
