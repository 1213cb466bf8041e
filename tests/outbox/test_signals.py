"""Signals that are sent in the application's transaction."""

import pytest

from sprawl import outbox
from sprawl.client.sync import Client
from sprawl.errors import InvalidRequest
from tests.outbox.application import payloads, sqlite_only, wait_for_log
from tests.support.security.encryption import key_pair


@pytest.fixture
def topic(topic, client):
    client.subscriptions().put(topic, topics=[topic], history=True)
    return topic


def _signal(app, *arguments, **options):
    with app.transaction() as connection:
        outbox.signal(connection, *arguments, **options)


def _signals(client, job_id):
    return [one.value for one in client.timeline(job_id, values=True)]


def _finish_job(client, topic):
    with client.subscription(topic) as jobs:
        (job,) = jobs.fetch(1, wait_s=10)
        assert job.ack()


def test_signals_follow_their_job_in_order_and_survive_a_crash(app, node, topic):
    encryption = key_pair().encryption()
    with app.transaction() as connection:
        job_id = outbox.add(connection, topic, "job", idempotency_key=f"é/{topic}")
        for value in ("secret", b"\xff", None):
            outbox.signal(connection, job_id, "vote", value, encryption=encryption)
    with app.transaction() as connection:
        outbox.signal(connection, job_id, "vote", "rolled back", encryption=encryption)
        connection.rollback()
    rows = app.query("SELECT * FROM sprawl_outbox WHERE topic = 'signal:' ORDER BY id")
    assert "secret" not in str(rows)
    relay = app.start_relay()
    app.wait_for_rows()
    relay.kill()

    _signal(app, job_id, "vote", "last", encryption=encryption)
    app.publish_and_crash()
    app.start_relay()
    app.wait_for_rows()
    with Client(node.url, encryption=encryption) as client:
        assert _signals(client, job_id) == ["secret", b"\xff", None, "last"]


def test_a_signal_waits_for_its_held_job(app, client, topic):
    """The broker has a finished job with the same id, which must not make the relay drop the signal."""
    client.publish(topic, "earlier", idempotency_key=topic)
    client.cancel(topic)
    app.add(topic, "blocks its key", key="k", if_match=99)
    app.add(topic, "job", key="k", idempotency_key=topic)
    _signal(app, topic, "vote", 1)
    _signal(app, topic, "vote", 2)
    app.start_relay()
    app.wait_for_query("SELECT 1 FROM sprawl_outbox WHERE topic = 'signal:' AND retry_s > 0")
    assert app.query("SELECT count(*), count(error) FROM sprawl_outbox") == [(4, 1)]
    app.query("DELETE FROM sprawl_outbox WHERE error IS NOT NULL")
    app.wait_for_rows()
    assert _signals(client, topic) == [1, 2]


def test_a_finished_or_unknown_job_holds_back_nothing_else(app, client, topic):
    finished = client.publish(topic, "finished")
    _finish_job(client, topic)
    _signal(app, finished, "vote")
    _signal(app, topic, "vote", 1)
    _signal(app, topic, "vote", 2)
    _signal(app, job_id := app.add(topic, "job"), "vote", "yes")
    relay = app.start_relay()
    app.wait_for_rows(2)
    wait_for_log(relay, "is dropped")
    assert _signals(client, job_id) == ["yes"]
    assert payloads(client, topic) == [b"finished", b"job"]

    app.wait_for_query("SELECT 1 FROM sprawl_outbox WHERE error IS NOT NULL")
    assert "rejected" in app.command("status").stdout
    client.publish(topic, "late", idempotency_key=topic)
    app.query("UPDATE sprawl_outbox SET retry_s = NULL")
    app.add(topic, "wakes the relay")
    app.wait_for_rows()
    assert _signals(client, topic) == [1, 2]


@sqlite_only
@pytest.mark.parametrize(
    ("arguments", "options", "error"),
    [
        (("job", ""), {}, InvalidRequest),
        (("job", "x" * 257), {}, InvalidRequest),
        (("", "vote"), {}, InvalidRequest),
        (("job", "vote", object()), {}, TypeError),
        (("job", "vote"), {"key": "k"}, TypeError),
    ],
)
def test_an_invalid_signal_adds_no_row(app, arguments, options, error):
    with pytest.raises(error):
        _signal(app, *arguments, **options)
    app.wait_for_rows()
