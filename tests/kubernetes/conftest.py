"""One control plane for all tests, with the chart installed in a restricted namespace."""

from pathlib import Path

import pytest

from tests.kubernetes.control_plane import ControlPlane, wait_for
from tests.kubernetes.kubelet import IMAGE, Kubelet
from tests.kubernetes.resources import CHART, CORE, CUSTOM, Cluster
from tests.support import needs
from tests.support.ports import free_port, free_ports


@pytest.fixture(scope="session")
def kubelet(tmp_path_factory):
    with ControlPlane(Path(needs.kubernetes()), tmp_path_factory.mktemp("kubernetes")) as plane:
        plane.start()
        wait_for(lambda: plane.request("GET", CORE))
        plane.run(
            "kubectl", "label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted"
        )
        with Kubelet(plane) as kubelet:
            values = f"image={IMAGE},resyncSeconds=2,healthPort={free_port()}"
            plane.run("helm", "install", "sprawl", CHART, "--set", values, "--wait")
            yield kubelet
        assert not [request for request in plane.operator_requests() if request[2] == 403]
        for log in plane.directory.glob("sprawl-operator-*.log"):
            assert "Traceback" not in log.read_text(), log


@pytest.fixture
def plane(kubelet):
    yield kubelet.plane
    for plural in ("sprawltopics", "sprawlsubscriptions", "sprawlusers", "sprawlclusters"):
        kubelet.plane.request("DELETE", f"{CUSTOM}/{plural}")
    wait_for(lambda: len(kubelet.pods) == 1)


@pytest.fixture
def create_cluster(plane):
    ports = dict(zip(("http", "health", "peer", "kafka", "admin"), free_ports(5), strict=True))
    defaults = {"image": IMAGE, "ports": ports}
    return lambda name, **spec: Cluster(plane, "SprawlCluster", name, **defaults | spec)
