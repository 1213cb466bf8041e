"""The object store reachability check at startup."""

import asyncio
import socket
import sys
import threading
from pathlib import Path

import pytest
import uvloop

from sprawl.cloud.store.client import RemoteStore
from sprawl.cloud.store.location import StoreLocation
from sprawl.errors import StoreUnreachable
from sprawl.node import store_check
from sprawl.node.store_check import StoreCheck, reach
from sprawl.settings import load, parse_flags
from sprawl.system.clock import SystemClock
from tests.support.ports import free_port


def place_at(port: int) -> StoreLocation:
    return StoreLocation(f"http://127.0.0.1:{port}", "bucket", host=f"127.0.0.1:{port}")


async def test_listening_port_is_reachable() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        await reach(place_at(listener.getsockname()[1]))


async def test_folder_store_is_reachable() -> None:
    await reach(StoreLocation("file:///srv/objects", "bucket", folder="/srv/objects"))


async def test_closed_port_fails_immediately(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(store_check, "CLOUD_REACH_TIMEOUT_S", 3_600)
    with pytest.raises(StoreUnreachable, match="refused"):
        await reach(place_at(free_port()))


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a full queue refuses")
async def test_unresponsive_host_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_check, "CLOUD_REACH_TIMEOUT_S", 0.05)
    with socket.socket() as listener, socket.socket() as first:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        # One unaccepted connection fills the backlog, so later ones hang.
        first.connect(listener.getsockname())
        with pytest.raises(StoreUnreachable):
            await reach(place_at(listener.getsockname()[1]))


def test_hung_dns_lookup_does_not_block_loop_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    is_over, has_said = threading.Event(), threading.Event()

    def look_up(*_: object, **__: object) -> list[object]:
        is_over.wait(60)
        has_said.set()
        return []

    monkeypatch.setattr(store_check, "CLOUD_REACH_TIMEOUT_S", 0.05)
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    place = StoreLocation("http://minio:9000", "bucket", host="minio:9000")
    with pytest.raises(StoreUnreachable):
        uvloop.run(reach(place))
    # The loop is closed by now.
    assert not has_said.is_set()
    is_over.set()
    assert has_said.wait(60)


async def test_unreachable_store_ends_the_wait_for_the_worker(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    async def start_for_ever(_: RemoteStore) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(RemoteStore, "load", start_for_ever)
    environment = {
        "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
        "MINIO_ENDPOINT": place_at(free_port()).url,
        "MINIO_ACCESS_KEY": "key",
        "MINIO_SECRET_KEY": "secret",
    }
    settings = load(parse_flags([f"-diskStoragePath={tmp_path}/data"]), environment).settings
    contact = StoreCheck(settings, SystemClock())
    async with asyncio.timeout(60):
        await contact.wait()
    await contact.stop()
