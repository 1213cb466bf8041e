"""The blocking client in processes that gevent has patched."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from textwrap import dedent

import httpx
import pytest

from sprawl.client.sync import Client
from tests.support.ports import free_port
from tests.support.programs.child_process import wait_for
from tests.support.security.tls import TlsNode

pytestmark = pytest.mark.long

PRELUDE = """
from gevent import monkey
monkey.patch_all()
import os, signal, sys, time, gevent
from django.utils.asyncio import async_unsafe
from sprawl.client.sync import Client
hub, name = gevent.get_hub(), sys.argv[1]

@async_unsafe
def query_database():
    assert gevent.get_hub() is hub
    time.sleep(0.01)
    return "token"

client = Client.from_env(token=query_database)
"""

PROGRAMS = {
    "greenlets": """
        client.topics().put(name)
        reading = gevent.spawn(list, client.read(name, limit=300))
        calls = [gevent.spawn(client.publish, name, "x") for _ in range(100)]
        assert len({call.get().id for call in calls}) == 100
        with Client.from_env() as other, other.producer(max_in_flight=7) as producer:
            calls = [gevent.spawn(producer.publish, name, "x") for _ in range(200)]
            assert len({call.get().result().id for call in calls}) == 200
        assert len(reading.get()) == 300
        with gevent.Timeout(0.1, False):
            next(client.read(name, from_="latest"))
        query_database()
        client.close()
    """,
    "logging": """
        import logging
        from sprawl.client.outage_log import OutageLog
        from sprawl.errors import Unavailable

        emitted, handler = gevent.event.AsyncResult(), logging.Handler()
        handler.emit = lambda record: emitted.set((gevent.get_hub(), record.getMessage()))
        logging.getLogger("sprawl").addHandler(handler)
        client.topics().put(name)
        client._loop.soon(lambda: OutageLog("s").record_retry(Unavailable("down"), 2))
        assert emitted.get(timeout=30) == (hub, "Subscription s: waiting for the broker: down")
        client.close()
    """,
    "asyncio-logging": """
        import logging

        emitted, handler = gevent.event.AsyncResult(), logging.Handler()
        handler.emit = lambda record: emitted.set((gevent.get_hub(), record.exc_info[0]))
        logging.getLogger("asyncio").addHandler(handler)
        client.topics().put(name)
        client._loop.soon(lambda: 1 / 0)
        assert emitted.get(timeout=30) == (hub, ZeroDivisionError)
        client.close()
    """,
    "worker": """
        def handle(message):
            query_database()
            assert message.extend(30)
            return client.publish(name + "-done", message.data).offset

        def request():
            try:
                calls = [gevent.spawn(client.request, name, "x") for _ in range(20)]
                return sorted(call.get() for call in calls)
            finally:
                os.kill(os.getpid(), signal.SIGTERM)

        requesting = gevent.spawn(request)
        client.worker(name, handle, topics=[name], concurrency=5).run()
        assert requesting.get() == list(range(20))
        assert client.subscriptions().get(name).backlog == 0
    """,
    "fork-and-exit": """
        client.publish(name, "before")
        if not (pid := os.fork()):
            client.producer(linger_ms=60_000).publish(name, "child")
            sys.exit()
        assert os.waitpid(pid, 0)[1] == 0
        assert [m.text for m in client.read(name, follow=False)] == ["before", "child"]
    """,
    "descriptors": """
        counts = []
        for _ in range(10):
            with Client.from_env() as other:
                other.publish(name, "x")
            counts.append(len(os.listdir("/dev/fd")))
        assert counts[-1] < counts[0] + 5, counts
    """,
}

DJANGO_APP = """
from gevent import monkey
IS_PATCHED = monkey.is_module_patched("threading")
from django.conf import settings
settings.configure(
    ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="test",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.http import HttpResponse
from django.urls import path
from sprawl.client.sync import Client

client = Client.from_env()
client.get("/v1/node")

def publish(request, topic):
    receipt = client.publish(topic, "x")
    if IS_PATCHED:  # Django's connections are per greenlet only if it is imported after patching.
        connection.cursor().execute("select 1")
    return HttpResponse(str(receipt.offset))

def wait(request, topic):
    reader = client.read(topic, limit=41)
    client.publish(topic, "waiting")
    return HttpResponse(str(len(list(reader))))

urlpatterns = [path("publish/<topic>", publish), path("wait/<topic>", wait)]
application = get_wsgi_application()
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with TlsNode(tmp_path_factory.mktemp("node")) as running:
        running.start()
        yield running


@pytest.fixture
def environment(node):
    return os.environ | {"SPRAWL_URL": node.url, "SPRAWL_CA_FILE": str(node.ca.file)}


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_blocking_client_cooperates_with_gevent(environment, name):
    program = PRELUDE + dedent(PROGRAMS[name])
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program, name]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert not done.returncode and not done.stderr, done.stderr


@pytest.mark.parametrize("flags", [[], ["--preload"]], ids=["default", "preload"])
def test_django_serves_requests_while_another_waits(node, environment, tmp_path, flags):
    (tmp_path / "app.py").write_text(DJANGO_APP)
    address, topic = f"127.0.0.1:{free_port()}", f"django{len(flags)}"
    command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", address, *flags, "app"]
    with (
        subprocess.Popen(
            command, env=environment | {"HOME": str(tmp_path)}, cwd=tmp_path
        ) as server,
        httpx.Client(
            base_url=f"http://{address}", timeout=60, transport=httpx.HTTPTransport(retries=8)
        ) as http,
        Client(node.url, ca_file=node.ca.file) as admin,
        ThreadPoolExecutor(8) as threads,
    ):
        try:
            waiting = threads.submit(http.get, f"/wait/{topic}")
            wait_for(lambda: list(admin.topics().list(topic)), "the waiting request")
            responses = threads.map(http.get, [f"/publish/{topic}"] * 40)
            assert len({int(response.text) for response in responses}) == 40
            assert waiting.result().text == "41"
        finally:
            server.terminate()
    assert server.returncode == 0
