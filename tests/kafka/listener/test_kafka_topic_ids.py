"""Topic ids as Kafka UUIDs."""

from base64 import urlsafe_b64encode
from uuid import UUID

import pytest

from sprawl._native import topic_id_text
from sprawl.kafka.topic_ids import topic_id_of, topic_uuid


@pytest.mark.parametrize("topic_id", [4, 0xF8 << 56, 2**64 - 1])
def test_a_uuid_maps_back_to_its_topic_id(topic_id):
    uuid = topic_uuid(topic_id)
    assert (topic_id_of(uuid), topic_uuid(topic_id_text(topic_id))) == (topic_id, uuid)
    assert not urlsafe_b64encode(uuid.bytes).startswith(b"-")
    assert topic_id_of(UUID(int=topic_id)) is None
