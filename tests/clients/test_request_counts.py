"""The requests that waiting Python and JavaScript workers send to a node."""

import time
import uuid
from collections import Counter

import pytest

from sprawl.client.sync import Client
from tests.clients.drivers import JAVASCRIPT, node_driver, python_driver
from tests.clients.proxy import Relay, open_proxy
from tests.support.nodes.cluster import Nodes, close_and_report
from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, id="one-node"), pytest.param(3, id="cluster", marks=pytest.mark.long)],
)
def cluster(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("nodes")
    for made in close_and_report(Nodes(folder, no_failover=True), folder):
        yield [made.start("n0")] if request.param == 1 else start_sharded(made, request.param)


@pytest.fixture(scope="module")
def admin(cluster):
    with Client(cluster[0].url) as opened:
        yield opened


@pytest.fixture(scope="module", params=["python", pytest.param("node", marks=JAVASCRIPT)])
def driver(request):
    if request.param == "node":
        request.getfixturevalue("compiled_client")
    with {"python": python_driver, "node": node_driver}[request.param]() as opened:
        yield opened


@pytest.fixture
def relay(cluster):
    with open_proxy(cluster[-1].url, Relay) as running:
        yield running


@pytest.fixture
def client(driver, relay):
    driver.open([relay.url], None)
    yield driver
    driver.close()


def create_queue(admin, **settings):
    name = uuid.uuid4().hex
    admin.subscriptions().put(name, topics=[name], **settings)
    return name


def until_waiting(admin, name):
    """Wait until all jobs are acknowledged, and a pull waits for more."""

    def is_waiting():
        details = admin.subscriptions().get(name)
        return not details.backlog and details.consumers

    until(is_waiting)


def until_polling(admin, relay, name, polls_count=1):
    until(lambda: relay.requests.count("poll") >= polls_count)
    until_waiting(admin, name)


@pytest.mark.parametrize(
    ("concurrency", "priorities", "job"), [(1, 1, "quick"), (8, 1, "sleep 0.01"), (1, 2, "quick")]
)
def test_a_job_costs_one_pull(client, admin, relay, concurrency, priorities, job):
    names = [create_queue(admin) for _ in range(priorities)]
    client.start_worker(names, {"concurrency": concurrency})
    until(lambda: relay.requests.count("poll") == priorities)
    relay.requests.clear()
    for number in range(20):
        admin.publish(name := names[number % priorities], job)
        until_waiting(admin, name)
    # A worker with spare capacity opens a second poll.
    assert set(relay.requests) == {"poll"} and 20 <= len(relay.requests) <= 22, relay.requests
    assert len(client.events()) == 20


def test_idle_workers_share_their_health_checks(client, admin, cluster, relay):
    name = create_queue(admin)
    client.start_idle_workers([relay.url, cluster[0].url], name, 8)
    until_polling(admin, relay, name, 8)
    relay.requests.clear()
    time.sleep(4)
    counts = Counter(relay.requests)
    # Separate checks would be at least 16. A busy machine can delay one, so that all send theirs.
    assert counts.keys() == {"ready"} and counts["ready"] <= 12, counts


def test_a_poll_waits_a_third_of_a_short_lease(client, admin, relay):
    client.start_worker(name := create_queue(admin, lease_s=1.5), {})
    until_polling(admin, relay, name)
    relay.requests.clear()
    time.sleep(2)
    assert set(relay.requests) == {"poll"} and len(relay.requests) <= 5
    admin.publish(name, "job")
    until_waiting(admin, name)
    assert not relay.starts_count


@pytest.mark.parametrize("is_overtaken", [False, True])
def test_a_stopping_worker_ends_its_poll_and_leaves_no_lease(client, admin, relay, is_overtaken):
    client.start_worker(name := create_queue(admin), {})
    until_polling(admin, relay, name)
    relay.poll_delay_s = 0.5 if is_overtaken else 0
    admin.publish(name, "first")
    until(lambda: relay.requests.count("poll") == 2)
    began_s = time.monotonic()
    client.stop_worker()
    assert time.monotonic() - began_s < 4
    details = admin.subscriptions().get(name)
    assert (details.backlog, details.in_flight) == (0, 0)
    assert not client.warnings()


def test_a_job_that_only_the_stopping_request_leases_is_released(client, admin, relay):
    relay.poll_delay_s = 1
    client.start_worker(name := create_queue(admin), {})
    until(lambda: "poll" in relay.requests)
    admin.publish(name, "late")
    client.stop_worker()
    (message,) = admin.post(f"/v1/subscriptions/{name}:pull", {})["messages"]
    assert (message["attempt"], client.events()) == (1, [])


def test_an_interrupted_poll_is_repeated_without_a_wait(client, admin, relay):
    """A repeat that waited would outlast ``outage_timeout_s``, although the node is back."""
    client.start_worker(name := create_queue(admin), {"outage_timeout_s": 5})
    until_polling(admin, relay, name)
    relay.requests.clear()
    relay.is_down = True
    until(lambda: relay.rejected_count > 1)
    relay.is_down = False
    until(lambda: "poll" in relay.requests)
    assert relay.requests == ["pull", "poll"]


def test_a_worker_with_several_polls_is_one_consumer(client, admin, relay):
    client.start_worker(name := create_queue(admin), {"concurrency": 8})
    until_polling(admin, relay, name)
    admin.publish(name, "sleep 0.05")
    until_polling(admin, relay, name, polls_count=3)
    assert admin.subscriptions().get(name).consumers == 1
