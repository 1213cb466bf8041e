"""One client across processes, event loops and threads, and at exit."""

import asyncio
import gc
import pickle
import socket
import subprocess
import sys
import textwrap
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from sprawl import errors
from sprawl.client import Client, sync
from tests.support.ports import free_port


class Program:
    """A user's script that publishes to a topic of its own."""

    def __init__(self, url, folder):
        self.url = url
        self.topic = f"t{uuid.uuid4().hex}"
        self.path = folder / "program.py"

    def write(self, source):
        self.path.write_text(
            "import asyncio, gc, multiprocessing, os, sys\n"
            "from sprawl import errors\n"
            "from sprawl.client import Client, bounds, sync\n"
            f"URL, T = {self.url!r}, {self.topic!r}\n{textwrap.dedent(source)}"
        )

    def run(self, source):
        """Run the script and return its standard error."""
        self.write(source)
        # Python warns about any fork in a process with threads.
        command = [sys.executable, "-Wignore:This process:DeprecationWarning", self.path]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def stored(self):
        with sync.Client(self.url) as client:
            return sorted(message.text for message in client.read(self.topic, follow=False))


@pytest.fixture
def program(node, tmp_path):
    return Program(node.url.replace("127.0.0.1", "localhost"), tmp_path)


def test_async_client_survives_fork(program):
    assert not program.run("""
        client = Client(URL)
        async def publish():
            await client.publish(T, "single")
            await client.publish_batch(T, ["batch"])
        with asyncio.Runner() as parent:
            parent.run(publish())
            for _ in range(3):
                if not os.fork():
                    asyncio.run(publish())
                    gc.collect()
                    os._exit(0)
            assert [os.wait()[1] for _ in range(3)] == [0, 0, 0]
            parent.run(publish())
    """)
    assert program.stored() == ["batch"] * 5 + ["single"] * 5


def test_child_leaves_the_parents_buffer_sockets_and_leases_alone(program):
    assert not program.run("""
        with (
            sync.Client(URL, tries_max=1) as client,
            client.subscription(T, topics=[T]) as jobs,
        ):
            client.publish(T, "before")
            held = next(jobs)
            producer = client.producer(linger_ms=600_000)
            producer.publish(T, "buffered")
            for _ in range(2):
                if not os.fork():
                    try:
                        held.ack()
                    except errors.Closed:
                        producer.publish(T, "child")
                    sys.exit()
                assert os.wait()[1] == 0
            assert held.ack()
            client.publish(T, "after")
    """)
    assert program.stored() == ["after", "before", "buffered", "child", "child"]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_children_flush_at_exit(program, method):
    assert not program.run(f"""
        def work(client):
            client.publish(T, "single")
            client.producer(linger_ms=600_000).publish(T, "buffered")
        if __name__ == "__main__":
            client = sync.Client(URL)
            work(client)
            child = multiprocessing.get_context({method!r}).Process(target=work, args=[client])
            child.start()
            child.join()
    """)
    assert program.stored() == ["buffered"] * 2 + ["single"] * 2


@pytest.mark.medium
@pytest.mark.parametrize("is_dropped", [False, True])
def test_background_thread_does_not_run_after_the_interpreter_has_ended(program, is_dropped):
    """uvloop would crash in ``PyGILState_Ensure``. An earlier exit handler can still publish."""
    program.write(f"""
        import ctypes
        client = sync.Client(URL)
        async def set_timer():
            # libc calls its own exit handlers after Python has ended.
            libc = ctypes.CDLL(None)
            libc.__cxa_atexit(libc.usleep, ctypes.c_void_p(1_200_000), None)
            asyncio.get_running_loop().call_later(1, print)
        def publish():
            global client
            client.publish(T, "at exit")
            client._loop.call(set_timer())
            if {is_dropped}:
                del client
    """)
    first = "import atexit; atexit.register(lambda: publish())\n"
    program.path.write_text(first + program.path.read_text())
    done = subprocess.run([sys.executable, program.path], capture_output=True, check=False)
    assert (done.returncode, done.stderr) == (0, b"")
    assert program.stored() == ["at exit"]


def test_a_fork_waits_for_an_import_in_the_background_thread(program):
    """The child would otherwise deadlock on the module's lock."""
    assert not program.run("""
        import importlib.machinery, signal, threading
        is_importing, is_forking = threading.Event(), threading.Event()
        class SlowFinder:
            def find_spec(self, name, *_):
                if name == "sprawl.client.dispatcher":  # The producer's module imports it.
                    spec = importlib.machinery.PathFinder.find_spec(name, *_)
                    execute = spec.loader.exec_module
                    spec.loader.exec_module = lambda module: (
                        is_importing.set(), is_forking.wait(), execute(module)
                    )
                    return spec
        sys.meta_path.insert(0, SlowFinder())
        os.register_at_fork(before=is_forking.set)
        client = sync.Client(URL)
        thread = threading.Thread(target=client.publish_batch, args=(T, ["parent"]))
        thread.start()
        assert is_importing.wait(60)
        if not os.fork():
            signal.alarm(60)
            client.publish_batch(T, ["child"])
            os._exit(0)
        assert os.wait()[1] == 0
        thread.join()
    """)
    assert program.stored() == ["child", "parent"]


