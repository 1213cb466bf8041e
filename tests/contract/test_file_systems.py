"""A node promises only the durability that the file system of its data directory provides."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import pytest

from sprawl.errors import StartError
from sprawl.log.store import filesystem
from sprawl.node.data.directory import open_directory
from sprawl.node.data.file_system import reject_new_network_directory
from sprawl.settings import Settings
from tests.support.api.calls import payloads
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until

SHARED_MEMORY = Path("/dev/shm")  # each test uses its own subdirectory
DEFAULT = {"SPRAWL_ASSUME_DURABLE_DISK": "false"}
on_tmpfs = pytest.mark.skipif(
    filesystem.file_system_of(SHARED_MEMORY) != "tmpfs", reason="/dev/shm is not a tmpfs"
)


@pytest.fixture
def nodes():
    with TemporaryDirectory(dir=SHARED_MEMORY) as folder, closing(Nodes(Path(folder))) as created:
        yield created


def publish(node, level="default"):
    url = f"{node.url}/v1/topics/t/messages?durability={level}"
    return httpx.post(url, content="kept", timeout=60)


def assert_rejected(node, level):
    config = httpx.put(f"{node.url}/v1/topics/u", json={"durability": level}, timeout=60)
    for response in (publish(node, level), config):
        assert response.status_code == 422 and "-assumeDurableDisk" in response.json()["detail"]


@on_tmpfs
def test_a_node_on_tmpfs_reports_memory_and_survives_a_crash(nodes):
    node = nodes.start("n0", **DEFAULT)
    receipt = {"asked": "memory", "reached": "memory", "replicas": 1, "fsynced": 0}
    assert publish(node).json()["durability"] == receipt
    assert_rejected(node, "disk")
    assert httpx.get(f"{node.url}/v1/topics/t").json()["config"]["discard"] == "new"
    node.kill()
    node.settings["SPRAWL_ASSUME_DURABLE_DISK"] = "true"
    node.start()
    assert payloads(node, "t") == ["kept"]
    assert publish(node, "disk").json()["durability"]["fsynced"] == 1


@on_tmpfs
@pytest.mark.long
def test_a_cluster_on_tmpfs_reports_a_quorum_without_fsync(nodes):
    first = nodes.start("n0", **DEFAULT)
    second = nodes.start("n1", first, **DEFAULT)
    receipt = {"asked": "quorum", "reached": "quorum", "replicas": 2, "fsynced": 0}
    for node in (first, second):
        until(lambda node=node: publish(node).json().get("durability") == receipt)
        assert_rejected(node, "quorum-disk")


@pytest.mark.parametrize("kind", ["nfs4", "cifs", "9p", "fuse.sshfs", "overlay", "tmpfs"])
def test_only_a_new_directory_on_a_network_file_system_is_rejected(tmp_path, monkeypatch, kind):
    (mounts := tmp_path / "mountinfo").write_text(f"1 0 0:1 / / rw - {kind} source rw\n")
    for function in (filesystem.file_system_of, filesystem.file_system_warning):
        monkeypatch.setattr(function, "__defaults__", (mounts,))
    settings = Settings(disk_storage_path=str(data := tmp_path / "data"))
    if kind in ("nfs4", "cifs"):
        with pytest.raises(StartError, match=f"is on {kind}, .* -assumeDurableDisk"):
            reject_new_network_directory(settings)
        assert not data.exists()
        reject_new_network_directory(replace(settings, assume_durable_disk=True))
        reject_new_network_directory(replace(settings, storage_type="memory"))
        with open_directory(str(data), settings.bind_port, "n0", "1", str):
            pass
    reject_new_network_directory(settings)
