"""Every id of a job works in every request, for as long as a record of the job exists."""

import logging
from uuid import uuid4

import pytest

from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.client.sync import Client
from sprawl.errors import Conflict
from tests.support.api.queues import Queue, fail


@pytest.fixture
def topic():
    return f"t{uuid4().hex}"


@pytest.fixture
def client(node):
    with Client(node.url) as client:
        yield client


def publish(client, topic, form, job_id):
    """Publish a job with its id as an idempotency key or, like a Celery task, as a header."""
    if form == "key":
        return client.publish(topic, "job", idempotency_key=job_id)
    return client.publish(topic, "job", headers={JOB_ID_HEADER: job_id})


@pytest.mark.parametrize("action", ["redrive", "purge"])
@pytest.mark.parametrize("form", ["key", "header"])
def test_a_dead_letter_is_selected_by_the_id_of_its_job(node, client, topic, form, action):
    queue, job_id = Queue(node, topic, order="none"), f"{topic}/{'x' * 200}"
    publish(client, topic, form, job_id)
    publish(client, topic, form, "another")
    fail(queue, queue.take(2))
    publish(client, f"{topic}-other", form, job_id)
    letters = client.dead_letters(topic)
    assert getattr(letters, action)(ids=[job_id]).messages == 1
    assert len(list(letters.list())) == 1


def test_a_requested_effect_is_no_warning(node, client, topic, caplog):
    queue = Queue(node, topic)
    client.publish(topic, "job")
    fail(queue, queue.pull())
    with caplog.at_level(logging.WARNING):
        assert client.cancel(client.publish(topic, "job").id).effects
        assert client.dead_letters(topic).purge().effects
    assert caplog.messages == []


def test_a_declaration_can_be_repeated_after_an_operator_has_tuned_it(client, topic):
    admin = client.subscriptions()
    admin.put(topic, topics=[topic], lease_s=20)
    admin.edit(topic, max_rate=5, max_attempts=2, dead_letter=f"{topic}-failed")
    assert admin.put(topic, topics=[topic], lease_s=20).config.max_rate == 5
    with pytest.raises(Conflict, match="other lease_s; edit it") as caught:
        admin.put(topic, topics=[topic], lease_s=21)
    assert "?" not in caught.value.detail
    admin.edit(topic, ack="auto")
    with pytest.raises(Conflict, match="other ack;"):
        admin.put(topic, topics=[topic], lease_s=20)
