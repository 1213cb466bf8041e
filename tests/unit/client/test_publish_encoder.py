"""A cached request head gives the same bytes as the general encoder."""

from itertools import product

from sprawl.client.address import parse
from sprawl.client.credentials import resolve_credentials
from sprawl.client.job_ids import JOB_ID_HEADER
from sprawl.client.message import Outgoing
from sprawl.client.publish import publish_request
from sprawl.client.publish_encoder import PublishEncoder
from sprawl.client.publisher import PublishOptions


def test_cached_heads_match_the_general_encoder():
    encoder = PublishEncoder()
    address = parse("http://node/prefix", resolve_credentials(lambda: "unused"))
    for token, topic, content_type, options, key, data, idempotency_key, headers in product(
        ["first", "renewed"],
        ["a", "b/c"],
        [None, "application/json"],
        [PublishOptions(None, None, None), PublishOptions("disk", 1, 5)],
        [None, b"key"],
        [b"", b"Idempotency-Key: %d", None],
        ["1", "22", "a b"],
        [{JOB_ID_HEADER: "task-%d"}, None, {JOB_ID_HEADER: "a b"}, {"other": "1"}],
    ):
        address.token_source.value = token
        message = Outgoing(
            data=data,
            key=key,
            headers=headers,
            content_type=content_type,
            idempotency_key=idempotency_key,
        )
        expected = publish_request(topic, message, **options._asdict()).encode(address)
        assert encoder.encode(address, topic, message, options) == expected
