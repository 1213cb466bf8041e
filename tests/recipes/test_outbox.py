"""Run the manual's two transactional outboxes from their own text, through crashes and an outage."""

import time

import pytest

from tests.recipes.outboxes import CeleryOutbox, DebeziumOutbox
from tests.support.programs.child_process import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs("postgresql"), pytest.mark.timeout(900)]

OUTAGE_S = 60


@pytest.fixture(
    params=[
        pytest.param(CeleryOutbox, id="celery"),
        pytest.param(DebeziumOutbox, id="debezium", marks=pytest.mark.needs("debezium", "curl")),
    ]
)
def recipe(request, tmp_path, node, database):
    return request.param(tmp_path / "recipe", node, database)


def wait_for_transaction(web, number):
    wait_for(lambda: str(number).encode() in web.lines(), f"transaction {number}")


def run_transactions(outbox, web, numbers):
    """Commit two thirds of the transactions, and roll back the rest."""
    for number in numbers:
        end = "COMMIT;\n" if number % 3 else "ROLLBACK;\n"
        web.process.stdin.write((outbox.begin(number) + end).encode())
    wait_for_transaction(web, numbers[-1])


def wait_for_delivery_after(outbox, number):
    wait_for(lambda: max(outbox.delivered(), default=0) > number, f"a job after {number}")


def assert_delivers_committed_jobs(outbox, database, numbers):
    committed = {number for number in numbers if number % 3}
    assert set(database.numbers("SELECT id FROM orders")) == committed
    wait_for(
        lambda: committed <= set(outbox.delivered()),
        lambda: f"missing jobs: {sorted(committed - set(outbox.delivered()))}",
        timeout_s=300,
        interval_s=1,
    )
    outbox.verify()
    assert set(outbox.delivered()) == committed


def test_only_committed_jobs_run_after_each_process_is_killed(recipe, node, database):
    with recipe as outbox:
        relay, web = outbox.set_up(), outbox.start_web()
        run_transactions(outbox, web, range(1, 500))
        web.process.stdin.write(outbox.begin(500).encode())
        wait_for_transaction(web, 500)
        web.kill()

        web = outbox.start_web()
        run_transactions(outbox, web, range(501, 1000))
        wait_for_delivery_after(outbox, 500)
        relay.kill()
        run_transactions(outbox, web, range(1000, 1500))
        outbox.start_relay()

        wait_for_delivery_after(outbox, 1000)
        run_transactions(outbox, web, range(1500, 1750))
        node.kill()
        run_transactions(outbox, web, range(1750, 2001))
        node.start()
        web.finish()
        assert_delivers_committed_jobs(outbox, database, set(range(1, 2001)) - {500})


def test_relay_catches_up_after_the_node_is_down_for_a_minute(recipe, node, database):
    with recipe as outbox:
        outbox.set_up()
        web = outbox.start_web()
        run_transactions(outbox, web, range(1, 30))
        wait_for_delivery_after(outbox, 28)

        node.stop()
        for second in range(OUTAGE_S):
            run_transactions(outbox, web, range(30 + 5 * second, 35 + 5 * second))
            time.sleep(1)  # The length of the outage is the subject of this test.
        web.finish()
        numbers = range(1, 30 + 5 * OUTAGE_S)
        assert database.numbers("SELECT max(id) FROM orders") == [numbers[-1]]
        node.start()
        assert_delivers_committed_jobs(outbox, database, numbers)
