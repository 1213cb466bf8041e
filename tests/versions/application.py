"""Use the installed client. ``test_newest_python.py`` runs a copy outside the checkout.

This module is also the Celery app of the worker that it starts.
"""

import asyncio
import importlib
import os
import pkgutil
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

import sprawl
from sprawl.client import Client, backend, sync
from sprawl.client.codec import CODECS
from sprawl.client.encryption import Encryption
from sprawl.client.keys import to_pem

URL = os.environ["NODE_URL"]
app = Celery(broker=URL.replace("http", "sprawl"), backend="rpc://")


@app.task(name="add")
def add(left, right):
    return left + right


def test_every_module_of_the_wheel_imports():
    assert sys.version_info[:2] == (3, 15)
    assert Path(sprawl.__file__).is_relative_to(sys.prefix) and not backend.IS_NATIVE
    for module in pkgutil.walk_packages(sprawl.__path__, "sprawl."):
        # sprawlctl imports its bucket commands only after it has found the node's package.
        if "gevent" not in module.name and not module.name.endswith(".bucket_commands"):
            importlib.import_module(module.name)


@pytest.mark.parametrize("codec", CODECS)
def test_async_client_reads_what_it_compressed(codec):
    texts = [f"message {number} " * 20 for number in range(50)]

    async def round_trip():
        async with Client(URL) as client:
            async with client.producer(compression=codec) as producer:
                for text in texts:
                    await producer.publish(codec, text)
            return [message.text async for message in client.read(codec, follow=False)]

    assert asyncio.run(round_trip()) == texts


def test_blocking_worker_decrypts_and_acks_a_job():
    key = X25519PrivateKey.generate()
    encryption = Encryption(recipients=to_pem(key.public_key()), private_keys=to_pem(key))
    jobs = []

    def handle(job):
        jobs.append(job.json())
        worker.stop()

    with sync.Client(URL, encryption=encryption) as client:
        client.publish("jobs", json={"order": 1})
        worker = client.worker("workers", handle, topics=["jobs"])
        worker.run()
        assert jobs == [{"order": 1}]
        assert client.subscriptions().get("workers").backlog == 0


def test_celery_worker_runs_tasks_and_stops():
    command = [sys.executable, "-m", "celery", "-A", __name__, "worker", "-c1", "--without-mingle"]
    with app, subprocess.Popen(command) as worker:
        try:
            assert add.delay(1, 2).get(timeout=120) == 3
            assert add.apply_async((3, 4), countdown=0.2).get(timeout=120) == 7
        finally:
            worker.terminate()
    assert worker.returncode == 0
