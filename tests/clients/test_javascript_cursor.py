"""Resume a JavaScript reader from the middle of a response."""

import json
import random
import subprocess

import pytest

from sprawl.client.backend import cursor_encode, topic_id_text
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
    ("topic", "count"), [("single", 15), ("pair.*", 30), ("wide", 15), ("*", 30)]
)
def test_a_reader_resumes_after_any_message(node, compiled_client, topic, count):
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
            assert resumed == unread


SCRIPTED_PROGRAM = """
import { readFileSync } from "node:fs";
import { Client } from "./dist/node.js";

const transport = { send: async () => ({ status: 200, body: readFileSync(0, "utf8") }) };
const client = new Client("http://127.0.0.1:1", { transport });
const reader = client.read("t", { follow: false, onGap: process.argv[1] });
const steps = [];
try {
  for await (const { offset } of reader) steps.push([offset, reader.cursor]);
} catch (error) {
  steps.push([error.code, reader.cursor, error.problem.cursor]);
}
console.log(JSON.stringify(steps));
await client.close();
"""


@pytest.mark.parametrize("partitions", [1, 64, 65, 300])
@pytest.mark.parametrize("on_gap", ["throw", "skip"])
def test_the_cursor_is_exact_next_to_a_gap(compiled_client, partitions, on_gap):
    topic_id = random.getrandbits(64)
    others = [
        (topic_id, n, random.getrandbits(20), random.getrandbits(random.choice([0, 9, 50])))
        for n in range(1, partitions)
    ]

    def cursor(offset):
        return cursor_encode([(topic_id, 0, 7, offset), *others])

    page = {
        "messages": [
            {"id": f"{topic_id_text(topic_id)}-0-{n}", "partition": 0, "offset": n}
            for n in (0, 1, 5, 6)
        ],
        "gaps": [{"partition": 0, "from": 2, "to": 5, "reason": "damaged"}],
        "cursor": cursor(7),
        "up_to_date": True,
    }
    command = ["node", "--input-type=module", "-e", SCRIPTED_PROGRAM, on_gap]
    output = subprocess.check_output(
        command, cwd=compiled_client, input=json.dumps(page), text=True, timeout=60
    )
    expected = {
        "throw": [[0, cursor(1)], [1, cursor(2)], ["log_damaged", cursor(2), cursor(5)]],
        "skip": [[0, cursor(1)], [1, cursor(5)], [5, cursor(6)], [6, cursor(7)]],
    }
    assert json.loads(output) == expected[on_gap]
