"""The previous release's relay publishes each current row correctly, or leaves it for a current relay."""

import sys

import pytest

from sprawl import outbox
from sprawl.client.sync import Client, Job
from sprawl.testing import Node
from tests.compat.builds import with_release
from tests.compat.versions import PREVIOUS
from tests.outbox.application import Application, payloads
from tests.support.polling import until
from tests.support.programs.child_process import Program
from tests.support.programs.postgresql import run_postgresql

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("older-revision"),
    with_release(PREVIOUS),
]

_OLD_OPTIONS = {"key": b"\xff", "headers": {"note": "é"}, "ttl_s": 7_200, "delay_s": 3_600}
_NEW_OPTIONS = {
    "partition": {"partition": 0, "key": "held"},
    "durability": {"durability": "disk"},
    "replace": {"idempotency_key": "debounced", "on_duplicate": "replace"},
    "id": {"idempotency_key": "é"},
    "binary header": {"headers": {"digest": b"\xff"}},
}


@pytest.fixture(
    params=["sqlite", pytest.param("postgresql", marks=pytest.mark.needs("postgresql"))]
)
def url(request, tmp_path):
    if request.param == "sqlite":
        yield f"sqlite:///{tmp_path}/shop.db"
    else:
        with run_postgresql() as server:
            yield server.url


@pytest.mark.parametrize("has_old_table", [True, False], ids=["old_table", "new_table"])
def test_an_old_relay_publishes_or_holds_each_row(release, url, tmp_path, has_old_table):
    def start_old(command, **environment):
        module = sys.executable, "-P", "-m", "sprawl.outbox"
        return Program(*module, command, "--database", url, PYTHONPATH=str(release), **environment)

    if has_old_table:
        with start_old("init") as init:
            init.finish()
    with (
        Node(tmp_path / "node") as node,
        Client(node.url) as client,
        Application(url, node.url) as app,
    ):
        client.subscriptions().put("worker", topics=["jobs", "members"], history=True)
        app.add("jobs", "first")
        for name, options in _NEW_OPTIONS.items():
            app.add("jobs", name, **options)
        app.add("jobs", "behind its key", key="held")
        with app.transaction() as connection:
            outbox.submit_batch(connection, "b", subscription="worker", jobs=[Job("members", "m")])
        job_id = app.add("jobs", "old options", **_OLD_OPTIONS)
        with app.transaction() as connection:
            outbox.signal(connection, job_id, "vote", "yes")

        with start_old("relay", SPRAWL_URL=node.url) as relay:
            app.wait_for_rows(len(_NEW_OPTIONS) + 3)
            errors = "SELECT count(error) FROM sprawl_outbox"
            until(lambda: app.query(errors) == [(len(_NEW_OPTIONS) + 2,)], lambda: relay.log)
            relay.process.terminate()
            relay.finish()
        first, job = client.read("jobs", follow=False)
        assert (first.data, job.data, job.idempotency_key) == (b"first", b"old options", job_id)
        assert (job.key, job.headers["note"], job.ttl_s) == (b"\xff", "é", 7_200)
        assert [one.state for one in client.explain(job_id).subscriptions] == ["delayed"]

        # A week passes, so an attempt that the old relay has left would need an operator.
        app.age_attempts()
        app.query("UPDATE sprawl_outbox SET retry_s = retry_s - 7 * 86400")
        app.start_relay()
        app.wait_for_rows()
        held = [*map(str.encode, _NEW_OPTIONS), b"behind its key"]
        assert payloads(client, "jobs") == [b"first", b"old options", *held]
        assert payloads(client, "members") == [b"m"]
        assert [one.value for one in client.timeline(job_id, values=True)] == ["yes"]
