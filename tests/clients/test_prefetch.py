"""Prefetching by the Python and JavaScript workers over a slow network."""

import asyncio
import subprocess
import sys
import uuid
from contextlib import suppress

import pytest

from sprawl.client import Client as AsyncClient
from sprawl.client.subscription import Subscription
from sprawl.client.sync import Client, Outgoing
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT, node_driver, python_driver
from tests.clients.proxy import Relay, open_proxy
from tests.support.programs.child_process import wait_for


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running:
        yield running


@pytest.fixture(scope="module")
def admin(node):
    with Client(node.url) as opened:
        yield opened


@pytest.fixture(scope="module", params=["python", pytest.param("node", marks=JAVASCRIPT)])
def driver(request):
    if request.param == "node":
        request.getfixturevalue("compiled_client")
    with {"python": python_driver, "node": node_driver}[request.param]() as opened:
        yield opened


@pytest.fixture
def relay(node):
    with open_proxy(node.url, Relay) as running:
        running.delay_s = 0.005
        yield running


@pytest.fixture
def client(driver, relay):
    driver.open([relay.url], None)
    yield driver
    driver.close()


def create_queue(admin, jobs, **settings):
    name = uuid.uuid4().hex
    admin.subscriptions().put(name, topics=[name], lease_s=settings.pop("lease_s", 600), **settings)
    admin.publish_batch(name, jobs)
    return name


def started(client):
    return [event[1] for event in client.events() if event[0] == "start"]


def pull_attempts(admin, name):
    messages = admin.post(f"/v1/subscriptions/{name}:pull", {"max": 1_000, "wait_s": 0})["messages"]
    return [message["attempt"] for message in messages]


def test_jobs_go_to_other_workers_when_handlers_become_slow(client, admin, relay):
    name = create_queue(admin, ["quick"] * 300 + ["sleep 600"] * 100)
    client.start_worker(name, {"concurrency": 2, "drain_timeout_s": 0})

    def holds_only_running_jobs():
        details = admin.subscriptions().get(name)
        return (details.backlog, details.in_flight) == (100, 2)

    wait_for(holds_only_running_jobs, "the release of the prefetched jobs")
    assert max(relay.pull_sizes) > 2
    assert pull_attempts(admin, name) == [1] * 98
    assert len(started(client)) == 302


@pytest.mark.medium
@pytest.mark.parametrize("max_attempts", [2, 10])
def test_quick_jobs_need_few_requests_at_a_long_round_trip(client, admin, relay, max_attempts):
    relay.delay_s = 0.01
    name = create_queue(admin, ["quick"] * 3_000, max_attempts=max_attempts)
    client.start_worker(name, {"concurrency": 4})
    wait_for(lambda: not admin.subscriptions().get(name).backlog, "an empty backlog")
    assert len(started(client)) == 3_000 and not relay.starts_count
    assert len(relay.pull_sizes) < 3_000 / 4 / 3


@pytest.mark.medium
def test_confirmed_starts_share_requests(client, admin, relay):
    name = create_queue(admin, ["quick"] * 400, max_attempts=1)
    client.start_worker(name, {"concurrency": 16})
    wait_for(lambda: not admin.subscriptions().get(name).backlog, "an empty backlog")
    assert len(started(client)) == 400 and 400 / 16 <= relay.starts_count < 400 / 4


def test_a_stopping_worker_returns_its_prefetched_jobs_untried(client, admin, relay):
    name = create_queue(admin, ["sleep 0.005"] * 1_000)
    client.start_worker(name, {"concurrency": 4})
    wait_for(lambda: max(relay.pull_sizes, default=0) > 4, "a prefetch")
    client.stop_worker()
    assert pull_attempts(admin, name) == [1] * (1_000 - len(started(client)))


@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({"max_in_flight": 100}, {}),
        ({"max_rate": 10_000}, {}),
        ({"fair": True, "order": "none", "max_in_flight_per_key": 2}, {}),
        ({}, {"max_prefetch": 0}),
    ],
)
def test_limits_turn_prefetching_off(client, admin, relay, settings, options):
    name = create_queue(admin, ["quick"] * 1_000, **settings)
    client.start_worker(name, {"concurrency": 8} | options)
    wait_for(lambda: len(started(client)) >= 64, "64 jobs")
    assert max(relay.pull_sizes) == 8


@pytest.mark.parametrize("option", [{"key": "acme"}, {"headers": {"sprawl-priority": "1"}}])
def test_fair_delivery_prefetches_until_it_has_a_key_or_a_priority(client, admin, relay, option):
    name = create_queue(admin, ["quick"] * 300, fair=True, order="none")
    client.start_worker(name, {"concurrency": 8})
    wait_for(lambda: len(started(client)) == 300, "the plain jobs")
    assert max(relay.pull_sizes) > 8
    admin.publish_batch(name, [Outgoing(data="quick", **option)])
    wait_for(lambda: len(started(client)) == 301, "the job with the option")
    earlier_count = len(relay.pull_sizes)
    admin.publish_batch(name, ["quick"] * 200)
    wait_for(lambda: len(started(client)) == 501, "the other jobs")
    assert max(relay.pull_sizes[earlier_count:]) <= 8


@pytest.mark.long
def test_an_edit_stops_a_running_worker_from_prefetching(client, admin, relay):
    name = create_queue(admin, ["sleep 0.005"] * 10_000)
    client.start_worker(name, {})
    wait_for(lambda: max(relay.pull_sizes, default=0) > 1, "a prefetch")
    admin.subscriptions().edit(name, max_in_flight=100)
    wait_for(lambda: relay.pull_sizes[-100:] == [1] * 100, "100 pulls without a prefetch")


