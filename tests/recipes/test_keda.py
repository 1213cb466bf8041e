"""Apply ``examples/keda`` to real nodes, with the request that KEDA's metrics API scaler sends."""

import math
import re
import sys
from contextlib import closing
from urllib.parse import urlsplit

import httpx
import pytest
import yaml

from sprawl.client.sync import Client
from sprawl.errors import NotAllowed
from sprawl.testing import Cluster
from tests.support.polling import until
from tests.support.programs.shell import ROOT, Workspace, blocks_of

EXAMPLE = ROOT / "examples/keda"
RESOURCES = {one["kind"]: one for one in yaml.safe_load_all((EXAMPLE / "workers.yaml").read_text())}
(TRIGGER,) = RESOURCES["ScaledObject"]["spec"]["triggers"]
(CONTAINER,) = RESOURCES["Deployment"]["spec"]["template"]["spec"]["containers"]
(COMMANDS,) = blocks_of((EXAMPLE / "README.md").read_text(), "sh")

# Writes each secret to the file NAME.KEY.
KUBECTL = """
kubectl() { if [ "$1" = create ]; then literal=${5#*=}; printf %s "${literal#*=}" >"$4.${literal%%=*}"; fi; }
"""
APPLICATION = """
import os, time
from sprawl.tasks import App

app = App("shop")

@app.task
def wait_for_file():
    while not os.path.exists("finish"):
        time.sleep(0.05)
"""


def read_secret(shell, reference):
    return (shell.directory / f"{reference['name']}.{reference['key']}").read_text()


def scaler_token(shell):
    authentication = RESOURCES["TriggerAuthentication"]
    assert authentication["metadata"]["name"] == TRIGGER["authenticationRef"]["name"]
    (reference,) = authentication["spec"]["secretTargetRef"]
    assert (TRIGGER["metadata"]["authMode"], reference["parameter"]) == ("bearer", "token")
    return read_secret(shell, reference)


def read_metric(node_url, token):
    """Return the metric, or the response's status as text if that is not 200."""
    url = node_url + urlsplit(TRIGGER["metadata"]["url"]).path
    response = httpx.get(url, headers={"Authorization": f"Bearer {token}"}, timeout=60)
    if response.status_code != 200:
        return str(response.status_code)
    location = TRIGGER["metadata"]["valueLocation"]
    assert re.fullmatch(r"\w+", location)  # A GJSON path without operators is a field's name.
    value = response.json()[location]
    assert type(value) is int
    return value


@pytest.mark.long
@pytest.mark.parametrize("nodes_count", [1, 4])
def test_the_metric_follows_the_jobs_that_need_a_worker(tmp_path, nodes_count):
    with (
        Cluster(tmp_path / "cluster", nodes_count, secure=True) as cluster,
        closing(Workspace(tmp_path, [8080])) as shell,
        Client(cluster.urls, token=cluster.token) as admin,
    ):

        def run(command, token):
            url = ",".join(cluster.urls)
            running = shell.start_verbatim(command, SPRAWL_URL=url, SPRAWL_TOKEN=token)
            assert (result := running.ended(120)).status == 0, result

        def enqueue(count, options=""):
            calls = f"[shop.wait_for_file.options({options}).call()] * {count}"
            run(f"{sys.executable} -c 'import shop; shop.app.enqueue_many({calls})'", worker_token)

        def expect(value):
            until(lambda: all(read_metric(url, token) == value for url in cluster.urls))

        (shell.directory / "shop.py").write_text(APPLICATION)
        run(KUBECTL + COMMANDS, cluster.token)
        token = scaler_token(shell)
        variables = {one["name"]: one for one in CONTAINER["env"]}
        worker_token = read_secret(shell, variables["SPRAWL_TOKEN"]["valueFrom"]["secretKeyRef"])
        expect("404")

        # Without a worker, a delayed job counts only once it is due.
        enqueue(5, "delay_s=3600")
        expect(0)
        enqueue(1, "delay_s=1")
        expect(1)
        enqueue(19)
        expect(20)
        assert math.ceil(20 / float(TRIGGER["metadata"]["targetValue"])) == 3

        command = f"exec {' '.join(CONTAINER['command'])}"
        shell.start_verbatim(command, SPRAWL_URL=cluster.urls[-1], SPRAWL_TOKEN=worker_token)
        until(lambda: admin.subscriptions().get("shop.default").in_flight >= 8)
        expect(20)
        (shell.directory / "finish").touch()
        expect(0)
        assert admin.subscriptions().get("shop.default").backlog == 5

        # The token needs its one right, which gives no access to jobs.
        assert read_metric(cluster.urls[0], cluster.create_user("other")) in {"403", "404"}
        with Client(cluster.urls, token=token) as scaler:
            with pytest.raises(NotAllowed):
                next(scaler.read("shop.default"))
            with pytest.raises(NotAllowed):
                scaler.post("/v1/subscriptions/shop.default:pull", {})
