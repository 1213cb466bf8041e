"""The node lifecycle with fake components: start and stop order, failures and reload."""

import asyncio
import dataclasses
import json
import logging
from pathlib import Path

import httpx
import pytest

from sprawl.common.model import start_of
from sprawl.errors import SettingsError, StartError
from sprawl.node.banner import banner_lines
from sprawl.node.components import Components
from sprawl.node.data.directory import Directory, open_directory
from sprawl.node.logs import JsonFormatter, TextFormatter
from sprawl.node.network.ports import bind_ports
from sprawl.node.node import Node
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Loaded, Settings, load, parse_flags
from sprawl.system.clock import SystemClock
from tests.support.ports import free_ports
from tests.support.storage.local import new_engine
from tests.unit.node import fake_components


class Harness:
    """A node on free ports in a fresh directory that records calls to its components."""

    def __init__(self, path: Path, *argv: str) -> None:
        bind, http, health = free_ports(3)
        self.argv = [
            f"-bindPort={bind}",
            f"-httpPort={http}",
            f"-healthPort={health}",
            "-httpAddr=127.0.0.1",
            *argv,
        ]
        self.events: list[str] = []
        self.reloaded: Loaded | SettingsError | None = None
        self.drain_s = 0.0
        self.start_error: Exception | None = None
        self.cloud: fake_components.FakeCloud | None = None
        self.cluster: fake_components.FakeCluster | None = None
        self.is_alone = True
        settings = load(parse_flags(self.argv), {}).settings
        self.ports = bind_ports(settings)
        self.directory = open_directory(str(path), bind, "ab12cd34-5", "0.1.0", lambda: "x")
        self.node = Node(
            settings,
            self.ports,
            self.directory,
            clock=SystemClock(),
            version="0.1.0",
            build=self.build,
            reload=self.reload,
        )

    def build(
        self, _settings: Settings, view: LiveView, _tasks: Tasks, _directory: Directory
    ) -> Components:
        self.events.append("build")
        edge = fake_components.FakeServer(view, self.events)
        edge.drain_s = self.drain_s
        if self.start_error is not None:
            raise self.start_error
        cluster = self.cluster
        return Components(
            new_engine(0),
            edge,
            cloud=self.cloud,
            new_cluster=None if cluster is None else lambda _: cluster,
            is_alone=self.is_alone,
        )

    def reload(self) -> Loaded:
        if isinstance(self.reloaded, SettingsError):
            raise self.reloaded
        assert self.reloaded is not None
        return self.reloaded

    def is_released(self) -> bool:
        held = (*self.ports.http, *self.ports.health, *self.ports.cluster)
        return all(each.fileno() < 0 for each in held) and self.directory._lock < 0


