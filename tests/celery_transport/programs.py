"""Programs that need their own process, such as producers that use the rpc backend."""

import gc
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
from kombu.exceptions import OperationalError

from tests.celery_transport.tasks import add, app, hold, retry_once


def fill_and_collect():
    results = []
    with suppress(OperationalError):
        while True:
            results.append(retry_once.delay(len(results), secrets.token_hex(50_000)))
    sys.stderr.write("full\n")
    assert len(results) > 50
    assert [result.get(timeout=240) for result in results] == list(range(len(results)))


def call_from_threads():
    """Serve each request in a new thread, which often gets the id of an earlier one."""

    def serve(number):
        add.delay(0, 0)  # A result that is never read.
        return add.delay(number, 1).get(timeout=60)

    descriptor_counts = []
    for threads_count in [4, 4] + [1] * 24:
        with ThreadPoolExecutor(threads_count) as executor:
            numbers = range(threads_count)
            assert list(executor.map(serve, numbers)) == [number + 1 for number in numbers]
        gc.collect()
        descriptor_counts.append(psutil.Process().num_fds())
    if app.conf.broker_url.startswith("sprawl"):
        assert descriptor_counts[-1] < descriptor_counts[1] + 20, descriptor_counts


def send_heartbeat_while_closing():
    """Do what a gevent worker does if its heartbeat timer fires during the shutdown."""
    import celery.worker.worker  # noqa: F401 - the transport installs its hooks only in a worker
    from celery.worker.heartbeat import Heart

    dispatcher = app.events.Dispatcher(app.connection_for_write())
    heart = Heart(None, dispatcher)
    heart._send("worker-online")
    sys.stderr.write("online\n")
    hold("outage")
    dispatcher.connection.close()
    heart._send("worker-heartbeat")
    dispatcher.close()


if __name__ == "__main__":
    app.set_default()
    globals()[sys.argv[1]]()
