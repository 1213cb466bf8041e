"""Clients generated from the OpenAPI document publish, pull and acknowledge."""

import json
import os
import shutil
import subprocess
import sys
from importlib import import_module
from io import BytesIO
from pathlib import Path

import pytest

from tests.support import needs


def run(folder, *command):
    # The Python generator runs ruff from PATH.
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        command,
        cwd=folder,
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.needs("openapi-python-client")
def test_python(node_urls, topic, tmp_path, monkeypatch):
    options = [f"--url={node_urls[-1]}/openapi.json", "--meta=none", "--output-path=generated"]
    run(tmp_path, "openapi-python-client", "generate", "--fail-on-warning", *options)
    monkeypatch.syspath_prepend(tmp_path)
    models, types = import_module("generated.models"), import_module("generated.types")

    with import_module("generated").Client(node_urls[-1]) as client:

        def call(operation, **arguments):
            module = import_module(f"generated.api.v1.{operation}")
            return module.sync(topic, client=client, **arguments)

        assert call("get_topic").config.partitions == 4
        assert call("get_subscription").code == "subscription_not_found"
        call("put_subscription", body=models.SubscriptionConfig(topics=[topic]))
        first, duplicate = (
            call("publish", body=types.File(BytesIO(b"raw")), idempotency_key="1") for _ in range(2)
        )
        assert (duplicate.id, duplicate.duplicate) == (first.id, True)
        assert call("publish", body=types.File(BytesIO(b"async")), prefer="respond-async").id
        batch = models.PublishBatch([models.PublishMessage(payload="batch")])
        assert call("publish", body=batch).results[0].topic == topic

        payloads = set()
        for _ in range(3):
            (message,) = call("pull", body=models.Pull(max_=1, wait_s=30)).messages
            payloads.add(message.payload)
            assert call("ack", body=models.Ack(ack_ids=[message.ack_id])).results == ["ok"]
        assert payloads == {"raw", "async", "batch"}
        assert call("get_subscription").backlog == 0


@pytest.mark.long
@pytest.mark.needs("openapi-typescript")
def test_typescript(http, node_urls, topic, tmp_path):
    shutil.copytree(Path(__file__).with_name("typescript"), tmp_path, dirs_exist_ok=True)
    (tmp_path / "node_modules").symlink_to(needs.openapi_typescript())
    url, tools = node_urls[-1], tmp_path / "node_modules/.bin"
    run(tmp_path, tools / "openapi-typescript", f"{url}/openapi.json", "-o", "sprawl.ts")
    tsc = tmp_path / "node_modules/@typescript/native/bin/tsc"
    run(tmp_path, tsc, "--strict", "--skipLibCheck", "--module", "nodenext", "queue.ts")
    assert json.loads(run(tmp_path, "node", "queue.js", url, topic)) == ["hello", "7", ["ok"]]
    assert http.get(f"/v1/subscriptions/{topic}").json()["backlog"] == 0
