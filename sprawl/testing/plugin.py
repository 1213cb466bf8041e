"""The pytest fixtures of ``sprawl-node``, which pytest loads as a plugin.

``sprawl_node`` is an empty ``Node`` for one test, and ``sprawl_cluster`` a ``Cluster`` of three.
The marker ``sprawl`` takes the arguments of those classes. The report of a failed test includes the
nodes' logs.

```python
import pytest

from sprawl.client.sync import Client
from sprawl.errors import NotFound
from sprawl.testing import run_until_empty


@pytest.mark.sprawl(autoCreateTopics=False)
def test_unknown_topic(sprawl_node):
    with Client(sprawl_node.url) as c, pytest.raises(NotFound):
        c.publish("typo", "hello")


def test_failover(sprawl_cluster):
    with Client(sprawl_cluster.urls) as c:
        c.publish("orders", "kept")
        sprawl_cluster.nodes[0].kill()
        assert next(c.read("orders")).text == "kept"


@pytest.mark.sprawl(secure=True)
def test_mailer(sprawl_node):
    token = sprawl_node.create_user("shop", publish=["emails"])
    with Client(sprawl_node.url, token=token) as shop:
        shop.publish("emails", "ada@example.com")
    sent = []
    with Client(sprawl_node.url, token=sprawl_node.token) as c:
        run_until_empty(c.worker("mailer", lambda job: sent.append(job.text), topics=["emails"]))
    assert sent == ["ada@example.com"]
```
"""

from collections.abc import Generator, Iterator
from typing import Any, Final

import pytest

from sprawl.testing.processes import Cluster, Node

_NODES: Final = pytest.StashKey[list[Node]]()


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker."""
    config.addinivalue_line(
        "markers",
        "sprawl(nodes=3, secure=False, **flags): configure sprawl_node and sprawl_cluster",
    )


@pytest.fixture
def sprawl_node(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Node]:
    """Run an empty Sprawl node for this test. Connect to ``sprawl_node.url``."""
    settings = _settings(request)
    settings.pop("nodes", None)
    with Node(tmp_path_factory.mktemp("sprawl"), **settings) as node:
        request.node.stash.setdefault(_NODES, []).append(node)
        yield node


@pytest.fixture
def sprawl_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Run an empty three-node Sprawl cluster for this test. Connect to ``sprawl_cluster.urls``."""
    with Cluster(tmp_path_factory.mktemp("sprawl"), **_settings(request)) as cluster:
        request.node.stash.setdefault(_NODES, []).extend(cluster.nodes)
        yield cluster


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any]:
    """Attach the nodes' logs to the report of a failed test."""
    report = (yield).get_result()
    if report.failed:
        for node in item.stash.get(_NODES, []):
            report.sections.append((f"Sprawl log of {node.url}", node.log))


def _settings(request: pytest.FixtureRequest) -> dict[str, Any]:
    """Merge the markers of the module, class and test. The closest one wins."""
    settings: dict[str, Any] = {}
    for scope in request.node.listchain():
        for marker in scope.own_markers:
            if marker.name == "sprawl":
                if marker.args:
                    raise TypeError("pytest.mark.sprawl takes only keyword arguments")
                settings.update(marker.kwargs)
    return settings
