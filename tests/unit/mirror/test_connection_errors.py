"""A source that cannot be used gets an error that names the cause."""

import asyncio

import pytest

from sprawl.errors import InvalidRequest, SprawlError
from sprawl.mirror.kafka_cluster import KafkaCluster

SASL = {"security.protocol": "SASL_PLAINTEXT"}


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        (SASL, "sasl.mechanism is missing; set it to one of PLAIN"),
        (SASL | {"sasl.mechanism": "AWS_MSK_IAM"}, "AWS_MSK_IAM is not supported"),
        (SASL | {"sasl.mechanism": "PLAIN", "sasl.username": "u"}, "PLAIN needs sasl.password"),
        ({"security.protocol": "TLS"}, "security.protocol TLS is not one of"),
        ({"security.protocol": "SSL", "ssl.ca.pem": "text"}, "cannot use the CA certificates"),
        ({"bootstrap.servers": "127.0.0.1:99999"}, "not HOST:PORT"),
    ],
)
def test_invalid_properties(config, cause):
    with pytest.raises(InvalidRequest, match=cause):
        KafkaCluster({"bootstrap.servers": "127.0.0.1:1", **config})


@pytest.mark.parametrize(
    ("protocol", "response", "cause"),
    [
        ("PLAINTEXT", b"HTTP/1.1 400 Bad Request\r\n\r\n", "this is an HTTP port"),
        ("PLAINTEXT", b"\x15\x03\x03\x00\x02\x02\x50", "the port uses TLS"),
        ("PLAINTEXT", b"SSH-2.0-server\r\n", "is this a Kafka port"),
        ("PLAINTEXT", b"", "check that this is a Kafka port for PLAINTEXT"),
        ("PLAINTEXT", b"\0\0\0\x0a\0\0\0\1\0\0\x7f\xff\xff\xff", "response is malformed"),
        ("SSL", b"HTTP/1.1 400 Bad Request\r\n\r\n", "check security.protocol"),
    ],
)
async def test_a_port_that_speaks_another_protocol(protocol, response, cause):
    async def respond(reader, writer):
        await reader.read(4096)
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        config = {"security.protocol": protocol, "enable.ssl.certificate.verification": "false"}
        with pytest.raises(SprawlError, match=cause):
            await KafkaCluster({"bootstrap.servers": address, **config}).fetch_metadata(None)
