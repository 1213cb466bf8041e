"""Listings, counts by state, promotions and late acks on one node."""

import httpx
import pytest

from tests.support.api import job_states, jobs
from tests.support.api.queues import Queue, keys_of
from tests.support.api.tiers import to_disk
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    folder = tmp_path_factory.mktemp("job-states")
    with NodeProcess(folder / "data", folder / "log", {}) as node:
        node.start()
        yield node
        assert "Traceback" not in node.log.read_text()


@pytest.mark.parametrize("scenario", job_states.SCENARIOS)
def test_scenario(broker, scenario):
    scenario(broker, scenario.__name__)


def test_promotions_survive_a_crash(broker):
    def crash():
        to_disk(broker, "crash")
        broker.kill()
        broker.start()

    job_states.keep_promotions_across(Queue(broker, "crash"), crash)


def test_the_listing_omits_filtered_cancelled_and_expired_messages(broker):
    queue, headers = Queue(broker, "omitted", filter={"headers": {"a": "b"}}), {"a": "b"}
    queue.publish("kept", "k", headers=headers)
    queue.publish("filtered")
    queue.publish("expired", headers=headers, ttl_s=1)
    assert jobs.cancel(broker, jobs.publish(broker, queue.name, "cancelled", headers=headers))[0]
    until(lambda: keys_of(job_states.listed(queue)) == ["k"])


@pytest.mark.parametrize("query", ["state=finished", "limit=0", "limit=1001", "page_token=x"])
def test_the_listing_rejects_invalid_parameters(broker, query):
    response = httpx.get(
        f"{broker.url}{Queue(broker, 'invalid').path}/messages?{query}", timeout=60
    )
    assert (response.status_code, response.json()["code"]) == (400, "invalid_parameter")


@pytest.mark.long
def test_retrying_all_jobs_survives_a_crash(broker):
    job_states.keep_retries_across(
        Queue(broker, "retries"), lambda: (broker.kill(), broker.start())
    )