async def test_components_start_in_order_and_stop_in_reverse(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    node = harness.node
    assert node.view.state == "starting"
    await node.start()
    assert node.view.state == "ready"
    assert node.tasks.names == ("node.sample-load", "node.heap")
    assert node.view.system().resident_bytes > 0
    await node.stop(drain=True)
    assert harness.events == ["build", "edge start", "edge stop 10"]
    assert node.view.state == "draining"
    assert node.tasks.names == ()
    assert harness.is_released()
    await node.stop(drain=True)


async def test_failed_start_releases_resources_without_draining(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    harness.start_error = RuntimeError("no engine")
    with pytest.raises(RuntimeError, match="no engine"):
        await harness.node.run()
    assert harness.events == ["build"]
    assert harness.is_released()


async def test_standalone_node_starts_clustering_on_the_first_connection(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    cluster = harness.cluster = fake_components.FakeCluster(harness.events)
    await harness.node.start()
    assert harness.node.view.state == "ready"
    assert "cluster start" not in harness.events
    _, writer = await asyncio.open_connection("127.0.0.1", harness.node.view.bind_port)
    await cluster.is_started.wait()
    writer.close()
    await harness.node.stop(drain=True)
    assert harness.events[-4:] == [
        "cluster start",
        "cluster leave",
        "edge stop 10",
        "cluster stop True",
    ]
    assert harness.is_released()


async def test_standalone_node_stops_without_starting_clustering(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    harness.cluster = fake_components.FakeCluster(harness.events)
    await harness.node.start()
    await harness.node.stop(drain=True)
    assert harness.events == ["build", "edge start", "edge stop 10"]
    assert harness.is_released()


async def test_cluster_member_joins_during_startup(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    harness.cluster, harness.is_alone = fake_components.FakeCluster(harness.events), False
    await harness.node.start()
    assert harness.events == ["build", "edge start", "cluster start"]
    await harness.node.stop(drain=False)


async def test_http_is_served_while_the_object_store_is_unresponsive(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    cloud = harness.cloud = fake_components.FakeCloud(harness.events)
    running = asyncio.ensure_future(harness.node.run())
    await cloud.is_opening.wait()
    url = f"http://127.0.0.1:{harness.ports.http_port}/"
    async with httpx.AsyncClient(timeout=60) as client:
        assert (await client.get(url)).json()["state"] == "starting"
        cloud.may_open.set()
        await cloud.is_running.wait()
        assert (await client.get(url)).json()["state"] == "ready"
    harness.node.request_stop()
    assert await asyncio.wait_for(running, 60) == 0
    assert harness.events == ["build", "edge start", "edge stop 10", "cloud stop"]


async def test_object_store_rejection_shuts_down_cleanly(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    cloud = harness.cloud = fake_components.FakeCloud(harness.events)
    cloud.open_error = StartError("another log's bucket")
    cloud.may_open.set()
    with pytest.raises(StartError, match="another log's bucket"):
        await harness.node.run()
    assert harness.events == ["build", "edge start", "edge stop 10", "cloud stop"]
    assert json.loads((tmp_path / "node.json").read_text())["clean"] is True
    assert harness.is_released()


async def test_stop_does_not_wait_for_the_object_store(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    cloud = harness.cloud = fake_components.FakeCloud(harness.events)
    running = asyncio.ensure_future(harness.node.run())
    await cloud.is_opening.wait()
    harness.node.request_stop()
    assert await asyncio.wait_for(running, 60) == 0
    assert not cloud.is_running.is_set()
    assert harness.events[-1] == "cloud stop"


async def test_stop_drains_and_exits_0(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    asyncio.get_running_loop().call_soon(harness.node.request_stop)
    assert await asyncio.wait_for(harness.node.run(), 60) == 0
    assert harness.events[-1] == "edge stop 10"


async def test_second_stop_request_aborts_the_drain(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    harness.drain_s = 3_600
    harness.node.request_stop()
    harness.node.request_stop()
    assert await asyncio.wait_for(harness.node.run(), 60) == 0
    assert harness.events[-1] == "edge stop 10"


async def test_drain_times_out(tmp_path: Path) -> None:
    harness = Harness(tmp_path, "-drainTimeout=0")
    harness.drain_s = 3_600
    harness.node.request_stop()
    assert await asyncio.wait_for(harness.node.run(), 60) == 0


async def test_failed_background_task_exits_1(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    harness = Harness(tmp_path)

    async def broken() -> None:
        raise ValueError("boom")

    harness.node.tasks.start("component.broken", broken())
    assert await asyncio.wait_for(harness.node.run(), 60) == 1
    assert harness.events[-1] == "edge stop 0"
    assert "component.broken ended: ValueError: boom" in caplog.text


async def test_fatal_error_is_logged_without_truncation(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    harness = Harness(tmp_path)
    why = f"the cluster of {'x' * 250} has a node here: start it with an empty -diskStoragePath"
    harness.node.tasks.fail(StartError(why, code="cannot_join"))
    assert await asyncio.wait_for(harness.node.run(), 60) == 1
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert TextFormatter(SystemClock()).format(record).endswith(f" stopping: {why}")
    assert json.loads(JsonFormatter(SystemClock()).format(record))["message"] == f"stopping: {why}"


async def test_reload_applies_reloadable_settings_and_warns_about_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness = Harness(tmp_path)
    logged: list[str] = []
    monkeypatch.setattr("sprawl.node.logs.configure", lambda **_: None)
    monkeypatch.setattr(
        logging.getLogger("sprawl.node"), "warning", lambda text, *args: logged.append(text % args)
    )
    argv = [*harness.argv, "-drainTimeout=3s", "-memoryMaxSize=16777216"]
    harness.reloaded = load(parse_flags(argv), {})
    harness.node.reload()
    settings = harness.node.view.settings
    assert settings.drain_timeout_s == 3
    assert str(settings.origin("drain_timeout_s")) == "flag -drainTimeout"
    assert settings.memory_max_size == 104_857_600
    assert logged == [
        "setting memoryMaxSize needs a restart: 104857600 stays, not 16777216",
        "setting drainTimeout changed from 10 to 3",
    ]
    await harness.node.stop(drain=False)


async def test_invalid_reload_changes_nothing(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    harness = Harness(tmp_path)
    before = harness.node.view.settings
    harness.reloaded = SettingsError("f.toml: bindPort: no")
    harness.node.reload()
    assert harness.node.view.settings is before
    assert "settings not reloaded: f.toml: bindPort: no" in caplog.text
    await harness.node.stop(drain=False)


async def test_view_reflects_the_node_state(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    view = harness.node.view
    assert (view.node_id, start_of(view.boot_counter), view.version) == ("ab12cd34-5", 1, "0.1.0")
    assert (view.settings.storage_type_asked, view.storage_type_effective) == ("memory", "disk")
    assert view.address == "127.0.0.1"
    assert view.health_port == harness.ports.health_port
    assert view.disk_path == str(tmp_path)
    assert 0 <= view.uptime_s() < 60
    await harness.node.stop(drain=False)


async def test_banner_shows_identity_tiers_and_examples(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    lines = banner_lines(harness.node.view)
    url = f"http://127.0.0.1:{harness.ports.http_port}"
    assert lines[-3] == f"Ready. Console: {url}/console/"
    text = "\n".join(lines)
    assert "node ab12cd34-5" in text
    assert f"data {tmp_path} · tiers memory (100 MiB) and disk: messages are acknowledged" in text
    assert lines[-2].endswith(f"sprawlctl -n {url} pub news hello")
    assert text.count("-seeds=") == 1
    await harness.node.stop(drain=False)


@pytest.mark.parametrize(
    ("bind_port", "http_port", "health_port", "expected"),
    [
        (7946, 8080, 8081, "-bindPort=7947 -httpPort=8082"),
        (9001, 9000, None, "-bindPort=9002 -httpPort=9003"),
        (8079, 8080, 8081, "-bindPort=8082 -httpPort=8083"),
        (65535, 65534, None, "-bindPort=1024 -httpPort=1025"),
    ],
)
async def test_banner_suggests_unused_ports_for_a_second_node(
    tmp_path: Path, bind_port: int, http_port: int, health_port: int | None, expected: str
) -> None:
    node = Harness(tmp_path).node
    view = node.view
    view.bind_port, view.http_port, view.health_port = bind_port, http_port, health_port
    text = "\n".join(banner_lines(view))
    await node.stop(drain=False)
    assert f" {expected} -seeds=" in text


async def test_banner_shows_the_cluster_size(tmp_path: Path) -> None:
    harness = Harness(tmp_path)
    view = harness.node.view
    (member,) = view.cluster.members
    other = dataclasses.replace(member, node_id="other")
    view.set_cluster(dataclasses.replace(view.cluster, members=(member, other)))
    text = "\n".join(banner_lines(view))
    (line,) = [line for line in text.splitlines() if "one of 2 nodes" in line]
    assert line.endswith(
        f"sprawlctl -n http://127.0.0.1:{harness.ports.http_port} cluster shows them"
    )
    assert "-seeds=" not in text
    await harness.node.stop(drain=False)


async def test_banner_reports_memory_only_storage(
    tmp_path: Path,
) -> None:
    harness = Harness(tmp_path, "-storageType=memory")
    text = "\n".join(banner_lines(harness.node.view))
    assert "messages are held in memory only, bounded to 100 MiB" in text
    assert harness.node.view.storage_type_effective == "memory"
    await harness.node.stop(drain=False)
