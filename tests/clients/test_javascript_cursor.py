"""Resume a JavaScript reader from the middle of a response."""

import json
import subprocess

import pytest

from sprawl.client.sync import Client, Outgoing
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT

pytestmark = [JAVASCRIPT, pytest.mark.long]

PROGRAM = """
import { Client } from "./dist/node.js";

const client = new Client(process.argv[1]);
const reader = client.read(process.argv[2], { follow: false });
for await (const { id } of reader) console.log(JSON.stringify([id, reader.cursor]));
await client.close();
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with Node(tmp_path_factory.mktemp("node")) as running, Client(running.url) as client:
        for topic, partitions in {"single": 1, "pair.a": 32, "pair.b": 32, "wide": 65}.items():
            client.topics().put(topic, partitions=partitions)
            client.publish_batch(topic, [Outgoing(data="x", key=str(n % 5)) for n in range(15)])
        yield running


@pytest.mark.parametrize(
    ("topic", "count", "is_exact"),
    [("single", 15, True), ("pair.*", 30, True), ("wide", 15, False)],
)
def test_a_reader_resumes_after_any_message(node, compiled_client, topic, count, is_exact):
    command = ["node", "--input-type=module", "-e", PROGRAM, node.url, topic]
    lines = subprocess.check_output(command, cwd=compiled_client, timeout=60).splitlines()
    cursors = dict(map(json.loads, lines))
    unread = set(cursors)
    assert len(unread) == count
    with Client(node.url) as client:
        for message_id, cursor in cursors.items():
            unread.remove(message_id)
            start = f"cursor:{cursor}" if cursor else "earliest"
            resumed = {message.id for message in client.read(topic, from_=start, follow=False)}
            assert (resumed == unread) if is_exact else (resumed >= unread)
