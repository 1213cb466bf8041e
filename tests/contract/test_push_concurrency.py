"""``push.concurrency`` on one node."""

from collections.abc import Callable, Iterator

import httpx
import pytest

from sprawl.client.sync import Client
from sprawl.limits import PUSH_CONCURRENCY_MAX
from tests.support.api import webhooks
from tests.support.api.tiers import WAIT_S, Start, metric
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("push")
    with NodeProcess(folder / "data", folder / "log", {"SPRAWL_PUSH_ALLOW": "127.0.0.1"}) as node:
        node.start()
        yield node
        assert "Traceback" not in node.log.read_text()


@pytest.mark.medium
@pytest.mark.parametrize("scenario", webhooks.SCENARIOS)
def test_scenario(broker: NodeProcess, scenario: Callable[[NodeProcess, str], None]) -> None:
    scenario(broker, scenario.__name__)


@pytest.mark.long
def test_highest_concurrency_is_reached(broker: NodeProcess) -> None:
    webhooks.reach_the_concurrency(broker, "highest", PUSH_CONCURRENCY_MAX)


@pytest.mark.parametrize("value", [0, PUSH_CONCURRENCY_MAX + 1, 1.5, "8", True])
def test_invalid_concurrency_is_rejected(broker: NodeProcess, value: object) -> None:
    body = {"topics": ["jobs"], "push": {"url": broker.url, "concurrency": value}}
    response = httpx.put(f"{broker.url}/v1/subscriptions/invalid", json=body, timeout=WAIT_S)
    assert (response.status_code, response.json()["location"]) == (400, "/push/concurrency")


def test_client_edit_keeps_the_concurrency(broker: NodeProcess) -> None:
    push = {"url": broker.url, "secret_ref": "", "headers": {}, "concurrency": 100}
    with Client(broker.url) as client:
        client.subscriptions().put("client", topics=["client"], push=push)
        assert client.subscriptions().edit("client", max_attempts=2).config.push == push


@pytest.mark.long
def test_concurrency_survives_a_crash(start: Start) -> None:
    node = start(SPRAWL_PUSH_ALLOW="127.0.0.1")
    with webhooks.pushed_queue(node, "jobs", 24) as (queue, receiver):
        node.kill()
        node.start()
        queue.publish("job", webhooks.keys(50))
        webhooks.until_held(receiver, 24)
        until(lambda: metric(node, "sprawl_push_requests_in_flight") == 24)
        webhooks.drain(queue, receiver)
        assert receiver.held_max == 24
