"""``sprawlctl pub`` with live pipes, saved files and rejected lines."""

import json
import signal
import subprocess
import sys
import uuid
from subprocess import PIPE

import pytest

from sprawl.cli.ctl.messages.line_splitter import LineSplitter
from sprawl.client.sync import Client
from sprawl.limits import PAYLOAD_BYTES_MAX


class Topic:
    def __init__(self, client, url):
        self.client, self.url, self.name = client, url, f"t{uuid.uuid4().hex}"

    def start(self, verb, *arguments, stdin=PIPE):
        command = [sys.executable, "-m", "sprawl.cli.ctl", "-n", self.url, verb, self.name]
        return subprocess.Popen([*command, *arguments], stdin=stdin, stdout=PIPE, stderr=PIPE)

    def stored(self):
        return [message.data for message in self.client.read(self.name, follow=False)]


@pytest.fixture
def topic(node):
    with Client(node.url) as client:
        yield Topic(client, node.url)


@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM])
def test_lines_are_sent_promptly_and_flushed_on_interrupt(topic, stop):
    with topic.start("pub", "--lines") as process:
        process.stdin.write(b"a\n")
        process.stdin.flush()
        assert process.stdout.readline().startswith(b"ID ")
        assert topic.stored() == [b"a"]
        process.stdin.write(b"b\npartial")
        process.stdin.flush()
        process.send_signal(stop)
        assert process.wait(60) == 130
        assert b"line 3 is incomplete" in process.stderr.read()
    assert topic.stored() == [b"a", b"b"]


def test_oversize_lines_are_reported_and_the_rest_is_stored(topic, tmp_path):
    topic.client.topics().put(topic.name, max_message_bytes=1_000)
    path = tmp_path / "input"
    path.write_bytes(
        b"\r\n".join([b"\xef\xbb\xbfa", bytes(2_000), bytes(PAYLOAD_BYTES_MAX + 1), b"b"])
    )
    with path.open("rb") as file, topic.start("pub", "--lines", "-o=json", stdin=file) as process:
        out, err = process.communicate()
    assert process.returncode == 1
    assert [row["offset"] for row in json.loads(out)] == [0, 1]
    assert b"line 2 was not" in err and b"line 3 was not" in err
    assert topic.stored() == [b"a", b"b"]


def test_closed_stdout_does_not_stop_publishing(topic):
    with topic.start("pub", "--lines", "-o=raw") as process:
        process.stdout.close()
        process.stdin.write((b"x" * 999 + b"\n") * 300)
    assert (process.returncode, len(topic.stored())) == (0, 300)


def test_a_single_payload_is_stored_byte_for_byte(topic):
    with topic.start("pub", "-H", b"name=\xff") as process:
        process.communicate(b"\xef\xbb\xbfa\r\n")
    with topic.start("sub", "--from=earliest", "-e", "-o=json") as process:
        (message,) = json.loads(process.communicate()[0])
    assert (message["payload"], message["headers"]) == ("\ufeffa\r\n", {"name": {"base64": "/w=="}})


@pytest.mark.parametrize(
    ("saved_as", "encoding"),
    [("utf-8-sig", None), ("utf-8-sig", "UTF8"), ("utf-16", "utf-16"), ("utf-32", "utf-32")],
)
@pytest.mark.parametrize("size", [1, 3, 1_000])
def test_splitting_is_independent_of_encoding_and_chunks(saved_as, encoding, size):
    data = "é\r\n\na\r\r\n\ufeffb\n12345\r\n12345\rtoo long\n end ".encode(saved_as)
    splitter = LineSplitter(5, encoding=encoding)
    chunks = [data[at : at + size] for at in range(0, len(data), size)]
    lines = [line for chunk in [*chunks, b""] for line in splitter.feed(chunk)]
    assert lines == ["é".encode(), b"", b"a\r", "\ufeffb".encode(), b"12345", None, b" end "]
