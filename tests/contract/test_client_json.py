"""Every publish method accepts ``json=``."""

import asyncio
import uuid

import pytest

from sprawl.client import Client, Outgoing, sync


@pytest.fixture
def client(node):
    with sync.Client(node.url) as opened:
        yield opened


@pytest.fixture(params=["single", "batch", "producer", "async producer"])
def round_trip(request, node, client):
    async def produce(topic, fields):
        async with Client(node.url) as opened, opened.producer() as producer:
            await producer.publish(topic, **fields)

    def publish_and_read(**fields):
        topic = f"json-{uuid.uuid4().hex}"
        if request.param == "single":
            client.publish(topic, **fields)
        elif request.param == "batch":
            client.publish_batch(topic, [Outgoing(**fields)])
        elif request.param == "producer":
            with client.producer() as producer:
                producer.publish(topic, **fields)
        else:
            asyncio.run(produce(topic, fields))
        (message,) = client.read(topic, follow=False)
        return message

    return publish_and_read


def test_values_round_trip(round_trip):
    for value in ({"name": "Zoë", "payload": [1, 2.5]}, [1, 2], {}, "", 0, False, None, 2**70):
        message = round_trip(json=value)
        assert (message.json(), message.content_type) == (value, "application/json")
    assert round_trip(json={}, content_type="application/geo+json").content_type.endswith("+json")
    assert round_trip(data='\ufeff{"n": 1}\r\n').json() == {"n": 1}


def test_mistakes_are_explained(round_trip):
    for fields, text in [
        ({"data": {"n": 1}}, "not dict; pass json="),
        ({"data": b"", "json": {}}, "not both"),
        ({"json": object()}, "type object"),
        ({}, "data must be bytes or str"),
    ]:
        with pytest.raises(TypeError, match=text):
            round_trip(**fields)


def test_batch_of_dicts_points_to_outgoing(client):
    with pytest.raises(TypeError, match=r"Outgoing\(json="):
        client.publish_batch("json-batch", [{"n": 1}])
