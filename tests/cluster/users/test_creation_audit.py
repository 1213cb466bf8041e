"""The audit record of a topic that a publish creates names the publisher."""

import json

import httpx
import pytest
from websockets.sync.client import connect

from tests.support.nodes.sharded import start_sharded
from tests.support.polling import until
from tests.support.security.users import Admin, login_status

pytestmark = [pytest.mark.long, pytest.mark.no_failover]


def creators(cluster):
    """Return the user in the record of each automatically created topic."""
    lines = [line for node in cluster for line in node.log.read_text().splitlines()]
    actions = '"auto_create_topic"', '"put_topic"'
    records = [json.loads(line) for line in lines if any(one in line for one in actions)]
    return {record["path"].removeprefix("/v1/topics/"): record["user"] for record in records}


def publish_in_every_way(node, user, token):
    """Create one topic with each kind of publish, and return their names."""
    topics = [f"{user}.{kind}" for kind in ("single", "legacy", "stream", "socket", "atomic")]
    single, legacy, stream, socket, atomic = topics
    headers = {"Authorization": f"Bearer {token}"}
    with httpx.Client(base_url=node.url, headers=headers, timeout=60) as http:
        http.post(f"/v1/topics/{single}/messages", content="x").raise_for_status()
        http.post("/publish", json={"topic": legacy, "payload": "x"}).raise_for_status()
        messages = [{"topic": atomic, "payload": "x"}]
        http.post("/v1/transactions", json={"messages": messages}).raise_for_status()
        http.post(
            f"/v1/topics/{stream}/messages",
            content=iter([b'{"payload":"x"}\n']),
            headers={"Content-Type": "application/x-ndjson"},
        ).raise_for_status()
    url = f"{node.url.replace('http', 'ws', 1)}/v1/topics/{socket}/messages"
    with connect(url, additional_headers=headers) as websocket:
        websocket.send(json.dumps({"publish": {"payload": "x"}}))
        assert "offset" in websocket.recv(60)
    return topics


@pytest.mark.parametrize("size", [1, 4])
def test_the_record_names_the_publisher(nodes, tmp_path, size):
    admin = Admin(tmp_path)
    settings = admin.settings(SPRAWL_LOG_FORMAT="json")
    del settings["SPRAWL_KAFKA_PORT"]
    if size == 1:
        cluster = [nodes.start("n0", **settings)]
    else:
        headers = {"Authorization": f"Bearer {admin.token}"}
        cluster = start_sharded(nodes, size, headers=headers, **settings)
    expected = {}
    for user, node in ("ann", cluster[0]), ("bob", cluster[-1]):
        token = admin.create(node, user, publish=[f"{user}.>"], read=[f"{user}.>"])
        until(lambda node=node, token=token: login_status(node, token) == 200)
        expected |= dict.fromkeys(publish_in_every_way(node, user, token), user)
    until(lambda: creators(cluster).keys() == expected.keys())
    assert creators(cluster) == expected
