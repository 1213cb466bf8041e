"""The relay publishes the rows that a release left in its outbox tables, each once."""

from contextlib import closing

import pytest

from sprawl.client.sync import Client
from tests.compat.cases import OUTBOX
from tests.compat.deployment import spawn, unpack
from tests.outbox.application import Application, run_command, start_relay
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until
from tests.support.programs.postgresql import run_postgresql

pytestmark = pytest.mark.long


@pytest.fixture
def job_ids(tmp_path):
    return unpack(OUTBOX, tmp_path)


@pytest.fixture
def node(job_ids, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        spawn([node := nodes.make("n0")])
        until(node.is_ready)
        yield node


def _check_relay(url, node, topic, job_ids):
    with Client(node.url) as client, start_relay(url, node.url):

        def until_published(ids):
            def jobs():
                return list(client.read(topic, follow=False))

            until(lambda: len(jobs()) >= len(ids))
            assert [job.idempotency_key for job in jobs()] == ids
            return jobs()

        # The application has not been upgraded yet, so nothing has touched the table.
        _, _, binary, with_options, delayed = until_published(job_ids)
        assert (binary.data, binary.key) == (b"\xff\0", b"order-1")
        assert (with_options.json(), with_options.headers["team"]) == ({"total": 7}, "é")
        assert delayed.data == b"delayed"
        with Application(url, node.url) as app:
            added = app.add(topic, "new")
            app.wait_for_rows(1)
        until_published([*job_ids, added])
    # The row with a taken id still waits for an operator.
    shown = run_command("status", "--database", url)
    assert (shown.returncode, f"{topic}-taken" in shown.stdout) == (1, True)


def test_sqlite_rows_are_relayed(node, job_ids, tmp_path):
    _check_relay(f"sqlite:///{tmp_path}/shop.db", node, "sqlite", job_ids["sqlite"])


@pytest.mark.needs("postgresql")
def test_postgresql_rows_are_relayed(node, job_ids, tmp_path):
    with run_postgresql() as server:
        server.query((tmp_path / "shop.sql").read_text())
        _check_relay(server.url, node, "postgresql", job_ids["postgresql"])
