"""Records of a Kafka producer reach a Node.js receiver that has the default limits."""

import json
import subprocess
from urllib.parse import unquote

import confluent_kafka
import pytest

from tests.support.api.calls import call
from tests.support.api.tiers import Start
from tests.support.ports import free_port

RECEIVER = """
const server = require("node:http").createServer((request, response) => {
  console.log(JSON.stringify(request.headers));
  request.resume().on("end", () => response.end());
});
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
"""


@pytest.mark.long
@pytest.mark.needs("nodejs")
def test_kafka_headers_arrive_or_are_reported(start: Start) -> None:
    kafka_port = free_port()
    node = start(SPRAWL_PUSH_ALLOW="127.0.0.1", SPRAWL_KAFKA_PORT=str(kafka_port))
    call(node, "PUT", "topics/events", partitions=1)
    producer = confluent_kafka.Producer({"bootstrap.servers": f"127.0.0.1:{kafka_port}"})
    with subprocess.Popen(["node", "-e", RECEIVER], stdout=subprocess.PIPE, text=True) as receiver:
        assert receiver.stdout is not None
        lines = receiver.stdout

        def deliver(*headers: tuple[str, str]) -> dict[str, str]:
            producer.produce("events", b"{}", headers=list(headers))
            assert producer.flush(60) == 0
            return dict(json.loads(lines.readline()))

        try:
            push = {"url": f"http://127.0.0.1:{int(lines.readline())}/"}
            call(node, "PUT", "subscriptions/hook", topics=["events"], push=push)
            received = deliver(("greek", "λ" * 3_000), ("a", "Zoë"), ("b", "Zo%C3%AB"), ("a", "2"))
            assert received["sprawl-omitted-names"] == "greek,a"
            assert unquote(received["sprawl-header-a"]) == "Zoë"
            assert unquote(received["sprawl-header-b"]) == "Zo%C3%AB"
            received = deliver(("ce_id", "order-1"), ("ce_type", "created"))
            assert (received["ce-id"], received["ce-type"]) == ("order-1", "created")
            received = deliver(("content-type", "application/cloudevents+json"))
            assert received["content-type"] == "application/cloudevents+json"
            assert "ce-id" not in received
        finally:
            receiver.kill()
