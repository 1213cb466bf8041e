"""A shard's listing keeps the encoding of version 0.5.0, which requires exact tuple lengths."""

import msgspec

from sprawl.common.native_types import ListedRecord, RecordState
from sprawl.delivery.rpc.messages import MessagePage
from sprawl.rpc.request import decode_message


def test_record_state_has_seven_fields_between_nodes():
    state = RecordState((1, 0, 7), "retry", 1, 5, 0, None, "card declined")
    page = MessagePage([ListedRecord(state, "jobs", 9, b"key")], None, True, [(b"job", 3)])
    ((encoded_state, *_),), *_ = msgspec.msgpack.decode(page.encode())
    assert len(encoded_state) == 7
    assert decode_message(page.encode(), MessagePage).records == page.records
