"""Fork, backup, undelete and bucket restore, applied one after another to the same data."""

import shutil

import httpx
import pytest

from tests.cluster.uploads import (
    cloud_status,
    fork,
    until_cloud_state,
    upload,
    upload_stored,
    verified_records,
)
from tests.support.api.backups import create_backup, restore_and_start, sprawlctl
from tests.support.api.calls import payloads, store
from tests.support.cloud.queries import settings_of


@pytest.mark.long
def test_a_deleted_topic_survives_a_fork_and_both_kinds_of_restore(nodes, tmp_path, monkeypatch):
    settings = settings_of(tmp_path / "objects")
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    node = nodes.start("source", **settings)
    upload(node, "1", 1)
    node.stop()
    shutil.copytree(node.directory, tmp_path / "copy")
    node.start()
    upload(node, "not in the copy", 2)
    node.stop()
    shutil.rmtree(node.directory)
    (tmp_path / "copy").rename(node.directory)
    node.start()
    until_cloud_state("fenced", node)
    fork(node)
    upload(node, "2", 2)
    httpx.delete(f"{node.url}/v1/topics/a", timeout=60).raise_for_status()
    store(node, "a", "3")
    create_backup(node, tmp_path / "backup")
    node.stop()

    node = restore_and_start(nodes.make("from-backup", **settings), tmp_path / "backup")
    response = httpx.post(f"{node.url}/v1/topics/a:undelete?rename=true", timeout=60)
    renamed = response.raise_for_status().json()["name"]
    upload_stored(node, 3)
    upload(node, "4", 4)
    node.kill()
    node.start()
    upload(node, "5", 5)
    assert payloads(node, renamed) == ["1", "2"]
    assert verified_records(node) == 5
    cluster_id = cloud_status(node)["prefix"].split("/")[1]
    node.stop()

    node = nodes.make("from-bucket", **settings)
    target = ("--path", node.directory, "--bindPort", node.bind_port)
    sprawlctl("tier", "restore", "--take-over", "--cluster", cluster_id, *target)
    node.start()
    assert payloads(node, renamed) == ["1", "2"]
    assert payloads(node, "a") == ["3", "4", "5"]