def test_gunicorn_preload(program):
    program.write("""
        client, async_client = sync.Client(URL), Client(URL)
        producer = client.producer(linger_ms=600_000)
        def publish():
            client.publish(T, "sync")
            asyncio.run(async_client.publish(T, "async"))
            producer.publish(T, "buffered")
        publish()
        def app(environ, start_response):
            publish()
            start_response("200 OK", [])
            return [b"%d" % os.getpid()]
    """)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--max-requests=2"]
        with subprocess.Popen(
            [*command, f"--bind=fd://{listener.fileno()}", "program:app"],
            cwd=program.path.parent,
            env={"HOME": str(program.path.parent)},
            pass_fds=[listener.fileno()],
        ) as server:
            try:
                url = f"http://127.0.0.1:{listener.getsockname()[1]}"
                workers = {httpx.get(url, timeout=60).raise_for_status().text for _ in range(3)}
            finally:
                server.terminate()
    assert len(workers) > 1
    assert program.stored() == sorted(["sync", "async", "buffered"] * 4)


UNFLUSHED = """
    async def main(value, is_sending=False):
        producer = Client(URL).producer(linger_ms=600_000)
        producer.publish_nowait(T, value)
        if is_sending:
            producer.send()
    asyncio.run(main("buffered"))
    asyncio.run(main("sending", is_sending=True))
    asyncio.new_event_loop().run_until_complete(main("stopped loop"))
    sync.Client(URL).producer(linger_ms=600_000).publish(T, "sync")
    gc.collect()
"""


def test_exit_flushes_buffered_messages(program):
    assert not program.run(UNFLUSHED)
    assert program.stored() == ["buffered", "sending", "stopped loop", "sync"]


def test_exit_warns_when_the_node_is_down(program):
    program.url = f"http://127.0.0.1:{free_port()}"
    stderr = program.run(f"    bounds.SHUTDOWN_FLUSH_S = 0.1{UNFLUSHED}")
    assert stderr.count("1 unacknowledged message(s), which may be lost") == 4, stderr
    assert "Traceback" not in stderr


def test_failures_without_a_flush_are_logged(program, caplog):
    with sync.Client(program.url) as client:
        client.topics().put(program.topic, max_message_bytes=1)
        client.producer().publish(program.topic, "too long")
    assert "TooLarge" in caplog.text


def test_client_producer_and_reader_work_in_successive_loops(program):
    client = Client(program.url)
    producer, reader = client.producer(), client.read(program.topic)

    async def round_trip(text):
        await client.publish(program.topic, text)
        await client.publish_batch(program.topic, [text])
        await producer.publish_nowait(program.topic, text)
        return [(await anext(reader)).text for _ in range(3)]

    for text in "abc":
        assert asyncio.run(round_trip(text)) == [text] * 3
    asyncio.run(client.close())
    with pytest.raises(errors.Closed):
        asyncio.run(round_trip("late"))


def test_client_works_in_concurrent_loops(program):
    client = Client(program.url)

    async def publish():
        for _ in range(5):
            await client.publish(program.topic, "x")
            await client.publish_batch(program.topic, ["x"])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(asyncio.run, [publish() for _ in range(8)]))
    assert program.stored() == ["x"] * 80


def test_threads_share_a_reader_until_it_is_closed(program):
    offsets, is_complete = [], threading.Event()
    with ThreadPoolExecutor(3) as threads, sync.Client(program.url) as client:
        client.publish_batch(program.topic, ["x"] * 500)
        reader = client.read(program.topic)

        def read():
            for message in reader:
                offsets.append(message.offset)
                if len(offsets) >= 500:
                    is_complete.set()

        reads = [threads.submit(read) for _ in range(3)]
        assert is_complete.wait(60)
        reader.close()
        for future in reads:
            future.result(60)
    assert sorted(offsets) == list(range(500))


def test_abandoned_sync_client_stops_its_thread(program):
    before = set(threading.enumerate())
    client = sync.Client(program.url)
    (thread,) = set(threading.enumerate()) - before
    client.publish(program.topic, "x")
    del client
    gc.collect()
    thread.join(60)
    assert not thread.is_alive()


def test_prefetched_messages_survive_a_crashing_handler(program):
    assert not program.run("""
        client = sync.Client(URL)
        client.topics().put(dead := T + "-dead")
        client.subscriptions().put(
            T, topics=[T], max_attempts=3, retry=[0], lease_s=2, dead_letter=dead
        )
        client.publish_batch(T, ["poison", *"abcde"])
        handled, crashes = set(), 0
        while crashes < 3 or len(handled) < 5:
            try:
                with client.subscription(T) as jobs:
                    for message in jobs:
                        if message.text == "poison":
                            crashes = message.attempt
                            raise ValueError
                        message.ack()
                        handled.add(message.text)
                        break
            except ValueError:
                pass
        next(client.read(dead))
        assert [m.text for m in client.read(dead, follow=False)] == ["poison"]
    """)


def test_unknown_outcome_survives_pickling():
    error = errors.Unavailable("no leader")
    error.may_be_done = True
    assert pickle.loads(pickle.dumps(error)).outcome == "unknown"


@pytest.mark.long
def test_prefetched_messages_survive_a_killed_worker(program):
    assert not program.run("""
        client = sync.Client(URL)
        client.subscriptions().put(
            T, topics=[T], max_attempts=3, retry=[0], lease_s=2, dead_letter=T + "-dead"
        )
        client.publish_batch(T, ["poison", *"abcde"])
        def work():
            with client.subscription(T) as jobs:
                for message in jobs:
                    if message.text == "poison":
                        os._exit(1)
                    message.ack()
        while client.subscriptions().get(T).backlog:
            worker = multiprocessing.get_context("fork").Process(target=work, daemon=True)
            worker.start()
            while worker.is_alive() and client.subscriptions().get(T).backlog:
                worker.join(0.05)
        dead = [m.text for m in client.read(T + "-dead", follow=False)]
        assert dead == ["poison"], dead
    """)
