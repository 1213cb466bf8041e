"""Every committed row becomes one job, while the relays, the database and the nodes are killed."""

import itertools
import threading
import time
from collections import defaultdict
from contextlib import closing, contextmanager

import psycopg
import pytest

from sprawl import outbox
from sprawl.client.sync import Client
from sprawl.testing import Cluster, Node
from tests.outbox.application import Application, payloads
from tests.support.polling import until
from tests.support.programs.postgresql import run_postgresql

pytestmark = pytest.mark.needs("postgresql")

_WRITERS_COUNT = 3


def _write_orders(app, writer, stop):
    """Commit two thirds of the transactions. Each writer has its own keys."""
    numbers = itertools.count(writer, _WRITERS_COUNT)
    while not stop.wait(0.05):
        try:
            with closing(app.connect()) as connection:
                for count in range(1, 30):
                    for number in itertools.islice(numbers, 3):
                        connection.execute("INSERT INTO orders VALUES (%s)", [number])
                        outbox.add(connection, "orders", str(number), key=f"k{number % 12}")
                    time.sleep(0.02)  # Lets the other writers commit later ids first.
                    (connection.commit if count % 3 else connection.rollback)()
        except psycopg.OperationalError:
            continue


@contextmanager
def _writing(app):
    stop = threading.Event()
    threads = [
        threading.Thread(target=_write_orders, args=(app, number, stop))
        for number in range(_WRITERS_COUNT)
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def _wait_for_progress(app):
    """Wait until the relay has published a row that does not exist yet."""
    ((last,),) = app.query("SELECT last_value + 10 FROM sprawl_outbox_id_seq")
    oldest = "SELECT coalesce(min(id), (SELECT last_value FROM sprawl_outbox_id_seq))"
    until(lambda: app.query(f"{oldest} FROM sprawl_outbox")[0][0] > last, timeout_s=120)


def _active(relays):
    def find():
        return [one for one in relays if "is active" in one.log.rpartition("standing by")[2]]

    return until(lambda: len(found := find()) == 1 and found[0])


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [1, pytest.param(4, marks=pytest.mark.long)])
def test_each_committed_row_becomes_one_job(tmp_path, count):
    system = Node(tmp_path) if count == 1 else Cluster(tmp_path, count)
    nodes = [system] if count == 1 else system.nodes
    with system, run_postgresql() as server:
        urls = ",".join(one.url for one in nodes)
        with Application(server.url, urls) as app, Client(urls) as client:
            app.query("CREATE TABLE orders (id bigint PRIMARY KEY)")
            client.topics().put("orders", partitions=4)
            relays = [app.start_relay(), app.start_relay()]
            with _writing(app):
                for turn in range(2):
                    _wait_for_progress(app)
                    relays.remove(active := _active(relays))
                    active.kill()
                    relays.append(app.start_relay())
                    _wait_for_progress(app)
                    server.crash()
                    server.start()
                    _wait_for_progress(app)
                    nodes[turn % count].kill()
                    nodes[turn % count].start()
                _wait_for_progress(app)
            app.wait_for_rows()
            by_key = defaultdict(list)
            for message in client.read("orders", follow=False):
                by_key[message.key].append(int(message.data))
            committed = [number for (number,) in app.query("SELECT id FROM orders ORDER BY id")]
            assert sorted(itertools.chain(*by_key.values())) == committed
            assert all(numbers == sorted(numbers) for numbers in by_key.values())
            assert not any("Traceback" in relay.log for relay in relays)


@pytest.mark.long
def test_a_relay_that_was_down_until_the_broker_forgot_its_rows(node, client, server, topic):
    client.topics().put(topic, dedup_window_s=1)
    with Application(server.url, node.url) as app:
        with client.subscription(topic, topics=[topic]) as jobs:
            ran, cancelled = app.add(topic, "ran"), app.add(topic, "cancelled")
            app.publish_and_crash()
            assert client.cancel(cancelled)
            assert [job.idempotency_key for job in jobs.fetch(2, wait_s=10) if job.ack()] == [ran]
        time.sleep(130)  # A node remembers every key for two minutes.
        app.start_relay()
        app.wait_for_rows()
        assert payloads(client, topic) == [b"ran", b"cancelled"]
