"""Producers that use the rpc backend, whose connections end only with the process."""

import gc
import secrets
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
from kombu.exceptions import OperationalError

from tests.celery_transport.tasks import add, app, retry_once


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


if __name__ == "__main__":
    app.set_default()
    globals()[sys.argv[1]]()