def test_prefetched_jobs_keep_their_key_order_through_retries(client, admin, relay):
    texts = ["fail 1" if n % 97 == 96 else f"job {n}" for n in range(600)]
    jobs = [Outgoing(data=text, key=str(n % 50)) for n, text in enumerate(texts)]
    name = create_queue(admin, jobs, retry=[0.05])
    client.start_worker(name, {"concurrency": 4})
    wait_for(lambda: not admin.subscriptions().get(name).backlog, "an empty backlog")
    numbers = [int(text[4:]) for text in started(client) if text != "fail 1"]
    assert len(numbers) == 594 and max(relay.pull_sizes) > 4
    assert sorted(numbers, key=lambda n: n % 50) == sorted(numbers, key=lambda n: (n % 50, n))


def test_priorities_apply_to_prefetched_jobs(client, admin, relay):
    names = [create_queue(admin, [text] * 600) for text in ("high", "low")]
    client.start_worker(names, {"concurrency": 4})
    wait_for(lambda: len(started(client)) == 1_200, "all jobs")
    assert 30 <= started(client)[:600].count("low") <= 60
    assert max(relay.pull_sizes) > 4


def test_released_jobs_keep_their_priority(client, admin, relay):
    # The block outlasts the buffer, and the pull that follows it overtakes the release.
    high = create_queue(admin, ["high"] * 200 + ["block 1.1"] + ["high"] * 20)
    low = create_queue(admin, ["low"] * 200)
    relay.release_delay_s = 0.2
    client.start_worker([high, low], {"concurrency": 4})
    wait_for(lambda: len(started(client)) == 421, "all jobs")
    assert started(client)[: 221 + 221 // 10].count("high") == 220


@pytest.mark.medium
@pytest.mark.parametrize(
    "limit", [{}, {"fair": True, "max_rate_per_key": 0.001}], ids=["unlimited", "limited"]
)
def test_an_urgent_job_takes_the_next_free_capacity(client, admin, limit):
    high = uuid.uuid4().hex
    admin.subscriptions().put(high, topics=[high], **limit)
    low = create_queue(admin, ["sleep 3", "sleep 600"])
    client.start_worker([high, low], {"concurrency": 1, "drain_timeout_s": 0})
    wait_for(lambda: started(client), "the first job")
    admin.publish(high, "urgent", key="tenant")
    wait_for(lambda: len(started(client)) > 1, "the next job")
    assert started(client)[1] == "urgent"


@pytest.mark.medium
def test_a_busy_worker_releases_a_job_that_no_rate_limits(client, admin):
    high = uuid.uuid4().hex
    admin.subscriptions().put(high, topics=[high], fair=True, max_rate_per_key=0.001, lease_s=600)
    low = create_queue(admin, ["sleep 600"])
    client.start_worker([high, low], {"concurrency": 1, "drain_timeout_s": 0})
    wait_for(lambda: started(client), "the first job")
    admin.publish(high, "without a key")
    assert wait_for(lambda: pull_attempts(admin, high), "the release") == [1]


@pytest.mark.long
def test_jobs_whose_leases_expired_in_the_buffer_do_not_start(client, admin, relay):
    name = create_queue(admin, ["quick"] * 100 + ["block 8"] + ["late"] * 100, lease_s=2)
    # Another process skips the jobs, because the Python handler blocks this one.
    program = f"""
import time
from sprawl.client.sync import Client
with Client("127.0.0.1:{relay.target[1]}") as client:
    print(flush=True)
    while client.subscriptions().get("{name}").backlog > 190:
        time.sleep(0.05)
    time.sleep(5)
    client.post("/v1/subscriptions/{name}:seek", {{"from": "latest"}})
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        client.start_worker(name, {})
        assert other.wait(60) == 0
    admin.publish(name, "last")
    wait_for(lambda: "last" in started(client), "the last job")
    assert started(client)[100:] == ["block 8", "last"] and max(relay.pull_sizes) > 1


async def test_a_cancelled_worker_returns_the_jobs_of_its_pending_prefetch(
    admin, relay, monkeypatch
):
    request_page, handled = Subscription._request_page, []

    async def cancel_during_prefetch(self, count, *arguments, **options):
        page = await request_page(self, count, *arguments, **options)
        if count > 4:
            task.cancel()
            await asyncio.sleep(0.05)
        return page

    async def handle(message):
        handled.append(message.offset)

    monkeypatch.setattr(Subscription, "_request_page", cancel_during_prefetch)
    name = create_queue(admin, ["quick"] * 500)
    async with AsyncClient(relay.url) as client:
        task = asyncio.create_task(client.worker(name, handle, concurrency=4).run())
        with suppress(asyncio.CancelledError):
            await task
    assert pull_attempts(admin, name) == [1] * (500 - len(handled))


def test_messages_that_an_application_buffers_use_no_attempt_until_they_start(admin):
    name = create_queue(admin, ["started", "buffered"], max_attempts=1)
    with admin.subscription(name) as jobs:
        first, _second = jobs.fetch(2, prefetch=True)
        assert jobs.confirm_start(first)
    assert pull_attempts(admin, name) == [1]
    (letter,) = wait_for(lambda: list(admin.dead_letters(name).list()), "a dead letter")
    assert letter.text == "started"
